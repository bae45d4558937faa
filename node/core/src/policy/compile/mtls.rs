//! Transparent mTLS: which identities use it, and the entries that require it.
//!
//! *Members* are the identities with the label, and those of this cluster that a rule with `authentication` pairs. The nodes of
//! both ends compile such a rule, so the client's knows that it must open a tunnel. Other clusters do not see the rule, so their
//! identities count only by the label.
//!
//! A proxy accepts tunnels only from members. The node of a member keeps it from opening one by itself, around its egress rules.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use clustermesh_api::manifest::{MTLS_LABEL, MtlsMode, PolicyType};
use clustermesh_api::names::trust_domain_id;
use clustermesh_api::records::SERVICE_ACCOUNT_LABEL;
use clustermesh_ebpf_abi::{
    DIRECTION_EGRESS, DIRECTION_INGRESS, DIRECTION_MTLS, IDENTITY_ANY, POLICED_MTLS,
    POLICED_MTLS_KNOWN_ONLY, POLICED_MTLS_LABELLED, POLICED_MTLS_STRICT, POLICED_OBSERVED,
    POLICY_BASE_BITS, PolicyKey, PolicyValue, all_of_cluster,
};

use super::{Compiled, Rule, Share, Subjects};
use crate::policy::{PolicyRecords, Subject};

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
            Some(MtlsMode::Strict) => {
                MEMBER | POLICED_MTLS_LABELLED | POLICED_MTLS_STRICT | POLICED_MTLS_KNOWN_ONLY
            }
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
    /// `POLICED_*` bits that an upgraded cluster does without.
    waived: u32,
}

impl PolicyRecords {
    fn issues_svids(&self, cluster: Option<&str>) -> bool {
        let issuers = self.issuers.as_ref();
        issuers.is_none_or(|all| cluster.is_some_and(|name| all.contains(name)))
    }

    pub(super) fn mtls(&self, subjects: &Subjects, own: &BTreeSet<u32>) -> Mtls {
        let mut local = own
            .iter()
            .filter_map(|identity| self.subjects.get(identity));
        let Some(cluster) = local.clone().next().map(Subject::cluster) else {
            return Mtls::default();
        };
        let near = |is_meant: &dyn Fn(u32, &Subject) -> bool| -> BTreeSet<u32> {
            let all = self.subjects.iter();
            all.filter(|(identity, of)| of.cluster() == cluster && is_meant(**identity, of))
                .map(|(identity, _)| *identity)
                .collect()
        };
        let mut mtls = Mtls {
            has_svids: self.issues_svids(cluster),
            waived: POLICED_MTLS_KNOWN_ONLY * u32::from(!self.has_strict_clients),
            ..Mtls::default()
        };
        for (name, rules) in self.cilium.iter() {
            for whole in rules.iter() {
                let (Some(required), Some(pods)) =
                    (whole.authenticated(), &whole.endpoint_selector)
                else {
                    continue;
                };
                let selected = near(&|_, subject| {
                    (name.namespace.is_empty() || name.namespace == subject.namespace)
                        && subject.has_labels_of(pods)
                });
                if selected.is_empty() {
                    continue;
                }
                for rule in self.rules_of_cilium(subjects, &name.namespace, cluster, &required) {
                    let others: HashSet<u32> = rule.others.iter().copied().collect();
                    let peers = near(&|identity, _| {
                        let names = [IDENTITY_ANY, identity, all_of_cluster(identity)];
                        names.iter().any(|name| others.contains(name))
                    });
                    mtls.members.extend(selected.iter().chain(&peers));
                    mtls.requirements.push(Requirement {
                        rule,
                        selected: selected.clone(),
                        peers,
                    });
                }
            }
        }
        if mtls.members.is_disjoint(own) && local.all(|of| of.mtls_mode().is_none()) {
            return Mtls::default();
        }
        let labelled = self.subjects.iter();
        let labelled = labelled.filter(|(_, subject)| subject.mtls_mode().is_some());
        mtls.members.extend(labelled.map(|(identity, _)| identity));
        mtls
    }
}

impl Mtls {
    /// The `POLICED_*` bits of an own identity.
    pub(super) fn flags(&self, identity: u32, subject: &Subject) -> u32 {
        if self.members.contains(&identity) {
            MEMBER | (subject.mtls_flags() & !self.waived)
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
