//! Names the nodes that hold up a change of the encryption settings.

use std::collections::BTreeMap;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::settings::{
    ENCRYPTION_PENDING, STRICT_CUTS_OFF, STRICT_PENDING, VM_UNENCRYPTED,
};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::model::Mismatch;

/// For each kind. Early in a rollout, all other nodes differ.
pub(super) const NAMED_MAX: usize = 4;
/// The object that stands for the rest.
pub(super) const FURTHER_NODES: &str = "further nodes";

pub(super) fn conditions(now: &Snapshot) -> Vec<Condition> {
    let (mut counts, mut found) = (BTreeMap::new(), Vec::new());
    for (mismatch, cluster, node) in now.mismatches() {
        let count = counts.entry(mismatch).or_insert(0);
        *count += 1;
        if *count <= NAMED_MAX {
            found.push(raise(mismatch, format!("node {cluster}/{node}")));
        }
    }
    for (mismatch, count) in counts {
        if count > NAMED_MAX {
            found.push(raise(mismatch, FURTHER_NODES.to_owned()));
        }
    }
    found
}

fn raise(mismatch: Mismatch, object: String) -> Condition {
    let (kind, cause) = match mismatch {
        Mismatch::AwaitsHandshake => (
            &ENCRYPTION_PENDING,
            "no WireGuard handshake yet, so the traffic is still unencrypted",
        ),
        Mismatch::AwaitsKey => {
            let cause = "encryption is off there, so the traffic is still unencrypted";
            let remedy = "set `encryption.mode` on that node. To cut it off instead, restart the other agents once more";
            return ENCRYPTION_PENDING.raise(object, cause).with_remedy(remedy);
        }
        Mismatch::SendsClear => (
            &STRICT_PENDING,
            "the settings there allow clear text, so it is still accepted",
        ),
        Mismatch::HasNoKey => (
            &STRICT_CUTS_OFF,
            "encryption is off there and on here, so the traffic is dropped",
        ),
        Mismatch::ExemptsUs => {
            let cause = "it does not answer, and its settings exempt this cluster from encryption. Its clear text is dropped here";
            let remedy = "have the peer encrypt to this cluster. To accept clear text, set the peer to \"off\" in \
                [encryption.clusters] here";
            return STRICT_CUTS_OFF.raise(object, cause).with_remedy(remedy);
        }
        Mismatch::KeylessAtHome => (
            &VM_UNENCRYPTED,
            "encryption is off there, so a VM exchanges clear text with it, or from behind NAT cannot reach it",
        ),
        Mismatch::DemandsKey => (
            &STRICT_CUTS_OFF,
            "encryption is on there and off here, so the traffic is dropped",
        ),
    };
    kind.raise(object, cause)
}
