//! Applies the ServiceImportPolicies to a peer's stored copy, without the peer's help.

use clustermesh_core::KeyRange;
use clustermesh_decisions::peering::PeerChange;
use clustermesh_decisions::peering::imports::{PREFIX, placeholders};
use clustermesh_decisions::{Reader, Tie, prefix_end};
use clustermesh_raft::{WatchEnd, WatchSpec};
use tonic::Status;
use tracing::info;

use super::Shared;
use super::writer::Writer;
use crate::mesh::reader::LiveReader;
use crate::store::{Store, TokioWatcher};

/// Notices each change of a policy.
pub(super) struct PolicyChanges {
    store: Store,
    watcher: TokioWatcher,
}

impl PolicyChanges {
    pub(super) fn from_now(store: Store) -> Self {
        let range = KeyRange::Between(PREFIX.into(), prefix_end(PREFIX.as_bytes()));
        let watcher = store.watch(WatchSpec {
            ranges: vec![range],
            ..WatchSpec::default()
        });
        Self { store, watcher }
    }

    /// Returns once for all changes so far. Dropping this future loses nothing.
    pub(super) async fn next(&mut self) {
        if matches!(self.watcher.next().await, Err(WatchEnd::Stopped)) {
            std::future::pending::<()>().await;
        }
        *self = Self::from_now(self.store.clone());
    }
}

pub(super) fn has_policies(store: &Store) -> bool {
    !LiveReader(store).list(PREFIX.as_bytes()).is_empty()
}

/// Removes the excluded backends from the copy. It runs before each connection, so an unreachable peer loses them, too.
pub(super) async fn enforce(shared: &Shared, peer: &str) -> Result<(), Status> {
    let tie = shared.terms().settings.tie(peer);
    if tie != Some(Tie::Linked) && !has_policies(&shared.store) {
        return Ok(());
    }
    let mut writer = Writer::new(shared, peer).await?;
    let excluded = shared
        .judge(|_, reader| placeholders(reader, peer, tie))
        .await;
    let records = excluded.len();
    writer
        .write(excluded.into_iter().map(PeerChange::put).collect())
        .await?;
    if records > 0 {
        info!(
            peer,
            records,
            "no ServiceImportPolicy allows some Services of the peer; removed their backends"
        );
    }
    Ok(())
}
