//! Rules for all pods of a cluster: one entry of the kernel's map stands for them.

use super::Subject;
use clustermesh_api::manifest::{LabelOperator, LabelSelector, PolicyPeer, cilium_label_key};
use clustermesh_api::records::CLUSTER_LABEL;

/// How a rule means pods with some labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Meant {
    /// Not at all.
    Not,
    /// By their labels.
    ByLabels,
    /// As all pods of their cluster: one entry does for these, however many there are.
    ByCluster,
}

impl Meant {
    /// How the peers of a rule in `namespace` mean pods with these labels.
    pub(super) fn by_peers(
        peers: &[PolicyPeer],
        namespace: &str,
        local: Option<&str>,
        subject: &Subject,
    ) -> Self {
        let peers = peers
            .iter()
            .filter(|peer| subject.is_peer(namespace, local, peer));
        peers.map(Self::by_peer).max().unwrap_or(Self::Not)
    }

    /// How a peer means those that it names.
    fn by_peer(peer: &PolicyPeer) -> Self {
        // Namespaces may have any label, also one that is called like the cluster's.
        let has_all_namespaces = peer.namespace_selector == Some(LabelSelector::default());
        let pods = peer.pod_selector.as_ref();
        if has_all_namespaces && pods.is_none_or(|selector| is_by_cluster(selector, None)) {
            Self::ByCluster
        } else {
            Self::ByLabels
        }
    }
}

/// Whether a selector means all pods of a cluster alike: it asks for no label of theirs but the cluster, and `common`, which all
/// have.
pub(super) fn is_by_cluster(selector: &LabelSelector, common: Option<&str>) -> bool {
    let is_cluster = |key: &str| cilium_label_key(key) == CLUSTER_LABEL;
    let is_common = |key: &str| common == Some(cilium_label_key(key));
    selector.match_labels.keys().all(|key| is_cluster(key))
        && selector.match_expressions.iter().all(|term| {
            is_cluster(&term.key)
                || (term.operator == LabelOperator::Exists && is_common(&term.key))
        })
}
