//! Facts that only the leader knows: conditions, lost peers, dead nodes, the group itself.
//!
//! It keeps them as records, and each change of one is an event. So all replicas get the same events, and a new leader knows
//! what is still open. A restored backup has the id of the store that it was taken from.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use clustermesh_decisions::{Reader, Txn};
use clustermesh_rpc::v1::{Conditions, PeerStatus, peer_status::State};
use serde_json::{Value, json};

use crate::diff::clean;

/// `KIND/NAME` follows. Agents ignore this part of the keyspace.
pub(crate) const PREFIX: &str = "clustermesh.io/alloc/history/";
/// Dead nodes of one cluster that are named.
const NODES_MAX: usize = 64;
/// Conditions of one code that are on record at once.
const CONDITIONS_MAX: usize = 16;
const NAME_CHARACTERS_MAX: usize = 200;

/// The leader's view.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Name of this cluster.
    pub cluster: String,
    /// Id of the group.
    pub store_id: u64,
    /// Its name in the group.
    pub leader: String,
    /// Names of the voters.
    pub replicas: BTreeSet<String>,
    /// This process has started from a backup. Those of older releases have no record that shows it.
    pub is_restored: bool,
    /// All configured peers.
    pub peers: Vec<PeerStatus>,
    /// Cluster and name.
    pub dead_nodes: BTreeSet<(String, String)>,
    /// The cluster's list.
    pub conditions: Arc<Conditions>,
    /// The agents have had time to report to this leader, so a node that none of them names is not dead.
    pub is_settled: bool,
}

/// The writes that make the records match.
#[must_use]
pub fn plan(reader: &dyn Reader, observed: &Observed) -> Txn {
    let mut stored = BTreeMap::<String, Value>::new();
    for kv in reader.list(PREFIX.as_bytes()) {
        let object = String::from_utf8_lossy(&kv.key[PREFIX.len()..]).into_owned();
        stored.insert(
            object,
            serde_json::from_slice(&kv.value).unwrap_or_default(),
        );
    }
    let mut txn = Txn::new();
    let mut update = |object: String, next: &dyn Fn(Option<Value>) -> Option<Value>| {
        if let Some(value) = next(stored.remove(&object)) {
            txn.put(format!("{PREFIX}{object}"), value.to_string());
        }
    };
    update(format!("Store/{}", observed.cluster), &|old| {
        of_store(old, observed)
    });
    for peer in &observed.peers {
        update(format!("Peer/{}", peer.cluster), &|old| of_peer(old, peer));
    }
    let mut counts = BTreeMap::<&str, usize>::new();
    for (cluster, node) in &observed.dead_nodes {
        let count = counts.entry(cluster).or_default();
        *count += 1;
        let object = match *cluster == observed.cluster {
            true => format!("Node/{node}"),
            false => format!("Node/{cluster}/{node}"),
        };
        let is_named = *count <= NODES_MAX;
        update(object, &|old| {
            (old.is_none() && is_named).then(|| json!({ "action": "failover: unreachable" }))
        });
    }
    let mut seen = BTreeMap::<&str, BTreeSet<String>>::new();
    // Each plan records one at most, so that a node which keeps inventing objects cannot flood the log.
    let has_turn = Cell::new(observed.is_settled);
    for entry in &observed.conditions.entries {
        let name = format!("{} {:.NAME_CHARACTERS_MAX$}", entry.code, entry.object);
        let words = Vec::from_iter(name.split([' ', '/']).filter(|word| !word.is_empty()));
        let object = format!("Condition/{}", words.join("/"));
        let seen = seen.entry(&entry.code).or_default();
        if !seen.insert(object.clone()) {
            continue;
        }
        // A pending one keeps its record: after a restart, each grace period begins again.
        let is_due = !entry.pending && seen.len() <= CONDITIONS_MAX;
        update(object, &|old| {
            (old.is_none() && is_due && has_turn.take()).then(|| {
                json!({ "action": "raised", "severity": entry.severity().name(), "cause": clean(&entry.to_string()) })
            })
        });
    }
    for object in stored.keys() {
        let is_reported = object.starts_with("Node/") || object.starts_with("Condition/");
        if object.starts_with("Peer/") || (is_reported && observed.is_settled) {
            txn.delete(format!("{PREFIX}{object}"));
        }
    }
    txn
}

fn of_store(old: Option<Value>, observed: &Observed) -> Option<Value> {
    let id = format!("{:016x}", observed.store_id);
    let action = match old {
        None if observed.is_restored => "restored",
        None => "history started",
        Some(old) if old["id"] != id => "restored",
        Some(old) if old["leader"] != observed.leader => "leader changed",
        Some(old) if old["replicas"] != json!(observed.replicas) => "replicas changed",
        Some(_) => return None,
    };
    Some(
        json!({ "action": action, "id": id, "leader": observed.leader, "replicas": observed.replicas }),
    )
}

fn of_peer(old: Option<Value>, peer: &PeerStatus) -> Option<Value> {
    let failed = |action: &str| Some(json!({ "action": action, "error": clean(&peer.last_error) }));
    match (old.unwrap_or_default()["action"].as_str(), peer.state()) {
        (None | Some("added, not reached"), State::Synced) => {
            Some(json!({ "action": "connected" }))
        }
        (Some("lost"), State::Synced) => Some(json!({ "action": "back" })),
        (None, State::Unreachable | State::Refused) => failed("added, not reached"),
        (Some("connected" | "back"), State::Unreachable | State::Refused) => failed("lost"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_decisions::MapReader;
    use clustermesh_rpc::v1::{Condition, HistoryEntry};

    use super::*;
    use crate::describe::of_key;

    #[test]
    fn each_transition_is_one_event_also_across_leaders() {
        let (mut reader, mut observed) = (MapReader::new(), Observed::default());
        observed.cluster = "a".into();
        observed.peers = vec![PeerStatus {
            cluster: "b".into(),
            ..PeerStatus::default()
        }];
        let mut step = |change: fn(&mut Observed)| {
            change(&mut observed);
            let (txn, mut events) = (plan(&reader, &observed), Vec::new());
            for (key, new) in txn.writes() {
                let old = reader.get(key).map(|kv| kv.value);
                let entry = of_key(
                    HistoryEntry::default(),
                    key,
                    [old.as_deref(), new.as_deref()],
                )
                .unwrap();
                events.push(format!("{}/{} {}", entry.kind, entry.name, entry.action));
            }
            reader.apply(txn.writes().clone());
            assert!(plan(&reader, &observed).is_empty());
            events.join(", ")
        };
        assert_eq!(step(|_| ()), "Store/a history started");
        assert_eq!(
            step(|of| of.peers[0].set_state(State::Refused)),
            "Peer/b added, not reached"
        );
        assert_eq!(
            step(|of| of.peers[0].set_state(State::Synced)),
            "Peer/b connected"
        );
        assert_eq!(
            step(|of| of.peers[0].set_state(State::Unreachable)),
            "Peer/b lost"
        );
        assert_eq!(
            step(|of| of.dead_nodes = [("b".into(), "n".into())].into()),
            "Node/b/n failover: unreachable"
        );
        assert_eq!(step(|of| of.leader = "r2".into()), "Store/a leader changed");
        assert_eq!(step(|of| of.peers[0].set_state(State::Connecting)), "");
        assert_eq!(step(|of| of.dead_nodes.clear()), "");
        assert_eq!(step(|of| of.is_settled = true), "Node/b/n failover ended");
        assert_eq!(
            step(|of| of.peers[0].set_state(State::Synced)),
            "Peer/b back"
        );
        fn list(pending: bool) -> Arc<Conditions> {
            let entry = Condition {
                code: "service-unusable".into(),
                object: "service shop/cart".into(),
                pending,
                ..Condition::default()
            };
            Arc::new(vec![entry; 2].into())
        }
        let name = "Condition/service-unusable/service/shop/cart";
        assert_eq!(step(|seen| seen.conditions = list(true)), "");
        assert_eq!(
            step(|seen| seen.conditions = list(false)),
            format!("{name} raised")
        );
        assert_eq!(step(|seen| seen.conditions = list(true)), "");
        assert_eq!(
            step(|seen| seen.conditions = Arc::default()),
            format!("{name} cleared")
        );
        assert_eq!(step(|of| of.peers.clear()), "Peer/b removed");
        assert_eq!(step(|of| of.store_id = 2), "Store/a restored");
    }
}
