//! Decides which nodes a new store still waits for. All other records of this cluster are back, so what the store lacks is gone.
//!
//! Both records here are a store id and names of nodes, separated by spaces. The id voids a record that another store has inherited.

use std::collections::BTreeSet;

use clustermesh_api::keys::{AWAITED_NODES_KEY, WORKLOADS_PREFIX};
use clustermesh_api::manifest::StoredWorkload;

use crate::holders::Holders;
use crate::members::{is_removed, member};
use crate::sessions::is_connected;
use crate::{Reader, Txn};

/// The controller has applied all objects, and these Nodes had not registered. It is copied, so a new store expects a controller.
pub const APPLIED_KEY: &str = "clustermesh.io/alloc/kubernetes-applied";
/// Each change goes to every agent, so a longer list is not published.
const AWAITED_MAX: usize = 1_024;

/// How far a store has got its records back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// No controller has ever reported.
    Unknown,
    /// The controller has not applied its objects to this store yet.
    AwaitsController,
    /// Some nodes or pods may still be missing.
    AwaitsNodes,
    /// Nothing is missing.
    Complete,
}

impl Recovery {
    /// Reads it from the store with this id.
    #[must_use]
    pub fn read(reader: &dyn Reader, store_id: u64) -> Self {
        if reader.get(APPLIED_KEY.as_bytes()).is_none() {
            Self::Unknown
        } else if names(reader, APPLIED_KEY, store_id).is_none() {
            Self::AwaitsController
        } else if names(reader, AWAITED_NODES_KEY, store_id).is_some_and(|nodes| nodes.is_empty()) {
            Self::Complete
        } else {
            Self::AwaitsNodes
        }
    }
}

fn names(reader: &dyn Reader, key: &str, store_id: u64) -> Option<BTreeSet<String>> {
    let record = reader.get(key.as_bytes())?;
    let mut words = str::from_utf8(&record.value).ok()?.split_whitespace();
    (words.next()? == store_id.to_string()).then(|| words.map(str::to_owned).collect())
}

/// The nodes and VMs that have not registered, or have not claimed all their Workloads. `None` if the store cannot tell.
#[must_use]
pub fn awaited_nodes(reader: &dyn Reader, store_id: u64) -> Option<BTreeSet<String>> {
    let mut nodes = names(reader, APPLIED_KEY, store_id)?;
    nodes.retain(|node| !is_connected(reader, node));
    for record in reader.list(WORKLOADS_PREFIX.as_bytes()) {
        let path = str::from_utf8(&record.key)
            .ok()?
            .strip_prefix(WORKLOADS_PREFIX)?;
        let (namespace, name) = path.split_once('/')?;
        if Holders::read(reader, namespace, name).0.is_empty() && !is_removed(reader, name) {
            let placed = StoredWorkload::decode(&record.value).ok()?.object.spec.node;
            // Any other Workload without a node could be running anywhere.
            nodes.insert(placed.or_else(|| member(reader, name).map(|_| name.to_owned()))?);
        }
    }
    Some(nodes)
}

/// Plans the record for the agents. It only shrinks, because a pod that starts later was in no earlier store.
#[must_use]
pub fn plan_awaited(reader: &dyn Reader, store_id: u64, mut nodes: BTreeSet<String>) -> Txn {
    let published = names(reader, AWAITED_NODES_KEY, store_id);
    nodes.retain(|node| {
        published
            .as_ref()
            .is_none_or(|before| before.contains(node))
    });
    let mut txn = Txn::new();
    if published.as_ref() != Some(&nodes) && nodes.len() <= AWAITED_MAX {
        let words = Vec::from_iter(std::iter::once(store_id.to_string()).chain(nodes));
        txn.put(AWAITED_NODES_KEY, words.join(" ").into_bytes());
    }
    txn
}
