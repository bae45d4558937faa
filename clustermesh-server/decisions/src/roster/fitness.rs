//! Checks a join before it happens: whether the newcomer fits, and what its name brings along.

use std::collections::BTreeSet;

use clustermesh_api::keys::{Kind, RecordKey};
use clustermesh_api::manifest::{ManifestKind, ServiceImportPolicyManifest};
use clustermesh_api::records::Node;
use clustermesh_api::roster::Roster;

use super::RosterError;
use crate::Reader;

/// Objects that one list names.
const NAMED_MAX: usize = 20;

fn shortened(mut names: Vec<String>) -> Vec<String> {
    if let Some(more @ 1..) = names.len().checked_sub(NAMED_MAX) {
        names.truncate(NAMED_MAX);
        names.push(format!("{more} more"));
    }
    names
}

/// Checks the roster that the cluster `own` would get. `listed` are the peers in its file.
///
/// # Errors
/// It would get further peers beside those, or its nodes could not talk to them.
pub fn check_fit(
    reader: &dyn Reader,
    own: &str,
    roster: &Roster,
    listed: &BTreeSet<&str>,
    allows_further_peers: bool,
) -> Result<(), RosterError> {
    let names = roster.present().map(|(name, _)| name);
    let further =
        names.filter(|name| roster.relation(own, name).is_peer() && !listed.contains(name));
    let further = Vec::from_iter(further.map(str::to_owned));
    if !listed.is_empty() && !further.is_empty() && !allows_further_peers {
        return Err(RosterError::FurtherPeers(shortened(further).join(", ")));
    }
    let nodes = reader.list(Kind::Nodes.state_prefix(own).as_bytes());
    let nodes = nodes.iter().filter_map(|kv| Node::decode(&kv.value).ok());
    let settings = nodes.filter_map(|node| Some(node.extension?.sending?.encryption));
    let settings = Vec::from_iter(settings);
    let is_clear = |peer: &String| {
        !settings.is_empty() && !settings.iter().any(|node| node.covers(peer, false))
    };
    let clear = further.into_iter().find(is_clear);
    clear.map_or(Ok(()), |peer| Err(RosterError::NotEncrypted(peer)))
}

/// The things that go by a cluster's name, one phrase each. A founder sees only its own manifests.
#[must_use]
pub fn inherited(reader: &dyn Reader, name: &str) -> Vec<String> {
    let selected = format!(r#"policy.cluster":"{name}""#);
    let mut found = Vec::new();
    for kind in ManifestKind::ALL.iter() {
        for kv in reader.list(kind.prefix().as_bytes()) {
            let Ok(RecordKey::Manifest {
                namespace,
                name: object,
                ..
            }) = RecordKey::parse(&kv.key)
            else {
                continue;
            };
            let names_it = match kind {
                ManifestKind::PeerView | ManifestKind::Evacuation => object == name,
                ManifestKind::ServiceImportPolicy => {
                    serde_json::from_slice::<ServiceImportPolicyManifest>(&kv.value)
                        .is_ok_and(|policy| policy.spec.clusters.contains(name))
                }
                _ => str::from_utf8(&kv.value).is_ok_and(|text| text.contains(&selected)),
            };
            if let Some(api) = kind.descriptor().kinds.first().filter(|_| names_it) {
                let slash = if namespace.is_empty() { "" } else { "/" };
                found.push(format!("{} {namespace}{slash}{object}", api.name));
            }
        }
    }
    let mut found = shortened(found);
    found.push(format!(
        "all that any member's policies and Services grant to the name {name}"
    ));
    found
}
