//! Selects the records that only the store has, and those of VMs. The controller, the agents and the peers send all others again.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::keys::{
    ALLOC_PREFIX, CLUSTER_CONFIG_PREFIX, OWN_PREFIX, READINESS_PREFIX, SECRETS_PREFIX,
    SESSIONS_PREFIX,
};
use clustermesh_api::ledger::REMOVED_PREFIX;
use clustermesh_api::manifest::ManifestKind;
use clustermesh_api::records::Readiness;
use serde::Deserialize;

use crate::allocate::block_holder;
use crate::keys::{self, OWN_NODES_PREFIX};
use crate::members::machine_key;
use crate::trust;

/// Values by key. The copy is this map as JSON.
pub type Records = BTreeMap<String, String>;

/// Reads JSON objects that follow each other. A later value replaces an earlier one, and `null` deletes it.
///
/// # Errors
/// They are damaged.
pub fn merge(plain: &[u8]) -> serde_json::Result<Records> {
    let mut records = Records::new();
    for changes in serde_json::Deserializer::from_slice(plain).into_iter() {
        let changes: BTreeMap<String, Option<String>> = changes?;
        for (key, value) in changes {
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
    }
    Ok(records)
}

/// The `metadata.owner` of the controller's manifests.
const KUBERNETES: &str = "kubernetes";

/// Bookkeeping that is left out. All other keys below [`ALLOC_PREFIX`] are copied, so that a new kind is safe by default.
const LEFT_OUT: [&str; 15] = [
    // A restore derives these from the manifests.
    "labels/",
    "vips/",
    // The nodes' ledgers and claims replace these.
    "cursor/",
    "endpoints/",
    "identities/",
    "reservations",
    "reserved-",
    // These describe one group, or records that are not copied.
    "agent-settings",
    "copy/",
    "faults",
    "history/",
    "peer-heartbeats/",
    "trust/holders/server/",
    // Strangers cause these, and a waiting VM asks again.
    "enrolment/requests/",
    // Machines name their programs again, and the operator repeats a rollout.
    "upgrades/",
];

/// Kinds that are copied even if Kubernetes has them. They hold addresses that the server has chosen and outside systems know, or
/// they must be in force before the first peer connects.
const ALWAYS_COPIED: [ManifestKind; 7] = [
    ManifestKind::EgressGatewayPolicy,
    ManifestKind::EgressIpPool,
    ManifestKind::Evacuation,
    ManifestKind::LoadBalancerIp,
    ManifestKind::LoadBalancerPool,
    ManifestKind::PeerView,
    ManifestKind::ServiceImportPolicy,
];

#[derive(Deserialize)]
struct Owned {
    metadata: Ownership,
}

#[derive(Deserialize)]
struct Ownership {
    owner: String,
}

/// Follows the store's changes, so that a new copy needs no pass over the pods' records.
#[derive(Debug)]
pub struct Selection {
    cluster: String,
    config_key: String,
    /// Also has the records of nodes, of which only those of VMs are copied.
    candidates: BTreeMap<Bytes, Bytes>,
}

impl Selection {
    /// All records that it may select lie below these.
    pub const PREFIXES: [&str; 4] = [
        CLUSTER_CONFIG_PREFIX,
        OWN_NODES_PREFIX,
        OWN_PREFIX,
        SECRETS_PREFIX,
    ];

    /// That of an empty store.
    #[must_use]
    pub fn new(cluster: &str) -> Self {
        Self {
            cluster: cluster.to_owned(),
            config_key: format!("{CLUSTER_CONFIG_PREFIX}{cluster}"),
            candidates: BTreeMap::new(),
        }
    }

    /// Takes a put, or with `None` a deletion. Returns whether the copy may have changed.
    pub fn apply(&mut self, key: &[u8], value: Option<Bytes>) -> bool {
        match value.and_then(|value| self.copied(key, value)) {
            Some(value) => {
                self.candidates
                    .insert(Bytes::copy_from_slice(key), value.clone())
                    != Some(value)
            }
            None => self.candidates.remove(key).is_some(),
        }
    }

    fn copied(&self, key: &[u8], value: Bytes) -> Option<Bytes> {
        let key = str::from_utf8(key).ok()?;
        if key.starts_with(SESSIONS_PREFIX) {
            // It only matters that the VM has had a session.
            return Some(Bytes::new());
        }
        if key.starts_with(OWN_NODES_PREFIX) {
            return super::vms::decode(&value).map(|_| value);
        }
        if let Some(path) = key.strip_prefix(READINESS_PREFIX) {
            // A machine's record comes before its readiness, in the history as in a listing.
            let (node, _) = path.split_once('/')?;
            self.candidates.get(&machine_key(node))?;
            let mut readiness = Readiness::decode(&value).ok()?;
            // These texts are large, and change often.
            for port in &mut readiness.ports {
                port.problem.clear();
            }
            return Some(readiness.encode());
        }
        if let Some(path) = key.strip_prefix(ALLOC_PREFIX) {
            return (!LEFT_OUT.iter().any(|prefix| path.starts_with(prefix))).then_some(value);
        }
        let is_copied = match ManifestKind::ALL
            .iter()
            .find(|kind| key.starts_with(kind.prefix()))
        {
            None => key == self.config_key || key.starts_with(REMOVED_PREFIX),
            // The cloud knows each node's block.
            Some(ManifestKind::CloudNode) => false,
            Some(kind) => {
                ALWAYS_COPIED.contains(kind)
                    || !serde_json::from_slice::<Owned>(&value)
                        .is_ok_and(|object| object.metadata.owner == KUBERNETES)
            }
        };
        is_copied.then_some(value)
    }

    /// The copy: [`Records`] as JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        super::json(&self.records())
    }

    /// The JSON from which [`merge`] makes the copy, if it follows that of `base`.
    #[must_use]
    pub fn encode_changes(&self, base: &Records) -> Vec<u8> {
        let (mut records, mut changes) = (self.records(), BTreeMap::new());
        for (key, before) in base {
            let present = records.remove(key.as_str());
            if present != Some(before.as_str()) {
                changes.insert(key.as_str(), present);
            }
        }
        changes.extend(records.into_iter().map(|(key, value)| (key, Some(value))));
        super::json(&changes)
    }

    fn records(&self) -> BTreeMap<&str, &str> {
        let certificates = trust::Kind::Node.prefix();
        let records = self.candidates.iter().filter_map(|(key, value)| {
            let (key, value) = (str::from_utf8(key).ok()?, str::from_utf8(value).ok()?);
            if let Some(path) = key.strip_prefix(READINESS_PREFIX) {
                self.candidates
                    .get(&keys::node(&self.cluster, path.split_once('/')?.0))?;
            }
            // An autoscaling group may lose thousands of VMs a day, and their certificates are large.
            if let Some(node) = key.strip_prefix(&certificates) {
                self.candidates.get(&machine_key(node))?;
                self.candidates.get(&keys::session(node))?;
            }
            let node = key.strip_prefix(SESSIONS_PREFIX);
            let node = node.map(str::to_owned).or_else(|| block_holder(key, value));
            node.is_none_or(|node| self.candidates.contains_key(&machine_key(&node)))
                .then_some((key, value))
        });
        records.collect()
    }
}
