//! Rewrites a peer's records to the addresses and the id that it has here.
//!
//! That comes before any check, so checks, stored copies and agents know only those. Rewriting a copy again changes nothing.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use bytes::Bytes;
use clustermesh_api::address::{AddressOrPrefix, parse_address};
use clustermesh_api::keys::RecordKey;
use clustermesh_api::records::{
    AddressType, ClusterService, EndpointSlice, IpIdentityPair, Node, Rewriting,
};
use clustermesh_api::stand_in::{POOL_OCTETS, tunnel_address};
use clustermesh_keyspace::keys;

use super::config::Peer;

/// The peer's mapped pod ranges. Any other peer can read them, and could claim them first.
pub(super) fn reserved(peer: &Peer) -> Vec<[Ipv4Addr; 2]> {
    let mapped = peer.rewriting.iter().flat_map(|how| how.pods.0.values());
    // Elsewhere, another peer may really have such an address.
    mapped
        .filter(|range| POOL_OCTETS.contains(&range.ip().octets()[0]))
        .map(|range| [range.network(), range.broadcast()])
        .collect()
}

#[derive(Clone, Copy)]
pub(super) struct Rewriter<'a> {
    peer: &'a Peer,
    how: &'a Rewriting,
}

impl<'a> Rewriter<'a> {
    /// `None` if the peer's records stay as they are.
    pub(super) fn of(peer: &'a Peer) -> Option<Self> {
        let how = peer.rewriting.as_ref()?;
        Some(Self { peer, how })
    }

    /// An event of the peer's store; `None` deletes.
    pub(super) fn event(self, key: &Bytes, value: Option<&Bytes>) -> (Bytes, Option<Bytes>) {
        // The caller refuses keys and values that cannot be read.
        let Ok(parsed) = RecordKey::parse(key) else {
            return (key.clone(), value.cloned());
        };
        let value = value.map(|value| self.value(&parsed, value).unwrap_or_else(|| value.clone()));
        (keys::bytes(&self.key(&parsed)), value)
    }

    /// The key under which the copy of a record is found.
    pub(super) fn key(self, key: &RecordKey) -> RecordKey {
        let mut key = key.clone();
        match &mut key {
            RecordKey::Ip { address, .. } => address.address = self.pod(*address),
            RecordKey::Identity { id, .. } => *id = self.identity(*id),
            _ => {}
        }
        key
    }

    fn value(self, key: &RecordKey, value: &[u8]) -> Option<Bytes> {
        Some(match key {
            RecordKey::Node { .. } => self.node(Node::decode(value).ok()?).encode(),
            RecordKey::Ip { .. } => {
                let mut pair = IpIdentityPair::decode(value).ok()?;
                pair.ip = self.pod(pair.address_or_prefix());
                pair.host_ip = pair.host_ip.map(|host| self.host(host));
                pair.id = self.identity(pair.id);
                pair.encode()
            }
            RecordKey::Service { .. } => {
                let mut service = ClusterService::decode(value).ok()?;
                service.cluster_id = self.id(service.cluster_id);
                service.backends = self.by_backend(service.backends);
                service.hostnames = self.by_backend(service.hostnames);
                service.zones = self.by_backend(service.zones);
                service.encode()
            }
            RecordKey::EndpointSlice { .. } => {
                let mut slice = EndpointSlice::decode(value).ok()?;
                slice.cluster_id = self.id(slice.cluster_id);
                for address in slice.endpoints.iter_mut().flat_map(|of| &mut of.addresses) {
                    *address = self.backend(std::mem::take(address));
                }
                slice.encode()
            }
            _ => return None,
        })
    }

    fn node(self, mut node: Node) -> Node {
        let (pods, mut is_mapped) = (&self.how.pods, self.how.nodes.is_some());
        let mut extension = node.extension.take().unwrap_or_default();
        node.cluster_id = self.id(node.cluster_id);
        for cidr in node
            .ipv4_alloc_cidr
            .iter_mut()
            .chain(&mut node.ipv4_secondary_alloc_cidrs)
        {
            cidr.0 = pods.network(cidr.0);
            is_mapped |= pods.real(cidr.0) != cidr.0;
        }
        // The fixed mapping has no `nodes`, and covers only the pod CIDR.
        if self.how.nodes.is_some() {
            for network in &mut extension.pod_networks {
                network.0 = pods.network(network.0);
            }
        }
        for address in &mut node.ip_addresses {
            let real = address.ip;
            if address.address_type == AddressType::CiliumInternalIP {
                address.ip = pods.address(real);
            } else if address.address_type == AddressType::InternalIP && self.host(real) != real {
                address.ip = self.host(real);
                extension.device_address.get_or_insert(real);
            }
        }
        for address in [&mut node.ipv4_health_ip, &mut node.ipv4_ingress_ip] {
            *address = address.map(|address| pods.address(address));
        }
        extension.stand_in = is_mapped;
        extension.mapping = self.how.nodes.clone().map(Box::new);
        node.extension = Some(extension);
        node
    }

    fn id(self, id: u32) -> u32 {
        if id == self.how.real_id {
            self.peer.cluster_id
        } else {
            id
        }
    }

    fn identity(self, identity: u32) -> u32 {
        let split = self.peer.split;
        (self.id(split.cluster_of(identity)) << split.local_bits()) | (identity & split.max_local())
    }

    fn pod(self, address: AddressOrPrefix) -> IpAddr {
        self.how.pods.network(address.network()).ip()
    }

    fn host(self, address: IpAddr) -> IpAddr {
        match address {
            IpAddr::V4(v4) if self.peer.has_tunnel_addresses() => {
                let spare = self.how.spares.get(&v4).copied();
                spare
                    .unwrap_or_else(|| tunnel_address(&self.peer.cluster, v4))
                    .into()
            }
            _ => address,
        }
    }

    fn backend(self, text: String) -> String {
        let Ok(address @ IpAddr::V4(_)) = parse_address(&text) else {
            return text;
        };
        let real = self.how.pods.real(address.into()).ip();
        let mapped = self.how.pods.address(real);
        let is_pod = mapped != real || self.how.pod_ranges.iter().any(|range| range.contains(real));
        let known = if is_pod { mapped } else { self.host(address) };
        known.to_string()
    }

    fn by_backend<T>(self, map: BTreeMap<String, T>) -> BTreeMap<String, T> {
        map.into_iter()
            .map(|(text, value)| (self.backend(text), value))
            .collect()
    }
}
