//! The stored membership, as the roster's calls and tasks read and change it.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use clustermesh_api::roster::{ROSTER_KEY, Roster};
use clustermesh_decisions::roster::{Claims, Membership, RosterError, plan};
use clustermesh_decisions::{ClusterSettings, Reader};
use clustermesh_history::SERVER;
use clustermesh_process::Tasks;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;
use tonic::Status;

use crate::config::Config;
use crate::mesh::leader_faults::LeaderFaults;
use crate::mesh::peering::effective::caught_up;
use crate::mesh::planner::{CommitError, Planner};
use crate::mesh::reader::LiveReader;
use crate::mesh::store_copy::StoreCopy;
use crate::metrics::RosterMetrics;
use crate::store::Store;
use crate::trust::Trust;

/// A card with the largest bundle fits twice.
pub(super) const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The parts of the server that the roster needs.
#[derive(Debug)]
pub struct Parts {
    /// This cluster's.
    pub name: String,
    /// Has the membership.
    pub store: Store,
    /// Changes it.
    pub planner: Planner,
    /// For repeating lost removals.
    pub settings: Arc<ClusterSettings>,
    /// Tells of new CAs.
    pub trust: Arc<Trust>,
    /// An admission must outlive all replicas.
    pub copy: StoreCopy,
    /// The running configuration. It changes with each change of the membership.
    pub current: watch::Receiver<Arc<Config>>,
    /// Takes the conditions.
    pub faults: LeaderFaults,
    /// Counters.
    pub metrics: RosterMetrics,
    /// Supervises the followers, and ends the streams at the drain.
    pub tasks: Tasks,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub parts: Parts,
    known: Mutex<Arc<Known>>,
}

/// One revision of the membership.
#[derive(Debug, Default)]
pub(super) struct Known {
    pub revision: i64,
    pub membership: Membership,
    pub roster: Roster,
    offer: OnceLock<Result<Bytes, RosterError>>,
}

impl Known {
    /// The encoded claims. All followers share the bytes.
    pub fn offer(&self) -> Result<Bytes, Status> {
        let encode = || self.membership.offer().map(Claims::encode).map(Bytes::from);
        self.offer.get_or_init(encode).clone().map_err(refusal)
    }
}

pub(super) fn refusal(error: RosterError) -> Status {
    let text = error.to_string();
    match error {
        RosterError::Invalid(_) => Status::invalid_argument(text),
        RosterError::UnknownMember(_)
        | RosterError::UnknownGroup(_)
        | RosterError::UnknownLink(..)
        | RosterError::UnknownInvitation(_) => Status::not_found(text),
        _ => Status::failed_precondition(text),
    }
}

pub(super) fn sha256(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

pub(super) fn now_seconds() -> i64 {
    clustermesh_raft::wall_clock() / 1_000
}

impl Shared {
    pub fn new(parts: Parts) -> Arc<Self> {
        let known = Mutex::default();
        Arc::new(Self { parts, known })
    }

    pub fn config(&self) -> Arc<Config> {
        Arc::clone(&self.parts.current.borrow())
    }

    /// The number that all members must share.
    pub fn max_connected_clusters(&self) -> u32 {
        let config = self.config();
        let cluster = config.cluster.as_ref();
        cluster.map_or(0, |own| own.max_connected_clusters)
    }

    /// The membership as this replica has applied it. It is decoded once for each revision.
    pub fn known(&self) -> Result<Arc<Known>, Status> {
        let Some(stored) = LiveReader(&self.parts.store).get(ROSTER_KEY.as_bytes()) else {
            return Ok(Arc::default());
        };
        let mut known = self.known.lock();
        if known.revision != stored.mod_revision {
            let membership = Membership::decode(&stored.value).map_err(refusal)?;
            *known = Arc::new(Known {
                revision: stored.mod_revision,
                roster: membership.roster(),
                membership,
                offer: OnceLock::new(),
            });
        }
        Ok(Arc::clone(&known))
    }

    /// Returns once the change is durable, and this replica admits and refuses clusters by it. `change` gets the time in seconds.
    pub async fn change<T: Send + 'static>(
        &self,
        change: impl Fn(&mut Membership, i64) -> Result<T, RosterError> + Send + 'static,
    ) -> Result<T, Status> {
        self.change_by(SERVER, change).await
    }

    /// The same for a change that the history attributes to `author`.
    pub async fn change_by<T: Send + 'static>(
        &self,
        author: &str,
        change: impl Fn(&mut Membership, i64) -> Result<T, RosterError> + Send + 'static,
    ) -> Result<T, Status> {
        let planned = move |reader: &dyn Reader, now_ms: i64| {
            plan(reader, |membership| change(membership, now_ms / 1_000))
        };
        let done = match self
            .parts
            .planner
            .by(author.to_owned())
            .commit(planned)
            .await
        {
            Ok(done) => done,
            Err(CommitError::Refused(error)) => return Err(refusal(error)),
            Err(CommitError::Store(status)) => return Err(status),
        };
        // The change stands even if the leader is lost now.
        _ = caught_up(&self.parts.store, &self.parts.current).await;
        Ok(done.result)
    }
}
