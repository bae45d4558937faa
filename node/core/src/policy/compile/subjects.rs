//! The identities that rules may mean, and rules that name those instead of labels.

use std::cell::OnceCell;
use std::collections::{BTreeSet, HashMap};

use clustermesh_api::manifest::{LabelSelector, PolicyPort, PolicyType, cilium_label_key};
use clustermesh_api::records::{NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX};
use clustermesh_ebpf_abi::{IDENTITY_ANY, all_of_cluster};

use super::Rule;
use super::prefixes::{names_of, port_prefixes};
use crate::policy::Subject;
use crate::policy::meant::Meant;
use crate::shared::SharedMap;

/// Identities with their labels.
type Listed<'a> = Vec<(u32, &'a Subject)>;

/// All identities that rules may mean. Most rules mean pods of one namespace, or with one label.
pub(in crate::policy) struct Subjects<'a> {
    all: Listed<'a>,
    by_namespace: HashMap<&'a str, Listed<'a>>,
    /// By keys and values of the labels of pods. Made when a rule first needs it.
    by_label: OnceCell<HashMap<&'a str, HashMap<&'a str, Listed<'a>>>>,
}

impl<'a> Subjects<'a> {
    pub(super) fn new(subjects: &'a SharedMap<u32, Subject>) -> Self {
        let all: Listed<'_> = subjects.iter().map(|(id, of)| (*id, of)).collect();
        let mut by_namespace: HashMap<&str, Listed<'_>> = HashMap::new();
        for &(identity, subject) in &all {
            let of_one = by_namespace.entry(subject.namespace()).or_default();
            of_one.push((identity, subject));
        }
        Self {
            all,
            by_namespace,
            by_label: OnceCell::new(),
        }
    }

    /// Groups that together have everybody whom the peers of a rule may mean. `selectors` are those of the peers for the
    /// labels of pods; `None` asks for no label.
    pub(in crate::policy) fn among<'b>(
        &self,
        within: Option<&str>,
        selectors: impl Iterator<Item = Option<&'b LabelSelector>>,
    ) -> Vec<&[(u32, &'a Subject)]> {
        let near = self.of(within);
        let mut groups = Vec::new();
        let mut count = 0;
        for selector in selectors {
            let labels = selector.into_iter().flat_map(|all| &all.match_labels);
            // Policies of Cilium name namespaces by such keys, too.
            let labels = labels
                .map(|(key, value)| (cilium_label_key(key), value.as_str()))
                .filter(|(key, _)| *key != NAMESPACE_LABEL)
                .filter(|(key, _)| !key.starts_with(NAMESPACE_LABELS_PREFIX));
            let rarest = labels
                .map(|(key, value)| self.with(key, value))
                .min_by_key(|group| group.len());
            let Some(group) = rarest else {
                return vec![near];
            };
            count += group.len();
            if count >= near.len() {
                return vec![near];
            }
            groups.push(group);
        }
        groups
    }

    /// Those with a label.
    fn with(&self, key: &str, value: &str) -> &[(u32, &'a Subject)] {
        let by_label = self.by_label.get_or_init(|| {
            let mut by_label: HashMap<&str, HashMap<&str, Listed<'a>>> = HashMap::new();
            for &(identity, subject) in &self.all {
                for (key, value) in subject.labels() {
                    let of_key = by_label.entry(key).or_default();
                    of_key.entry(value).or_default().push((identity, subject));
                }
            }
            by_label
        });
        let group = by_label.get(key).and_then(|of_key| of_key.get(value));
        group.map(Vec::as_slice).unwrap_or_default()
    }

    /// Those of one namespace, or all.
    fn of(&self, namespace: Option<&str>) -> &[(u32, &'a Subject)] {
        match namespace {
            Some(namespace) => {
                let near = self.by_namespace.get(namespace);
                near.map(Vec::as_slice).unwrap_or_default()
            }
            None => &self.all,
        }
    }

    /// A rule that allows ports of, or to, everybody or those of certain groups that are meant.
    pub(in crate::policy) fn rule(
        &self,
        direction: PolicyType,
        ports: &[PolicyPort],
        everybody: bool,
        among: &[&[(u32, &Subject)]],
        how: impl Fn(&Subject) -> Meant,
    ) -> Rule {
        let mut meant: Vec<(u32, &Subject)> = Vec::new();
        let mut others = BTreeSet::new();
        if everybody {
            others.insert(IDENTITY_ANY);
        } else {
            for (identity, subject) in among.iter().copied().flatten().copied() {
                others.insert(match how(subject) {
                    Meant::Not => continue,
                    Meant::ByLabels => identity,
                    Meant::ByCluster => all_of_cluster(identity),
                });
                meant.push((identity, subject));
            }
        }
        let names = names_of(ports);
        let mut ports_of_others = Vec::new();
        if direction == PolicyType::Egress && !names.is_empty() {
            let all: &[(u32, &Subject)] = if everybody { self.of(None) } else { &[] };
            for (identity, subject) in meant.iter().chain(all) {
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
