//! Rules about HTTP and Kafka requests and TLS server names: the entries that redirect connections to the proxy, and the rules that the proxy gets.
//!
//! The entries are a second table beside the plain one ([`DIRECTION_PROXIED`]), which the programs ask only about
//! connections that the plain one drops. So a plain rule for the same client and port lifts the HTTP rules, as in Cilium.
//! Programs that do not know the second table drop those connections.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use clustermesh_api::manifest::{
    CiliumHttpRule, CiliumKafkaRule, CiliumName, PolicyProtocol, PolicyType,
};
use clustermesh_ebpf_abi::{
    DIRECTION_DENIES, DIRECTION_PROXIED, POLICED_DENIES, POLICED_PROXIED, PolicyKey,
};
use clustermesh_proxy_core::policy::{Grant, Origin, Range};
use ipnetwork::IpNetwork;

use super::tiers::{Looks, Ranked, Tier};
use super::{PortPrefix, PortSet, Rule, Share, Subjects};
use crate::policy::cilium::Selecting;
use crate::policy::{DIRECTIONS, PolicyName, PolicyRecords, PolicyRef, Subject};

/// Connections, and the requests that may be sent on them.
pub(super) struct HttpRule {
    pub(super) connections: Rule,
    origin: Origin,
    requests: Vec<CiliumHttpRule>,
    server_names: Vec<CiliumName>,
    kafka: Vec<CiliumKafkaRule>,
}

/// The HTTP rules of each rule of a policy, by its name and place. Many identities share them.
pub(super) type HttpRules<'a> = HashMap<(&'a PolicyName, usize), Vec<HttpRule>>;

impl PolicyRecords {
    /// The HTTP rules among those that select an identity.
    pub(super) fn http_rules<'a, 'b>(
        &self,
        known: &'b mut HttpRules<'a>,
        subjects: &Subjects,
        subject: &Subject,
        selecting: &[Selecting<'a>],
    ) -> Vec<&'b HttpRule> {
        for &(name, place, rule) in selecting {
            known.entry((name, place)).or_insert_with(|| {
                let mut all = Vec::new();
                let proxied = rule.proxied().into_iter();
                for proxied in proxied.filter(|of| self.has_proxy || !of.is_optional) {
                    let rules = self.rules_of_cilium(
                        subjects,
                        &name.namespace,
                        subject.cluster(),
                        &proxied.connections,
                    );
                    let origin = Origin {
                        policy: PolicyRef::of_cilium(name).to_string(),
                        place: match self.cilium.get(name).map(|rules| rules.len()) {
                            Some(1) => proxied.place.clone(),
                            _ => format!("specs[{place}].{}", proxied.place),
                        },
                    };
                    all.extend(rules.into_iter().map(|connections| HttpRule {
                        connections,
                        origin: origin.clone(),
                        requests: proxied.requests.clone(),
                        server_names: proxied.server_names.clone(),
                        kafka: proxied.kafka.clone(),
                    }));
                }
                all
            });
        }
        let known = &*known;
        let own = selecting
            .iter()
            .filter_map(|(name, place, _)| known.get(&(*name, *place)));
        own.flatten().collect()
    }
}

impl HttpRule {
    /// The rule as the proxy gets it, for pods with these labels.
    pub(super) fn grants(&self, subject: &Subject) -> Vec<Grant> {
        let rule = &self.connections;
        let range = |cidr, except| Range {
            cidr,
            except,
            is_for_outside: rule.is_for_outside,
        };
        let blocks = rule.blocks.iter().map(|(cidr, holes)| {
            let hosts = rule.excepted_hosts.keys().copied().map(IpNetwork::from);
            range(*cidr, holes.iter().copied().chain(hosts).collect())
        });
        let single = rule
            .addresses
            .iter()
            .chain(&rule.nodes)
            .chain(rule.hosts.keys());
        let single = single.map(|address| range((*address).into(), Vec::new()));
        let grant = |ports: &[PortPrefix], peers, ranges| {
            let ports = PortSet::of(ports).ranges_of(PolicyProtocol::Tcp.number());
            Grant {
                is_egress: rule.direction == PolicyType::Egress,
                origin: self.origin.clone(),
                ports: ports
                    .into_iter()
                    .flat_map(|(first, last)| first..=last)
                    .collect(),
                peers,
                ranges,
                requests: self.requests.clone(),
                server_names: self.server_names.clone(),
                kafka: self.kafka.clone(),
            }
        };
        let peers = rule.others.iter().copied().collect();
        let mut grants = vec![grant(
            &rule.ports_for(subject),
            peers,
            blocks.chain(single).collect(),
        )];
        // Each receiver has its own number for a named port.
        let mut receivers: BTreeMap<PortPrefix, BTreeSet<u32>> = BTreeMap::new();
        for (receiver, port) in &rule.ports_of_others {
            receivers.entry(*port).or_default().insert(*receiver);
        }
        grants.extend(
            receivers
                .into_iter()
                .map(|(port, peers)| grant(&[port], peers, Vec::new())),
        );
        grants.retain(|grant| !grant.ports.is_empty());
        grants
    }
}

impl Share {
    /// Adds the second table, and returns the `POLICED_*` bits that it needs. The denials among `plain` and the admin
    /// tier count there, too.
    pub(super) fn add_proxied(
        &mut self,
        subject: &Subject,
        http: &[&HttpRule],
        plain: &[&Rule],
        ranked: &[Ranked<'_>],
        clusters: &BTreeSet<u32>,
        looks: &mut Looks,
    ) -> u32 {
        // Entries that were copied from an identity with the same policies may be for other named ports.
        let mut entries = std::mem::take(&mut self.entries);
        entries.retain(|key| key.direction & DIRECTION_PROXIED == 0);
        for direction in DIRECTIONS {
            let is_meant = |rule: &&Rule| rule.direction == direction;
            let proxied = http.iter().map(|rule| &rule.connections);
            let mut rules: Vec<&Rule> = proxied.filter(is_meant).collect();
            if rules.is_empty() {
                continue;
            }
            let denials = plain.iter().copied().filter(|rule| rule.is_deny);
            rules.extend(denials.filter(is_meant));
            let admin = ranked.iter().copied();
            let mut admin: Vec<Ranked<'_>> = admin
                .filter(|ranked| ranked.tier == Tier::Admin && is_meant(&ranked.rule))
                .collect();
            if admin.is_empty() {
                self.add_entries(subject, &rules);
            } else {
                admin.extend(rules.iter().copied().map(Ranked::in_middle));
                self.add_in_tiers(subject, direction, &admin, true, clusters, looks);
            }
        }
        let proxied = std::mem::replace(&mut self.entries, entries);
        let denies = proxied
            .iter()
            .any(|key| key.direction & DIRECTION_DENIES != 0);
        self.entries
            .extend(proxied.into_iter().map(|key| PolicyKey {
                direction: key.direction | DIRECTION_PROXIED,
                ..key
            }));
        POLICED_PROXIED | if denies { POLICED_DENIES } else { 0 }
    }
}
