//! `rules.dns`: which queries of a pod the datapath redirects to the node's resolver, and which names that lets pass.
//!
//! These entries allow nothing. A query must pass the pod's other entries first.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use clustermesh_api::manifest::{
    CiliumEgress, CiliumEntity, CiliumName, CiliumPortRule, CiliumRule, PolicyProtocol, PolicyType,
};
use clustermesh_ebpf_abi::{
    DIRECTION_DNS, DIRECTION_DNS_ANY_NAME, DNS_PORT, IDENTITY_ANY, IDENTITY_HOST, IDENTITY_WORLD,
    POLICED_DNS, POLICED_DNS_OTHER_PORTS, POLICY_PORT_BITS, POLICY_PROTOCOL_BITS, all_of_cluster,
};
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{PortPrefix, PortSet, Rule, Share, Subjects, cluster_ips, tiers};
use crate::policy::cilium::Selecting;
use crate::policy::{PolicyRecords, Subject};
use crate::records::PROTOCOL_UDP;

/// The DNS rules of one identity. Agents store them: fields are only added, with a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsRules(Vec<DnsRule>);

/// Servers, and the names that a pod may ask them for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DnsRule {
    /// As [`Rule::others`].
    identities: Vec<u32>,
    /// Ranges with their holes.
    blocks: Vec<(IpNetwork, Vec<IpNetwork>)>,
    /// The ranges mean only addresses outside the mesh.
    is_for_outside: bool,
    ports: Vec<PortPrefix>,
    /// `None` for a rule without `rules.dns`. It redirects nothing, but allows every name, as in Cilium.
    names: Option<Vec<CiliumName>>,
}

/// The server to which a pod has sent a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnsServer {
    /// Address and port, as they left the pod.
    pub address: SocketAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// Its identity, if that is known.
    pub identity: Option<u32>,
}

impl DnsRules {
    /// Whether the pod may ask that server for a name. `None`: no rule redirects the query, or the verdict depends on an identity
    /// that is not known.
    #[must_use]
    pub fn allow(&self, server: &DnsServer, name: &str) -> Option<bool> {
        let verdict = |identity: u32| {
            let selecting = self.0.iter().filter(|rule| rule.selects(server, identity));
            let is_redirected = selecting.clone().any(|rule| rule.names.is_some());
            is_redirected.then(|| selecting.clone().any(|rule| rule.allows(name)))
        };
        if let Some(identity) = server.identity {
            return verdict(identity);
        }
        // The datapath has redirected the query, so the server is one of those that the rules mean.
        let named = self.0.iter().flat_map(|rule| &rule.identities).copied();
        // Rules for the node list its addresses, which rule it out for most servers.
        let is_own = |rule: &DnsRule| {
            rule.identities.contains(&IDENTITY_HOST) && rule.has(server.address.ip())
        };
        let named = named.filter(|of| *of != IDENTITY_HOST || self.0.iter().any(is_own));
        let possible = named.chain([IDENTITY_ANY, IDENTITY_WORLD]);
        let verdicts: BTreeSet<bool> = possible.filter_map(verdict).collect();
        verdicts.first().copied().filter(|_| verdicts.len() == 1)
    }

    /// The names that the pod may ask any server for; `None` = all. It stands in for [`PolicyRecords::asked_names`] while the
    /// policies are unknown.
    #[must_use]
    pub fn asked_names(&self) -> Option<Vec<CiliumName>> {
        let query = PortSet::range(PROTOCOL_UDP, (DNS_PORT, DNS_PORT));
        let lifts =
            |of: &DnsRule| of.names.is_none() && PortSet::of(&of.ports).and(&query) == query;
        let names = self.0.iter().flat_map(|rule| rule.names.iter().flatten());
        (!self.0.iter().any(lifts)).then(|| names.cloned().collect())
    }

    /// For L7 visibility: redirects the queries of identity `own` to servers in its cluster, and allows every name.
    ///
    /// It adds nothing beside `rules.dns`, whose lists it would lift, or beside `toFQDNs`, which would learn from the answers.
    pub(super) fn observe(&mut self, own: u32, selecting: &[Selecting<'_>]) {
        let mut egress = selecting.iter().flat_map(|(_, _, rule)| &rule.egress);
        if !self.is_empty() || egress.any(|egress| egress.to_fqdns.is_some()) {
            return;
        }
        let protocols = [PolicyProtocol::Udp, PolicyProtocol::Tcp];
        self.0.push(DnsRule {
            identities: vec![all_of_cluster(own)],
            blocks: Vec::new(),
            is_for_outside: false,
            ports: protocols.map(|of| PortPrefix::one(of, DNS_PORT)).into(),
            names: Some(vec![CiliumName {
                match_pattern: "*".to_owned(),
                ..CiliumName::default()
            }]),
        });
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add(&mut self, rule: &Rule, names: Option<&Vec<CiliumName>>) {
        let addresses = rule
            .addresses
            .iter()
            .chain(&rule.nodes)
            .chain(rule.hosts.keys());
        let addresses = addresses.map(|ip| ((*ip).into(), Vec::new()));
        self.0.push(DnsRule {
            identities: rule.others.clone(),
            blocks: rule.blocks.iter().cloned().chain(addresses).collect(),
            is_for_outside: rule.is_for_outside,
            ports: rule.ports.clone(),
            names: names.cloned(),
        });
        // In order, so that equal rules compare as equal.
        let named: BTreeSet<_> = rule.ports_of_others.iter().copied().collect();
        self.0
            .extend(named.into_iter().map(|(other, port)| DnsRule {
                identities: vec![other],
                blocks: Vec::new(),
                is_for_outside: false,
                ports: vec![port],
                names: names.cloned(),
            }));
    }

    fn ports(&self) -> impl Iterator<Item = PortPrefix> {
        let redirecting = self.0.iter().filter(|rule| rule.names.is_some());
        redirecting.flat_map(|rule| &rule.ports).copied()
    }
}

impl DnsRule {
    fn has(&self, address: IpAddr) -> bool {
        let has = |range: &IpNetwork| range.contains(address);
        let mut blocks = self.blocks.iter();
        blocks.any(|(whole, holes)| has(whole) && !holes.iter().any(has))
    }

    fn selects(&self, server: &DnsServer, identity: u32) -> bool {
        let (ip, port) = (server.address.ip(), server.address.port());
        let asked = PortSet::range(server.protocol, (port, port));
        let by_address = (identity == IDENTITY_WORLD || !self.is_for_outside) && self.has(ip);
        let keys = [identity, all_of_cluster(identity), IDENTITY_ANY];
        let by_identity = keys.iter().any(|key| self.identities.contains(key));
        (by_address || by_identity) && PortSet::of(&self.ports).and(&asked) == asked
    }

    fn allows(&self, name: &str) -> bool {
        let fits = |names: &Vec<CiliumName>| names.iter().any(|of| of.matches(name));
        self.names.as_ref().is_none_or(fits)
    }

    fn allows_any_name(&self) -> bool {
        let has_any = |names: &Vec<CiliumName>| names.iter().any(|of| of.match_pattern == "*");
        self.names.as_ref().is_none_or(has_any)
    }

    fn as_rule(&self) -> Rule {
        // There may be an address for each node, and only ranges are compared each with each.
        let (single, blocks): (Vec<_>, Vec<_>) =
            self.blocks.iter().cloned().partition(|(whole, holes)| {
                holes.is_empty() && *whole == IpNetwork::from(whole.ip())
            });
        Rule {
            others: self.identities.clone(),
            blocks,
            addresses: single.iter().map(|(whole, _)| whole.ip()).collect(),
            is_for_outside: self.is_for_outside,
            ports: self.ports.clone(),
            ..Rule::open(PolicyType::Egress)
        }
    }
}

/// Whether a rule means the pod's own node.
fn names_host(egress: &CiliumEgress) -> bool {
    let mut entities = egress.to_entities.iter().flatten();
    entities.any(|entity| matches!(entity, CiliumEntity::Host | CiliumEntity::Cluster))
}

impl PolicyRecords {
    /// The egress rules of all policies that have `rules.dns`.
    fn with_dns_rules(&self) -> impl Iterator<Item = &CiliumEgress> {
        let rules = self.cilium.values().flat_map(|rules| rules.iter());
        let egress = rules.flat_map(|rule| &rule.egress);
        egress.filter(|egress| egress.to_ports.iter().any(CiliumPortRule::is_for_dns))
    }

    /// Whether any policy has `rules.dns`.
    #[must_use]
    pub fn has_dns_rules(&self) -> bool {
        self.with_dns_rules().next().is_some()
    }

    /// Whether such a rule means the pod's own node. It then needs [`FqdnCache::set_host`](crate::policy::FqdnCache::set_host).
    #[must_use]
    pub fn has_dns_rules_for_host(&self) -> bool {
        self.with_dns_rules().any(names_host)
    }

    /// Returns the DNS rules of pods with these labels, and rules that allow their queries to a node-local cache.
    pub(super) fn dns_rules<'a>(
        &self,
        subjects: &Subjects,
        subject: &Subject,
        selecting: &[Selecting<'_>],
        of_kubernetes: impl Iterator<Item = &'a Rule>,
    ) -> (DnsRules, Vec<Rule>) {
        let all = selecting.iter().flat_map(|(name, _, rule)| {
            rule.egress.iter().flat_map(move |egress| {
                let ports = egress.to_ports.iter();
                ports.map(move |ports| (&name.namespace, *rule, egress, ports))
            })
        });
        let alone = |namespace: &str, rule: &CiliumRule, egress: &CiliumEgress, ports| {
            let egress = CiliumEgress {
                to_ports: vec![CiliumPortRule::clone(ports)],
                ..egress.clone()
            };
            let rule = CiliumRule {
                egress: vec![egress],
                enable_default_deny: rule.enable_default_deny,
                ..CiliumRule::default()
            };
            let rules = self.rules_of_cilium(subjects, namespace, subject.cluster(), &rule);
            // A rule for a ClusterIP may open the backends, whose queries must be redirected, too.
            let (none, own): (_, Vec<&Rule>) = (HashMap::new(), rules.iter().collect());
            let ranked = tiers::in_order(&[], &none, &own);
            let for_backends = cluster_ips::for_backends(self, &ranked).into_iter();
            let for_backends = for_backends.map(|(_, rule)| rule);
            for_backends.chain(rules).collect::<Vec<Rule>>()
        };
        let (mut found, mut to_cache) = (DnsRules::default(), Vec::new());
        for (namespace, rule, egress, ports) in all.clone().filter(|of| of.3.is_for_dns()) {
            let mut rules = alone(namespace, rule, egress, ports);
            let mut names = ports.asked_names();
            // As in Cilium, a list restricts only pods whose egress some policy closes.
            if self.closing(subject, PolicyType::Egress).next().is_none() {
                names = vec![CiliumName {
                    match_pattern: "*".to_owned(),
                    ..CiliumName::default()
                }];
            }
            if let Some(last) = rules.last().filter(|_| names_host(egress)) {
                // The datapath takes the addresses of a dummy device for outside ones.
                let addresses: BTreeSet<IpAddr> = self.names.of_host().clone();
                let host = || Rule {
                    others: vec![IDENTITY_HOST],
                    addresses: addresses.clone(),
                    ..last.without_peers()
                };
                to_cache.push(host());
                let redirected = host();
                rules.push(redirected);
            }
            for rule in &rules {
                found.add(rule, Some(&names));
            }
        }
        if found.is_empty() {
            return (found, to_cache);
        }
        let redirected = PortSet::of(&found.ports().collect::<Vec<_>>());
        let mut lift = |rule: &Rule| {
            // A rule for all ports does not name this one.
            let of_others = rule.ports_of_others.iter().map(|(_, port)| port);
            let mut ports: Vec<PortPrefix> = rule.ports.iter().chain(of_others).copied().collect();
            ports.retain(|port| port.prefix_len_bits > POLICY_PROTOCOL_BITS);
            if PortSet::of(&ports).and(&redirected) != PortSet::default() {
                found.add(rule, None);
            }
        };
        for (namespace, rule, egress, ports) in all.filter(|of| of.3.rules.is_none()) {
            for mut rule in alone(namespace, rule, egress, ports) {
                if names_host(egress) {
                    rule.others.push(IDENTITY_HOST);
                }
                lift(&rule);
            }
        }
        let egress = of_kubernetes.filter(|rule| rule.direction == PolicyType::Egress);
        egress.for_each(lift);
        (found, to_cache)
    }
}

impl Share {
    /// Adds the entries that redirect queries, and returns their `POLICED_*` bits.
    pub(super) fn add_dns(&mut self, subject: &Subject, rules: &DnsRules) -> u32 {
        let redirects: fn(&DnsRule) -> bool = |rule| rule.names.is_some();
        for (kind, is_meant) in [
            (DIRECTION_DNS, redirects),
            (DIRECTION_DNS_ANY_NAME, DnsRule::allows_any_name),
        ] {
            let meant = rules.0.iter().filter(|rule| is_meant(rule));
            let meant: Vec<Rule> = meant.map(DnsRule::as_rule).collect();
            let others = std::mem::take(&mut self.entries);
            self.add_entries(subject, &meant.iter().collect::<Vec<_>>());
            for mut key in std::mem::replace(&mut self.entries, others) {
                key.direction |= kind;
                self.entries.insert(key);
            }
        }
        let is_usual =
            |of: PortPrefix| (of.prefix_len_bits, of.port) == (POLICY_PORT_BITS, DNS_PORT);
        if rules.ports().all(is_usual) {
            POLICED_DNS
        } else {
            POLICED_DNS | POLICED_DNS_OTHER_PORTS
        }
    }
}
