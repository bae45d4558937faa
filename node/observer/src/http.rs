//! Flows of HTTP requests, which the node's proxy reports.

use std::net::SocketAddr;
use std::sync::Arc;

use clustermesh_api::hubble::flow::{
    CiliumEventType, Flow, FlowType, Http, L7FlowType, Layer7, layer7,
};
use clustermesh_ebpf_abi::{
    DropReason, FlowRecord, HOOK_PROXY, VERDICT_DROPPED, VERDICT_FORWARDED,
};
use clustermesh_node_core::kernel::tables::address;
use clustermesh_node_core::records::PROTOCOL_TCP;
use clustermesh_proxy_core::feed::Exchange;

use crate::{End, Seen};

/// `CiliumEventType::type` of a proxy's record.
const EVENT_ACCESS_LOG: i32 = 129;

/// The flows of a request and of its response share this.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpRequest {
    /// Such as `GET`.
    pub method: Arc<str>,
    /// Without credentials.
    pub url: Arc<str>,
    /// Such as `HTTP/1.1`.
    pub protocol: Arc<str>,
    /// Status of the response.
    pub status: u16,
    /// Until the head of the response.
    pub latency_ns: u64,
}

/// The flows of a request and of its response, still without names. `receiver` is the backend's identity.
#[must_use]
pub fn http_flows(exchange: Exchange, receiver: u32) -> [Seen; 2] {
    let http = Arc::new(HttpRequest {
        method: exchange.method.into(),
        url: exchange.url.into(),
        protocol: exchange.protocol.into(),
        status: exchange.status,
        latency_ns: exchange.latency_ns,
    });
    let seen = |from: (SocketAddr, u32), to: (SocketAddr, u32), is_reply: bool| {
        // As in Cilium, the refusal itself is a forwarded response.
        let is_dropped = exchange.denied && !is_reply;
        Seen {
            time_unix_ns: exchange.time_ns.saturating_add(if is_reply {
                http.latency_ns
            } else {
                0
            }),
            lost_before: 0,
            record: FlowRecord {
                time_ns: 0,
                source: address(from.0.ip()),
                destination: address(to.0.ip()),
                source_identity: from.1,
                path_or_reason: if is_dropped {
                    DropReason::PolicyDenied as u16
                } else {
                    u16::MAX
                },
                flags_or_type: 0,
                lost_before: 0,
                length_bytes: 0,
                source_port_be: from.0.port().to_be_bytes(),
                destination_port_be: to.0.port().to_be_bytes(),
                protocol: PROTOCOL_TCP,
                hook: HOOK_PROXY,
                verdict: if is_dropped {
                    VERDICT_DROPPED
                } else {
                    VERDICT_FORWARDED
                },
                policy_direction: 0,
                destination_identity: to.1,
            },
            source: End::default(),
            destination: End::default(),
            is_reply: Some(is_reply),
            http: Some(Arc::clone(&http)),
        }
    };
    let (client, backend) = (
        (exchange.source, exchange.source_identity),
        (exchange.destination, receiver),
    );
    [seen(client, backend, false), seen(backend, client, true)]
}

impl HttpRequest {
    /// Turns the flow of a packet into that of this request or its response, with the summaries that Hubble prints.
    pub(super) fn describe(&self, flow: &mut Flow) {
        let Self {
            method,
            url,
            protocol,
            status,
            latency_ns,
        } = self;
        let mut http = Http {
            code: 0,
            method: method.to_string(),
            url: url.to_string(),
            protocol: protocol.to_string(),
        };
        let mut l7 = Layer7::default();
        if flow.is_reply == Some(true) {
            http.code = (*status).into();
            l7.latency_ns = *latency_ns;
            l7.set_type(L7FlowType::Response);
            flow.summary = format!(
                "{protocol} {status} {}ms ({method} {url})",
                latency_ns / 1_000_000
            );
        } else {
            l7.set_type(L7FlowType::Request);
            flow.summary = format!("{protocol} {method} {url}");
        }
        l7.record = Some(layer7::Record::Http(http));
        flow.l7 = Some(l7);
        flow.set_type(FlowType::L7);
        flow.event_type = Some(CiliumEventType {
            r#type: EVENT_ACCESS_LOG,
            sub_type: 0,
        });
    }
}
