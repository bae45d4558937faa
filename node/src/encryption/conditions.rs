//! The causes of conditions that hold while the devices themselves work.

/// Number of nodes that one warning names.
const NAMED_MAX: usize = 3;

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
        "these nodes do not encrypt their own traffic, so this node drops it: {}",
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

/// Warns of nodes that are relayed because of a firewall.
pub fn filtered(nodes: &[String]) -> Option<String> {
    Some(format!(
        "a path to {} passes other UDP but not WireGuard, so traffic takes the relay",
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
        "the key rotation waits for {}, so the old key stays in use",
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
    fn warnings_name_no_more_nodes_than_fit() {
        let nodes: Vec<String> = (1..=5).map(|n| format!("a/n{n}")).collect();
        assert_eq!(unreached(&[], [1, 2]), None);
        let text = unreached(&nodes, [51_871, 51_872]).unwrap();
        assert!(
            text.contains("a/n1, a/n2, a/n3 and 2 more, though"),
            "{text}"
        );
        let text = hosts_in_clear(&nodes[..1]).unwrap();
        assert!(text.ends_with("drops it: a/n1"), "{text}");
    }
}
