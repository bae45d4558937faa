//! A replica's folder: its lock and its owner.

mod next;

use std::{
    fs,
    io::{ErrorKind, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use openraft::async_runtime::AsyncRuntime;

use crate::{
    codec,
    error::DurableError,
    folder,
    log::DurableLog,
    pb,
    types::{ReplicaId, Reply},
};

const LOCK: &str = "LOCK";
const IDENTITY: &str = "identity";
const LOG: &str = "log";
const SNAPSHOTS: &str = "snapshots";
/// Prefix of the names of folders with older data.
const ASIDE: &str = "before-";
/// Prefix of the files in which the server notes generations. They may precede the data.
const GENERATION: &str = "generation";
/// Exists from a restore until a server first opens the folder. So the set-up on Kubernetes knows data that was chosen
/// from data that was left behind.
const RESTORED: &str = "before-first-start";

/// The owner of a data folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The replica's id.
    pub replica_id: ReplicaId,
    /// Name of its cluster; empty for a plain store.
    pub cluster_name: String,
    /// Id of its group; 0 until the replica knows it.
    pub cluster_id: u64,
}

/// A locked data folder. Clones share the lock, which ends with the last of them.
#[derive(Debug, Clone)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    /// Whether a log was ever created here.
    has_log: bool,
    _lock: Arc<fs::File>,
}

impl DataDir {
    /// Makes `path` the folder of a new replica. It may contain nothing but an unused lock.
    ///
    /// # Errors
    /// [`DurableError::NotEmpty`], [`DurableError::InUse`], or [`DurableError::Io`].
    pub fn create(path: &Path, identity: Identity) -> Result<Self, DurableError> {
        NewDataDir::prepare(path)?.finish(identity)
    }

    /// Opens the folder to read it, whichever replica owns it. Changes nothing in it.
    ///
    /// # Errors
    /// [`DurableError::Empty`], [`DurableError::InUse`], [`DurableError::Damaged`], [`DurableError::NewerFormat`], or
    /// [`DurableError::Io`].
    pub fn open_to_read(path: &Path) -> Result<Self, DurableError> {
        let empty = || DurableError::Empty {
            path: path.to_owned(),
        };
        let lock_path = path.join(LOCK);
        let lock = match fs::File::open(&lock_path) {
            Ok(file) => take(file, path)?,
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(empty()),
            Err(error) => return Err(DurableError::io("open", lock_path)(error)),
        };
        let (identity, has_log) = read_identity(path)?.ok_or_else(empty)?;
        Ok(Self {
            path: path.to_owned(),
            identity,
            has_log,
            _lock: Arc::new(lock),
        })
    }

    /// Opens the folder of an existing replica.
    ///
    /// # Errors
    /// [`DurableError::Empty`] when there is none, [`DurableError::WrongIdentity`] when it belongs to another cluster,
    /// [`DurableError::InUse`], [`DurableError::Damaged`], or [`DurableError::Io`].
    pub fn open(path: &Path, cluster_name: &str) -> Result<Self, DurableError> {
        if !path.is_dir() {
            return Err(DurableError::Empty {
                path: path.to_owned(),
            });
        }
        let lock = lock(path)?;
        let (identity, has_log) = read_identity(path)?.ok_or_else(|| DurableError::Empty {
            path: path.to_owned(),
        })?;
        if identity.cluster_name != cluster_name {
            let name = |name: &str| {
                if name.is_empty() {
                    "a plain store".to_owned()
                } else {
                    format!("cluster {name:?}")
                }
            };
            return Err(DurableError::WrongIdentity {
                path: path.to_owned(),
                found: name(&identity.cluster_name),
                wanted: name(cluster_name),
            });
        }
        renew_identity(path, &identity, has_log)?;
        let mark = path.join(RESTORED);
        if mark.exists() {
            fs::remove_file(&mark).map_err(DurableError::io("remove", &mark))?;
            folder::sync(path)?;
        }
        Ok(Self {
            path: path.to_owned(),
            identity,
            has_log,
            _lock: Arc::new(lock),
        })
    }

    /// Whether `path` is the folder of a replica.
    ///
    /// # Errors
    /// [`DurableError::Damaged`] or [`DurableError::Io`] when the identity cannot be read.
    pub fn is_used(path: &Path) -> Result<bool, DurableError> {
        Ok(read_identity(path)?.is_some())
    }

    /// The owner of this folder.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Replaces the identity durably.
    ///
    /// # Errors
    /// [`DurableError::Io`]; then the old one remains.
    pub fn set_identity(&mut self, identity: Identity) -> Result<(), DurableError> {
        write_identity(&self.path, &identity, self.has_log)?;
        self.identity = identity;
        Ok(())
    }

    /// Opens the log. Creates one only if there has never been one. With a new log in place of a lost one, the replica
    /// could vote twice in a term and forget acknowledged writes.
    ///
    /// # Errors
    /// [`DurableError::Damaged`] when the log is lost, or as [`DurableLog::open`].
    pub fn open_log<R: AsyncRuntime, A: Reply>(
        &mut self,
    ) -> Result<DurableLog<R, A>, DurableError> {
        let path = self.log_path();
        if self.has_log && !DurableLog::<R, A>::is_in(&path) {
            return Err(DurableError::Damaged {
                what: "the log".into(),
                path,
                reason: "there is none any more, and this replica's vote was in it".into(),
            });
        }
        let log = DurableLog::open(&path)?;
        if !self.has_log {
            write_identity(&self.path, &self.identity, true)?;
            self.has_log = true;
        }
        Ok(log)
    }

    /// Folder of the log.
    pub fn log_path(&self) -> PathBuf {
        self.path.join(LOG)
    }

    /// Folder of the snapshots.
    pub fn snapshots_path(&self) -> PathBuf {
        self.path.join(SNAPSHOTS)
    }
}

/// A locked, empty folder that gets a replica's identity last. Until then no server starts from its content.
#[derive(Debug)]
pub struct NewDataDir {
    path: PathBuf,
    lock: fs::File,
}

impl NewDataDir {
    /// Creates folder `path`, or uses it if it contains nothing but an unused lock.
    ///
    /// # Errors
    /// [`DurableError::NotEmpty`], [`DurableError::InUse`], or [`DurableError::Io`].
    pub fn prepare(path: &Path) -> Result<Self, DurableError> {
        folder::create(path)?;
        let lock = lock(path)?;
        for found in fs::read_dir(path).map_err(DurableError::io("list", path))? {
            let name = found.map_err(DurableError::io("list", path))?.file_name();
            // An interrupted creation leaves a temporary identity, which can be ignored. The folder may also contain
            // older data that was set aside.
            let is_aside = name.to_string_lossy().starts_with(ASIDE);
            let is_note = name.to_string_lossy().starts_with(GENERATION);
            let is_known = name == LOCK || name == "lost+found" || is_aside || is_note;
            if !is_known && name != temporary(IDENTITY).as_str() {
                return Err(DurableError::NotEmpty {
                    path: path.to_owned(),
                });
            }
        }
        Ok(Self {
            path: path.to_owned(),
            lock,
        })
    }

    /// Folder for the log.
    #[must_use]
    pub fn log_path(&self) -> PathBuf {
        self.path.join(LOG)
    }

    /// Folder for the snapshots.
    #[must_use]
    pub fn snapshots_path(&self) -> PathBuf {
        self.path.join(SNAPSHOTS)
    }

    /// Notes that the data comes from a backup.
    ///
    /// # Errors
    /// [`DurableError::Io`].
    pub fn mark_restored(&self) -> Result<(), DurableError> {
        let mark = self.path.join(RESTORED);
        fs::File::create(&mark)
            .map(drop)
            .map_err(DurableError::io("create", &mark))
    }

    /// Gives the folder to a replica, durably.
    ///
    /// # Errors
    /// [`DurableError::Io`]; then the folder still belongs to no replica.
    pub fn finish(self, identity: Identity) -> Result<DataDir, DurableError> {
        let has_log = self.log_path().exists();
        write_identity(&self.path, &identity, has_log)?;
        Ok(DataDir {
            path: self.path,
            identity,
            has_log,
            _lock: Arc::new(self.lock),
        })
    }
}

fn temporary(name: &str) -> String {
    format!("{name}.tmp")
}

fn sealed(identity: &Identity, has_log: bool) -> Vec<u8> {
    codec::seal(pb::meta::Value::Identity(pb::Identity {
        replica_id: identity.replica_id,
        cluster_name: identity.cluster_name.clone(),
        cluster_id: identity.cluster_id,
        has_log,
    }))
}

fn write_identity(path: &Path, identity: &Identity, has_log: bool) -> Result<(), DurableError> {
    let unnamed = path.join(temporary(IDENTITY));
    let named = path.join(IDENTITY);
    fs::File::create(&unnamed)
        .and_then(|mut file| {
            file.write_all(&sealed(identity, has_log))?;
            file.sync_data()
        })
        .map_err(DurableError::io("write", &unnamed))?;
    fs::rename(&unnamed, &named).map_err(DurableError::io("rename", &unnamed))?;
    folder::sync(path)
}

/// Rewrites an identity file of an earlier release. That release then refuses the folder, which it could no longer
/// read.
fn renew_identity(path: &Path, identity: &Identity, has_log: bool) -> Result<(), DurableError> {
    let file_path = path.join(IDENTITY);
    let written = fs::read(&file_path).map_err(DurableError::io("read", &file_path))?;
    if written == sealed(identity, has_log) {
        return Ok(());
    }
    write_identity(path, identity, has_log)
}

fn lock(path: &Path) -> Result<fs::File, DurableError> {
    let file_path = path.join(LOCK);
    let file = fs::File::create(&file_path).map_err(DurableError::io("create", &file_path))?;
    take(file, path)
}

/// Locks the lock file of folder `path`.
fn take(file: fs::File, path: &Path) -> Result<fs::File, DurableError> {
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(DurableError::InUse {
            path: path.to_owned(),
        }),
        Err(fs::TryLockError::Error(source)) => {
            Err(DurableError::io("lock", path.join(LOCK))(source))
        }
    }
}

/// The owner of folder `path`, and whether it has had a log.
fn read_identity(path: &Path) -> Result<Option<(Identity, bool)>, DurableError> {
    let file_path = path.join(IDENTITY);
    let bytes = match fs::read(&file_path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(source) => {
            return Err(DurableError::Io {
                action: "read",
                path: file_path,
                source,
            });
        }
    };
    let damaged = |reason: String| DurableError::Damaged {
        what: "the identity".into(),
        path: file_path,
        reason,
    };
    match codec::unseal(&bytes) {
        Ok(pb::meta::Value::Identity(found)) => {
            let identity = Identity {
                replica_id: found.replica_id,
                cluster_name: found.cluster_name,
                cluster_id: found.cluster_id,
            };
            Ok(Some((identity, found.has_log)))
        }
        Ok(_) => Err(damaged("it holds something else".into())),
        Err(codec::CodecError::NewerFormat(found)) => Err(DurableError::NewerFormat {
            what: "the identity",
            found,
            known: codec::FORMAT,
        }),
        Err(error) => Err(damaged(error.to_string())),
    }
}

#[cfg(test)]
mod tests;
