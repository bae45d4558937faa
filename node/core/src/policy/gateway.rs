//! Policies that select gateways. A gateway's sockets are the host's, so its proxy enforces them instead of the datapath.
//!
//! They are compiled like those of a pod. The result is then evaluated for all addresses, because the proxy knows no identities.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use clustermesh_api::manifest::{
    CiliumRule, GATEWAY_IDENTITY_LABEL, GATEWAY_LABEL, GATEWAY_NAME_LABEL, Metadata, PolicyType,
    Protocol, ProxyGatewaySpec,
};
use clustermesh_api::records::{CLUSTER_LABEL, NAMESPACE_LABELS_PREFIX};
use clustermesh_ebpf_abi::{
    Address, BLOCK_BASE_BITS, IDENTITY_HOST, IDENTITY_INGRESS, IDENTITY_WORLD,
    IPCACHE_PREFIX_BASE_BITS, IpcacheKey, IpcacheValue,
};
use clustermesh_proxy_core::route::GatewayPolicy;

use super::verdict::Passage;
use super::{Attempt, PolicyRecords, PolicyTables, Room, Subject, policed_bit};
use crate::kernel::tables::{address, ip};
use crate::nat64::{ALIAS_NETWORK, Translation};
use crate::records::{PROTOCOL_TCP, PROTOCOL_UDP};
use crate::shared::SharedMap;

impl Subject {
    /// Whether its pods lend their identity to this gateway.
    #[must_use]
    pub fn is_identity_of(&self, gateway: &Metadata) -> bool {
        let wanted = gateway
            .labels
            .get(GATEWAY_IDENTITY_LABEL)
            .map(String::as_str);
        *self.namespace == *gateway.namespace
            && wanted.is_some()
            && self.labels.get(GATEWAY_IDENTITY_LABEL) == wanted
    }
}

/// A range of addresses in the form of the maps: the length of its prefix, and its first address.
type Prefix = (u32, Address);

/// Prefixes with their identities.
pub type Owners = Vec<(Prefix, u32)>;

/// Its first address, and the one after its last.
fn bounds((bits, first): Prefix) -> (u128, Option<u128>) {
    let first = u128::from_be_bytes(first);
    let last = first | u128::MAX.checked_shr(bits).unwrap_or(0);
    (first, last.checked_add(1))
}

/// The identity of every address. Each holds from its key to the next one.
#[derive(Debug)]
pub struct Identities(BTreeMap<u128, u32>);

impl Identities {
    /// The smallest prefix decides.
    #[must_use]
    pub fn new(mut owners: Owners) -> Self {
        owners.sort_by_key(|((bits, _), _)| *bits);
        let mut all = Self(BTreeMap::from([(0, IDENTITY_WORLD)]));
        for (prefix, identity) in owners {
            let (first, after) = bounds(prefix);
            if let Some(after) = after {
                let around = all.at(after);
                all.0.insert(after, around);
            }
            all.0.insert(first, identity);
        }
        all
    }

    fn at(&self, address: u128) -> u32 {
        let before = self.0.range(..=address).next_back();
        before.map_or(IDENTITY_WORLD, |(_, identity)| *identity)
    }
}

/// The compiled policies of one gateway.
#[derive(Debug)]
pub struct GatewayRules {
    tables: PolicyTables,
    /// The port of each listener, by the one on the node.
    listeners: BTreeMap<(u16, Protocol), u16>,
    /// They have found no room, so nothing passes.
    pub is_too_large: bool,
}

impl PolicyRecords {
    /// The input of [`Identities::new`]. The ipcache lacks this node and its `pods`.
    pub(crate) fn owners(
        &self,
        ipcache: &SharedMap<IpcacheKey, IpcacheValue>,
        pods: impl Iterator<Item = (IpAddr, u32)>,
    ) -> Owners {
        let remote = ipcache.iter().map(|(key, value)| {
            let bits = key.prefix_len_bits.saturating_sub(IPCACHE_PREFIX_BASE_BITS);
            let identity = self.nodes.in_entries(value.identity, ip(&key.address));
            ((bits, key.address), identity)
        });
        let node = self.nodes.local();
        let node = node.flat_map(|of| of.own_addresses().map(|of| (of.ip, of.identity)));
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let local = node.chain(loopback.map(|ip| (ip, IDENTITY_HOST)));
        let single = |(ip, identity)| ((u128::BITS, address(ip)), identity);
        remote.chain(local.chain(pods).map(single)).collect()
    }

    /// `None` if no policy selects this gateway of `cluster`.
    ///
    /// A selector must ask for one of the two labels that mark a gateway. So the default deny of a namespace closes none.
    #[must_use]
    pub fn for_gateway(
        &self,
        cluster: &str,
        metadata: &Metadata,
        spec: &ProxyGatewaySpec,
    ) -> Option<GatewayRules> {
        let mut labels = metadata.labels.clone();
        labels.retain(|key, _| key != GATEWAY_LABEL && !key.starts_with(NAMESPACE_LABELS_PREFIX));
        labels.insert(CLUSTER_LABEL.to_owned(), cluster.to_owned());
        let name = labels.remove(GATEWAY_NAME_LABEL);
        let unmarked = Subject::new(&metadata.namespace, labels.clone());
        let name = name.unwrap_or_else(|| metadata.name.clone());
        labels.insert(GATEWAY_NAME_LABEL.to_owned(), name);
        labels.insert(GATEWAY_LABEL.to_owned(), String::new());
        let subject = Subject::new(&metadata.namespace, labels);

        let mut own = self.without_policies(SharedMap::new());
        for (name, spec) in self.selecting(&subject) {
            if !unmarked.is_selected(&spec.pod_selector) {
                own.policies.insert(name.clone(), Arc::new(spec.clone()));
            }
        }
        let mut of_cilium: BTreeMap<_, Vec<CiliumRule>> = BTreeMap::new();
        for (name, _, rule) in self.selecting_of_cilium(&subject) {
            let selector = rule.endpoint_selector.as_ref();
            if selector.is_some_and(|of| !unmarked.has_labels_of(of)) {
                of_cilium
                    .entry(name.clone())
                    .or_default()
                    .push(rule.clone());
            }
        }
        let of_cilium = of_cilium.into_iter();
        own.cilium = of_cilium.map(|(name, all)| (name, all.into())).collect();
        if own.is_empty() {
            return None;
        }
        own.subjects.clone_from(&self.subjects);
        own.subjects.insert(IDENTITY_INGRESS, subject);
        // After SNAT, any client can have the node's address.
        own.is_enforced_for_node = true;
        let compiled = own.compile(&[IDENTITY_INGRESS].into(), Room::OF_KERNEL, &HashMap::new());
        let listeners = spec.listeners.iter();
        let listeners = listeners.map(|of| ((of.bound_port(), of.protocol.transport()), of.port));
        Some(GatewayRules {
            tables: compiled.tables,
            listeners: listeners.collect(),
            is_too_large: !compiled.too_large.is_empty(),
        })
    }
}

impl GatewayRules {
    /// Evaluates them for all clients, and for these backends. A translated backend counts by its real address.
    #[must_use]
    pub fn evaluate(
        &self,
        identities: &Identities,
        translation: Option<&Translation>,
        backends: impl Iterator<Item = (SocketAddr, Protocol)>,
    ) -> GatewayPolicy {
        let policed = self.tables.policed.get(&IDENTITY_INGRESS);
        let is_for = |direction| policed.is_some_and(|of| of.flags & policed_bit(direction) != 0);
        let clients = self.listeners.iter().map(|(&(bound, transport), &port)| {
            let edges = self.edges(identities, (port, transport));
            ((bound, transport), edges)
        });
        let allowed = backends.filter(|&(backend, transport)| {
            let real = translation.map_or(backend.ip(), |of| of.real(backend.ip()));
            let identity = identities.at(u128::from_be_bytes(address(real)));
            // After a restart, the kernel's list may have an alias that the model does not know yet.
            !ALIAS_NETWORK.contains(real)
                && self.passes(
                    PolicyType::Egress,
                    (real, identity),
                    (backend.port(), transport),
                )
        });
        GatewayPolicy {
            clients: is_for(PolicyType::Ingress).then(|| clients.collect()),
            backends: is_for(PolicyType::Egress).then(|| allowed.collect()),
            ..GatewayPolicy::default()
        }
    }

    /// The verdict on clients can change only where an identity or a range of a rule begins or ends.
    fn edges(&self, identities: &Identities, port: (u16, Protocol)) -> Vec<Ipv6Addr> {
        let ranges = self.tables.blocks.keys().flat_map(|key| {
            let bits = key.prefix_len_bits.saturating_sub(BLOCK_BASE_BITS);
            let (first, after) = bounds((bits, key.address));
            after.into_iter().chain([first])
        });
        let ranges: BTreeSet<u128> = ranges.collect();
        let all: BTreeSet<u128> = ranges.iter().chain(identities.0.keys()).copied().collect();
        let (mut edges, mut verdicts) = (Vec::new(), HashMap::new());
        for first in all {
            if ranges.contains(&first) {
                verdicts.clear();
            }
            let (client, identity) = (Ipv6Addr::from_bits(first), identities.at(first));
            let is_admitted = *verdicts.entry(identity).or_insert_with(|| {
                self.passes(PolicyType::Ingress, (client.to_canonical(), identity), port)
            });
            if is_admitted != (edges.len() % 2 == 1) {
                edges.push(client);
            }
        }
        edges
    }

    /// A port with L7 rules or with `authentication` stays closed, because a gateway applies neither.
    fn passes(
        &self,
        direction: PolicyType,
        (address, other): (IpAddr, u32),
        (port, transport): (u16, Protocol),
    ) -> bool {
        let attempt = Attempt {
            direction,
            own: IDENTITY_INGRESS,
            other,
            protocol: match transport {
                Protocol::Tcp => PROTOCOL_TCP,
                Protocol::Udp => PROTOCOL_UDP,
            },
            port,
        };
        self.tables.passage(&attempt, address) == Passage::Direct
    }
}
