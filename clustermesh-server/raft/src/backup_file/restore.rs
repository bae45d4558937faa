//! Creates a new group from a backup. Each replica is created separately, on its own machine, from the same file.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
};

use clustermesh_core::{KvError, State};
use clustermesh_durable::{DurableError, Identity, NewDataDir, Node, ReplicaId};
use openraft::async_runtime::AsyncRuntime;
use sha2::{Digest, Sha256};

use super::{BackupError, BackupFile};
use crate::{
    config::InitialMember,
    error::StartError,
    identity::random_id,
    replica::{write_empty_log, write_snapshot},
};

/// Every cluster's store has a predefined user with this prefix and the cluster's name.
const ADMIN_PREFIX: &str = "admin-";

/// One replica of the new group.
#[derive(Debug, Clone)]
pub struct Restore {
    /// Its data folder. It must be empty or not exist.
    pub data_dir: PathBuf,
    /// Name of the cluster; empty for a plain store.
    pub cluster_name: String,
    /// Its name.
    pub name: String,
    /// All replicas of the new group, including this one. Empty if this one is alone.
    pub members: Vec<InitialMember>,
    /// Source of the new group's ids: the same for all its replicas, different for every group. `None` chooses one.
    pub token: Option<String>,
    /// Increase of the revision.
    pub revision_bump: i64,
}

/// Result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// Id of the new group.
    pub cluster_id: u64,
    /// Id of this replica.
    pub replica_id: ReplicaId,
    /// First revision of the group. Everything below is compacted.
    pub revision: i64,
    /// Token for restoring the other replicas.
    pub token: String,
}

impl BackupFile {
    /// Creates the data folder of one replica of a new group.
    ///
    /// # Errors
    /// [`BackupError`]; then the folder is unchanged. If the machine stopped meanwhile, no server starts with the
    /// folder.
    pub async fn restore<R: AsyncRuntime>(
        &self,
        wanted: &Restore,
    ) -> Result<Restored, BackupError> {
        check_members(wanted)?;
        // Check this before the work starts.
        let data_dir = NewDataDir::prepare(&wanted.data_dir).map_err(StartError::from)?;
        let mut state = self.load()?;
        self.check_cluster(&state, &wanted.cluster_name)?;
        let token = wanted.token.clone().unwrap_or_else(|| {
            let half = random_id::<R>;
            format!("{:016x}{:016x}", half(), half())
        });
        let ids = Ids::new(&token, &self.sha256, &wanted.members);
        let cluster_id = ids.of("");
        let nodes = ids.nodes(wanted);
        let replica_id = ids.of(&wanted.name);
        state
            .recover(cluster_id, wanted.revision_bump)
            .map_err(|reason: KvError| BackupError::Bump {
                bump: wanted.revision_bump,
                reason,
            })?;
        let last = self.snapshot.meta().last_log_id;
        let (log, snapshots) = (data_dir.log_path(), data_dir.snapshots_path());
        let written = async {
            write_snapshot(&snapshots, &state, last, nodes)?;
            write_empty_log::<R>(&log, last, replica_id).await?;
            data_dir.mark_restored().map_err(StartError::from)
        };
        if let Err(error) = written.await {
            for folder in [log, snapshots] {
                remove(folder)?;
            }
            return Err(error.into());
        }
        let identity = Identity {
            replica_id,
            cluster_name: wanted.cluster_name.clone(),
            cluster_id,
        };
        data_dir.finish(identity).map_err(StartError::from)?;
        Ok(Restored {
            cluster_id,
            replica_id,
            revision: state.revision(),
            token,
        })
    }

    /// Refuses a backup of another cluster, because a server would reject its own nodes with such records.
    fn check_cluster(&self, state: &State, name: &str) -> Result<(), BackupError> {
        let refused = |reason: String| {
            Err(BackupError::Cluster {
                path: self.path.clone(),
                reason,
            })
        };
        if !state.auth().is_seeded() {
            return Ok(());
        }
        let admins: Vec<&str> = state
            .auth()
            .users()
            .filter_map(|user| user.strip_prefix(ADMIN_PREFIX))
            .collect();
        if name.is_empty() {
            return refused(format!(
                "is of a cluster's store, not of a plain one: give --cluster NAME ({})",
                admins.join(" or ")
            ));
        }
        if !admins.is_empty() && !admins.contains(&name) {
            return refused(format!(
                "is of cluster {}, not of {name}: give its name with --cluster, or take the backup of {name}",
                admins.join(" or ")
            ));
        }
        Ok(())
    }
}

fn check_members(wanted: &Restore) -> Result<(), BackupError> {
    let members = &wanted.members;
    let names: BTreeSet<&str> = members.iter().map(|member| member.name.as_str()).collect();
    let urls: BTreeSet<&str> = members
        .iter()
        .map(|member| member.replica_url.as_str())
        .collect();
    if names.len() != members.len() || urls.len() != members.len() {
        return Err(BackupError::Members(
            "a name or an address is listed twice".to_owned(),
        ));
    }
    if !members.is_empty() && !names.contains(wanted.name.as_str()) {
        return Err(BackupError::Members(format!(
            "{:?} (--name) is not in the list",
            wanted.name
        )));
    }
    Ok(())
}

fn remove(folder: PathBuf) -> Result<(), BackupError> {
    match fs::remove_dir_all(&folder) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(BackupError::Folder(StartError::Durable(DurableError::Io {
                action: "remove directory",
                path: folder,
                source,
            })))
        }
        _ => Ok(()),
    }
}

/// Ids that all replicas of one restore derive by themselves, and that no other restore gets.
struct Ids(Sha256);

impl Ids {
    fn new(token: &str, backup: &[u8], members: &[InitialMember]) -> Self {
        let mut members: Vec<&InitialMember> = members.iter().collect();
        members.sort_unstable();
        let mut hash = Sha256::new();
        let names = members
            .iter()
            .flat_map(|member| [&member.name, &member.replica_url]);
        for part in std::iter::once(token.as_bytes())
            .chain([backup])
            .chain(names.map(String::as_bytes))
        {
            hash.update((part.len() as u64).to_le_bytes());
            hash.update(part);
        }
        Self(hash)
    }

    /// Id of the replica with this name. An empty name gives the group's id.
    fn of(&self, name: &str) -> u64 {
        let hash = self.0.clone().chain_update(name.as_bytes()).finalize();
        hash.first_chunk::<8>()
            .map_or(1, |bytes| u64::from_le_bytes(*bytes).max(1))
    }

    fn nodes(&self, wanted: &Restore) -> BTreeMap<ReplicaId, Node> {
        let alone = [InitialMember {
            name: wanted.name.clone(),
            replica_url: String::new(),
        }];
        let members = if wanted.members.is_empty() {
            alone.as_slice()
        } else {
            &wanted.members
        };
        let node = |member: &InitialMember| Node {
            name: member.name.clone(),
            replica_url: member.replica_url.clone(),
            ..Node::default()
        };
        members
            .iter()
            .map(|member| (self.of(&member.name), node(member)))
            .collect()
    }
}
