//! The WireGuard keys that a node may name. Public keys are readable by every member, and a device knows each key only once. So
//! whoever names another node's key would take its place there.

use clustermesh_api::keys::RecordKey;
use clustermesh_api::records::Node;

use super::ClaimError;
use crate::keys;
use crate::reader::Reader;

/// Cluster and name of each node that has `key`, apart from the one of `record`.
pub(crate) fn rivals<'a>(
    reader: &'a dyn Reader,
    record: &'a Node,
    key: [u8; 32],
) -> impl Iterator<Item = (String, String)> + 'a {
    let found = reader.nodes_with_key(&key).into_iter();
    found.filter_map(move |record_key| {
        let Ok(RecordKey::Node { cluster, name, .. }) = RecordKey::parse(&record_key) else {
            return None;
        };
        let other = Node::decode(&reader.get(&record_key)?.value).ok()?;
        let is_rival = (&cluster, &name) != (&record.cluster, &record.name)
            && other.wireguard_keys().any(|held| held == key);
        is_rival.then_some((cluster, name))
    })
}

/// Checks the keys of a node's new record. A node keeps the keys that its stored record has.
///
/// Agents rank this cluster's nodes before those of peers. So a peer cannot take a key from a node, and a machine must not take one
/// from a peer.
///
/// # Errors
/// Another node has one of the keys.
pub(super) fn check_keys(
    reader: &dyn Reader,
    record: &Node,
    is_machine: bool,
) -> Result<(), ClaimError> {
    let stored = reader.get(&keys::node(&record.cluster, &record.name));
    let stored = stored.and_then(|kv| Node::decode(&kv.value).ok());
    // An earlier release did not check the keys of a machine, nor mark its record.
    let stored = stored.filter(|stored| !is_machine || stored.machine().is_some());
    let held: Vec<[u8; 32]> = stored.iter().flat_map(Node::wireguard_keys).collect();
    let new = record.wireguard_keys().filter(|key| !held.contains(key));
    let mut rivals = new.flat_map(|key| rivals(reader, record, key));
    match rivals.find(|(cluster, _)| is_machine || *cluster == record.cluster) {
        Some((cluster, holder)) => Err(ClaimError::KeyTaken {
            node: record.name.clone(),
            cluster,
            holder,
        }),
        None => Ok(()),
    }
}
