//! From policies and labels to the entries of the kernel's maps.

mod alike;
mod changed_nodes;
mod cluster_ips;
mod dns;
mod fqdn;
mod gateways;
mod hosts;
mod http;
mod incremental;
mod internet;
mod mtls;
mod peer_hosts;
mod peer_pods;
mod ports;
mod prefixes;
mod subjects;
mod tiers;
mod visibility;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::kernel::tables;
use clustermesh_api::manifest::{IpBlock, NetworkPolicySpec, PolicyProtocol, PolicyType};
use clustermesh_ebpf_abi::{
    BLOCK_BASE_BITS, BLOCKS_MAX, BlockKey, BlockValue, DIRECTION_DENIES, DIRECTION_OUTSIDE,
    IDENTITY_ANY, OTHER_IS_BLOCK, POLICED_BLOCKS, POLICED_DENIES, POLICED_DNS, POLICED_MTLS,
    POLICED_OBSERVED, POLICED_PEER_HOSTS, POLICED_PROXIED, POLICED_TO_HOST, POLICY_ENTRIES_MAX,
    PolicedValue, PolicyKey, PolicyValue, V4_MAPPED_BITS,
};
use clustermesh_proxy_core::policy::Grant;
use ipnetwork::IpNetwork;

use super::meant::Meant;
use super::tables::PolicyTables;
use super::{
    DIRECTIONS, FqdnCache, PolicyName, PolicyRecords, PolicyRef, Subject, direction_number,
    policed_bit,
};
use alike::Alike;
use fqdn::Budgets;
use hosts::Hosts;
use tiers::{Looks, TierRules};

pub use cluster_ips::KnownPort;
pub use dns::{DnsRules, DnsServer};
pub use gateways::PolicyGateway;
pub use hosts::{HOST_ADDRESSES_PER_IDENTITY_MAX, further_address_key};
pub use incremental::Compiler;
pub use peer_hosts::PeerHost;
pub(super) use ports::PortSet;
pub(super) use prefixes::{PortPrefix, icmp_prefixes, is_port_of, protocol_prefixes};
pub(super) use subjects::Subjects;

/// Ranges that the policies of one identity may name, holes included: each is compared with each. Addresses of hosts do not count.
pub const RANGES_PER_IDENTITY_MAX: usize = 4_096;

/// How many entries the policies may have.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// Of [`PolicyTables::entries`].
    pub entries_max: usize,
    /// Of [`PolicyTables::blocks`].
    pub blocks_max: usize,
}

impl Room {
    /// Limits of wanted entries. The rest of the maps is room for entries that are not removed yet.
    pub const OF_KERNEL: Self = Self {
        entries_max: POLICY_ENTRIES_MAX as usize / 8 * 7,
        blocks_max: BLOCKS_MAX as usize / 8 * 7,
    };
}

/// Policies that need more entries than there is room for: pods of that identity get and send nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TooLarge {
    /// The identity.
    pub identity: u32,
    /// The policies that select it.
    pub policies: Vec<PolicyRef>,
}

/// The wanted contents of the kernel's maps, and what is missing in them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compiled {
    /// Their contents.
    pub tables: PolicyTables,
    /// Rules for the resolver, by the identities whose queries the kernel redirects to it.
    pub dns: BTreeMap<u32, DnsRules>,
    /// Identities whose policies found no room.
    pub too_large: Vec<TooLarge>,
    /// Addresses of names that found no room, counted for each identity.
    pub fqdn_addresses_left_out: usize,
    /// Identities whose rules lack capacity for some further addresses of hosts.
    pub lacking_hosts: BTreeSet<u32>,
    /// Own identities whose labels are not known: nothing is said of them.
    pub unknown: BTreeSet<u32>,
    /// The HTTP rules of own identities, for the proxy.
    pub grants: BTreeMap<u32, Vec<Grant>>,
    /// Ports on which the proxy should listen for L7 visibility.
    pub observed_ports: BTreeSet<u16>,
    /// The SPIFFE ID of each identity that uses mTLS. Empty if no own one does.
    pub spiffe_ids: BTreeMap<u32, String>,
}

/// A rule without selectors.
#[derive(PartialEq, Eq)]
pub(super) struct Rule {
    direction: PolicyType,
    /// It drops what it names.
    pub(super) is_deny: bool,
    /// Identities, all of a cluster by [`all_of_cluster`](clustermesh_ebpf_abi::all_of_cluster), or [`IDENTITY_ANY`].
    pub(super) others: Vec<u32>,
    /// Ranges with their holes.
    pub(super) blocks: Vec<(IpNetwork, Vec<IpNetwork>)>,
    /// Single addresses, beside the ranges: those of names, of which there may be many.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Addresses of the nodes that it selects by labels. Each acts as a range, and is never left out.
    pub(super) nodes: BTreeSet<IpAddr>,
    /// Further addresses of the hosts that another rule means.
    hosts: Hosts,
    /// Addresses in the ranges that it does not mean, because their host is in a hole.
    excepted_hosts: Hosts,
    /// The ranges mean only addresses outside the mesh.
    pub(super) is_for_outside: bool,
    /// Its addresses follow from the entity `cluster`, so its author has named no ClusterIP.
    pub(super) is_implied: bool,
    pub(super) ports: Vec<PortPrefix>,
    /// Ports that have only names. They are those of whoever is asked: for ingress the pod that the policy selects.
    names: Vec<(PolicyProtocol, Box<str>)>,
    /// The same ports for egress, by identity of the receiver: each has its own numbers.
    ports_of_others: Vec<(u32, PortPrefix)>,
}

impl Rule {
    /// Everything may pass.
    fn open(direction: PolicyType) -> Self {
        Self {
            direction,
            is_deny: false,
            others: vec![IDENTITY_ANY],
            blocks: Vec::new(),
            addresses: BTreeSet::new(),
            nodes: BTreeSet::new(),
            hosts: Hosts::new(),
            excepted_hosts: Hosts::new(),
            is_for_outside: false,
            is_implied: false,
            ports: vec![PortPrefix::ALL],
            names: Vec::new(),
            ports_of_others: Vec::new(),
        }
    }

    /// One that means nobody, and has every address in its ranges.
    fn of_all_ranges() -> Self {
        let all = [IpAddr::from([0_u8; 4]), IpAddr::from([0_u8; 16])];
        let ranges = all.into_iter().filter_map(|ip| IpNetwork::new(ip, 0).ok());
        Self {
            others: Vec::new(),
            blocks: ranges.map(|range| (range, Vec::new())).collect(),
            ports: Vec::new(),
            ..Self::open(PolicyType::Ingress)
        }
    }

    /// The same rule without peers, for addresses inside and outside the mesh.
    pub(super) fn without_peers(&self) -> Self {
        Self {
            is_deny: self.is_deny,
            others: Vec::new(),
            ports: self.ports.clone(),
            names: self.names.clone(),
            ..Self::open(self.direction)
        }
    }

    /// Its ports in the policy of pods with these labels.
    fn ports_for(&self, subject: &Subject) -> Vec<PortPrefix> {
        let mut ports = self.ports.clone();
        if self.direction == PolicyType::Ingress {
            ports.extend(subject.ports_named(&self.names));
        }
        ports
    }

    fn has_ranges(&self) -> bool {
        !self.blocks.is_empty()
            || !self.addresses.is_empty()
            || !self.nodes.is_empty()
            || !self.hosts.is_empty()
    }
}

/// The entries of one identity.
struct Share {
    identity: u32,
    policies: Vec<PolicyRef>,
    entries: HashSet<PolicyKey>,
    entries_max: usize,
    blocks: HashMap<BlockKey, BlockValue>,
    /// It has more than would fit alone; the rest was left out.
    is_cut: bool,
}

impl PolicyRecords {
    /// One attempt of [`Self::compile`].
    fn compile_within(
        &self,
        subjects: &Subjects,
        own: &BTreeSet<u32>,
        room: Room,
        held: &HashMap<BlockKey, BlockValue>,
        budgets: &mut Budgets,
    ) -> Compiled {
        let mut compiled = Compiled::default();
        let mut rules: HashMap<&PolicyName, Vec<Rule>> = HashMap::new();
        let mut of_cilium: HashMap<(&PolicyName, usize), Vec<Rule>> = HashMap::new();
        let mut of_tiers: HashMap<&PolicyName, TierRules> = HashMap::new();
        let mut of_http = http::HttpRules::new();
        let (open, all_ranges) = (DIRECTIONS.map(Rule::open), Rule::of_all_ranges());
        let mut numbers: HashMap<u32, HashSet<u32>> = HashMap::new();
        for (key, value) in held {
            numbers.entry(key.own).or_default().insert(value.other);
        }
        let mut shares: Vec<Share> = Vec::new();
        // Places among the shares.
        let mut firsts: HashMap<Alike<'_>, usize> = HashMap::new();
        let mut looks = Looks::all();
        let mut clusters = tiers::clusters(
            subjects::one_of_each_cluster(&self.subjects).map(|(identity, _)| *identity),
        );
        subjects.add_lower_halves(&mut clusters);
        clusters.extend([super::IDENTITY_CLAIMED]);
        let mtls = self.mtls(subjects, own);
        let peer_pods = OnceCell::new();
        for identity in own {
            let Some(subject) = self.subjects.get(identity) else {
                compiled.unknown.insert(*identity);
                continue;
            };
            let mut flags = self.policed(subject) | mtls.flags(*identity, subject);
            let visibility = self.visibility(subject);
            if flags == 0 && visibility.is_none() {
                continue;
            }
            let policies: Vec<_> = self.selecting(subject).collect();
            for (name, spec) in &policies {
                rules.entry(*name).or_insert_with(|| {
                    rules_of(self, subjects, &peer_pods, *identity, &name.namespace, spec)
                });
            }
            let selecting: Vec<_> = self.selecting_of_cilium(subject).collect();
            for (name, place, rule) in &selecting {
                of_cilium.entry((*name, *place)).or_insert_with(|| {
                    self.rules_of_cilium(subjects, &name.namespace, subject.cluster(), rule)
                });
            }
            let in_tiers = self.selecting_in_tiers(subject);
            for (name, spec) in &in_tiers {
                of_tiers
                    .entry(*name)
                    .or_insert_with(|| self.rules_in_tiers(subjects, spec));
            }
            let is_in_tiers =
                |direction: PolicyType| in_tiers.iter().any(|(_, spec)| spec.is_for(direction));
            let of_kubernetes = policies.iter().filter_map(|(name, _)| rules.get(name));
            let plain = of_kubernetes.clone().flatten();
            let (mut dns, to_cache) = self.dns_rules(subjects, subject, &selecting, plain);
            if visibility.as_ref().is_some_and(|of| of.dns) {
                dns.observe(*identity, &selecting);
            }
            let with_cilium = selecting
                .iter()
                .filter_map(|(name, place, _)| of_cilium.get(&(*name, *place)));
            // If no policy closes a direction, everything is allowed there that is not denied.
            let is_closed = |direction: PolicyType| {
                policies.iter().any(|(_, spec)| spec.is_for(direction))
                    || selecting
                        .iter()
                        .any(|(_, _, rule)| rule.is_default_deny(direction))
            };
            let judged = flags;
            let open = open.iter().filter(|rule| {
                judged & policed_bit(rule.direction) != 0
                    && !is_closed(rule.direction)
                    && !is_in_tiers(rule.direction)
            });
            let mut rules: Vec<&Rule> = of_kubernetes
                .chain(with_cilium)
                .flatten()
                .chain(&to_cache)
                .chain(open)
                .collect();
            let ranked = tiers::in_order(&in_tiers, &of_tiers, &rules);
            let own_node = self.own_node_rule(&ranked, is_closed(PolicyType::Egress));
            flags |= own_node.as_ref().map_or(0, |_| POLICED_TO_HOST);
            rules.extend(&own_node);
            let claimed = self.claimed_rule(&rules);
            rules.extend(&claimed);
            let ranked = tiers::in_order(&in_tiers, &of_tiers, &rules);
            let mut for_backends = cluster_ips::for_backends(self, &ranked);
            for_backends.extend(peer_hosts::denials(self, &ranked));
            let (ranked, rules) = cluster_ips::merged(&ranked, &for_backends);
            if rules.iter().any(|rule| rule.is_deny) {
                flags |= POLICED_DENIES;
            }
            let of_kubernetes = policies.iter().map(|(name, _)| *name);
            let mut names: Vec<PolicyRef> = of_kubernetes.map(PolicyRef::of_kubernetes).collect();
            let with_cilium = selecting.iter().map(|(name, _, _)| *name);
            names.extend(with_cilium.map(PolicyRef::of_cilium));
            names.extend(in_tiers.iter().map(|(name, _)| PolicyRef::in_tier(name)));
            // One object may have several rules.
            names.dedup();
            let mut share = Share {
                identity: *identity,
                policies: names,
                entries: HashSet::new(),
                entries_max: room.entries_max,
                blocks: HashMap::new(),
                is_cut: false,
            };
            let used = numbers.remove(identity).unwrap_or_default();
            let http = self.http_rules(&mut of_http, subjects, subject, &selecting);
            let proxied = http.iter().map(|rule| &rule.connections);
            let mut all = ranked.iter().map(|of| of.rule).chain(proxied.clone());
            if all.any(Rule::tells_peer_hosts_apart) {
                flags |= POLICED_PEER_HOSTS;
            }
            if in_tiers.is_empty() {
                let named: Vec<&Rule> = rules.iter().copied().chain(proxied).collect();
                share.add_blocks(&named, held, &used, &self.names, budgets);
                share.add_entries(subject, &rules);
            } else {
                let mut named: Vec<&Rule> = ranked.iter().map(|ranked| ranked.rule).collect();
                named.extend(proxied);
                if named.iter().any(|rule| rule.has_ranges()) {
                    named.push(&all_ranges);
                }
                share.add_blocks(&named, held, &used, &self.names, budgets);
                let has_names = ranked.iter().any(|ranked| !ranked.rule.names.is_empty());
                let alike = Alike {
                    flags: judged,
                    policies: policies.iter().map(|(name, _)| *name).collect(),
                    of_cilium: selecting
                        .iter()
                        .map(|(name, place, _)| (*name, *place))
                        .collect(),
                    in_tiers: in_tiers.iter().map(|(name, _)| *name).collect(),
                    ports: if has_names {
                        &subject.named_ports[..]
                    } else {
                        &[]
                    },
                };
                let first = firsts.get(&alike).and_then(|place| shares.get(*place));
                if !first.is_some_and(|first| share.copy(first)) {
                    for direction in DIRECTIONS {
                        if is_in_tiers(direction) {
                            let is_closed = is_closed(direction);
                            share.add_in_tiers(
                                subject, direction, &ranked, is_closed, &clusters, &mut looks,
                            );
                        } else {
                            let mut rules = rules.clone();
                            rules.retain(|rule| rule.direction == direction);
                            share.add_entries(subject, &rules);
                        }
                    }
                    firsts.insert(alike, shares.len());
                }
                if share.has_denials() {
                    flags |= POLICED_DENIES;
                }
            }
            if !dns.is_empty() {
                flags |= share.add_dns(subject, &dns);
                // The proxy connects for the resolver, so that queries over TCP get a tunnel.
                if flags & POLICED_DNS != 0 && flags & POLICED_MTLS != 0 {
                    flags |= POLICED_PROXIED;
                }
                compiled.dns.insert(*identity, dns);
            }
            if !http.is_empty() {
                flags |= share.add_proxied(subject, &http, &rules, &ranked, &clusters, &mut looks);
                let grants = http.iter().flat_map(|rule| rule.grants(subject));
                compiled.grants.insert(*identity, grants.collect());
            }
            flags |= share.add_observed(visibility.as_ref(), &self.observed_ports);
            if let Some(visibility) = &visibility {
                flags |= POLICED_OBSERVED;
                compiled.observed_ports.extend(visibility.ports());
            }
            if !share.blocks.is_empty() {
                flags |= POLICED_BLOCKS;
            }
            let value = PolicedValue { flags };
            compiled.tables.policed.insert(*identity, value);
            shares.push(share);
        }
        mtls.add(self, &mut shares, &mut compiled);
        self.add_further_addresses(&mut compiled, room);
        shares.sort_by_key(|share| {
            let size = share.entries.len() + share.blocks.len();
            (share.is_cut, size, share.identity)
        });
        let shares = crate::fair::by_namespace(shares, |share| {
            let namespace = self.subjects.get(&share.identity).map(Subject::namespace);
            (namespace, share.entries.len() + share.blocks.len())
        });
        for share in shares {
            let tables = &mut compiled.tables;
            if share.is_cut
                || tables.entries.len() + share.entries.len() > room.entries_max
                || tables.blocks.len() + share.blocks.len() > room.blocks_max
            {
                compiled.too_large.push(TooLarge {
                    identity: share.identity,
                    policies: share.policies,
                });
                continue;
            }
            let entries = share.entries.into_iter();
            tables
                .entries
                .extend(entries.map(|key| (key, PolicyValue::ALLOW)));
            tables.blocks.extend(share.blocks);
        }
        compiled
    }
}

fn rules_of(
    records: &PolicyRecords,
    subjects: &Subjects,
    peer_pods: &OnceCell<BTreeSet<IpNetwork>>,
    own: u32,
    namespace: &str,
    spec: &NetworkPolicySpec,
) -> Vec<Rule> {
    let local = records.local_cluster.as_deref();
    let mut rules = Vec::new();
    for direction in DIRECTIONS.into_iter().filter(|d| spec.is_for(*d)) {
        for (ports, peers) in spec.rules(direction) {
            let meant = |subject: &Subject| Meant::by_peers(peers, namespace, local, subject);
            let is_near = peers.iter().all(|peer| peer.namespace_selector.is_none());
            let pods = peers.iter().filter(|peer| peer.ip_block.is_none());
            let selectors = pods.map(|peer| peer.pod_selector.as_ref());
            let among = subjects.among(is_near.then_some(namespace), selectors);
            let everybody = peers.is_empty();
            let mut rule = subjects.rule(direction, ports, everybody, &among, meant);
            let blocks = peers.iter().filter_map(|peer| peer.ip_block.as_ref());
            rule.blocks = blocks.filter_map(IpBlock::ranges).collect();
            rules.extend(records.split_internet(&mut rule, own));
            let mut with_hosts = records.with_hosts(rule, false);
            let spares_peers =
                |(whole, holes): &(IpNetwork, Vec<IpNetwork>)| records.spares_peers(whole, holes);
            if let Some(rule) = with_hosts
                .first_mut()
                .filter(|of| of.blocks.iter().any(spares_peers))
            {
                let of_peers = peer_pods.get_or_init(|| records.aggregated_pod_ranges(true));
                rules.extend(records.without_peer_pods(rule, of_peers));
            }
            rules.extend(with_hosts);
        }
    }
    rules
}

impl Share {
    /// Gives every range that the rules name a number, and every hole in them.
    fn add_blocks(
        &mut self,
        rules: &[&Rule],
        held: &HashMap<BlockKey, BlockValue>,
        used: &HashSet<u32>,
        names: &FqdnCache,
        budgets: &mut Budgets,
    ) {
        let mut ranges = BTreeSet::new();
        for (whole, holes) in rules.iter().flat_map(|rule| &rule.blocks) {
            ranges.extend(holes.iter().chain([whole]));
            if has_mapped_v4(whole) {
                // In the kernel's map an IPv4 address has the form of an IPv6 one, and would be in this range.
                ranges.extend(IpNetwork::new(Ipv4Addr::UNSPECIFIED.into(), 0));
            }
            if ranges.len() > RANGES_PER_IDENTITY_MAX {
                self.is_cut = true;
                return;
            }
        }
        budgets.add_addresses(self.identity, rules, names, &mut ranges);
        let mut free = (1..OTHER_IS_BLOCK)
            .map(|number| number | OTHER_IS_BLOCK)
            .filter(|number| !used.contains(number));
        for range in ranges {
            let key = block_key(self.identity, range);
            let known = held.get(&key).copied();
            if let Some(value) = known.or_else(|| free.next().map(|other| BlockValue { other })) {
                self.blocks.insert(key, value);
            }
        }
    }

    fn has_denials(&self) -> bool {
        let mut entries = self.entries.iter();
        entries.any(|key| key.direction & DIRECTION_DENIES != 0)
    }

    /// Adds what the rules allow and deny.
    fn add_entries(&mut self, subject: &Subject, rules: &[&Rule]) {
        for rule in rules {
            let direction = direction_number(rule.direction);
            let kind = direction | if rule.is_deny { DIRECTION_DENIES } else { 0 };
            let ports = rule.ports_for(subject);
            for other in &rule.others {
                self.add(kind, *other, &ports);
            }
            for (other, port) in &rule.ports_of_others {
                self.add(kind, *other, &[*port]);
            }
            if !rule.has_ranges() {
                continue;
            }
            let blocks = self.blocks.iter().filter(|(key, _)| rule.covers(key));
            let covered: Vec<u32> = blocks.map(|(_, value)| value.other).collect();
            let outside = if rule.is_for_outside {
                DIRECTION_OUTSIDE
            } else {
                0
            };
            for other in covered {
                self.add(kind | outside, other, &ports);
            }
        }
    }

    /// Takes nothing more once there would be no room anyway.
    fn add(&mut self, kind: u8, other: u32, ports: &[PortPrefix]) {
        if self.is_cut {
            return;
        }
        self.entries.extend(ports.iter().map(|ports| PolicyKey {
            prefix_len_bits: ports.prefix_len_bits,
            own: self.identity,
            other,
            direction: kind,
            protocol: ports.protocol,
            port_be: ports.port.to_be_bytes(),
        }));
        self.is_cut = self.entries.len() > self.entries_max;
    }
}

impl Rule {
    /// Whether the rule means the addresses whose smallest range this is: none of its ranges or holes is smaller.
    fn covers(&self, key: &BlockKey) -> bool {
        let address = Ipv6Addr::from(key.address);
        let bits = key.prefix_len_bits - BLOCK_BASE_BITS;
        let (address, bits) = match address.to_ipv4_mapped() {
            Some(v4) if bits >= V4_MAPPED_BITS => (IpAddr::V4(v4), bits - V4_MAPPED_BITS),
            _ => (IpAddr::V6(address), bits),
        };
        let is_single = bits == if address.is_ipv4() { 32 } else { 128 };
        if is_single
            && (self.addresses.contains(&address)
                || self.nodes.contains(&address)
                || self.hosts.contains_key(&address))
        {
            return true;
        }
        if is_single && self.excepted_hosts.contains_key(&address) {
            return false;
        }
        let has = |range: &IpNetwork| u32::from(range.prefix()) <= bits && range.contains(address);
        let mut blocks = self.blocks.iter();
        blocks.any(|(whole, holes)| has(whole) && !holes.iter().any(has))
    }
}

fn has_mapped_v4(range: &IpNetwork) -> bool {
    let first = IpAddr::V6(Ipv4Addr::UNSPECIFIED.to_ipv6_mapped());
    !range.is_ipv4() && range.contains(first)
}

fn block_key(own: u32, range: IpNetwork) -> BlockKey {
    BlockKey {
        prefix_len_bits: BLOCK_BASE_BITS + tables::prefix_bits(range),
        own,
        address: tables::address(range.network()),
    }
}
