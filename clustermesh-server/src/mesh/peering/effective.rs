//! Reads the roster from the store, and makes the running configuration of it and of the file.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clustermesh_api::roster::{ROSTER_KEY, Roster};
use clustermesh_core::KeyRange;
use clustermesh_decisions::Reader;
use clustermesh_process::files::{PRIVATE, install};
use clustermesh_raft::{WatchEnd, WatchSpec};
use tokio::sync::watch;
use tonic::Status;

use super::incarnations;
use crate::config::Config;
use crate::mesh::reader::LiveReader;
use crate::store::Store;

/// Returns a future that ends at the next change of anything that [`configuration`] reads from the store.
pub(crate) fn changed(store: &Store) -> impl Future<Output = ()> + use<> {
    let keys = [ROSTER_KEY, incarnations::KEY];
    let mut watcher = store.watch(WatchSpec {
        ranges: keys.map(|key| KeyRange::Single(key.into())).into(),
        ..WatchSpec::default()
    });
    async move {
        if matches!(watcher.next().await, Err(WatchEnd::Stopped)) {
            std::future::pending::<()>().await;
        }
    }
}

/// Returns `file` with the effective peers, and whether their CAs could be written. A removal must also work on a full disk.
pub(crate) fn configuration(file: &Config, store: &Store) -> (Config, io::Result<()>) {
    let reader = LiveReader(store);
    let stored = file.cluster.as_ref();
    let Some(stored) = stored.and_then(|_| reader.get(ROSTER_KEY.as_bytes())) else {
        return (file.clone(), Ok(()));
    };
    let roster = clustermesh_decisions::roster::stored(&reader);
    let mut config = file.with_roster(&roster, &incarnations::stored(&reader));
    config.members.revision = stored.mod_revision;
    let written = write_bundles(&config, &roster);
    (config, written)
}

fn write_bundles(config: &Config, roster: &Roster) -> io::Result<()> {
    let mut outcome = Ok(());
    for (name, known) in &config.members.known {
        if let (Some(path), Some(member)) = (&known.settings.ca, roster.member(name))
            && std::fs::read_to_string(path).ok().as_ref() != Some(&member.bundle)
        {
            outcome = outcome.and(install(path, member.bundle.as_bytes(), PRIVATE));
        }
    }
    outcome
}

/// Deletes the CAs of members that none of `in_use` has. The previous configuration counts too, because its links end later.
pub(crate) fn remove_bundles(folder: &Path, in_use: [&Config; 2]) {
    let known = in_use
        .iter()
        .flat_map(|config| config.members.known.values());
    let kept: BTreeSet<&PathBuf> = known
        .filter_map(|known| known.settings.ca.as_ref())
        .collect();
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        if !kept.contains(&entry.path()) {
            // A file that stays is trusted by nothing.
            _ = std::fs::remove_file(entry.path());
        }
    }
}

/// Returns the configuration once it has the group's latest roster.
///
/// A replica that has just started may have an older one. It would take the newer members for former peers, and drop their addresses.
///
/// # Errors
/// The group has no leader.
pub(crate) async fn caught_up(
    store: &Store,
    current: &watch::Receiver<Arc<Config>>,
) -> Result<Arc<Config>, Status> {
    store.linearize().await?;
    let mut current = current.clone();
    let found = current.wait_for(|config| is_current(store, config.members.revision));
    let config = found.await.map(|config| Arc::clone(&config));
    config.map_err(|_| Status::unavailable("the server is shutting down"))
}

/// Whether `revision` is that of this replica's roster.
pub(super) fn is_current(store: &Store, revision: i64) -> bool {
    let stored = LiveReader(store).get(ROSTER_KEY.as_bytes());
    stored.map_or(0, |kv| kv.mod_revision) == revision
}
