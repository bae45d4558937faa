//! Notes which incarnation of a member each copy is of. The note outlasts restarts and elections, which may hide a replacement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::records::ClusterConfig;
use clustermesh_decisions::{Reader, Txn};
use clustermesh_process::step::{Purpose, Step};

use super::status::config_key;
use super::{Shared, Terms, effective};
use crate::mesh::reader::LiveReader;

/// Value: the incarnations by name, as JSON.
pub(crate) const KEY: &str = "clustermesh.io/alloc/incarnations";
/// The removal of a copy changes no key that could be watched, because its cursor goes last.
const PAUSE: Duration = Duration::from_millis(200);

/// The stored notes.
pub(crate) fn stored(reader: &dyn Reader) -> BTreeMap<String, String> {
    let value = reader.get(KEY.as_bytes()).map(|kv| kv.value);
    serde_json::from_slice(&value.unwrap_or_default()).unwrap_or_default()
}

/// Whether the store has the copy of `peer`, or the id and addresses that were chosen for it.
fn has_traces(shared: &Shared, peer: &str) -> bool {
    let own = LiveReader(&shared.store).get(&config_key(&shared.settings.name));
    let own = own.and_then(|kv| ClusterConfig::decode(&kv.value).ok());
    let addressing = own.as_ref().and_then(ClusterConfig::addressing);
    addressing
        .is_some_and(|facts| facts.aliases.contains_key(peer) || facts.relays.contains_key(peer))
        || shared.store.read(|state| state.peer_cursor(peer).is_some())
}

/// Returns when the notes are those of `terms`. Each changes only after all traces of the earlier incarnation are gone.
pub(super) async fn note(shared: Arc<Shared>, terms: Arc<Terms>) {
    let wanted = &terms.incarnations;
    let step = Step::new(Purpose::Task, "cannot store the members' incarnations");
    loop {
        let before = stored(&LiveReader(&shared.store));
        if before == *wanted || !effective::is_current(&shared.store, terms.roster_revision) {
            return;
        }
        let mut next = wanted.clone();
        for (peer, incarnation) in &mut next {
            let earlier = before.get(peer).filter(|noted| **noted != *incarnation);
            if let Some(earlier) = earlier.filter(|_| has_traces(&shared, peer)) {
                incarnation.clone_from(earlier);
            }
        }
        if next != before && shared.store.leading_term().is_some() {
            let mut txn = Txn::new();
            txn.put(KEY, serde_json::to_vec(&next).unwrap_or_default());
            let written = shared.store.txn_planned(txn.into_request()).await;
            step.set(written.err().map(|status| status.message().to_owned()));
        }
        tokio::time::sleep(PAUSE).await;
    }
}
