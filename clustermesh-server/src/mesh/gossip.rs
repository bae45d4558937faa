//! Messages between the replicas of a group beside Raft: which agents are connected to each, and how the leader's peers
//! are.

pub(crate) mod wire;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clustermesh_process::Drain;
use clustermesh_raft::{AsideError, ReplicaId};
use prost::Message;
use tokio::time::timeout;
use tracing::debug;

use crate::mesh::agents::registry::Registry;
use crate::mesh::leader_faults::LeaderFaults;
use crate::mesh::peering::PeerStatuses;
use crate::mesh::replica_health::{Fault, ReplicaHealth};
use crate::store::Store;

/// Without a change, the others hear this often that this replica is there.
const TELL_INTERVAL: Duration = Duration::from_millis(500);
/// The others hear this often about flows, which make long messages.
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(5);
/// Changes within this time go into one message.
const COALESCE_INTERVAL: Duration = Duration::from_millis(20);
/// The same for each session of a replica with many, and its limit. Some of those report all the time.
const COALESCE_PER_SESSION: Duration = Duration::from_micros(100);
const COALESCE_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// A message without answer after this is told again.
const TELL_TIMEOUT: Duration = Duration::from_secs(2);
/// Shortest time between two checks of the group's members.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);

/// State that the replicas tell each other; clones share it.
#[derive(Debug, Clone, Default)]
pub struct Gossip {
    /// The sessions of agents.
    pub sessions: Registry,
    /// The peers.
    pub peers: PeerStatuses,
    /// The replicas themselves.
    pub replicas: ReplicaHealth,
    /// The leader's conditions.
    pub faults: LeaderFaults,
}

impl Gossip {
    /// Takes what replica `from` tells.
    ///
    /// # Errors
    /// A text, upon which the sender begins anew.
    pub fn take(&self, from: ReplicaId, message: Bytes) -> Result<(), String> {
        let mut told = wire::Gossip::decode(message).map_err(|error| error.to_string())?;
        self.replicas
            .set(from, Fault::HistoryFailing, told.history_failing);
        self.replicas
            .set_failing_steps(from, std::mem::take(&mut told.failing_steps));
        if let Some(leading) = told.leading.take() {
            self.peers.take_from_leader(leading);
            self.faults
                .take_from_leader(std::mem::take(&mut told.leader_faults));
        }
        self.peers.take_told_hints(std::mem::take(&mut told.hints));
        if told.awaits_peers {
            self.peers.hurry_links();
        }
        if let Some(traffic) = told.traffic.take() {
            let held = self.sessions.traffic();
            held.take_from(from, told.epoch, traffic);
        }
        self.sessions.take_from(from, told)
    }

    /// Tells every other replica, until the drain has begun.
    pub async fn tell_others(self, store: Store, drain: Drain) {
        let mut told: BTreeMap<ReplicaId, tokio::task::AbortHandle> = BTreeMap::new();
        let (mut tasks, mut changes) = (drain.group(), store.changes(MEMBERS_INTERVAL));
        loop {
            told.retain(|_, task| !task.is_finished());
            for member in store.replica().status().members {
                if member.id != store.member_id() && !told.contains_key(&member.id) {
                    let task = self.clone().tell(store.clone(), member.id);
                    told.insert(member.id, tasks.spawn_finite("gossip-link", task));
                }
            }
            tokio::select! {
                () = changes.due() => {}
                () = drain.draining() => return,
            }
        }
    }

    /// Ends when the group has no such replica any more.
    async fn tell(self, store: Store, to: ReplicaId) {
        let mut changes = self.sessions.changes_here();
        // A message with more behind it leaves out sessions that have changed again, so `complete` waits for the last one.
        let (mut taken, mut complete) = (0, 0);
        let mut peers_told: Option<Instant> = None;
        let mut traffic_told: Option<Instant> = None;
        loop {
            changes.mark_unchanged();
            loop {
                let (mut message, more) = self.sessions.since(taken, complete);
                if message.from_version == 0 {
                    complete = 0;
                }
                // Agents report far more often than peers change.
                if !more && peers_told.is_none_or(|told| told.elapsed() >= TELL_INTERVAL) {
                    peers_told = Some(Instant::now());
                    message.leading = store.leading_term().map(|term| self.peers.to_tell(term));
                    if message.leading.is_some() {
                        message.leader_faults = self.faults.all(true);
                    }
                    message.hints = self.peers.hints_to_tell();
                }
                if !more && traffic_told.is_none_or(|told| told.elapsed() >= TRAFFIC_INTERVAL) {
                    traffic_told = Some(Instant::now());
                    message.traffic = self.sessions.traffic().to_tell();
                }
                message.history_failing = self.replicas.is_own_history_failing();
                message.failing_steps = ReplicaHealth::own_failing_steps();
                message.awaits_peers = self.peers.is_awaited_here();
                message.sent_unix_ms = clustermesh_raft::wall_clock();
                let version = message.to_version;
                let bytes = message.encode_to_vec().into();
                let answer = store.replica().tell(to, bytes, TELL_TIMEOUT).await;
                self.replicas.set(to, Fault::Unreachable, answer.is_err());
                match answer {
                    Ok(()) => taken = version,
                    Err(AsideError::Unknown) => return,
                    Err(error) => {
                        debug!(
                            replica = %format_args!("{to:016x}"),
                            %error,
                            "cannot send the state of agents and peers to another replica; retrying"
                        );
                        // Whether it was taken or not shows at the next one.
                        if matches!(error, AsideError::Refused(_)) {
                            taken = 0;
                        }
                        break;
                    }
                }
                if !more {
                    complete = taken;
                    break;
                }
            }
            // The registry outlives this task.
            let _changed_or_time = timeout(TELL_INTERVAL, changes.changed()).await;
            let sessions = u32::try_from(self.sessions.count_here()).unwrap_or(u32::MAX);
            let pause = COALESCE_PER_SESSION * sessions;
            tokio::time::sleep(pause.clamp(COALESCE_INTERVAL, COALESCE_INTERVAL_MAX)).await;
        }
    }
}
