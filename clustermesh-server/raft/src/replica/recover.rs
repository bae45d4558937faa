//! Creates a new group from the data of one replica, after the old group has lost its majority for good.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use clustermesh_core::State;
use clustermesh_durable::{
    DataDir, DurableLog, Identity, LogId, Membership, Node, ReplicaId, SnapshotFile, SnapshotMeta,
    SnapshotStore, StoredMembership, Vote,
};
use futures_util::future::join_all;
use openraft::{
    EntryPayload,
    async_runtime::AsyncRuntime,
    entry::RaftEntry,
    storage::{RaftLogReader, RaftLogStorage},
};
use prost::Message;

use super::Replica;
use crate::{
    Answer,
    config::{READ_INDEX_TIMEOUT, SNAPSHOT_CHUNK_BYTES},
    error::StartError,
    identity::random_id,
    shared::Applied,
    state_machine::{load, remove_gone},
    transport::{Links, Transport, target},
    wire::{Hello, call_request::Call},
};

/// Increase of the revision. No client of the old group has seen one that high.
pub const REVISION_BUMP: i64 = 1_000_000_000;
/// Entries read from the log in one step.
const READ_ENTRIES: u64 = 256;

fn storage(error: impl std::fmt::Display) -> StartError {
    StartError::Raft(error.to_string())
}

/// The state of a replica's newest snapshot plus its whole log, including the last entries. The committed index is
/// written later than entries are acknowledged, so stopping there would lose writes.
pub(crate) async fn recover_state<R: AsyncRuntime>(
    log: &mut DurableLog<R, Answer>,
    newest: Option<&SnapshotFile>,
) -> Result<Applied, StartError> {
    let (state, meta) = match newest {
        Some(snapshot) => (load(snapshot)?, snapshot.meta().clone()),
        None => (State::new(), SnapshotMeta::default()),
    };
    let mut applied = Applied::new(state, meta);
    let state = log.get_log_state().await.map_err(storage)?;
    let last = state.last_log_id;
    let end = last.map_or(0, |last| last.index + 1);
    loop {
        let next = applied.last.map_or(0, |last| last.index + 1);
        let upto = end.min(next + READ_ENTRIES);
        let entries = log
            .try_get_log_entries(next..upto.max(next))
            .await
            .map_err(storage)?;
        if entries.is_empty() {
            break;
        }
        for entry in entries {
            let log_id = entry.log_id();
            if log_id.index != applied.last.map_or(0, |last| last.index + 1) {
                return Err(StartError::Gap {
                    purged: log_id,
                    snapshot: format!("{:?}", applied.last),
                });
            }
            match &entry.payload {
                EntryPayload::Normal(command) => {
                    let batch = clustermesh_core::pb::Batch::decode(command.batch.clone())
                        .map_err(storage)?;
                    let term = log_id.leader_id.term;
                    applied.state.apply(&batch, term).map_err(storage)?;
                }
                EntryPayload::Membership(membership) => {
                    remove_gone(&mut applied, membership, log_id).map_err(storage)?;
                    applied.membership = StoredMembership::new(Some(log_id), membership.clone());
                }
                EntryPayload::Blank => {}
            }
            applied.last = Some(log_id);
        }
    }
    Ok(applied)
}

/// Writes the only snapshot in folder `path`, for a group of `nodes`.
pub(crate) fn write_snapshot(
    path: &Path,
    state: &State,
    last: Option<LogId>,
    nodes: BTreeMap<ReplicaId, Node>,
) -> Result<(), StartError> {
    let voters = nodes.keys().copied().collect();
    let membership = Membership::new(vec![voters], nodes).map_err(storage)?;
    let meta = SnapshotMeta {
        last_log_id: last,
        last_membership: StoredMembership::new(last, membership),
    };
    let mut writer = SnapshotStore::folder(path)?.create(meta)?;
    let mut cursor = state.snapshot();
    while let Some(chunk) = cursor.next_chunk(state, SNAPSHOT_CHUNK_BYTES)? {
        writer.chunk(chunk)?;
    }
    writer.finish()?;
    Ok(())
}

/// Refuses if another replica of the group answers, because two groups would then take writes of the same clients.
async fn refuse_while_others_live<R: AsyncRuntime>(
    links: &Links<R>,
    membership: &StoredMembership,
) -> Result<(), StartError> {
    let others = membership.nodes().filter(|(id, _)| **id != links.own);
    let asked = others.map(async |(id, node)| {
        let target = target(*id, node);
        let answered = links.call(&target, Call::Hello(Hello {}), READ_INDEX_TIMEOUT);
        answered.await.is_ok().then(|| node.clone())
    });
    match join_all(asked).await.into_iter().flatten().next() {
        None => Ok(()),
        Some(Node {
            name, replica_url, ..
        }) => Err(StartError::GroupLives { name, replica_url }),
    }
}

/// Writes an empty log that continues the old terms, since the next entry must follow the last one.
pub(crate) async fn write_empty_log<R: AsyncRuntime>(
    path: &Path,
    last: Option<LogId>,
    replica_id: ReplicaId,
) -> Result<(), StartError> {
    let mut log = DurableLog::<R, Answer>::open(path)?;
    let term = last.map_or(0, |last| last.leader_id.term);
    log.save_vote(&Vote::new(term, replica_id))
        .await
        .map_err(storage)?;
    close(log).await;
    Ok(())
}

/// Closes the log. Afterwards its folder may be opened again, or moved.
pub(crate) async fn close<R: AsyncRuntime>(log: DurableLog<R, Answer>) {
    let closed = log.closed();
    drop(log);
    while !closed.is_closed() {
        R::sleep(std::time::Duration::from_millis(1)).await;
    }
}

impl<R: AsyncRuntime> Replica<R> {
    /// Turns the data in `path` into a group of one. It gets new ids for group and replica, and a revision that no
    /// client has seen; everything below is compacted.
    ///
    /// Use this only if the group has lost its majority for good. Data that this replica does not have is lost. No
    /// other replica of the old group may run again. The whole log is kept, including last entries that may not have
    /// been committed. The old log and snapshots stay under `before-<group id>`.
    ///
    /// # Errors
    /// [`StartError`]: the folder holds no replica, or cannot be read or written, or another replica of the group
    /// answers.
    pub async fn force_new_cluster(
        path: &Path,
        cluster_name: &str,
        node: Node,
        transport: Arc<dyn Transport>,
    ) -> Result<(), StartError> {
        let mut data_dir = DataDir::open(path, cluster_name)?;
        if data_dir.move_next_in()? {
            tracing::warn!(
                "finished an interrupted --force-new-cluster: this replica starts a new group"
            );
            return Ok(());
        }
        let mut log: DurableLog<R, Answer> = data_dir.open_log()?;
        let snapshots = SnapshotStore::folder(&data_dir.snapshots_path())?;
        let newest = snapshots.newest()?;
        let Applied {
            mut state,
            last,
            membership,
            ..
        } = recover_state(&mut log, newest.as_ref()).await?;
        close(log).await;
        let own = data_dir.identity().replica_id;
        let links = Links::new(transport, own, Arc::new(state.cluster_id().into()));
        refuse_while_others_live::<R>(&links, &membership).await?;
        let old = state.cluster_id();
        let (replica_id, cluster_id) = (random_id::<R>(), random_id::<R>());
        let before = state.revision();
        state.recover(cluster_id, REVISION_BUMP).map_err(storage)?;
        let revision = state.revision();

        let next = data_dir.prepare_next()?;
        let nodes = [(replica_id, node)].into();
        write_snapshot(&next.snapshots_path(), &state, last, nodes)?;
        write_empty_log::<R>(&next.log_path(), last, replica_id).await?;
        next.finish(Identity {
            replica_id,
            cluster_name: cluster_name.to_owned(),
            cluster_id,
        })?;
        data_dir.move_next_in()?;
        tracing::warn!(
            old_cluster_id = %format_args!("{old:016x}"),
            cluster_id = %format_args!("{cluster_id:016x}"),
            before,
            revision,
            "started a new group from this replica's data; let the others join with empty directories"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests;
