//! Rules about HTTP requests: the entries that redirect connections to the proxy, and the rules that the proxy gets.
//!
//! The entries are a second table beside the plain one ([`DIRECTION_PROXIED`]), which the programs ask only about
//! connections that the plain one drops. So a plain rule for the same client and port lifts the HTTP rules, as in Cilium.
//! Programs that do not know the second table drop those connections.

use std::collections::{BTreeSet, HashMap};

use clustermesh_api::manifest::{CiliumHttpRule, PolicyProtocol, PolicyType};
use clustermesh_ebpf_abi::{
    DIRECTION_DENIES, DIRECTION_PROXIED, POLICED_DENIES, POLICED_PROXIED, PolicyKey,
};
use clustermesh_proxy_core::policy::{Grant, Range};

use super::tiers::{Looks, Ranked, Tier};
use super::{PortSet, Rule, Share, Subjects};
use crate::policy::cilium::Selecting;
use crate::policy::{PolicyName, PolicyRecords, Subject};

/// Connections, and the requests that may be sent on them.
pub(super) struct HttpRule {
    pub(super) connections: Rule,
    requests: Vec<CiliumHttpRule>,
}

/// The HTTP rules of each rule of a policy, by its name and place. Many identities share them.
pub(super) type HttpRules<'a> = HashMap<(&'a PolicyName, usize), Vec<HttpRule>>;

impl PolicyRecords {
    /// The HTTP rules among those that select an identity.
    pub(super) fn http_rules<'a, 'b>(
        &self,
        known: &'b mut HttpRules<'a>,
        subjects: &Subjects<'_>,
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
                    all.extend(rules.into_iter().map(|connections| HttpRule {
                        connections,
                        requests: proxied.requests.clone(),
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
    pub(super) fn grant(&self, subject: &Subject) -> Grant {
        let rule = &self.connections;
        let single = rule
            .addresses
            .iter()
            .map(|address| ((*address).into(), Vec::new()));
        let ranges = rule.blocks.iter().cloned().chain(single);
        let range = |(cidr, except)| Range {
            cidr,
            except,
            is_for_outside: rule.is_for_outside,
        };
        let ports = PortSet::of(&rule.ports_for(subject)).ranges_of(PolicyProtocol::Tcp.number());
        Grant {
            ports: ports
                .into_iter()
                .flat_map(|(first, last)| first..=last)
                .collect(),
            clients: rule.others.iter().copied().collect(),
            ranges: ranges.map(range).collect(),
            requests: self.requests.clone(),
        }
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
        let is_ingress = |rule: &Rule| rule.direction == PolicyType::Ingress;
        let denials = plain
            .iter()
            .copied()
            .filter(|rule| rule.is_deny && is_ingress(rule));
        let rules: Vec<&Rule> = denials
            .chain(http.iter().map(|rule| &rule.connections))
            .collect();
        let admin = ranked.iter().copied();
        let mut admin: Vec<Ranked<'_>> = admin
            .filter(|ranked| ranked.tier == Tier::Admin && is_ingress(ranked.rule))
            .collect();
        if admin.is_empty() {
            self.add_entries(subject, &rules);
        } else {
            admin.extend(rules.iter().copied().map(Ranked::in_middle));
            self.add_in_tiers(subject, PolicyType::Ingress, &admin, true, clusters, looks);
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
