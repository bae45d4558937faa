//! The identities that rules may mean, and rules that name those instead of labels.

use std::collections::BTreeSet;

use clustermesh_api::manifest::{
    LabelSelector, MTLS_LABEL, PolicyPort, PolicyType, cilium_label_key,
};
use clustermesh_api::records::{NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX};
use clustermesh_ebpf_abi::{
    IDENTITY_ANY, IdentitySplit, OTHER_IS_CLUSTER, RESERVED_IDENTITY_MAX, all_of_cluster,
};

use super::Rule;
use super::prefixes::{names_of, port_prefixes};
use crate::hashes::hash;
use crate::policy::meant::Meant;
use crate::policy::{PolicyRecords, Subject};
use crate::shared::SharedMap;

/// All identities that rules may mean. Most rules mean pods of one namespace, or with one label.
#[derive(Default)]
pub(in crate::policy) struct Subjects {
    all: SharedMap<u32, Subject>,
    /// The hash of a namespace, a label or the use of mTLS, and an identity with it. A collision only adds a candidate.
    index: BTreeSet<(u32, u32)>,
    split: Option<IdentitySplit>,
}

/// The numbers that have the same [`all_of_cluster`] as this one.
pub(super) const fn numbered_like(identity: u32) -> std::ops::RangeInclusive<u32> {
    let local = (1 << IdentitySplit::CLUSTERS_511.local_bits()) - 1;
    if identity <= RESERVED_IDENTITY_MAX {
        identity..=identity
    } else {
        identity & !local..=identity | local
    }
}

/// The first identity of each such range.
pub(super) fn one_of_each_cluster(
    all: &SharedMap<u32, Subject>,
) -> impl Iterator<Item = (&u32, &Subject)> {
    std::iter::successors(all.iter().next(), |(last, _)| {
        all.iter_from(&numbered_like(**last).end().checked_add(1)?)
            .next()
    })
}

fn hashes(subject: &Subject) -> impl Iterator<Item = u32> {
    let labels = subject.labels().filter(|(key, _)| *key != NAMESPACE_LABEL);
    labels
        .map(|(key, value)| hash([key, value]))
        .chain([hash([subject.namespace()])])
        .chain((subject.mtls_flags() != 0).then(|| hash([MTLS_LABEL])))
}

impl Subjects {
    /// Follows the identities. The cost is that of their changes since the last call.
    pub(super) fn update(&mut self, records: &PolicyRecords) -> &Self {
        self.split = records.split;
        let now = &records.subjects;
        let before = std::mem::replace(&mut self.all, now.clone());
        for identity in now.changed_since(&before) {
            for hash in before.get(identity).into_iter().flat_map(hashes) {
                self.index.remove(&(hash, *identity));
            }
            let new = now.get(identity).into_iter().flat_map(hashes);
            self.index.extend(new.map(|hash| (hash, *identity)));
        }
        self
    }

    /// At least everybody whom the peers of a rule may mean. `selectors` are those of the peers for the labels of pods; `None` asks
    /// for no label.
    pub(in crate::policy) fn among<'b>(
        &self,
        within: Option<&str>,
        selectors: impl Iterator<Item = Option<&'b LabelSelector>>,
    ) -> Vec<(&u32, &Subject)> {
        let mut groups = BTreeSet::new();
        for selector in selectors {
            let labels = selector.into_iter().flat_map(|all| &all.match_labels);
            // Policies of Cilium name namespaces by such keys, too.
            let labels = labels
                .map(|(key, value)| [cilium_label_key(key), value.as_str()])
                .filter(|[key, _]| {
                    *key != NAMESPACE_LABEL && !key.starts_with(NAMESPACE_LABELS_PREFIX)
                });
            let Some(rarest) = self.rarest(labels.map(hash).chain(within.map(|of| hash([of]))))
            else {
                return self.all.iter().collect();
            };
            groups.insert(rarest);
        }
        let identities = groups.into_iter().flat_map(|hash| self.with(hash));
        identities
            .filter_map(|identity| Some((identity, self.all.get(identity)?)))
            .collect()
    }

    /// The identities whose label asks for mTLS.
    pub(super) fn labelled_for_mtls(&self) -> impl Iterator<Item = &u32> {
        let candidates = self.with(hash([MTLS_LABEL]));
        candidates.filter(|identity| {
            self.all
                .get(*identity)
                .is_some_and(|of| of.mtls_flags() != 0)
        })
    }

    fn with(&self, hash: u32) -> impl Iterator<Item = &u32> {
        self.index
            .range((hash, 0)..=(hash, u32::MAX))
            .map(|(_, identity)| identity)
    }

    /// Reads the groups in turns, so that the smallest one bounds the cost.
    fn rarest(&self, hashes: impl Iterator<Item = u32>) -> Option<u32> {
        let mut groups = Vec::from_iter(hashes.map(|hash| (hash, self.with(hash))));
        let ended = (0..groups.len())
            .cycle()
            .find(|turn| groups[*turn].1.next().is_none())?;
        Some(groups[ended].0)
    }

    /// Adds the lower half of each cluster whose upper half is among `others`. The lower one has the cluster's anonymous identity,
    /// even while the cluster uses none of its numbers.
    pub(super) fn add_lower_halves(&self, others: &mut BTreeSet<u32>) {
        if self.split == Some(IdentitySplit::CLUSTERS_255) {
            let lower = Vec::from_iter(others.range(OTHER_IS_CLUSTER..).map(|half| half & !1));
            others.extend(lower);
        }
    }

    /// A rule that allows ports of, or to, everybody or those of certain groups that are meant.
    pub(in crate::policy) fn rule(
        &self,
        direction: PolicyType,
        ports: &[PolicyPort],
        everybody: bool,
        among: &[(&u32, &Subject)],
        how: impl Fn(&Subject) -> Meant,
    ) -> Rule {
        let mut meant: Vec<(u32, &Subject)> = Vec::new();
        let mut others = BTreeSet::new();
        if everybody {
            others.insert(IDENTITY_ANY);
        } else {
            for &(&identity, subject) in among {
                others.insert(match how(subject) {
                    Meant::Not => continue,
                    Meant::ByLabels => identity,
                    Meant::ByCluster => all_of_cluster(identity),
                });
                meant.push((identity, subject));
            }
        }
        self.add_lower_halves(&mut others);
        let names = names_of(ports);
        let mut ports_of_others = Vec::new();
        if direction == PolicyType::Egress && !names.is_empty() {
            if everybody {
                meant.extend(self.all.iter().map(|(identity, of)| (*identity, of)));
            }
            for (identity, subject) in &meant {
                let ports = subject.ports_named(&names);
                ports_of_others.extend(ports.map(|port| (*identity, port)));
            }
        }
        Rule {
            others: others.into_iter().collect(),
            ports: port_prefixes(ports),
            names,
            ports_of_others,
            ..Rule::open(direction)
        }
    }
}
