//! Egress policies, compiled for one node: policies with their gateways and identities' labels in, map entries out.
//!
//! All selected identities have entries, whether or not a pod of this node has one. So a new pod is under its policies
//! from its first packet on, and a gateway knows whom it serves. Several policies may be for one address: the most
//! specific destination counts, and of equal ones that of the policy whose name comes first. An exception only takes
//! its own policy away.
//!
//! A policy may select only pods of some nodes. Its gateways serve the identity all the same, because the pod's node has
//! decided. Their own pods of that identity may be exempt ([`EGRESS_OTHERS`]).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::manifest::{PlannedGateway, StoredEgressGatewayPolicy};
use clustermesh_ebpf_abi::{
    EGRESS_ADDRESS_SHIFT, EGRESS_BASE_BITS, EGRESS_ENTRIES_MAX, EGRESS_EXCEPTION,
    EGRESS_GROUP_MASK, EGRESS_GROUP_SHIFT, EGRESS_OPEN, EGRESS_OTHERS, EGRESS_SERVED, EgressKey,
    EgressValue, NODE_INDEX_LOCAL, V4_MAPPED_BITS,
};
use ipnetwork::IpNetwork;

use crate::hashes::hash;
use crate::kernel::tables;
use crate::policy::{PolicyName, PolicyNode, Subject};
use crate::shared::SharedMap;

mod known;
mod lease;
mod next;
pub mod own;
mod selected;

pub use known::{KnownAddresses, KnownEgress, KnownEntry};
pub use lease::{Lease, Silence};
pub use next::may_have_next;
use selected::{SERVICE, Whose, selects, served};

/// Limit of wanted entries: half of the map. The other half is for old entries, because these are removed only after
/// new ones are written.
pub const EGRESS_ENTRIES_WANTED_MAX: usize = EGRESS_ENTRIES_MAX as usize / 2;

/// Policies by name.
pub type EgressPolicies = BTreeMap<PolicyName, Arc<StoredEgressGatewayPolicy>>;

/// Addresses of one link (RFC 3927, RFC 4291). Each machine has its own services there, such as a cloud's metadata.
const LINK_LOCAL: [&str; 2] = ["169.254.0.0/16", "fe80::/10"];

/// Place of a gateway, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// This node is it.
    Here,
    /// Another node, by its index, which can be sent to.
    Node(u32),
    /// It is not known here.
    Nowhere,
}

/// State of a gateway, the best one first. New connections get the gateway with the best rank; [`Sight::order`] decides
/// between equal ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// Nothing speaks against it.
    Good,
    /// It answers, but has failed lately or is being drained.
    Doubtful,
    /// It has not answered for a moment.
    Silent,
    /// It says that it cannot serve the policy.
    Unable,
    /// It does not answer: nothing is sent to it.
    Dead,
}

/// A gateway of a policy, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sight {
    /// Its place.
    pub place: Place,
    /// Its state.
    pub rank: Rank,
    /// Of gateways with the same rank the lowest one is used, of those the first one that the policy names.
    pub order: u32,
}

impl Sight {
    /// True if connections can go there.
    #[must_use]
    pub fn is_open(self) -> bool {
        self.place != Place::Nowhere && self.rank != Rank::Dead
    }
}

/// This node's part as a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// Its host translates addresses: without that it takes no packets.
    pub is_ready: bool,
    /// The number of each set of addresses under which packets leave.
    pub numbers: BTreeMap<Vec<IpAddr>, u8>,
    /// Addresses of the network devices that policies name.
    pub devices: BTreeMap<String, Vec<IpAddr>>,
}

impl Service {
    /// Returns the number of the addresses that a gateway's packets get here; 0 = those of the device by which they leave. `None`:
    /// it has none yet.
    fn number_of(&self, gateway: &PlannedGateway) -> Option<u8> {
        let addresses = match &gateway.interface {
            Some(device) => self.devices.get(device)?,
            None if gateway.addresses.is_empty() => return Some(0),
            None => &gateway.addresses,
        };
        self.numbers.get(addresses).copied()
    }
}

/// Records from which the entries are made.
pub struct Records<'a> {
    /// Policies of this cluster.
    pub policies: &'a EgressPolicies,
    /// Labels of identities, of all clusters.
    pub subjects: &'a SharedMap<u32, Subject>,
    /// This node's labels; `None` = not known yet.
    pub node: Option<&'a PolicyNode>,
    /// Ranges that belong to the mesh, whatever policies say.
    pub inside: &'a [IpNetwork],
    /// This node's part.
    pub service: &'a Service,
}

/// The contents of the kernel's map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compiled {
    /// Its entries.
    pub entries: HashMap<EgressKey, EgressValue>,
    /// Identities whose entries found no room: their pods reach no outside network at all.
    pub too_large: BTreeSet<u32>,
    /// Identities whose pods get different addresses here by the nodes on which they run: packets of other nodes are refused.
    pub unclear: BTreeSet<u32>,
}

impl Compiled {
    /// Returns the entry for packets of an identity to an address: the one with the smallest prefix.
    #[must_use]
    pub fn find(&self, identity: u32, address: IpAddr) -> Option<(&EgressKey, &EgressValue)> {
        let address = u128::from_be_bytes(tables::address(address));
        let is_below = |key: &EgressKey| {
            let bits = key.prefix_len_bits.saturating_sub(EGRESS_BASE_BITS);
            let differs = address ^ u128::from_be_bytes(key.address);
            let free_bits = u128::BITS.saturating_sub(bits);
            key.identity == identity && differs.checked_shr(free_bits).unwrap_or(0) == 0
        };
        let entries = self.entries.iter().filter(|(key, _)| is_below(key));
        entries.max_by_key(|(key, _)| key.prefix_len_bits)
    }
}

/// A prefix in the form of the map. IPv4 addresses are mapped, and yet no part of an IPv6 prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Range {
    is_v4: bool,
    bits: u32,
    address: u128,
}

impl Range {
    const ALL_V4: Self = Self {
        is_v4: true,
        bits: V4_MAPPED_BITS,
        address: 0xffff_0000_0000,
    };
    const ALL_V6: Self = Self {
        is_v4: false,
        bits: 0,
        address: 0,
    };

    fn of(network: IpNetwork) -> Self {
        let address = tables::address(network.network());
        // Some write IPv4 as IPv6.
        let is_v4 = clustermesh_ebpf_abi::is_v4_mapped(&address)
            && (network.is_ipv4() || u32::from(network.prefix()) >= V4_MAPPED_BITS);
        let bits = u32::from(network.prefix());
        Self {
            is_v4,
            bits: if network.is_ipv4() {
                bits + V4_MAPPED_BITS
            } else {
                bits
            },
            address: u128::from_be_bytes(address),
        }
    }

    fn has(&self, part: &Self) -> bool {
        let differs = (self.address ^ part.address)
            .checked_shr(u128::BITS - self.bits)
            .unwrap_or(0);
        self.is_v4 == part.is_v4 && self.bits <= part.bits && differs == 0
    }

    fn key(&self, identity: u32) -> EgressKey {
        EgressKey {
            prefix_len_bits: EGRESS_BASE_BITS + self.bits,
            identity,
            address: self.address.to_be_bytes(),
        }
    }
}

/// A policy without selectors.
struct Way {
    destinations: Vec<Range>,
    exceptions: Vec<Range>,
    value: EgressValue,
}

/// Makes the map's entries. With more than `entries_max` the identities that need most get entries that drop
/// everything.
#[must_use]
pub fn compile(
    records: &Records<'_>,
    see: impl Fn(&PolicyName, &PlannedGateway) -> Sight,
    entries_max: usize,
) -> Compiled {
    if records.policies.is_empty() {
        return Compiled::default();
    }
    let ranges = |networks: &[IpNetwork]| -> Vec<Range> {
        networks.iter().copied().map(Range::of).collect()
    };
    let ways: Vec<(&PolicyName, &StoredEgressGatewayPolicy, Way)> = records
        .policies
        .iter()
        .map(|(name, policy)| {
            let spec = &policy.object.spec;
            let way = Way {
                destinations: ranges(&spec.destination_cidrs),
                exceptions: ranges(&spec.excluded_cidrs),
                value: value(&policy.status.gateways, records.service, |of| see(name, of)),
            };
            (name, &**policy, way)
        })
        .collect();
    let mut inside: Vec<Range> = ranges(records.inside);
    let links = LINK_LOCAL.iter().filter_map(|text| text.parse().ok());
    inside.extend(links.map(Range::of));
    // Replicas and their relatives are under the same policies.
    let mut by_policies: BTreeMap<Vec<(usize, Whose)>, Vec<u32>> = BTreeMap::new();
    for (identity, subject) in records.subjects {
        let selecting: Vec<(usize, Whose)> = ways
            .iter()
            .enumerate()
            .filter_map(|(place, (name, policy, _))| {
                let whose = selects(name, policy, (*identity, subject), records.node)?;
                Some((place, whose))
            })
            .collect();
        if !selecting.is_empty() {
            by_policies.entry(selecting).or_default().push(*identity);
        }
    }
    let mut sets: Vec<(usize, u32, Entries)> = Vec::new();
    let mut compiled = Compiled::default();
    for (places, identities) in by_policies {
        let ways: Vec<(&Way, Whose)> = places
            .iter()
            .filter_map(|(place, whose)| Some((&ways.get(*place)?.2, *whose)))
            .collect();
        let (entries, is_clear) = entries(&ways, &inside);
        if !is_clear {
            compiled.unclear.extend(&identities);
        }
        let entries: Entries = entries.into();
        sets.extend(
            identities
                .into_iter()
                .map(|identity| (entries.len(), identity, Arc::clone(&entries))),
        );
    }
    sets.sort_by_key(|(length, identity, _)| (*length, *identity));
    let sets = crate::fair::by_namespace(sets, |(length, identity, _)| {
        (
            records.subjects.get(identity).map(Subject::namespace),
            *length,
        )
    });
    for (length, identity, entries) in sets {
        if compiled.entries.len() + length > entries_max {
            compiled.too_large.insert(identity);
            for range in [Range::ALL_V4, Range::ALL_V6] {
                let drops = EgressValue::default();
                compiled.entries.insert(range.key(identity), drops);
            }
            continue;
        }
        let entries = entries
            .iter()
            .map(|(range, value)| (range.key(identity), *value));
        compiled.entries.extend(entries);
    }
    compiled
}

/// The policy by which pods of an identity reach an outside address from a node, as [`compile`] chooses it there.
#[must_use]
pub fn deciding<'a>(
    policies: &'a EgressPolicies,
    pods: (u32, &Subject),
    node: Option<&PolicyNode>,
    address: IpAddr,
) -> Option<&'a PolicyName> {
    let mut found: Option<(u8, &PolicyName)> = None;
    for (name, policy) in policies {
        let spec = &policy.object.spec;
        let has = |ranges: &[IpNetwork]| ranges.iter().any(|range| range.contains(address));
        let covering = spec.destination_cidrs.iter();
        let covering = covering.filter(|range| range.contains(address));
        if let Some(bits) = covering.map(IpNetwork::prefix).max()
            && found.is_none_or(|(held, _)| bits > held)
            && !has(&spec.excluded_cidrs)
            && applies(name, policy, pods, node)
        {
            found = Some((bits, name));
        }
    }
    found.map(|(_, name)| name)
}

/// Whether a policy selects these pods on that node.
#[must_use]
pub fn applies(
    name: &PolicyName,
    policy: &StoredEgressGatewayPolicy,
    pods: (u32, &Subject),
    node: Option<&PolicyNode>,
) -> bool {
    selects(name, policy, pods, node).is_some_and(|whose| whose != Whose::Others)
}

/// Entries for outside ranges, shared by the identities that the same policies select.
type Entries = Arc<[(Range, EgressValue)]>;

/// A number for a policy's gateways, whatever their order: `EGRESS_GROUP_MASK` bits. Connections of another group
/// choose anew.
#[must_use]
pub fn group(gateways: &[PlannedGateway]) -> u32 {
    let mut names: Vec<(&str, &str)> = gateways
        .iter()
        .map(|gateway| (gateway.cluster.as_str(), gateway.node.as_str()))
        .collect();
    names.sort_unstable();
    let names = names.iter().flat_map(|(cluster, node)| [*cluster, *node]);
    let hash = hash(names);
    (((hash >> 16) ^ hash) << EGRESS_GROUP_SHIFT) & EGRESS_GROUP_MASK
}

/// Returns the best gateway, and whether this node is one of them.
fn value(
    gateways: &[PlannedGateway],
    service: &Service,
    see: impl Fn(&PlannedGateway) -> Sight,
) -> EgressValue {
    let mut value = EgressValue {
        node_index: NODE_INDEX_LOCAL,
        flags: group(gateways),
    };
    let mut best: Option<(Rank, u32)> = None;
    for gateway in gateways {
        let Sight { place, rank, order } = see(gateway);
        let node_index = match place {
            Place::Nowhere => continue,
            Place::Node(index) => index,
            Place::Here => {
                let number = service.number_of(gateway);
                let Some(number) = number.filter(|_| service.is_ready) else {
                    continue;
                };
                value.flags |= EGRESS_SERVED | u32::from(number) << EGRESS_ADDRESS_SHIFT;
                NODE_INDEX_LOCAL
            }
        };
        if rank != Rank::Dead && best.is_none_or(|held| (rank, order) < held) {
            value.node_index = node_index;
            value.flags |= EGRESS_OPEN;
            best = Some((rank, order));
        }
    }
    value
}

/// Returns an entry for each prefix that one of the policies names. False: some packets of other nodes cannot be served.
fn entries(ways: &[(&Way, Whose)], inside: &[Range]) -> (Vec<(Range, EgressValue)>, bool) {
    let destinations = || ways.iter().flat_map(|(way, _)| &way.destinations);
    let is_covered = |range: &Range| destinations().any(|destination| destination.has(range));
    let exceptions = ways.iter().flat_map(|(way, _)| &way.exceptions);
    let exceptions = exceptions.chain(inside);
    let mut named: BTreeSet<Range> = exceptions
        .filter(|range| is_covered(range))
        .copied()
        .collect();
    named.extend(destinations());
    // In the map, IPv4 addresses are below the shortest IPv6 prefixes.
    let has_v4 = |range: &Range| {
        !range.is_v4
            && Range {
                is_v4: true,
                ..*range
            }
            .has(&Range::ALL_V4)
    };
    if destinations().any(has_v4) {
        named.insert(Range::ALL_V4);
    }
    let mut is_clear = true;
    let mut decide = |range: &Range| {
        let here = |flags| EgressValue {
            node_index: NODE_INDEX_LOCAL,
            flags,
        };
        if inside.iter().any(|inside| inside.has(range)) {
            return here(EGRESS_EXCEPTION);
        }
        let deciding = deciding_ways(ways, range);
        let served = served(deciding.iter().map(|(way, _)| way.value.flags));
        is_clear &= served.is_ok();
        let served = served.unwrap_or_default();
        let mut own = deciding.iter().filter(|(_, whose)| *whose != Whose::Others);
        match own.next() {
            Some((way, _)) => EgressValue {
                flags: way.value.flags & !SERVICE | served,
                ..way.value
            },
            None if served != 0 => here(EGRESS_OTHERS | served),
            None => here(EGRESS_EXCEPTION),
        }
    };
    let entries = named.into_iter().map(|range| (range, decide(&range)));
    let entries = entries.collect();
    (entries, is_clear)
}

/// The policies that decide about a range, each on some nodes, the most specific one first.
fn deciding_ways<'a>(ways: &[(&'a Way, Whose)], range: &Range) -> Vec<(&'a Way, Whose)> {
    let covering = ways.iter().filter_map(|(way, whose)| {
        let bits = way.destinations.iter().filter(|of| of.has(range));
        let bits = bits.map(|of| of.bits).max()?;
        let is_excepted = way.exceptions.iter().any(|exception| exception.has(range));
        (!is_excepted).then_some((Reverse(bits), *way, *whose))
    });
    let mut covering: Vec<(Reverse<u32>, &Way, Whose)> = covering.collect();
    // The order of equal ones stays: the first name counts.
    covering.sort_by_key(|(bits, _, _)| *bits);
    let on_all_nodes = covering
        .iter()
        .position(|(_, _, whose)| *whose == Whose::All);
    if let Some(last) = on_all_nodes {
        covering.truncate(last + 1);
    }
    let deciding = covering.into_iter().map(|(_, way, whose)| (way, whose));
    deciding.collect()
}

#[cfg(test)]
mod tests;
