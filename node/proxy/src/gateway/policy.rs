//! Reports what the network policies of a gateway deny. Each denial is a flow, and counts as a fault.

use std::net::SocketAddr;

use clustermesh_api::manifest::Protocol;
use clustermesh_proxy_core::feed::{DeniedConnection, Event};
use clustermesh_proxy_core::route::{GatewayPolicy, Sender};
use http::{Response, StatusCode};

use crate::http::{Body, answer};
use crate::namespace::Namespace;
use crate::telemetry::{Events, Fault};

/// Marks the response to a denied request, for its flow.
#[derive(Clone, Copy)]
pub(super) struct Denied;

/// The response to a denied request.
pub(super) fn refusal() -> Response<Body> {
    Fault::PolicyDenied.count();
    let text = "a network policy of the gateway denies this request\n";
    let mut response = answer(StatusCode::FORBIDDEN, text);
    response.extensions_mut().insert(Denied);
    response
}

/// Reports a denied connection or datagram.
pub(super) fn report(events: &Events, ends: [SocketAddr; 2], transport: Protocol) {
    Fault::PolicyDenied.count();
    let [source, destination] = ends.map(|of| SocketAddr::new(of.ip().to_canonical(), of.port()));
    events.send(Event::Denied(DeniedConnection {
        source,
        destination,
        is_udp: transport == Protocol::Udp,
    }));
}

/// The namespace of the gateway's identity pod; `None` if it connects from the host.
pub(super) fn identity_pod(policy: Option<&GatewayPolicy>) -> anyhow::Result<Option<Namespace>> {
    match policy.map(|of| &of.sender) {
        None | Some(Sender::Ingress) => Ok(None),
        Some(Sender::Pod {
            ifindex,
            netns,
            address,
        }) => Namespace::of_pod(*ifindex, netns, *address).map(Some),
        Some(Sender::Missing) => anyhow::bail!("this node has no identity pod of the gateway"),
    }
}
