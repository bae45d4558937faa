//! Transparent mTLS: which identities use it, and the entries that require it.
//!
//! *Members* are the identities with the label, and those of this cluster that a rule with `authentication` pairs. The nodes of
//! both ends compile such a rule, so the client's knows that it must open a tunnel. Other clusters do not see the rule, so their
//! identities count only by the label.
//!
//! A proxy accepts tunnels only from members. The node of a member keeps it from opening one by itself, around its egress rules.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::{CiliumRule, LabelSelector, MTLS_LABEL, MtlsMode, PolicyType};
use clustermesh_api::names::trust_domain_id;
use clustermesh_api::records::{CLUSTER_LABEL, SERVICE_ACCOUNT_LABEL};
use clustermesh_ebpf_abi::{
    DIRECTION_EGRESS, DIRECTION_INGRESS, DIRECTION_MTLS, IDENTITY_ANY, OTHER_IS_CLUSTER,
    POLICED_MTLS, POLICED_MTLS_LABELLED, POLICED_MTLS_STRICT, POLICED_OBSERVED, POLICY_BASE_BITS,
    PolicyKey, PolicyValue, all_of_cluster,
};

use super::{Compiled, Rule, Share, Subjects};
use crate::policy::{PolicyName, PolicyRecords, Subject};

const MEMBER: u32 = POLICED_MTLS | POLICED_OBSERVED;

impl Subject {
    fn mtls_mode(&self) -> Option<MtlsMode> {
        let of_namespace = self.namespace_labels.get(MTLS_LABEL);
        MtlsMode::new(self.labels.get(MTLS_LABEL), of_namespace)
    }

    /// Whether its label asks for strict mTLS.
    #[must_use]
    pub fn is_strict(&self) -> bool {
        matches!(self.mtls_mode(), Some(MtlsMode::Strict))
    }

    /// The `POLICED_*` bits that its label for mTLS asks for.
    #[must_use]
    pub fn mtls_flags(&self) -> u32 {
        match self.mtls_mode() {
            None => 0,
            Some(MtlsMode::Permissive) => MEMBER | POLICED_MTLS_LABELLED,
            Some(MtlsMode::Strict) => MEMBER | POLICED_MTLS_LABELLED | POLICED_MTLS_STRICT,
        }
    }

    /// The ID that its SVIDs have.
    fn spiffe_id(&self) -> Option<String> {
        let domain = trust_domain_id(self.cluster()?);
        let account = self.labels.get(SERVICE_ACCOUNT_LABEL).unwrap_or("default");
        Some(format!("{domain}/ns/{}/sa/{account}", self.namespace))
    }
}

/// One rule with `authentication`, and the identities of this cluster at its ends.
struct Requirement {
    rule: Rule,
    selected: BTreeSet<u32>,
    peers: BTreeSet<u32>,
}

/// The default is that of a node whose pods are no members.
#[derive(Default)]
pub(super) struct Mtls {
    requirements: Vec<Requirement>,
    members: BTreeSet<u32>,
    /// This cluster issues SVIDs.
    has_svids: bool,
}

impl PolicyRecords {
    fn issues_svids(&self, cluster: Option<&str>) -> bool {
        let issuers = self.issuers.as_ref();
        issuers.is_none_or(|all| cluster.is_some_and(|name| all.contains(name)))
    }

    /// The rules with `authentication`: their policy, their selector, and the connections that must use mTLS.
    pub(super) fn authenticating(
        &self,
    ) -> impl Iterator<Item = (&PolicyName, &LabelSelector, CiliumRule)> {
        self.cilium.iter().flat_map(|(name, rules)| {
            rules.iter().filter_map(move |rule| {
                Some((
                    name,
                    rule.endpoint_selector.as_ref()?,
                    rule.authenticated()?,
                ))
            })
        })
    }

    pub(super) fn mtls(&self, subjects: &Subjects, own: &BTreeSet<u32>) -> Mtls {
        let mut local = own
            .iter()
            .filter_map(|identity| self.subjects.get(identity));
        let Some(cluster) = local.clone().next().map(Subject::cluster) else {
            return Mtls::default();
        };
        let of_cluster = cluster.map(|name| (CLUSTER_LABEL.to_owned(), name.to_owned()));
        let of_cluster = LabelSelector {
            match_labels: of_cluster.into_iter().collect(),
            ..LabelSelector::default()
        };
        let is_near = |identity: &u32| {
            self.subjects
                .get(identity)
                .is_some_and(|of| of.cluster() == cluster)
        };
        let mut mtls = Mtls {
            has_svids: self.issues_svids(cluster),
            ..Mtls::default()
        };
        for (name, pods, required) in self.authenticating() {
            let within = (!name.namespace.is_empty()).then_some(&*name.namespace);
            let mut selected = subjects.among(within, std::iter::once(Some(pods)));
            selected.retain(|(_, of)| {
                of.cluster() == cluster
                    && within.is_none_or(|namespace| namespace == of.namespace())
                    && of.has_labels_of(pods)
            });
            let selected = BTreeSet::from_iter(selected.into_iter().map(|(identity, _)| *identity));
            if selected.is_empty() {
                continue;
            }
            for rule in self.rules_of_cilium(subjects, &name.namespace, cluster, &required) {
                let mut peers = BTreeSet::from_iter(rule.others.iter().copied());
                let is_group =
                    |other: &u32| *other == IDENTITY_ANY || *other & OTHER_IS_CLUSTER != 0;
                if peers.iter().any(is_group) {
                    let mut all = subjects.among(None, std::iter::once(Some(&of_cluster)));
                    all.retain(|(identity, _)| {
                        peers.contains(&IDENTITY_ANY) || peers.contains(&all_of_cluster(**identity))
                    });
                    peers.extend(all.into_iter().map(|(identity, _)| *identity));
                }
                peers.retain(is_near);
                mtls.members.extend(selected.iter().chain(&peers));
                mtls.requirements.push(Requirement {
                    rule,
                    selected: selected.clone(),
                    peers,
                });
            }
        }
        if mtls.members.is_disjoint(own) && local.all(|of| of.mtls_mode().is_none()) {
            return Mtls::default();
        }
        mtls.members.extend(subjects.labelled_for_mtls());
        mtls
    }
}

impl Mtls {
    /// The `POLICED_*` bits of an own identity.
    pub(super) fn flags(&self, identity: u32, subject: &Subject) -> u32 {
        if self.members.contains(&identity) {
            MEMBER | subject.mtls_flags()
        } else {
            0
        }
    }

    /// Adds the entries of the rules to the `shares`. Adds the list of labelled identities and the members' IDs to `compiled`.
    pub(super) fn add(
        &self,
        records: &PolicyRecords,
        shares: &mut [Share],
        compiled: &mut Compiled,
    ) {
        for requirement in &self.requirements {
            for share in shares.iter_mut() {
                share.require(records, requirement);
            }
        }
        let mut ids = BTreeMap::new();
        for identity in &self.members {
            let Some(subject) = records.subjects.get(identity) else {
                continue;
            };
            ids.extend(subject.spiffe_id().map(|id| (*identity, id)));
            // A permissive server gets clear text where no tunnel can work.
            let can_tunnel = self.has_svids && records.issues_svids(subject.cluster());
            let directions: &[u8] = match subject.mtls_mode() {
                // By both entries, a permissive server refuses clear text from this identity.
                Some(MtlsMode::Strict) if can_tunnel => &[DIRECTION_INGRESS, DIRECTION_EGRESS],
                Some(MtlsMode::Strict) => &[DIRECTION_INGRESS],
                Some(MtlsMode::Permissive) if can_tunnel => &[DIRECTION_EGRESS],
                _ => continue,
            };
            for direction in directions {
                let key = PolicyKey {
                    prefix_len_bits: POLICY_BASE_BITS,
                    own: IDENTITY_ANY,
                    other: *identity,
                    direction: direction | DIRECTION_MTLS,
                    protocol: 0,
                    port_be: [0; 2],
                };
                compiled.tables.entries.insert(key, PolicyValue::ALLOW);
            }
        }
        compiled.spiffe_ids = ids;
    }
}

impl Share {
    fn require(&mut self, records: &PolicyRecords, requirement: &Requirement) {
        let (rule, subjects) = (&requirement.rule, &records.subjects);
        let Some(own) = subjects.get(&self.identity) else {
            return;
        };
        if requirement.selected.contains(&self.identity) {
            let others = std::mem::take(&mut self.entries);
            self.add_entries(own, &[rule]);
            let named = std::mem::replace(&mut self.entries, others);
            self.entries.extend(named.into_iter().map(|key| PolicyKey {
                direction: key.direction | DIRECTION_MTLS,
                ..key
            }));
        }
        if !requirement.peers.contains(&self.identity) {
            return;
        }
        for other in &requirement.selected {
            let (direction, server) = match rule.direction {
                PolicyType::Ingress => (DIRECTION_EGRESS, subjects.get(other).unwrap_or(own)),
                PolicyType::Egress => (DIRECTION_INGRESS, own),
            };
            let mut ports = rule.ports.clone();
            ports.extend(server.ports_named(&rule.names));
            self.add(direction | DIRECTION_MTLS, *other, &ports);
        }
    }
}
