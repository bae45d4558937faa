//! The terms on which a VM reads from a peer while its own servers are down. The VM is then their *delegate*.

use std::collections::BTreeMap;

use clustermesh_api::keys::Kind;
use clustermesh_api::records::Node;
use clustermesh_keyspace::reader::Reader;
use serde::{Deserialize, Serialize};

use super::usage::CopyQuota;
use crate::settings::ClusterSettings;

/// Prefix of the records. Agents cache them with all others.
pub const PREFIX: &str = "clustermesh.io/peer-access/v1/";

/// All that a server knows of one peer, except the key of its certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PeerAccess {
    /// URLs of the peer's servers. Empty if it is not dialled.
    pub endpoints: Vec<String>,
    /// The name in their certificates; `None`: the URL's host.
    pub server_name: Option<String>,
    /// The CAs and revocation lists that verify them, PEM.
    pub ca: String,
    /// The chain that our servers show to them, PEM.
    pub chain: String,
    /// Whether the peer's orders about other clusters count.
    pub follow_evacuations: bool,
    /// Limits of the copy.
    pub quota: CopyQuota,
    /// See [`settings_for`].
    pub settings: ClusterSettings,
}

impl PeerAccess {
    /// The value to store.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// The key of a peer's record.
#[must_use]
pub fn key(peer: &str) -> String {
    format!("{PREFIX}{peer}")
}

/// All records, by peer.
pub(super) fn all(reader: &dyn Reader) -> BTreeMap<String, PeerAccess> {
    let listed = reader.list(PREFIX.as_bytes());
    let decoded = listed.iter().filter_map(|kv| {
        let peer = str::from_utf8(kv.key.get(PREFIX.len()..)?).ok()?;
        Some((peer.to_owned(), serde_json::from_slice(&kv.value).ok()?))
    });
    decoded.collect()
}

/// Leaves the other peers out, so that a record does not grow with the mesh.
#[must_use]
pub fn settings_for(settings: &ClusterSettings, peer: &str) -> ClusterSettings {
    let mut settings = settings.clone();
    settings.overlapping_peers.retain(|name| name == peer);
    settings.relayed_peers.retain(|name| name == peer);
    settings.ties.retain(|name, _| name == peer);
    settings.peer_ranges.retain(|name, _| name == peer);
    settings
}

/// Whether our copy of `cluster` has a VM of this name and key. A revoked VM has no record, and its successor has another key.
#[must_use]
pub fn is_delegate(reader: &dyn Reader, cluster: &str, name: &str, key_sha256: &str) -> bool {
    let record = reader.get((Kind::Nodes.cache_prefix(cluster) + name).as_bytes());
    let node = record.and_then(|kv| Node::decode(&kv.value).ok());
    let machine = node.as_ref().and_then(Node::machine);
    machine.is_some_and(|machine| machine.key_sha256 == key_sha256)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clustermesh_keyspace::MapReader;

    #[test]
    fn only_the_present_key_of_a_peers_vm_is_a_delegate() {
        let mut store = MapReader::new();
        let vm = r#"{"clustermesh.io": {"machine": {"keySha256": "successor"}}}"#;
        store.put("cilium/cache/nodes/v1/c2/db", vm);
        store.put("cilium/cache/nodes/v1/c2/n1", "{}");
        store.put("cilium/state/nodes/v1/c1/db", vm);
        assert!(is_delegate(&store, "c2", "db", "successor"));
        for (cluster, name, key) in [
            ("c2", "db", "revoked"),
            ("c2", "gone", "successor"),
            ("c2", "n1", ""),
            ("c3", "db", "successor"),
            ("c1", "db", "successor"),
        ] {
            assert!(!is_delegate(&store, cluster, name, key), "{cluster}/{name}");
        }
    }

    #[test]
    fn the_stored_names_stay() {
        let mut store = MapReader::new();
        let record = r#"{"endpoints": ["https://b:1"], "serverName": "b", "ca": "x", "chain": "y", "followEvacuations": true,
            "quota": {"recordsMax": 1, "bytesMax": 2}, "later": 1, "settings": {"name": "c1", "id": 1, "split": 511,
            "podCidrs": ["10.1.0.0/16"], "podNetworks": ["10.7.0.0/16"], "serviceCidrs": ["10.96.0.0/24"], "overlappingPeers": ["c2"],
            "relayedPeers": ["c2"], "peerRanges": {"c2": {"podCidrs": ["10.2.0.0/16"], "nodeCidrs": ["192.0.2.0/24"], "acceptedPodCidrs": []}}}}"#;
        store.put(key("c2"), record);
        let again = all(&store)["c2"].encode();
        let [stored, again] = [record.as_bytes(), &again[..]]
            .map(|text| serde_json::from_slice::<serde_json::Value>(text).unwrap());
        let top = "endpoints serverName ca chain followEvacuations quota";
        let below = "name id split podCidrs podNetworks serviceCidrs overlappingPeers relayedPeers";
        let ranges = ["podCidrs", "nodeCidrs", "acceptedPodCidrs"];
        let pointers = (top.split(' ').map(|name| format!("/{name}")))
            .chain(below.split(' ').map(|name| format!("/settings/{name}")))
            .chain(ranges.map(|name| format!("/settings/peerRanges/c2/{name}")));
        for pointer in pointers {
            assert_eq!(
                again.pointer(&pointer),
                stored.pointer(&pointer),
                "{pointer}"
            );
        }
    }
}
