//! Reads a flow's message by its two sides, for filters and exports.

use clustermesh_api::hubble::flow::layer4::Protocol;
use clustermesh_api::hubble::flow::{Endpoint, Flow, Service};

/// The source or the destination of a flow.
#[derive(Clone, Copy)]
pub(super) struct FlowSide<'a> {
    pub(super) end: Option<&'a Endpoint>,
    pub(super) address: &'a str,
    pub(super) port: Option<u32>,
    pub(super) service: Option<&'a Service>,
    pub(super) names: &'a [String],
}

/// Returns the IP protocol number, the source and the destination.
pub(super) fn sides(flow: &Flow) -> (Option<u8>, FlowSide<'_>, FlowSide<'_>) {
    let (protocol, ports) = match flow.l4.as_ref().and_then(|l4| l4.protocol.as_ref()) {
        Some(Protocol::Tcp(of)) => (Some(6), Some((of.source_port, of.destination_port))),
        Some(Protocol::Udp(of)) => (Some(17), Some((of.source_port, of.destination_port))),
        Some(Protocol::Sctp(of)) => (Some(132), Some((of.source_port, of.destination_port))),
        Some(Protocol::IcmPv4(_)) => (Some(1), None),
        Some(Protocol::IcmPv6(_)) => (Some(58), None),
        None => (None, None),
    };
    let source = FlowSide {
        end: flow.source.as_ref(),
        address: flow.ip.as_ref().map_or("", |ip| &ip.source),
        port: ports.map(|(source, _)| source),
        service: flow.source_service.as_ref(),
        names: &flow.source_names,
    };
    let destination = FlowSide {
        end: flow.destination.as_ref(),
        address: flow.ip.as_ref().map_or("", |ip| &ip.destination),
        port: ports.map(|(_, destination)| destination),
        service: flow.destination_service.as_ref(),
        names: &flow.destination_names,
    };
    (protocol, source, destination)
}
