//! Warnings for the operator while the devices themselves work.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

/// Number of nodes that one warning names.
const NAMED_MAX: usize = 3;
/// Shortest time between two log entries for one kind of warning, even if it names other nodes by then.
const LOG_EVERY: Duration = Duration::from_secs(10 * 60);

/// Subject of a warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Kind {
    /// The settings name clusters that do not exist.
    UnknownClusters,
    /// Nodes send their own traffic in clear, and it is dropped.
    HostsInClear,
    /// Nodes have never shaken hands.
    Unanswered,
    /// Nodes do not answer under the next key.
    Unreached,
    /// Clusters or nodes keep the old key in use.
    Overdue,
    /// A device lacks a program of strict mode.
    Unguarded,
}

/// The present warnings, at most one of each kind.
#[derive(Debug, Default)]
pub struct Warnings {
    texts: BTreeMap<Kind, String>,
    /// Time and text of the last log entry for each kind.
    logged: HashMap<Kind, (Instant, String)>,
}

impl Warnings {
    /// Sets or removes the warning of a kind. Returns the text if it should be logged.
    pub fn set(&mut self, kind: Kind, text: Option<String>, now: Instant) -> Option<&str> {
        let Some(text) = text else {
            self.texts.remove(&kind);
            return None;
        };
        self.texts.insert(kind, text.clone());
        let is_due =
            |(at, said): &(Instant, String)| *said != text && now.duration_since(*at) >= LOG_EVERY;
        if !self.logged.get(&kind).is_none_or(is_due) {
            return None;
        }
        self.logged.insert(kind, (now, text));
        self.texts.get(&kind).map(String::as_str)
    }

    /// Returns the texts of all warnings.
    pub fn texts(&self) -> Vec<String> {
        self.texts.values().cloned().collect()
    }
}

/// Names as many nodes as fit; `None` if there are none.
fn named(nodes: &[String]) -> Option<String> {
    let named = nodes.get(..NAMED_MAX).unwrap_or(nodes).join(", ");
    match (nodes.len(), nodes.len().saturating_sub(NAMED_MAX)) {
        (0, _) => None,
        (_, 0) => Some(named),
        (_, more) => Some(format!("{named} and {more} more")),
    }
}

/// Warns of clusters that the settings name and that are not in the mesh.
pub fn unknown_clusters(unknown: &[String]) -> Option<String> {
    Some(format!(
        "encryption.clusters names {}, which is neither this cluster nor a peer. If that is a typing error, \
         encryption.mode applies to the cluster that was meant",
        named(unknown)?
    ))
}

/// Warns of nodes that do not encrypt their own traffic, if only encrypted traffic is accepted.
pub fn hosts_in_clear(nodes: &[String]) -> Option<String> {
    Some(format!(
        "these nodes do not encrypt their own traffic, so this node drops it: {}. Set encryption.nodes there, and \
         encryption.strict = false here until all have it",
        named(nodes)?
    ))
}

/// Warns of nodes that get encrypted packets and have never shaken hands.
pub fn unanswered(nodes: &[String], ports: [u16; 2]) -> Option<String> {
    let [first, second] = ports;
    Some(format!(
        "no handshake with {}: check whether they are up, and let UDP {first} and {second} pass both ways between this node and \
         them, or use a relay",
        named(nodes)?
    ))
}

/// Warns of nodes that answer under the old key but not under the next one.
pub fn unreached(nodes: &[String], ports: [u16; 2]) -> Option<String> {
    let [first, second] = ports;
    Some(format!(
        "keys cannot change yet: no answer under the next key from {}, though packets come under the old one. Let UDP {first} \
         and {second} pass both ways between this node and them",
        named(nodes)?
    ))
}

/// Warns of clusters and nodes for which a key rotation has waited for too long.
pub fn overdue(members: &[String]) -> Option<String> {
    Some(format!(
        "the key rotation waits for {}, so the old key stays in use. Check that their agents and servers run and are \
         connected, or remove them from the mesh",
        named(members)?
    ))
}

/// Warns of programs of strict mode that could not be attached, with the reasons.
pub fn unguarded(reasons: &[String]) -> Option<String> {
    (!reasons.is_empty()).then(|| {
        format!(
            "strict mode does not cover all devices, so unencrypted packets may pass: {}",
            reasons.join("; ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_logged_once_in_a_while_however_it_comes_and_goes() {
        let (begun, mut warnings) = (Instant::now(), Warnings::default());
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(warnings.set(Kind::Unreached, text("a"), begun), Some("a"));
        for next in [None, text("a"), text("b"), text("b")] {
            assert_eq!(warnings.set(Kind::Unreached, next, begun), None);
        }
        assert_eq!(warnings.texts(), ["b"]);
        let later = begun + LOG_EVERY;
        assert_eq!(warnings.set(Kind::Unreached, text("a"), later), None);
        assert_eq!(warnings.set(Kind::Unreached, text("b"), later), Some("b"));
        assert_eq!(warnings.set(Kind::Unreached, text("c"), later), None);
        let of_another = warnings.set(Kind::Unguarded, text("d"), later);
        assert_eq!(of_another, Some("d"));
    }

    #[test]
    fn warnings_name_no_more_nodes_than_fit() {
        let nodes: Vec<String> = (1..=5).map(|n| format!("a/n{n}")).collect();
        assert_eq!(unreached(&[], [1, 2]), None);
        let text = unreached(&nodes, [51_871, 51_872]).unwrap();
        assert!(
            text.contains("a/n1, a/n2, a/n3 and 2 more, though"),
            "{text}"
        );
        let text = hosts_in_clear(&nodes[..1]).unwrap();
        assert!(text.contains("drops it: a/n1. Set"), "{text}");
    }
}
