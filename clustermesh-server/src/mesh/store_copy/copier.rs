//! Makes store and copy equal, in either direction.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::keys::CLUSTER_CONFIG_PREFIX;
use clustermesh_decisions::Txn;
use clustermesh_decisions::store_copy::{
    Position, Records, Restored, Stamp, Verdict, Writer, plan_restore,
};
use clustermesh_raft::wall_clock;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::warn;

use super::CopyError;
use super::content::{Content, Summary, decompress, unpack};
use super::secrets::{Base, Head, Secrets};
use crate::mesh::reader::{LiveReader, StateReader};
use crate::store::Store;

/// A replica that only restarts waits no longer for the API server, nor for a quorum.
const RESTART_WAIT: Duration = Duration::from_secs(3);

pub(super) struct Copier {
    store: Store,
    cluster: String,
    writer: Writer,
    secrets: Secrets,
    /// An operator has started this generation from a snapshot, to undo changes.
    is_chosen: bool,
    content: Arc<Mutex<Content>>,
    /// The copy when this replica last knew it to be equal to the store.
    agreed: Option<(Option<Stamp>, Summary)>,
    /// The base that this replica has read last, with its records.
    base: (Base, Arc<Records>),
    /// The size of the copy.
    pub bytes: usize,
}

impl Copier {
    pub fn new(
        store: Store,
        cluster: &str,
        writer: Writer,
        secrets: Secrets,
        is_chosen: bool,
    ) -> Self {
        Self {
            store,
            cluster: cluster.to_owned(),
            writer,
            secrets,
            is_chosen,
            content: Arc::new(Content::new(cluster).into()),
            agreed: None,
            base: Default::default(),
            bytes: 0,
        }
    }

    fn position(&self) -> Position {
        self.store
            .read(|state| Position::read(&StateReader(state), &self.writer))
    }

    fn judge(&self, position: &Position, head: &Head) -> Verdict {
        head.header.as_ref().map_or(Verdict::Write, |header| {
            position.judge(&header.stamp, head.is_backup(), self.is_chosen)
        })
    }

    /// Succeeds once this replica may serve. A new group must first have the copy's records, and have fenced the old group off.
    pub async fn open(&mut self) -> Result<(), CopyError> {
        if self.only_restarts().await {
            return Ok(());
        }
        let head = self.secrets.head().await?;
        let term = self.store.leading_term();
        self.store.linearize().await?;
        let position = self.position();
        match self.judge(&position, &head) {
            Verdict::Restore if term.is_some() => self.restore(head, term).await?,
            Verdict::Write if !position.has_written => {
                self.note_backup(position.stamp, &head).await?
            }
            _ => {}
        }
        match self.write().await {
            // Only a server that runs can delete manifests.
            Err(CopyError::TooLarge) => Ok(()),
            written => written,
        }
    }

    /// Raises the warning about revocations if the group starts from earlier data that no current copy has checked.
    async fn note_backup(&self, stamp: Option<Stamp>, head: &Head) -> Result<(), CopyError> {
        let is_inherited = stamp
            .as_ref()
            .map(|stamp| stamp.writer.store_id != self.writer.store_id);
        let is_backup = is_inherited.map_or(self.is_chosen, |is_inherited| {
            is_inherited && (self.is_chosen || head.is_backup() || head.header.is_none())
        });
        let mut txn = Txn::new();
        if is_backup {
            Restored {
                stamp: stamp.unwrap_or_default(),
                is_backup,
                unix_ms: wall_clock(),
            }
            .note(&mut txn);
        }
        self.commit(txn).await
    }

    /// Whether the group has served before, and nothing shows that it has lost changes since.
    async fn only_restarts(&self) -> bool {
        let position = self.position();
        let config_key = format!("{CLUSTER_CONFIG_PREFIX}{}", self.cluster);
        // A group of 0.2.0 has served without a copy. Its first write may have failed.
        let is_upgraded = self.writer.generation == 0
            && position
                .stamp
                .as_ref()
                .is_none_or(|stamp| stamp.sequence == 1 && stamp.writer == self.writer)
            && self
                .store
                .read(|state| state.get(config_key.as_bytes()).is_some());
        if !position.has_written && !is_upgraded {
            return false;
        }
        let Ok(Ok(head)) = timeout(RESTART_WAIT, self.secrets.head()).await else {
            return true;
        };
        match &head.header {
            // This replica may merely lag behind its group. Without a quorum it cannot tell, but must carry relayed traffic.
            Some(header) if header.stamp.writer.store_id == self.writer.store_id => {
                self.judge(&position, &head) == Verdict::Write
                    || !matches!(self.store.linearize_within(RESTART_WAIT).await, Ok(true))
                    || self.judge(&self.position(), &head) == Verdict::Write
            }
            Some(_) => false,
            None => true,
        }
    }

    async fn restore(&self, head: Head, term: Option<u64>) -> Result<(), CopyError> {
        let is_backup = head.is_backup();
        let header = head.header.ok_or(CopyError::Conflict)?;
        let packed = self.secrets.read(&header.base, true).await?;
        let (store, cluster) = (self.store.clone(), self.cluster.clone());
        let planned = spawn_blocking(move || {
            let records = unpack(&packed, &header.summary)?;
            let restored = Restored {
                stamp: header.stamp,
                is_backup,
                unix_ms: wall_clock(),
            };
            Ok::<_, CopyError>((
                records.len(),
                plan_restore(&LiveReader(&store), &cluster, records, &restored),
            ))
        });
        let (records, steps) = planned.await??;
        for step in steps {
            // Another leader may have finished the restore, and served clients.
            if self.store.leading_term() != term {
                return Err(CopyError::Conflict);
            }
            self.store.txn_as_leader(step.into_request()).await?;
        }
        warn!(
            records,
            is_backup, "restored the store from its copy in Kubernetes"
        );
        Ok(())
    }

    async fn catch_up(&self) -> Result<(Position, Summary), CopyError> {
        let (content, store, writer) = (
            Arc::clone(&self.content),
            self.store.clone(),
            self.writer.clone(),
        );
        Ok(spawn_blocking(move || content.lock().catch_up(&store, &writer)).await?)
    }

    /// Writes the store's changes. Without any, it asks the API server only if it `verifies` that the Secrets are intact.
    pub async fn update(&mut self, verifies: bool) -> Result<(), CopyError> {
        let (position, summary) = self.catch_up().await?;
        let present = (position.stamp, summary);
        self.agreed.take_if(|agreed| *agreed != present);
        if self.agreed.is_some() && !verifies {
            return Ok(());
        }
        match self.write().await {
            Err(CopyError::Api(_) | CopyError::Store(_)) if self.agreed.is_some() => Ok(()),
            written => written.inspect_err(|_| self.agreed = None),
        }
    }

    async fn write(&mut self) -> Result<(), CopyError> {
        let head = self.secrets.head().await?;
        self.store.linearize().await?;
        let (position, summary) = self.catch_up().await?;
        match self.judge(&position, &head) {
            Verdict::Write => {}
            Verdict::Restore => return Err(CopyError::Behind),
            Verdict::Superseded => return Err(CopyError::Superseded),
        }
        let stamp = if let Some(header) = &head.header
            && position.stamp.as_ref() == Some(&header.stamp)
            && header.stamp.writer.store_id == self.writer.store_id
            && header.summary == summary
            && !head.is_backup()
            && self.secrets.has_parts(&header.base).await?
        {
            self.bytes = header.bytes;
            header.stamp.clone()
        } else {
            self.agreed = None;
            self.replace(head, &position, summary.clone()).await?
        };
        self.commit(position.plan_written()).await?;
        self.agreed = Some((Some(stamp), summary));
        Ok(())
    }

    /// The records of the copy's base; `None` if it is damaged.
    async fn base_of(&mut self, head: &Head) -> Result<Option<Arc<Records>>, CopyError> {
        let header = head.header.as_ref();
        let base = header.map(|header| header.base.clone()).unwrap_or_default();
        if !self.secrets.has_parts(&base).await? {
            return Ok(None);
        }
        if self.base.0 != base {
            let records = match self.secrets.read(&base, false).await {
                Ok(packed) => spawn_blocking(move || decompress(&packed)).await?,
                Err(error) => Err(error),
            };
            self.base = match records {
                Err(CopyError::Damaged(_)) => return Ok(None),
                records => (base, Arc::new(records?)),
            };
        }
        Ok(Some(Arc::clone(&self.base.1)))
    }

    async fn replace(
        &mut self,
        head: Head,
        position: &Position,
        summary: Summary,
    ) -> Result<Stamp, CopyError> {
        let (base, content) = (self.base_of(&head).await?, Arc::clone(&self.content));
        let packed = spawn_blocking(move || content.lock().pack(base.as_deref()));
        let Some(packed) = packed.await? else {
            self.secrets
                .note_lack(head, "the changes since the records became too large")
                .await?;
            return Err(CopyError::TooLarge);
        };
        let (stamp, txn) = position.plan_stamp(
            head.header.as_ref().map(|header| &header.stamp),
            wall_clock(),
        );
        self.commit(txn).await?;
        self.bytes = self
            .secrets
            .write(head, stamp.clone(), summary, &packed)
            .await?;
        Ok(stamp)
    }

    async fn commit(&self, txn: Txn) -> Result<(), CopyError> {
        if txn.is_empty() || self.store.txn_planned(txn.into_request()).await?.succeeded {
            Ok(())
        } else {
            Err(CopyError::Conflict)
        }
    }
}
