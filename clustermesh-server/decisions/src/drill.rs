//! Failover drills: a cluster has at most one, and it cannot be changed or extended.

use clustermesh_api::keys::RecordKey;
use clustermesh_api::manifest::{
    DrillManifest, DrillStatus, KIND_DRILL, ManifestKind, StoredDrill,
};
use clustermesh_rpc::v1::ObjectOutcome;

use crate::allocate::Plan;
use crate::draft::{Draft, store};
use crate::keys;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

const PREFIX: &str = ManifestKind::Drill.prefix();

/// Why a drill cannot start.
#[derive(Debug, thiserror::Error)]
pub enum DrillError {
    /// The cluster is this one, or was never connected.
    #[error("{KIND_DRILL} {0}: no such peer; `clustermesh status` lists the peers")]
    UnknownPeer(String),
    /// A node that is not on record.
    #[error("{KIND_DRILL}: this cluster has no node {0}; `clustermesh get nodes` lists them")]
    UnknownNode(String),
    /// Another drill, of this peer.
    #[error(
        "a drill of cluster {0} is running; wait for its end, or end it with `clustermesh delete drill {0}`"
    )]
    Running(String),
}

/// The drill that is on record.
#[must_use]
pub fn running(reader: &dyn Reader) -> Option<StoredDrill> {
    let all = reader.list(PREFIX.as_bytes());
    all.iter()
        .find_map(|kv| StoredDrill::decode(&kv.value).ok())
}

pub(crate) fn apply(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    manifest: DrillManifest,
    now_unix_ms: i64,
) -> Result<ObjectOutcome, DrillError> {
    let name = manifest.metadata.name.clone();
    let config = RecordKey::ClusterConfig {
        cluster: name.clone(),
    };
    if name == settings.name || draft.get(&keys::bytes(&config)).is_none() {
        return Err(DrillError::UnknownPeer(name));
    }
    let mut nodes = manifest.spec.nodes.iter();
    if let Some(node) = nodes.find(|node| draft.get(&keys::node(&settings.name, node)).is_none()) {
        return Err(DrillError::UnknownNode(node.clone()));
    }
    draft.guard_prefix(PREFIX);
    if let Some(other) = running(draft) {
        return Err(DrillError::Running(other.object.metadata.name));
    }
    let stored = StoredDrill {
        object: manifest,
        status: DrillStatus {
            since_unix_ms: now_unix_ms,
        },
    };
    Ok(ObjectOutcome {
        kind: KIND_DRILL.to_owned(),
        action: store(draft, key(&stored), stored.encode()).into(),
        name,
        ..ObjectOutcome::default()
    })
}

/// Plans the deletion of this drill, and of no later one.
#[must_use]
pub fn plan_end(reader: &dyn Reader, drill: &StoredDrill) -> Plan<()> {
    let mut draft = Draft::new(reader);
    if running(reader).as_ref() == Some(drill) {
        draft.guard(key(drill));
        draft.delete(key(drill));
    }
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

fn key(drill: &StoredDrill) -> bytes::Bytes {
    keys::bytes(&ManifestKind::Drill.key("", &drill.object.metadata.name))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;

    use super::*;
    use crate::manifests::plan_apply;
    use crate::test_support::{Lab, commit};

    fn lab() -> Lab {
        let mut lab = Lab::new();
        lab.node("w1", "192.0.2.1");
        for cluster in ["c1", "c2", "c3"].map(str::to_owned) {
            lab.reader
                .put(keys::bytes(&RecordKey::ClusterConfig { cluster }), "{}");
        }
        lab
    }

    fn drill(cluster: &str, nodes: &[&str], seconds: u32) -> [Bytes; 1] {
        let json = json!({"apiVersion": "clustermesh.io/v1", "kind": "Drill", "metadata": {"name": cluster},
            "spec": {"nodes": nodes, "durationSeconds": seconds}});
        [json.to_string().into()]
    }

    #[test]
    fn a_drill_needs_a_peer_nodes_a_bounded_time_and_no_other_drill() {
        let mut lab = lab();
        lab.apply(&drill("c2", &["w1"], 1800));
        for (manifest, expected) in [
            (drill("c1", &["w1"], 1), "no such peer"),
            (drill("c9", &["w1"], 1), "no such peer"),
            (drill("c3", &["w1", "w9"], 1), "no node w9"),
            (drill("c3", &[], 1), "spec.nodes"),
            (drill("c3", &["w1"], 0), "1 to 1800"),
            (drill("c3", &["w1"], 1801), "1 to 1800"),
            (drill("c3", &["w1"], 1), "c2 is running"),
            (drill("c2", &["w1"], 1800), "c2 is running"),
        ] {
            let errors = plan_apply(&lab.reader, &lab.settings, &manifest, 0)
                .err()
                .unwrap();
            assert!(errors[0].to_string().contains(expected), "{errors:?}");
        }
    }

    #[test]
    fn the_end_of_a_drill_spares_the_next_one() {
        let mut lab = lab();
        lab.apply(&drill("c2", &["w1"], 30));
        let first = running(&lab.reader).unwrap();
        let plan = plan_end(&lab.reader, &first);
        commit(&mut lab.reader, plan);
        lab.now_unix_ms += 1;
        lab.apply(&drill("c2", &["w1"], 30));
        assert!(plan_end(&lab.reader, &first).txn.is_empty());
    }
}
