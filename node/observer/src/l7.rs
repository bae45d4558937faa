//! Flows of HTTP requests, which the node's proxy reports, and of DNS queries.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;

use clustermesh_api::hubble::flow::{
    CiliumEventType, Flow, FlowType, Http, HttpHeader, L7FlowType, Layer7, Routing, TraceContext,
    TraceParent, TrafficDirection, layer7,
};
use clustermesh_ebpf_abi::{
    DropReason, FlowRecord, HOOK_PROXY, VERDICT_AUDITED, VERDICT_DROPPED, VERDICT_FORWARDED,
};
use clustermesh_node_core::kernel::tables::address;
use clustermesh_node_core::records::PROTOCOL_TCP;
use clustermesh_proxy_core::feed::{Details, Exchange, RefusedName};
use clustermesh_proxy_core::mtls::Report;
use clustermesh_proxy_core::trace::Span;

use crate::{DnsQuery, End, KafkaRequest, Seen};

/// `CiliumEventType::type` of a proxy's record.
const EVENT_ACCESS_LOG: i32 = 129;
const METHODS: [&str; 9] = [
    "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH",
];

/// The flows of a request and of its response share this.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct L7 {
    /// The client's node has seen it. Otherwise the server's has.
    pub is_egress: bool,
    /// Until the head of the response.
    pub latency_ns: u64,
    /// The request and its result.
    pub request: L7Request,
}

/// A request, by its protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum L7Request {
    /// From the proxy.
    Http(HttpRequest),
    /// From the resolver.
    Dns(DnsQuery),
    /// A TLS server name that no rule allows; empty if the client has sent none. It has no response.
    ServerName(Arc<str>),
    /// From the proxy.
    Kafka(KafkaRequest),
    /// A connection of mTLS, as its summary: the verified SPIFFE IDs, or why it was refused. It has no response.
    Mtls(Arc<str>),
}

/// An HTTP request, and the status of its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpRequest {
    /// Such as `GET`.
    pub method: Cow<'static, str>,
    /// Without credentials.
    pub url: String,
    /// Such as `HTTP/1.1`.
    pub protocol: Cow<'static, str>,
    /// Status of the response.
    pub status: u16,
    /// Its trace, headers and route.
    pub details: Details,
}

/// When and between whom a request was sent.
#[derive(Clone, Copy, Debug)]
pub struct L7Ends {
    /// When the request came, nanoseconds since 1970.
    pub time_unix_ns: u64,
    /// Address and identity of the client.
    pub client: (SocketAddr, u32),
    /// The same of the server.
    pub server: (SocketAddr, u32),
    /// IP protocol number.
    pub protocol: u8,
    /// A policy has refused the request.
    pub is_denied: bool,
}

/// The flows of a request and of its response, still without names. `receiver` is the backend's identity.
#[must_use]
pub fn http_flows(exchange: Exchange, receiver: u32) -> [Seen; 2] {
    let l7 = L7 {
        is_egress: exchange.is_egress,
        latency_ns: exchange.latency_ns,
        request: L7Request::Http(HttpRequest {
            method: exchange.method,
            url: exchange.url,
            protocol: exchange.protocol,
            status: exchange.status,
            details: exchange.details,
        }),
    };
    let mut flows = l7.flows(L7Ends {
        time_unix_ns: exchange.time_ns,
        client: (exchange.source, exchange.source_identity),
        server: (exchange.destination, receiver),
        protocol: PROTOCOL_TCP,
        is_denied: exchange.denied,
    });
    if exchange.audited {
        flows[0].record.verdict = VERDICT_AUDITED;
    }
    flows
}

/// The flow of a refused TLS server name, still without names. `own` is the identity of the pod whose rules refuse it.
#[must_use]
pub fn server_name_flow(refused: RefusedName, own: u32, time_unix_ns: u64) -> Seen {
    let (client, server) = if refused.is_egress {
        (own, refused.identity)
    } else {
        (refused.identity, own)
    };
    let l7 = L7 {
        is_egress: refused.is_egress,
        latency_ns: 0,
        request: L7Request::ServerName(refused.name.into()),
    };
    let [mut flow, _] = l7.flows(L7Ends {
        time_unix_ns,
        client: (refused.source, client),
        server: (refused.destination, server),
        protocol: PROTOCOL_TCP,
        is_denied: !refused.audited,
    });
    if refused.audited {
        flow.record.verdict = VERDICT_AUDITED;
    }
    flow
}

/// The flow of a connection of mTLS, still without names. `own` is the identity of the node's own pod.
#[must_use]
pub fn mtls_flow(report: &Report, own: u32, time_unix_ns: u64) -> Seen {
    let (client, server) = if report.is_egress {
        (own, report.identity)
    } else {
        (report.identity, own)
    };
    let summary = match &report.outcome {
        Ok([client, server]) => format!("mTLS {client} -> {server}"),
        Err(reason) => format!("mTLS refused: {reason}"),
    };
    let l7 = L7 {
        is_egress: report.is_egress,
        latency_ns: 0,
        request: L7Request::Mtls(summary.into()),
    };
    let [mut flow, _] = l7.flows(L7Ends {
        time_unix_ns,
        client: (report.source, client),
        server: (report.destination, server),
        protocol: PROTOCOL_TCP,
        is_denied: report.outcome.is_err(),
    });
    if report.outcome.is_err() {
        flow.record.path_or_reason = DropReason::MtlsRequired as u16;
    }
    flow
}

impl L7 {
    /// The flows of the request and of its response, still without names.
    #[must_use]
    pub fn flows(self, ends: L7Ends) -> [Seen; 2] {
        let l7 = Arc::new(self);
        let seen = |from: (SocketAddr, u32), to: (SocketAddr, u32), is_reply: bool| {
            // As in Cilium, the refusal itself is a forwarded response.
            let (verdict, path_or_reason) = if ends.is_denied && !is_reply {
                (VERDICT_DROPPED, DropReason::PolicyDenied as u16)
            } else {
                (VERDICT_FORWARDED, u16::MAX)
            };
            let later_ns = if is_reply { l7.latency_ns } else { 0 };
            Seen {
                time_unix_ns: ends.time_unix_ns.saturating_add(later_ns),
                lost_before: 0,
                record: FlowRecord {
                    time_ns: 0,
                    source: address(from.0.ip()),
                    destination: address(to.0.ip()),
                    source_identity: from.1,
                    path_or_reason,
                    flags_or_type: 0,
                    lost_before: 0,
                    length_bytes: 0,
                    source_port_be: from.0.port().to_be_bytes(),
                    destination_port_be: to.0.port().to_be_bytes(),
                    protocol: ends.protocol,
                    hook: HOOK_PROXY,
                    verdict,
                    policy_direction: 0,
                    destination_identity: to.1,
                },
                source: End::default(),
                destination: End::default(),
                is_reply: Some(is_reply),
                l7: Some(Arc::clone(&l7)),
            }
        };
        [
            seen(ends.client, ends.server, false),
            seen(ends.server, ends.client, true),
        ]
    }

    /// Turns the flow of a packet into that of this request or its response.
    pub(super) fn describe(&self, flow: &mut Flow) {
        let is_reply = flow.is_reply == Some(true);
        if self.is_egress {
            flow.set_traffic_direction(TrafficDirection::Egress);
        }
        let with_record = |(record, summary)| (Some(record), summary);
        let (record, summary) = match &self.request {
            L7Request::Http(http) => with_record(http.describe(is_reply, self.latency_ns)),
            L7Request::Dns(dns) => with_record(dns.describe(is_reply)),
            // Hubble has no record for TLS. Its clients show this name in place of the address, and filter by it.
            L7Request::ServerName(name) if name.is_empty() => {
                flow.destination_names.clear();
                (None, "no TLS server name".to_owned())
            }
            L7Request::ServerName(name) => {
                flow.destination_names = vec![name.to_string()];
                (None, format!("TLS server name {name}"))
            }
            L7Request::Kafka(kafka) => with_record(kafka.describe()),
            // To Hubble's clients it is a packet, because a flow of L7 needs a request.
            L7Request::Mtls(summary) => {
                flow.summary = summary.to_string();
                return;
            }
        };
        let (kind, latency_ns) = if is_reply {
            (L7FlowType::Response, self.latency_ns)
        } else {
            (L7FlowType::Request, 0)
        };
        flow.summary = summary;
        flow.l7 = Some(Layer7 {
            r#type: kind.into(),
            latency_ns,
            record,
        });
        if let L7Request::Http(http) = &self.request {
            describe_details(&http.details, flow);
        }
        flow.set_type(FlowType::L7);
        flow.event_type = Some(CiliumEventType {
            r#type: EVENT_ACCESS_LOG,
            sub_type: 0,
        });
    }
}

fn describe_details(details: &Details, flow: &mut Flow) {
    flow.trace_context = details.trace.as_ref().map(|trace| TraceContext {
        parent: Some(TraceParent {
            trace_id: format!("{:032x}", trace.id),
        }),
    });
    let Some(of) = details.routing.clone() else {
        return;
    };
    // Hubble's clients show only the summary.
    flow.summary += &match of.route.as_str() {
        "" => format!("; gateway {}, no route", of.gateway),
        route if of.gateway.is_empty() => format!("; route {route}, rule {}", of.rule),
        route => format!("; gateway {}, route {route}, rule {}", of.gateway, of.rule),
    };
    flow.routing = Some(Routing {
        gateway: of.gateway,
        listener: of.listener,
        route: of.route,
        rule: of.rule,
    });
}

impl Seen {
    /// The proxy's span, if this is the response to a sampled request.
    #[must_use]
    pub fn sampled(&self) -> Option<&Span> {
        match (&self.l7.as_ref()?.request, self.is_reply) {
            (L7Request::Http(http), Some(true)) => http.details.trace.as_ref()?.span.as_ref(),
            _ => None,
        }
    }
}

impl HttpRequest {
    /// The method, unless the client has invented it. Only these are labels of metrics and names of spans.
    #[must_use]
    pub fn known_method(&self) -> Option<&'static str> {
        METHODS.into_iter().find(|known| **known == *self.method)
    }

    /// The record of the request or of its response, and the summary that Hubble prints.
    fn describe(&self, is_reply: bool, latency_ns: u64) -> (layer7::Record, String) {
        let Self {
            method,
            url,
            protocol,
            status,
            details,
        } = self;
        let headers = details.headers.iter().cloned();
        let http = Http {
            code: if is_reply { (*status).into() } else { 0 },
            method: method.to_string(),
            url: url.clone(),
            protocol: protocol.to_string(),
            headers: Vec::from_iter(headers.map(|(key, value)| HttpHeader { key, value })),
        };
        let summary = if is_reply {
            let latency_ms = latency_ns / 1_000_000;
            format!("{protocol} {status} {latency_ms}ms ({method} {url})")
        } else {
            format!("{protocol} {method} {url}")
        };
        (layer7::Record::Http(http), summary)
    }
}
