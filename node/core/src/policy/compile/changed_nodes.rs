//! Finds the identities whose rules a change of nodes leaves as they are, without reading the other nodes.
//!
//! A rule depends on the pod ranges of all nodes, which have an index. Beyond that, each node adds its own addresses to the rule.
//! So it is enough to build the rules for the changed nodes alone, as they were and as they are.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use clustermesh_api::manifest::PolicyType;
use ipnetwork::IpNetwork;

use super::{DnsRules, Rule, Subjects, rules_of};
use crate::policy::{PolicyNodes, PolicyRecords, Subject};

impl PolicyRecords {
    /// False if the policies of these labels only let in pods by their labels.
    pub(super) fn names_addresses(&self, of: &Subject) -> bool {
        for (_, spec) in self.selecting(of) {
            if spec.is_for(PolicyType::Egress) {
                return true;
            }
            for (_, peers) in spec.rules(PolicyType::Ingress) {
                if peers.iter().any(|peer| peer.ip_block.is_some()) {
                    return true;
                }
            }
        }
        self.selecting_of_cilium(of).next().is_some() || !self.selecting_in_tiers(of).is_empty()
    }

    /// Returns those of `own` whose rules are the same with the nodes from `before`.
    pub(super) fn unaffected_by_nodes(
        &self,
        before: &PolicyNodes,
        own: &BTreeSet<u32>,
    ) -> BTreeSet<u32> {
        let naming = own.iter().filter_map(|identity| {
            let of = self.subjects.get(identity)?;
            self.names_addresses(of).then(|| (*identity, of.clone()))
        });
        let few = Self {
            subjects: naming.collect(),
            ..self.clone()
        };
        let mut affected = BTreeSet::from_iter(few.subjects.keys().copied());
        if !affected.is_empty()
            && let Some(nodes) = self.nodes.changed_alone(before)
        {
            let [old, new] = nodes.map(|nodes| {
                (
                    Self {
                        nodes,
                        ..few.clone()
                    },
                    OnceCell::new(),
                )
            });
            let mut index = Subjects::default();
            let index = index.update(&few);
            affected.retain(|identity| {
                old.0.all_rules(index, &old.1, *identity)
                    != new.0.all_rules(index, &new.1, *identity)
            });
        }
        own - &affected
    }

    /// Every rule from which the entries of an identity follow.
    fn all_rules(
        &self,
        subjects: &Subjects,
        peer_pods: &OnceCell<BTreeSet<IpNetwork>>,
        identity: u32,
    ) -> Option<(Vec<Rule>, DnsRules)> {
        let of = self.subjects.get(&identity)?;
        let mut rules = Vec::new();
        for (name, spec) in self.selecting(of) {
            rules.extend(rules_of(
                self,
                subjects,
                peer_pods,
                identity,
                &name.namespace,
                spec,
            ));
        }
        let selecting = Vec::from_iter(self.selecting_of_cilium(of));
        for &(name, _, whole) in &selecting {
            let proxied = whole.proxied().into_iter().map(|part| part.connections);
            let parts = Vec::from_iter(proxied.chain(whole.authenticated()));
            for rule in parts.iter().chain([whole]) {
                rules.extend(self.rules_of_cilium(subjects, &name.namespace, of.cluster(), rule));
            }
        }
        for (_, spec) in self.selecting_in_tiers(of) {
            let in_tier = self.rules_in_tiers(subjects, spec);
            rules.extend(in_tier.into_iter().map(|(_, rule)| rule));
        }
        let (dns, _) = self.dns_rules(subjects, of, &selecting, std::iter::empty());
        Some((rules, dns))
    }
}
