//! The cluster's `enrolment.agent_settings`, for VMs and connectors that have joined already.
//!
//! The replicas' files differ during a rollout, and a VM would change back and forth between them. So each replica writes its
//! text into the store when it starts, and all serve the one that changed last.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clustermesh_api::keys::ALLOC_PREFIX;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::settings::SHARED_SETTINGS_DIFFER;
use clustermesh_decisions::{Draft, Reader};
use clustermesh_process::TaskGroup;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tracing::debug;

use super::vm_encryption;
use crate::config::Config;
use crate::mesh::reader::{LiveReader, StateReader};
use crate::store::Store;

const RETRY_PAUSE: Duration = Duration::from_millis(500);

fn key() -> String {
    format!("{ALLOC_PREFIX}agent-settings")
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Stored {
    /// The one in force.
    text: String,
    /// The text with which each replica has started last.
    by_replica: BTreeMap<u64, String>,
}

impl Stored {
    fn read(reader: &dyn Reader) -> Option<Self> {
        serde_json::from_slice(&reader.get(key().as_bytes())?.value).ok()
    }

    fn note(&mut self, replica: u64, text: &str) {
        if self.by_replica.insert(replica, text.to_owned()).as_deref() != Some(text) {
            text.clone_into(&mut self.text);
        }
    }
}

/// Stores this replica's text. Returns a reader of the stored one with the cluster's defaults, which says nothing before that write.
pub(super) fn publish(
    config: &Config,
    store: &Store,
    written: &Arc<Notify>,
    tasks: &mut TaskGroup,
) -> impl Fn() -> Option<String> + use<> {
    let path = config
        .enrolment
        .as_ref()
        .and_then(|section| section.agent_settings.as_ref());
    // Enrolment reports a file that is missing or no TOML, and ends the server.
    let text = path.and_then(|path| std::fs::read_to_string(path).ok());
    let (store, is_written) = (store.clone(), Arc::new(AtomicBool::new(false)));
    if let Some(text) = text.filter(|text| text.parse::<toml::Table>().is_ok()) {
        let writing = write(store.clone(), text, Arc::clone(&is_written));
        let written = Arc::clone(written);
        tasks.spawn_finite("shared-settings", async move {
            writing.await;
            written.notify_one();
        });
    }
    let admits_vms = config.listen_enrolment.is_some()
        && config
            .enrolment
            .as_ref()
            .is_some_and(|section| section.machines);
    let cluster = config.cluster.as_ref().map(|cluster| cluster.name.clone());
    let (has_file, cluster) = (path.is_some(), cluster.unwrap_or_default());
    move || {
        let reader = LiveReader(&store);
        let text = if is_written.load(Ordering::Acquire) {
            Stored::read(&reader)?.text
        } else if admits_vms && !has_file && Stored::read(&reader).is_none() {
            // The cluster has never had shared settings, so this takes none from a VM.
            String::new()
        } else {
            return None;
        };
        Some(match admits_vms {
            true => vm_encryption::added_to(&text, &cluster),
            false => text,
        })
    }
}

async fn write(store: Store, text: String, is_written: Arc<AtomicBool>) {
    loop {
        let members = Vec::from_iter(store.members().iter().map(|member| member.id));
        let own = store.member_id();
        let txn = store.read(|state| {
            let reader = StateReader(state);
            let mut draft = Draft::new(&reader);
            let mut stored = Stored::read(&reader).unwrap_or_default();
            // A replica that is still joining knows no members.
            if members.contains(&own) {
                stored
                    .by_replica
                    .retain(|replica, _| members.contains(replica));
            }
            stored.note(own, &text);
            draft.guard(key());
            draft.put(key(), serde_json::to_vec(&stored).unwrap_or_default());
            draft.into_txn()
        });
        match store.txn_planned(txn.into_request()).await {
            Ok(done) if done.succeeded => return is_written.store(true, Ordering::Release),
            Ok(_) => {}
            // The cluster's own records meet the same obstacle, and their writer reports it.
            Err(status) => debug!(
                error = status.message(),
                "cannot store the shared settings; retrying"
            ),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Names the replicas whose file is not the one in force.
pub fn conditions(store: &Store) -> Vec<Condition> {
    let stored = Stored::read(&LiveReader(store)).unwrap_or_default();
    let mut members = store.members();
    members.retain(|member| {
        stored
            .by_replica
            .get(&member.id)
            .is_some_and(|text| *text != stored.text)
    });
    let cause = "its enrolment.agent_settings differ from those that the VMs follow";
    members
        .iter()
        .map(|member| SHARED_SETTINGS_DIFFER.raise(format!("replica {}", member.name), cause))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_restarts_with_its_old_file_changes_nothing() {
        let mut stored = Stored::default();
        for (replica, text, in_force) in [
            (1, "old", "old"),
            (2, "old", "old"),
            (1, "new", "new"),
            (2, "old", "new"),
            (1, "old", "old"),
        ] {
            stored.note(replica, text);
            assert_eq!(stored.text, in_force);
        }
    }
}
