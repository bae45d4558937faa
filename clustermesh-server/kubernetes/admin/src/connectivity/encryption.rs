//! Decides from an agent's counters whether a payload has travelled through WireGuard.

use std::collections::BTreeMap;

use clustermesh_api::encryption::{EncryptionMode, EncryptionSettings};
use serde::Deserialize;

/// Far more than handshakes, health checks and the test's other traffic add to the counters.
pub const PAYLOAD_BYTES: u32 = 1 << 20;

/// The output of `clustermesh encryption status`.
#[derive(Debug, Deserialize)]
pub struct Status {
    cluster: String,
    mode: String,
    nodes: bool,
    clusters: BTreeMap<Box<str>, bool>,
    /// A node has two entries during a key rotation.
    peers: Vec<Peer>,
}

#[derive(Debug, Deserialize)]
struct Peer {
    cluster: String,
    node: String,
    session: String,
    public_key: String,
    /// WireGuard counts these two for each key.
    sent_bytes: u64,
    received_bytes: u64,
    /// The datapath counts this for the node, so both entries have the same value.
    clear_bytes: u64,
}

impl Status {
    /// Whether the agent is configured to encrypt traffic to that cluster.
    pub fn covers(&self, cluster: &str) -> bool {
        let settings = EncryptionSettings {
            mode: match self.mode.as_str() {
                "off" => EncryptionMode::Off,
                "inter-cluster" => EncryptionMode::InterCluster,
                _ => EncryptionMode::All,
            },
            clusters: self.clusters.clone(),
            strict: false,
        };
        settings.covers(cluster, cluster == self.cluster)
    }

    fn entries(&self, cluster: &str, node: &str) -> Vec<&Peer> {
        self.peers
            .iter()
            .filter(|peer| peer.cluster == cluster && peer.node == node)
            .collect()
    }
}

/// Compares the counters from before and after a pod of `node` has echoed the payload. Returns the evidence, or the fault.
pub fn judge(before: &Status, after: &Status, cluster: &str, node: &str) -> Result<String, String> {
    let (old, new) = (before.entries(cluster, node), after.entries(cluster, node));
    let Some(Peer { session, .. }) = new.first() else {
        return Err(format!(
            "the sender's agent does not know node {cluster}/{node}"
        ));
    };
    let growth = |counter: fn(&Peer) -> u64| {
        let of_keys = new.iter().map(|now| {
            let then = old.iter().find(|then| then.public_key == now.public_key);
            counter(now).saturating_sub(then.map_or(0, |then| counter(then)))
        });
        of_keys.fold(0, u64::saturating_add)
    };
    let (sent, received) = (
        growth(|peer| peer.sent_bytes),
        growth(|peer| peer.received_bytes),
    );
    let clear_of = |entries: &[&Peer]| entries.first().map_or(0, |peer| peer.clear_bytes);
    let clear = clear_of(&new).saturating_sub(clear_of(&old));
    let payload = u64::from(PAYLOAD_BYTES);
    // With node-to-node encryption, the counter includes TLS to the servers, which stays outside WireGuard.
    let clear_max = if after.nodes { payload - 1 } else { 0 };
    let counted = format!(
        "{} KiB echoed; WireGuard sent {} and received {} KiB; {clear} bytes left outside it",
        payload >> 10,
        sent >> 10,
        received >> 10
    );
    if sent >= payload && received >= payload && clear <= clear_max {
        Ok(counted)
    } else {
        Err(format!("{counted}; session: {session}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: u64 = PAYLOAD_BYTES as u64;

    /// Each entry has a key, and the bytes that were sent, received and sent in clear.
    fn status(nodes: bool, entries: &[(&str, [u64; 3])]) -> Status {
        let peer = |&(key, [sent_bytes, received_bytes, clear_bytes]): &(&str, [u64; 3])| Peer {
            cluster: "west".into(),
            node: "n1".into(),
            session: "established".into(),
            public_key: key.into(),
            sent_bytes,
            received_bytes,
            clear_bytes,
        };
        Status {
            cluster: "east".into(),
            mode: "inter-cluster".into(),
            nodes,
            clusters: [("legacy".into(), false)].into(),
            peers: entries.iter().map(peer).collect(),
        }
    }

    #[test]
    fn only_growth_by_the_payload_in_both_directions_without_clear_text_is_evidence() {
        for (nodes, grown, expected) in [
            (false, [ALL, ALL, 0], true),
            (false, [0, 0, 0], false),
            (false, [ALL - 1, ALL, 0], false),
            (false, [ALL, ALL - 1, 0], false),
            (false, [ALL, ALL, 1], false),
            (true, [ALL, ALL, 900], true),
            (true, [ALL, ALL, ALL], false),
        ] {
            let before = status(nodes, &[("k", [9 * ALL; 3])]);
            let after = status(nodes, &[("k", grown.map(|bytes| 9 * ALL + bytes))]);
            assert_eq!(
                judge(&before, &after, "west", "n1").is_ok(),
                expected,
                "{nodes} {grown:?}"
            );
            assert!(judge(&before, &after, "east", "n1").is_err());
        }
    }

    #[test]
    fn both_keys_of_a_rotation_count() {
        let before = status(false, &[("old", [5, 5, 7])]);
        let after = status(false, &[("new", [5, 5, 7]), ("old", [ALL, ALL, 7])]);
        judge(&before, &after, "west", "n1").unwrap();
    }

    #[test]
    fn the_mode_and_its_exceptions_decide_whether_the_check_applies() {
        let covered = ["east", "west", "legacy"].map(|cluster| status(false, &[]).covers(cluster));
        assert_eq!(covered, [false, true, false]);
    }
}
