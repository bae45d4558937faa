//! Checks each record of a peer against the records that were accepted from it and from other clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use bytes::Bytes;
use clustermesh_api::address::parse_address;
use clustermesh_api::identity_split::{
    IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_INGRESS, IDENTITY_REMOTE_NODE, is_reserved,
};
use clustermesh_api::keys::RecordKey;
use clustermesh_api::record::Record;
use clustermesh_api::records::{AddressType, ClusterService, EndpointSlice, IpIdentityPair, Node};
use clustermesh_api::stand_in::{SPARE_TUNNEL_ADDRESSES, tunnel_address};
use clustermesh_api::validate::Claimant;
use clustermesh_keyspace::address::{Family, bounds, covers, overlaps};
use ipnetwork::IpNetwork;

use super::config::Peer;
use super::imports::Imports;
use super::owners::CidrOwners;
use super::pins::{Pins, is_tunnel_end};
use super::refusal::Refusal;
use crate::settings::Tie;

/// Reserved identity of the API server, which runs on a node.
const IDENTITY_KUBE_APISERVER: u32 = 7;
/// From this number on, reserved identities belong to system pods that every Cilium cluster has.
const FIRST_WELL_KNOWN_IDENTITY: u32 = 100;
/// Most host bits of a pod CIDR, so that no peer can claim half the internet.
const MAX_CIDR_HOST_BITS: [(Family, u8); 2] = [(Family::IPv4, 24), (Family::IPv6, 112)];

/// The use of a node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Node,
    Health,
    Ingress,
    /// The tunnel address for this real one.
    Tunnel(Ipv4Addr),
}

/// Addresses of the nodes that were accepted from one peer.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeAddresses {
    by_node: BTreeMap<String, Vec<(IpAddr, Role)>>,
    /// Number of nodes that name the address in this role.
    counts: BTreeMap<(IpAddr, Role), usize>,
}

impl NodeAddresses {
    fn set(&mut self, node: &str, addresses: Vec<(IpAddr, Role)>) {
        for entry in self.by_node.remove(node).unwrap_or_default() {
            if let Some(count) = self.counts.get_mut(&entry) {
                *count -= 1;
                if *count == 0 {
                    self.counts.remove(&entry);
                }
            }
        }
        if addresses.is_empty() {
            return;
        }
        for entry in &addresses {
            *self.counts.entry(*entry).or_default() += 1;
        }
        self.by_node.insert(node.to_owned(), addresses);
    }

    fn has(&self, address: IpAddr, role: Role) -> bool {
        self.counts.contains_key(&(address, role))
    }

    /// Whether it is the tunnel address for another one than `real`.
    fn hides_another(&self, address: IpAddr, real: Ipv4Addr) -> bool {
        let [first, last] =
            [Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST].map(|end| (address, Role::Tunnel(end)));
        let mut found = self.counts.range(first..=last);
        found.any(|((_, role), _)| *role != Role::Tunnel(real))
    }
}

/// The part of an accepted record that is copied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Taken {
    /// Value to copy instead of the record; `None`: copy the record unchanged.
    pub(super) instead: Option<Bytes>,
    /// Why something was left out that may be acceptable later.
    pub(super) left_out: Option<Refusal>,
}

/// Checks the records of one peer.
#[derive(Clone, Debug)]
pub(super) struct Rules {
    pub(super) peer: Peer,
    pub(super) imports: Imports,
    pub(super) pins: Pins,
    nodes: NodeAddresses,
}

impl Rules {
    pub(super) fn new(peer: Peer) -> Self {
        Self {
            peer,
            imports: Imports::default(),
            pins: Pins::default(),
            nodes: NodeAddresses::default(),
        }
    }

    /// Checks one record. An accepted node owns its ranges from then on.
    pub(super) fn accept(
        &mut self,
        owners: &mut CidrOwners,
        key: &RecordKey,
        value: &[u8],
    ) -> Result<Taken, Refusal> {
        let record =
            Record::decode(key, value).map_err(|error| Refusal::Malformed(error.to_string()))?;
        let claimant = Claimant {
            cluster: &self.peer.cluster,
            cluster_id: self.peer.cluster_id,
            split: self.peer.split,
        };
        claimant.check(key, &record)?;
        // This is no refusal: the operator wants it, and the peer has done nothing wrong.
        if let Some(placeholder) = self.imports.instead_of(&record) {
            return Ok(Taken {
                instead: Some(placeholder),
                left_out: None,
            });
        }
        match record {
            Record::Node(node) => self.accept_node(owners, key, node),
            Record::Ip(pair) => {
                self.check_ip(owners, key, &pair)?;
                Ok(Taken::default())
            }
            Record::Service(service) => self.accept_service(owners, key, service),
            Record::EndpointSlice(slice) => self.accept_slice(owners, key, slice),
            _ => Ok(Taken::default()),
        }
    }

    /// A service may have backends that are not pods. Only those inside its cluster's accepted ranges are copied.
    fn accept_service(
        &self,
        owners: &CidrOwners,
        key: &RecordKey,
        mut service: ClusterService,
    ) -> Result<Taken, Refusal> {
        let addresses = service.backends.keys();
        let Some((foreign, refusal)) = self.foreign_backends(owners, key, addresses)? else {
            return Ok(Taken::default());
        };
        service.backends.retain(|text, _| !foreign.contains(text));
        if service.backends.is_empty() {
            return Err(refusal);
        }
        service.hostnames.retain(|text, _| !foreign.contains(text));
        service.zones.retain(|text, _| !foreign.contains(text));
        Ok(Taken {
            instead: Some(service.encode()),
            left_out: Some(refusal),
        })
    }

    fn accept_slice(
        &self,
        owners: &CidrOwners,
        key: &RecordKey,
        mut slice: EndpointSlice,
    ) -> Result<Taken, Refusal> {
        let addresses = slice.endpoints.iter().flat_map(|e| &e.addresses);
        let Some((foreign, refusal)) = self.foreign_backends(owners, key, addresses)? else {
            return Ok(Taken::default());
        };
        let is_foreign = |text: &String| foreign.contains(text);
        slice
            .endpoints
            .retain(|endpoint| !endpoint.addresses.iter().any(is_foreign));
        if slice.endpoints.is_empty() {
            return Err(refusal);
        }
        Ok(Taken {
            instead: Some(slice.encode()),
            left_out: Some(refusal),
        })
    }

    /// Frees the addresses of a node.
    pub(super) fn release_node(&mut self, owners: &mut CidrOwners, node: &str) {
        owners.release(&self.peer.cluster, node);
        self.nodes.set(node, Vec::new());
    }

    fn accept_node(
        &mut self,
        owners: &mut CidrOwners,
        key: &RecordKey,
        mut node: Node,
    ) -> Result<Taken, Refusal> {
        let object = key.to_string();
        // With delegated address management, Cilium's router has the same link-local address on every node. It leads
        // nowhere from here.
        let count = node.ip_addresses.len();
        node.ip_addresses.retain(|address| {
            address.address_type != AddressType::CiliumInternalIP || !is_link_local(address.ip)
        });
        if self.peer.has_tunnel_addresses()
            && let Some(end) = node.tunnel_endpoint(true)
        {
            // Networks from one template also have the same IPv6 addresses. The node is reached without them.
            node.ip_addresses.retain(|address| {
                address.ip == end
                    || owners
                        .conflict(&self.peer.cluster, address.ip.into())
                        .is_none()
            });
        }
        let is_shortened = node.ip_addresses.len() != count;
        let role = |addresses: [Option<IpAddr>; 2], role| {
            addresses.into_iter().flatten().map(move |ip| (ip, role))
        };
        let mut addresses: Vec<_> = node
            .ip_addresses
            .iter()
            .map(|address| (address.ip, Role::Node))
            .chain(role(
                [node.ipv4_health_ip, node.ipv6_health_ip],
                Role::Health,
            ))
            .chain(role(
                [node.ipv4_ingress_ip, node.ipv6_ingress_ip],
                Role::Ingress,
            ))
            .collect();
        // A node also owns its internal underlay addresses, so no other cluster may claim them. Nodes behind NAT may
        // share ExternalIPs.
        let underlay = node
            .addresses_of(&AddressType::InternalIP)
            .map(IpNetwork::from);
        let ranges: Vec<IpNetwork> = node
            .pod_cidrs()
            .chain(node.pod_networks())
            .map(|cidr| cidr.0)
            .chain(underlay)
            .collect();
        let single = addresses.iter().map(|(ip, _)| IpNetwork::from(*ip));
        // Our nodes send handshakes there.
        let device = node.extension.as_ref().and_then(|own| own.device_address);
        let device = device.filter(|_| self.peer.has_tunnel_addresses());
        if let Some(range) = ranges
            .iter()
            .copied()
            .chain(single.clone())
            .chain(device.map(IpNetwork::from))
            .find(|range| !usable(*range))
        {
            return Err(Refusal::UnusableRange { object, range });
        }
        self.check_mapped(&object, &node)?;
        self.check_agreed(&object, &node, &addresses)?;
        let tunnel = self.check_tunnel_address(owners, &object, &node)?;
        let taken = single
            .clone()
            .find_map(|range| owners.conflict(&self.peer.cluster, range));
        if let Some(conflict) = taken {
            return Err(Refusal::Conflict { object, conflict });
        }
        let mut contest = |node: &Node| {
            let mut keys = node.wireguard_keys();
            let (cluster, holder) =
                keys.find_map(|key| owners.contest_key(&self.peer.cluster, key))?;
            Some(Refusal::KeyTaken {
                object: object.clone(),
                cluster,
                holder,
            })
        };
        let left_out = contest(&node);
        if left_out.is_some() {
            let extension = node.extension.as_mut();
            if let Some(wireguard) = extension.and_then(|own| own.wireguard.as_mut()) {
                wireguard.next = None;
            }
            // The node works without its next key. Without its current one, agents might send to it in plaintext.
            if let Some(refusal) = contest(&node) {
                return Err(refusal);
            }
        }
        owners
            .claim(&self.peer.cluster, &node.name, &ranges)
            .map_err(|conflict| Refusal::Conflict { object, conflict })?;
        owners.set_keys(
            &self.peer.cluster,
            &node.name,
            node.wireguard_keys().collect(),
        );
        let is_marked = self.mark_unaccepted(&mut node, &addresses);
        let left_out = left_out.or_else(|| self.unaccepted_host(key, &node));
        addresses.extend(tunnel);
        self.nodes.set(&node.name, addresses);
        Ok(Taken {
            instead: (is_shortened || is_marked || left_out.is_some()).then(|| node.encode()),
            left_out,
        })
    }

    /// Lists a node's addresses outside the pinned subnets in its record, and returns whether that has changed it. Refusing the node
    /// would make an outage of a peer that grows into a new subnet.
    fn mark_unaccepted(&self, node: &mut Node, addresses: &[(IpAddr, Role)]) -> bool {
        let agreed = &self.peer.ranges;
        let pods = node.pod_cidrs().chain(node.pod_networks()).map(|of| of.0);
        let named = agreed.node_cidrs.iter().chain(&agreed.accepted_node_cidrs);
        let ranges = Vec::from_iter(pods.chain(named.copied()));
        let mut found = Vec::from_iter(addresses.iter().map(|(ip, _)| *ip));
        found.retain(|ip| {
            !ranges.iter().any(|range| range.contains(*ip))
                && !is_tunnel_end(*ip)
                && !self.pins.admit_node(*ip)
        });
        let held = node.extension.as_ref();
        let is_changed = held.map_or(&[][..], |of| &of.unaccepted_addresses) != found;
        if is_changed {
            node.extension.get_or_insert_default().unaccepted_addresses = found;
        }
        is_changed
    }

    /// Only backends in a routed node's own network need its address. VMs and public addresses may lie anywhere.
    fn unaccepted_host(&self, key: &RecordKey, node: &Node) -> Option<Refusal> {
        let marked = &node.extension.as_ref()?.unaccepted_addresses;
        let mut internal = node.addresses_of(&AddressType::InternalIP);
        let address = internal.find(|ip| marked.contains(ip))?;
        (node.machine().is_none() && !self.peer.has_tunnel_addresses()).then(|| {
            Refusal::AddressNotAccepted {
                object: key.to_string(),
                address,
                cluster: self.peer.cluster.clone(),
            }
        })
    }

    /// Whether the pins let the peer's pods keep their real addresses in this range. A member of the roster has no `pod_cidrs` that
    /// could accept more, and its IPv4 ranges are mapped.
    fn is_pinned_for_pods(&self, range: IpNetwork) -> bool {
        let (agreed, pinned) = (&self.peer.ranges, self.pins.pod_cidrs.as_ref());
        !agreed.pod_cidrs.is_empty()
            || (range.is_ipv4() && agreed.accepts(range) == Some(true))
            || matches!(self.peer.tie, Some(Tie::Group | Tie::Linked))
            || pinned.is_none_or(|all| all.iter().any(|cidr| covers(*cidr, range)))
    }

    /// Refuses a node with a pod CIDR that the rewriting has left out.
    fn check_mapped(&self, object: &str, node: &Node) -> Result<(), Refusal> {
        let in_blocks = || self.peer.rewriting.iter().flat_map(|how| &how.in_blocks);
        for cidr in node.pod_cidrs().chain(node.pod_networks()) {
            if let IpNetwork::V4(pod_cidr) = cidr.0
                && in_blocks().any(|range| range.overlaps(pod_cidr))
            {
                let object = object.to_owned();
                return Err(Refusal::Unmapped { object, pod_cidr });
            }
        }
        Ok(())
    }

    /// Returns the node's tunnel address, unless it has none.
    fn check_tunnel_address(
        &self,
        owners: &CidrOwners,
        object: &str,
        node: &Node,
    ) -> Result<Option<(IpAddr, Role)>, Refusal> {
        let is_for_tunnels = |end: &IpAddr| self.peer.has_tunnel_addresses() && is_tunnel_end(*end);
        let Some(end @ IpAddr::V4(address)) = node.tunnel_endpoint(true).filter(is_for_tunnels)
        else {
            return Ok(None);
        };
        let (cluster, real) = (&self.peer.cluster, self.real_address(node, address));
        let owner = match owners.conflict(cluster, end.into()) {
            Some(conflict) => Some(conflict.owner),
            None => self.nodes.hides_another(end, real).then(|| cluster.clone()),
        };
        match owner {
            Some(owner) => Err(Refusal::TunnelAddressTaken {
                object: object.to_owned(),
                real,
                owner,
            }),
            None => Ok(Some((end, Role::Tunnel(real)))),
        }
    }

    /// An address of a node as its own cluster knows it.
    fn real_address(&self, node: &Node, address: Ipv4Addr) -> Ipv4Addr {
        if !self.peer.has_tunnel_addresses() {
            return address;
        }
        let mut spares = self.peer.rewriting.iter().flat_map(|how| &how.spares);
        if SPARE_TUNNEL_ADDRESSES.contains(address)
            && let Some((real, _)) = spares.find(|(_, spare)| **spare == address)
        {
            return *real;
        }
        match node.extension.as_ref().and_then(|own| own.device_address) {
            Some(IpAddr::V4(real)) if address == tunnel_address(&self.peer.cluster, real) => real,
            _ => address,
        }
    }

    /// Checks a node's pod CIDRs and addresses against the ranges to which our operator confines the peer.
    fn check_agreed(
        &self,
        object: &str,
        node: &Node,
        addresses: &[(IpAddr, Role)],
    ) -> Result<(), Refusal> {
        let agreed = &self.peer.ranges;
        let stand_ins = self.peer.rewriting.as_ref().map(|how| &how.pods);
        // The record has mapped addresses already, and the operator names the real ones.
        let is_for_pods = |range: IpNetwork| {
            agreed.pod_cidrs.iter().any(|cidr| {
                let real = stand_ins.map_or(range, |all| all.real(range));
                covers(*cidr, real)
            })
        };
        let refusal = |range, setting| Refusal::NotAgreed {
            object: object.to_owned(),
            range,
            setting,
            cluster: self.peer.cluster.clone(),
        };
        for range in node
            .pod_cidrs()
            .chain(node.pod_networks())
            .map(|cidr| cidr.0)
        {
            if !agreed.pod_cidrs.is_empty() && !is_for_pods(range) {
                return Err(refusal(range, "pod_cidrs"));
            }
            // Otherwise a peer could evade the mapping, by leaving the range or `allow_overlap` out of its configuration.
            let is_real = stand_ins.is_none_or(|all| all.real(range) == range);
            if is_real && agreed.accepts(range) == Some(false) {
                return Err(refusal(range, "accepted_pod_cidrs"));
            }
            if is_real && !self.is_pinned_for_pods(range) {
                return Err(refusal(range, "pod_cidrs"));
            }
        }
        let real = |ip: IpAddr| match ip {
            IpAddr::V4(address) => self.real_address(node, address).into(),
            IpAddr::V6(_) => ip,
        };
        // Router, health and ingress addresses lie in the node's pod CIDRs.
        let is_agreed = |ip: IpAddr| {
            agreed.node_cidrs.iter().any(|cidr| cidr.contains(real(ip)))
                || node.pod_cidrs().any(|cidr| cidr.0.contains(ip))
        };
        match addresses.iter().find(|(ip, _)| !is_agreed(*ip)) {
            Some((ip, _)) if !agreed.node_cidrs.is_empty() => {
                Err(refusal(real(*ip).into(), "node_cidrs"))
            }
            _ => Ok(()),
        }
    }

    fn check_ip(
        &self,
        owners: &CidrOwners,
        key: &RecordKey,
        pair: &IpIdentityPair,
    ) -> Result<(), Refusal> {
        let object = || key.to_string();
        let network = pair.address_or_prefix().network();
        let cluster = &self.peer.cluster;
        let on = |role| pair.mask.is_none() && self.nodes.has(pair.ip, role);
        if is_reserved(pair.id) {
            let allowed = match pair.id {
                IDENTITY_HOST | IDENTITY_REMOTE_NODE | IDENTITY_KUBE_APISERVER => on(Role::Node),
                IDENTITY_HEALTH => on(Role::Health),
                IDENTITY_INGRESS => on(Role::Ingress),
                // Cilium's fixed identities of system pods, such as CoreDNS.
                FIRST_WELL_KNOWN_IDENTITY.. => owners.holds(cluster, network),
                _ => false,
            };
            if !allowed {
                return Err(Refusal::ReservedIdentity {
                    object: object(),
                    identity: pair.id,
                });
            }
        } else if !owners.holds(cluster, network) {
            let address = pair.address_or_prefix().to_string();
            return Err(Refusal::NotOwned {
                object: object(),
                address,
                cluster: cluster.clone(),
            });
        }
        match pair.host_ip {
            Some(host) if !self.nodes.has(host, Role::Node) => Err(Refusal::UnknownHost {
                object: object(),
                host,
                cluster: cluster.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// Returns the backends outside the peer's accepted ranges and the refusal of the first; `None` if there are none.
    fn foreign_backends<'a>(
        &self,
        owners: &CidrOwners,
        key: &RecordKey,
        addresses: impl Iterator<Item = &'a String>,
    ) -> Result<Option<(BTreeSet<String>, Refusal)>, Refusal> {
        let mut foreign = BTreeSet::new();
        let mut refusal = None;
        for text in addresses {
            let object = key.to_string();
            let address = parse_address(text)
                .map_err(|error| Refusal::Malformed(format!("{object}: {error}")))?;
            if !owners.holds(&self.peer.cluster, address.into()) {
                foreign.insert(text.clone());
                refusal.get_or_insert(Refusal::NotOwned {
                    object,
                    address: text.clone(),
                    cluster: self.peer.cluster.clone(),
                });
            }
        }
        Ok(refusal.map(|refusal| (foreign, refusal)))
    }
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// Ranges that a machine can have: not loopback, multicast, unspecified or link-local, and not absurdly large.
fn usable(range: IpNetwork) -> bool {
    let family = Family::of(range.ip());
    let (first, last) = bounds(range);
    let small = MAX_CIDR_HOST_BITS
        .iter()
        .all(|(limited, bits)| *limited != family || (last - first) >> bits == 0);
    let special = [
        "127.0.0.0/8",
        "169.254.0.0/16",
        "224.0.0.0/4",
        "0.0.0.0/8",
        "::/127",
        "fe80::/10",
        "ff00::/8",
    ];
    let special = special
        .iter()
        .filter_map(|text| text.parse::<IpNetwork>().ok());
    small && !special.into_iter().any(|special| overlaps(special, range))
}
