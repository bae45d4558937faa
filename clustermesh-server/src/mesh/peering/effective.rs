//! Reads the roster and the removals from the store, and makes the running configuration of them and of the other declarations.

use std::sync::Arc;

use clustermesh_api::keys::prefix_end;
use clustermesh_api::roster::ROSTER_KEY;
use clustermesh_core::KeyRange;
use clustermesh_decisions::removals::{is_disconnected, sealed_prefix};
use clustermesh_decisions::{Reader, roster};
use clustermesh_process::PemSet;
use clustermesh_raft::{WatchEnd, WatchSpec};
use tokio::sync::watch;
use tonic::Status;

use super::incarnations;
use crate::config::{Config, Declarations, Origin, PeerConfig};
use crate::mesh::reader::LiveReader;
use crate::store::Store;

/// Returns a future that ends at the next change of anything that [`configuration`] reads from the store.
pub(crate) fn changed(store: &Store) -> impl Future<Output = ()> + use<> {
    let keys = [ROSTER_KEY, incarnations::KEY].map(|key| KeyRange::Single(key.into()));
    let prefix = sealed_prefix();
    let receipts = KeyRange::new(
        &prefix.clone().into(),
        &prefix_end(prefix.as_bytes()).into(),
    );
    let mut watcher = store.watch(WatchSpec {
        ranges: keys.into_iter().chain([receipts]).collect(),
        ..WatchSpec::default()
    });
    async move {
        if matches!(watcher.next().await, Err(WatchEnd::Stopped)) {
            std::future::pending::<()>().await;
        }
    }
}

/// Returns `file` with the effective peers.
pub(crate) fn configuration(
    file: &Config,
    secret: &[PeerConfig],
    store: &Store,
    bundles: &mut PemSet,
) -> Config {
    if file.cluster.is_none() {
        return file.clone();
    }
    let reader = LiveReader(store);
    let stored = reader.get(ROSTER_KEY.as_bytes());
    let disconnected = secret.iter().filter(|peer| {
        matches!(&peer.origin, Origin::Secret(connection) if is_disconnected(&reader, &peer.name, connection))
    });
    let declared = Declarations {
        secret: secret.to_vec(),
        disconnected: disconnected.map(|peer| peer.name.clone()).collect(),
        roster: roster::stored(&reader),
        copied: incarnations::stored(&reader),
    };
    let mut config = file.merged(&declared, bundles);
    config.members.revision = stored.map_or(0, |kv| kv.mod_revision);
    bundles.prune();
    config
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
