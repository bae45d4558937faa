//! The hosts that peers export, for the rules that deny their addresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use clustermesh_api::limits::MAX_EXPORTED_PORTS;
use clustermesh_api::manifest::ExportedHost;

use super::{Part, Services};
use crate::connector::PORTS;
use crate::exported_hosts::protocol_number;
use crate::model::sources::{SourceId, Sources};
use crate::policy::PeerHost;

impl Services {
    /// The host for which a slice stands.
    pub(super) fn host_of(&self, slice: &(SourceId, Box<str>)) -> Option<&ExportedHost> {
        let mut origins = self.list.get(self.slices.get(slice)?)?.origins.iter();
        let origin = origins.find(|of| {
            of.source == slice.0 && matches!(&of.part, Part::Slice(name) if *name == slice.1)
        })?;
        origin.groups.first()?.host.as_deref()
    }

    /// Those of all Services, also of the ones that this cluster does not declare. A pod could still dial their nodes.
    pub(in crate::model) fn peer_hosts(&self, sources: &Sources) -> BTreeSet<PeerHost> {
        let mut by_peer = std::collections::BTreeMap::<SourceId, BTreeSet<PeerHost>>::new();
        for origin in self.list.values().flat_map(|service| &service.origins) {
            for host in origin.groups.iter().filter_map(|of| of.host.as_deref()) {
                let ports = host
                    .ports
                    .iter()
                    .filter(|of| PORTS.contains(&of.router_port));
                let known = by_peer.entry(origin.source).or_default();
                let ranges = Arc::from(sources.pod_ranges(origin.source));
                known.extend(ports.map(|port| PeerHost {
                    address: host.address,
                    protocol: protocol_number(port.protocol),
                    port: port.port,
                    router_port: port.router_port,
                    ranges: Arc::clone(&ranges),
                }));
            }
        }
        // Each denied port takes an entry of each identity, so a peer must not name more than it can export.
        let bounded = |known: BTreeSet<PeerHost>| known.into_iter().take(MAX_EXPORTED_PORTS);
        by_peer.into_values().flat_map(bounded).collect()
    }
}
