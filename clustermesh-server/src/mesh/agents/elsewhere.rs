//! The sessions at the other replicas of the group, as these tell of them: in memory, and only while they are heard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::limits::MAX_SESSIONS;
use clustermesh_conditions::clock::ahead_seconds;
use clustermesh_raft::ReplicaId;
use clustermesh_rpc::v1::ReachabilityReport;
use parking_lot::Mutex;

use super::report::Report;
use crate::mesh::gossip::wire::{self, SILENCE_MAX};

/// Sessions in one message.
pub(super) const MAX_SESSIONS_PER_MESSAGE: usize = 1_000;
/// Replicas that are listened to.
const MAX_REPLICAS: usize = 16;

/// Sessions that one other replica has told of.
#[derive(Debug)]
struct Replica {
    epoch: u64,
    version: u64,
    heard: Instant,
    /// How far its clock seemed ahead in its last two messages, seconds.
    clock_ahead: [i64; 2],
    sessions: BTreeMap<String, Session>,
}

#[derive(Debug)]
struct Session {
    instance_id: String,
    report: Report,
}

impl Replica {
    fn is_heard(&self) -> bool {
        self.heard.elapsed() < SILENCE_MAX
    }
}

/// Sessions at other replicas; clones share them.
#[derive(Debug, Clone, Default)]
pub struct Elsewhere {
    replicas: Arc<Mutex<BTreeMap<ReplicaId, Replica>>>,
}

impl Elsewhere {
    /// Takes what replica `from` tells; whether it changed anything.
    ///
    /// # Errors
    /// A text: the message cannot be taken, and its sender must begin anew.
    pub(super) fn take(&self, from: ReplicaId, told: wire::Gossip) -> Result<bool, String> {
        let mut replicas = self.replicas.lock();
        if told.from_version == 0 {
            replicas.retain(|id, replica| *id == from || replica.is_heard());
            if replicas.len() >= MAX_REPLICAS && !replicas.contains_key(&from) {
                return Err(format!("{MAX_REPLICAS} replicas are heard already"));
            }
            let fresh = Replica {
                epoch: told.epoch,
                version: 0,
                heard: Instant::now(),
                clock_ahead: [0; 2],
                sessions: BTreeMap::new(),
            };
            replicas.insert(from, fresh);
        }
        let replica = replicas
            .get_mut(&from)
            .filter(|known| known.epoch == told.epoch && known.version == told.from_version)
            .ok_or_else(|| "an earlier message is missing; send the full state again".to_owned())?;
        let changed = told.from_version == 0
            || !told.open.is_empty()
            || !told.closed.is_empty()
            || !told.progressed.is_empty();
        for node in told.closed {
            replica.sessions.remove(&node);
        }
        for open in told.open {
            if replica.sessions.len() >= MAX_SESSIONS && !replica.sessions.contains_key(&open.node)
            {
                return Err(format!("more than {MAX_SESSIONS} sessions"));
            }
            let (node, session) = session_from_wire(open);
            replica.sessions.insert(node, session);
        }
        for progress in told.progressed {
            let session = replica.sessions.get_mut(&progress.node);
            let session = session.ok_or("a session is missing; send the full state again")?;
            take_progress(&mut session.report, progress);
        }
        replica.version = told.to_version;
        replica.heard = Instant::now();
        let ahead = ahead_seconds(told.sent_unix_ms, [clustermesh_raft::wall_clock(); 2]);
        replica.clock_ahead = [ahead, replica.clock_ahead[0]];
        Ok(changed)
    }

    /// The smaller of two readings counts, because one message may have waited while a host was paused.
    pub(super) fn clock_ahead_seconds(&self, replica: ReplicaId) -> Option<i64> {
        let replicas = self.replicas.lock();
        let readings = replicas
            .get(&replica)
            .filter(|known| known.is_heard())?
            .clock_ahead;
        readings
            .into_iter()
            .min_by_key(|ahead| ahead.unsigned_abs())
    }

    /// The number of sessions at each replica that is heard.
    pub(super) fn counts(&self) -> Vec<usize> {
        let replicas = self.replicas.lock();
        let heard = replicas.values().filter(|replica| replica.is_heard());
        heard.map(|replica| replica.sessions.len()).collect()
    }

    /// Whether `node` is connected to another replica that is heard.
    pub(super) fn is_open(&self, node: &str) -> bool {
        let replicas = self.replicas.lock();
        replicas
            .values()
            .any(|replica| replica.sessions.contains_key(node) && replica.is_heard())
    }

    /// Reads the newest report of `node`, if it is connected to another replica that is heard.
    pub(super) fn read<T>(&self, node: &str, read: impl FnOnce(&Report) -> T) -> Option<T> {
        let replicas = self.replicas.lock();
        let reports = replicas
            .values()
            .filter(|replica| replica.is_heard())
            .filter_map(|replica| replica.sessions.get(node));
        reports
            .max_by_key(|session| session.report.reported)
            .map(|session| read(&session.report))
    }

    /// For each node that is connected to another replica: the nodes that do not answer it, as the replicas tell.
    pub(super) fn reachability(&self) -> BTreeMap<String, Option<ReachabilityReport>> {
        let replicas = self.replicas.lock();
        let heard = replicas.values().filter(|replica| replica.is_heard());
        let sessions = heard.flat_map(|replica| &replica.sessions);
        sessions
            .map(|(node, session)| (node.clone(), session.report.observed()))
            .collect()
    }

    /// Another instance than `instance_id` that holds a session of `node`.
    pub(super) fn other_holder(&self, node: &str, instance_id: &str) -> Option<String> {
        let replicas = self.replicas.lock();
        replicas
            .values()
            .filter(|replica| replica.is_heard())
            .filter_map(|replica| replica.sessions.get(node))
            .find(|session| session.instance_id != instance_id)
            .map(|session| session.instance_id.clone())
    }
}

fn reported_at(age_ms: i64) -> Option<Instant> {
    Instant::now().checked_sub(Duration::from_millis(u64::try_from(age_ms).ok()?))
}

fn age_ms(report: &Report) -> i64 {
    let age = report.age();
    age.and_then(|age| i64::try_from(age.as_millis()).ok())
        .unwrap_or(-1)
}

fn take_progress(report: &mut Report, progress: wire::Progress) {
    for (source, revision) in report.applied.iter_mut().zip(progress.revisions) {
        source.revision = revision;
    }
    let paths = report.encryption.iter_mut().flat_map(|of| &mut of.paths);
    let numbers = progress
        .path_nodes
        .into_iter()
        .zip(progress.path_round_trip_micros);
    for (path, numbers) in paths.zip(numbers) {
        (path.nodes, path.round_trip_micros) = numbers;
    }
    report.lagging_features = progress.lagging_features;
    report.reported = reported_at(progress.report_age_ms);
}

pub(super) fn progress_to_wire(node: &str, report: &Report) -> wire::Progress {
    let paths = || report.encryption.iter().flat_map(|of| &of.paths);
    wire::Progress {
        node: node.to_owned(),
        report_age_ms: age_ms(report),
        revisions: report.applied.iter().map(|of| of.revision).collect(),
        path_nodes: paths().map(|of| of.nodes).collect(),
        path_round_trip_micros: paths().map(|of| of.round_trip_micros).collect(),
        lagging_features: report.lagging_features.clone(),
    }
}

/// Whether a replica that has `old` needs only the [`wire::Progress`] of `new`.
pub(super) fn is_progress(mut old: Report, new: &Report) -> bool {
    take_progress(&mut old, progress_to_wire("", new));
    old.reported = new.reported;
    old == *new
}

fn session_from_wire(open: wire::OpenSession) -> (String, Session) {
    let report = Report {
        agent_version: open.agent_version,
        map_layout_version: open.map_layout_version,
        underlay_addresses: open.underlay_addresses,
        applied: open.applied,
        reported: reported_at(open.report_age_ms),
        refused_records: open.refused_records.into_iter().collect(),
        encryption: open.encryption,
        reachability: open.reachability,
        sending: open.sending,
        policies: open.policies,
        lagging_features: open.lagging_features,
        conditions: open.conditions,
        bgp_sessions: open.bgp_sessions,
        won_addresses: open.won_addresses,
        is_overdue: open.is_overdue,
    };
    let session = Session {
        instance_id: open.instance_id,
        report,
    };
    (open.node, session)
}

pub(super) fn session_to_wire(node: &str, instance_id: &str, report: &Report) -> wire::OpenSession {
    wire::OpenSession {
        node: node.to_owned(),
        instance_id: instance_id.to_owned(),
        agent_version: report.agent_version.clone(),
        map_layout_version: report.map_layout_version,
        underlay_addresses: report.underlay_addresses.clone(),
        applied: report.applied.clone(),
        report_age_ms: age_ms(report),
        refused_records: report.refused_records.clone().into_iter().collect(),
        encryption: report.encryption.clone(),
        reachability: report.reachability.clone(),
        sending: report.sending.clone(),
        policies: report.policies.clone(),
        lagging_features: report.lagging_features.clone(),
        conditions: report.conditions.clone(),
        bgp_sessions: report.bgp_sessions.clone(),
        won_addresses: report.won_addresses.clone(),
        is_overdue: report.is_overdue,
    }
}

#[cfg(test)]
mod tests;
