//! Identity of the replica and its group: stored durably, set once.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use clustermesh_durable::{DataDir, DurableError, Identity};
use openraft::async_runtime::AsyncRuntime;
use parking_lot::Mutex;
use rand::Rng;

use crate::wire::refusal::Reason;

/// A unique random id for a replica or a group.
pub(crate) fn random_id<R: AsyncRuntime>() -> u64 {
    loop {
        let id = R::thread_rng().next_u64();
        if id != 0 {
            return id;
        }
    }
}

/// Storage of the identity.
pub(crate) enum Kept {
    Folder(DataDir),
    Memory(Arc<Mutex<Option<Identity>>>),
    Closed,
}

impl Kept {
    /// Replaces the identity durably.
    pub(crate) fn replace(&mut self, identity: Identity) -> Result<(), DurableError> {
        match self {
            Self::Folder(data_dir) => data_dir.set_identity(identity)?,
            Self::Memory(kept) => *kept.lock() = Some(identity),
            Self::Closed => {}
        }
        Ok(())
    }
}

/// The group's id as this replica knows it.
pub(crate) struct IdentityKeeper {
    kept: Mutex<Kept>,
    cluster_id: Arc<AtomicU64>,
}

impl IdentityKeeper {
    pub(crate) fn new(kept: Kept, cluster_id: u64) -> Self {
        Self {
            kept: Mutex::new(kept),
            cluster_id: Arc::new(AtomicU64::new(cluster_id)),
        }
    }

    /// 0 while it is not known.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Relaxed)
    }

    pub(crate) fn shared_id(&self) -> Arc<AtomicU64> {
        self.cluster_id.clone()
    }

    /// Stores the id first: answers given under an id must remain valid after a restart.
    pub(crate) fn set(&self, cluster_id: u64) -> Result<(), DurableError> {
        match &mut *self.kept.lock() {
            Kept::Folder(data_dir) => {
                let identity = Identity {
                    cluster_id,
                    ..data_dir.identity().clone()
                };
                data_dir.set_identity(identity)?;
            }
            Kept::Memory(identity) => {
                if let Some(identity) = &mut *identity.lock() {
                    identity.cluster_id = cluster_id;
                }
            }
            Kept::Closed => {}
        }
        self.cluster_id.store(cluster_id, Ordering::Relaxed);
        Ok(())
    }

    /// Checks that the sender belongs to this group. A replica without a group joins the first one that addresses it by
    /// its random id.
    pub(crate) fn check_or_adopt(&self, theirs: u64) -> Result<(), (Reason, String)> {
        let ours = self.cluster_id();
        if ours == theirs && ours != 0 {
            return Ok(());
        }
        if ours == 0 && theirs != 0 {
            return self
                .set(theirs)
                .map_err(|error| (Reason::Storage, error.to_string()));
        }
        Err((
            Reason::WrongCluster,
            format!(
                "this replica is of group {ours:016x}, the message of {theirs:016x}; check peer addresses and data directories"
            ),
        ))
    }

    /// Folder of this replica's snapshots, unless they are in memory.
    pub(crate) fn snapshots_path(&self) -> Option<PathBuf> {
        match &*self.kept.lock() {
            Kept::Folder(data_dir) => Some(data_dir.snapshots_path()),
            Kept::Memory(_) | Kept::Closed => None,
        }
    }

    /// Releases the folder.
    pub(crate) fn close(&self) {
        *self.kept.lock() = Kept::Closed;
    }
}
