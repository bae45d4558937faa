//! The pods that a policy selects.

use clustermesh_api::manifest::StoredEgressGatewayPolicy;
use clustermesh_ebpf_abi::{EGRESS_ADDRESS_MASK, EGRESS_SERVED};

use crate::policy::{PolicyName, PolicyNode, Subject};

/// Bits that say under which address packets leave by this node as a gateway.
pub(super) const SERVICE: u32 = EGRESS_SERVED | EGRESS_ADDRESS_MASK;

/// The nodes whose pods of an identity a policy selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Whose {
    /// All.
    All,
    /// This one, and perhaps others.
    Own,
    /// Only others.
    Others,
}

/// Returns where the policy selects pods of an identity; `None` = nowhere. `node` is the one that asks. While its labels are
/// unknown, all selectors count for it, so that nothing leaves by a wrong way.
pub(super) fn selects(
    name: &PolicyName,
    policy: &StoredEgressGatewayPolicy,
    (identity, subject): (u32, &Subject),
    node: Option<&PolicyNode>,
) -> Option<Whose> {
    let spec = &policy.object.spec;
    if !name.namespace.is_empty() {
        let label = |wanted: &str| {
            let mut labels = subject.labels();
            labels
                .find(|(key, _)| *key == wanted)
                .map(|(_, value)| value)
        };
        let is_selected =
            *name.namespace == *subject.namespace() && spec.pod_selector.matches(label);
        return is_selected.then_some(Whose::All);
    }
    let selectors = spec.selectors.iter().filter(|pods| {
        let namespaces = pods.namespace_selector.as_ref();
        namespaces.is_none_or(|selector| subject.is_in_selected(selector))
            && (pods.identities.is_empty() || pods.identities.contains(&identity))
            && subject.has_labels_of(&pods.pod_selector)
    });
    let places = selectors.map(|pods| match &pods.node_selector {
        None => Whose::All,
        Some(nodes) if node.is_none_or(|node| node.is_subject_to(nodes)) => Whose::Own,
        Some(_) => Whose::Others,
    });
    places.min()
}

/// Returns the [`SERVICE`] bits for packets of other nodes. `flags` are those of all policies by which they may come. A packet does
/// not say which one it is, so it is taken only if all of them give it the same address.
pub(super) fn served(flags: impl Iterator<Item = u32>) -> Result<u32, Unclear> {
    let mut served = flags
        .map(|flags| flags & SERVICE)
        .filter(|flags| flags & EGRESS_SERVED != 0);
    let first = served.next().unwrap_or_default();
    if served.all(|other| other == first) {
        Ok(first)
    } else {
        Err(Unclear)
    }
}

/// Policies for pods of different nodes give them different addresses here.
#[derive(Debug)]
pub(super) struct Unclear;
