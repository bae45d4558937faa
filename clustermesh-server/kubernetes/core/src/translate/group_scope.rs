//! The annotation that makes the policies of a namespace mean the pods of the cluster's whole group.
//!
//! Each selector gets the clusters' names, so nodes, `explain` and `get` need to know nothing of groups.

use std::collections::BTreeSet;

use clustermesh_api::manifest::{LabelOperator, LabelRequirement, LabelSelector, Manifest};
use clustermesh_api::records::CLUSTER_LABEL;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::checked;

/// On a Namespace.
pub const ANNOTATION: &str = "clustermesh.io/policy-scope";

/// The annotation's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The value `group`.
    Group,
    /// A value that is neither `group` nor `cluster`. It widens nothing.
    Unknown,
}

impl Scope {
    /// `None` without the annotation, and for the value `cluster`.
    #[must_use]
    pub fn of(namespace: &ObjectMeta) -> Option<Self> {
        match namespace.annotations.as_ref()?.get(ANNOTATION)?.trim() {
            "cluster" => None,
            "group" => Some(Self::Group),
            _ => Some(Self::Unknown),
        }
    }
}

/// Makes the selectors of allow rules mean `clusters`, unless they name a cluster themselves. A policy that would exceed a limit
/// stays as it is, because a refused one would leave its pods open.
#[must_use]
pub fn widened(policy: Manifest, clusters: &BTreeSet<String>) -> Manifest {
    let mut wide = policy.clone();
    for selector in allowing(&mut wide) {
        let terms = selector.match_expressions.iter().map(|term| &term.key);
        // Nodes and gateways have no cluster label.
        let mut keys = selector.match_labels.keys().chain(terms);
        if !keys.any(|key| key.starts_with("reserved:")) && !selector.has_key(CLUSTER_LABEL) {
            selector.match_expressions.push(LabelRequirement {
                key: CLUSTER_LABEL.to_owned(),
                operator: LabelOperator::In,
                values: clusters.iter().cloned().collect(),
            });
        }
    }
    checked(wide).unwrap_or(policy)
}

/// The selectors of pods in the allow rules of a namespace's policy.
fn allowing(policy: &mut Manifest) -> Vec<&mut LabelSelector> {
    match policy {
        Manifest::NetworkPolicy(policy) => {
            let spec = &mut policy.spec;
            let ingress = spec.ingress.iter_mut().flat_map(|rule| &mut rule.from);
            let egress = spec.egress.iter_mut().flat_map(|rule| &mut rule.to);
            let peers = ingress.chain(egress);
            peers
                .filter(|peer| peer.pod_selector.is_some() || peer.namespace_selector.is_some())
                .map(|peer| peer.pod_selector.get_or_insert_default())
                .collect()
        }
        Manifest::CiliumPolicy(policy) => {
            let rules = policy.spec.iter_mut().chain(&mut policy.specs);
            let lists = rules.flat_map(|rule| {
                let ingress = rule.ingress.iter_mut().map(|of| &mut of.from_endpoints);
                ingress.chain(rule.egress.iter_mut().map(|of| &mut of.to_endpoints))
            });
            lists.flatten().flatten().collect()
        }
        _ => Vec::new(),
    }
}
