//! The sessions, in memory: who is connected to this replica or another one, and what each kernel holds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use clustermesh_api::limits::{
    MAX_DEAD_NODES_NAMED, MAX_DENIALS_PER_REPORT, MAX_DRILL_SERVICES_NAMED, MAX_PEERS,
    MAX_SERVICES_NAMED, MAX_SESSIONS,
};
use clustermesh_conditions::list::NODES_NAMED_MAX;
use clustermesh_raft::ReplicaId;
use clustermesh_rpc::v1::{Denial, ReachabilityReport, ReportApplied, SendingReport};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::dead::{Evidence, NodeName, Reports, dead_to_most};
use super::elsewhere::{
    Elsewhere, MAX_SESSIONS_PER_MESSAGE, is_progress, progress_to_wire, session_to_wire,
};
use super::report::Report;
use super::traffic::Traffic;
use crate::mesh::gossip::wire::Gossip;

/// Reasons of refused records that one report names.
const MAX_REASONS: usize = 64;
/// Longest name of a node or cluster, as of a DNS name.
const MAX_NAME_BYTES: usize = 253;
/// Longest name of a reason.
const MAX_REASON_BYTES: usize = 64;
/// Limit of the texts about one BGP session.
const MAX_BGP_SESSION_BYTES: usize = 1_024;
/// LoadBalancer addresses of one report that are kept.
const MAX_WON_ADDRESSES: usize = 1_024;
/// Capabilities of one agent that are kept.
const MAX_CAPABILITIES: usize = 256;

/// All sessions; clones share them.
#[derive(Debug, Clone)]
pub struct Registry {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    nodes: Mutex<Nodes>,
    elsewhere: Elsewhere,
    /// Reports about flows.
    traffic: Traffic,
    /// Anything changed.
    changed: watch::Sender<u64>,
    /// Something of this replica changed.
    changed_here: watch::Sender<u64>,
    /// Tells this process from the one before it.
    epoch: u64,
}

/// The sessions of this replica, each with the version of its last change.
#[derive(Debug)]
struct Nodes {
    open: BTreeMap<String, Entry>,
    version: u64,
    /// Ends by version, for the other replicas; older ones than `forgotten` are not known any more.
    closed: BTreeMap<u64, String>,
    forgotten: u64,
}

impl Nodes {
    fn next_version(&mut self) -> u64 {
        self.version += 1;
        self.version
    }

    fn close(&mut self, node: &str) {
        self.open.remove(node);
        let version = self.next_version();
        self.closed.insert(version, node.to_owned());
        while self.closed.len() > MAX_SESSIONS {
            if let Some((version, _)) = self.closed.pop_first() {
                self.forgotten = version;
            }
        }
    }
}

#[derive(Debug)]
struct Entry {
    serial: u64,
    version: u64,
    /// That of the last change that was more than progress.
    whole_version: u64,
    instance_id: String,
    /// Dropping it ends the session's task.
    replaced: Option<oneshot::Sender<Ending>>,
    report: Report,
}

/// Why a session cannot be opened.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum OpenError {
    /// Another run of the agent holds the name.
    #[error(
        "node {node}: a session of agent instance {holder} is open; stop that agent, or give this machine its own node name and certificate"
    )]
    Held {
        /// The node.
        node: String,
        /// Agent instance that holds the name.
        holder: String,
    },
    /// Too many nodes.
    #[error("{MAX_SESSIONS} sessions are open, which is the limit of one server")]
    Limit,
}

/// Why the registry ends a session.
#[derive(Debug, PartialEq, Eq)]
pub enum Ending {
    /// The same instance has opened a newer one.
    Replaced,
    /// The agent should go to another replica.
    Shed,
}

/// An open session; dropping it ends it.
#[derive(Debug)]
pub struct OpenSession {
    registry: Registry,
    node: String,
    serial: u64,
    /// Resolves when the session must make way for another one.
    pub replaced: oneshot::Receiver<Ending>,
}

impl Default for Registry {
    fn default() -> Self {
        Self::new()
    }
}

impl Registry {
    /// No session.
    #[must_use]
    pub fn new() -> Self {
        Self {
            inner: Arc::new(Inner {
                nodes: Mutex::new(Nodes {
                    open: BTreeMap::new(),
                    version: 1,
                    closed: BTreeMap::new(),
                    forgotten: 1,
                }),
                elsewhere: Elsewhere::default(),
                traffic: Traffic::default(),
                changed: watch::Sender::new(0),
                changed_here: watch::Sender::new(0),
                epoch: rand::random(),
            }),
        }
    }

    /// Opens a session of `node`. The same instance replaces its own older one (its connection may have died unseen).
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(
        &self,
        node: &str,
        instance_id: &str,
        report: Report,
    ) -> Result<OpenSession, OpenError> {
        let (keep, replaced) = oneshot::channel();
        if let Some(holder) = self.inner.elsewhere.other_holder(node, instance_id) {
            return Err(OpenError::Held {
                node: node.to_owned(),
                holder,
            });
        }
        let mut nodes = self.inner.nodes.lock();
        let mut serial = 0;
        match nodes.open.get(node) {
            Some(entry) if entry.instance_id != instance_id => {
                return Err(OpenError::Held {
                    node: node.to_owned(),
                    holder: entry.instance_id.clone(),
                });
            }
            Some(entry) => serial = entry.serial + 1,
            None if nodes.open.len() >= MAX_SESSIONS => return Err(OpenError::Limit),
            None => {}
        }
        let version = nodes.next_version();
        nodes.open.insert(
            node.to_owned(),
            Entry {
                serial,
                version,
                whole_version: version,
                instance_id: instance_id.to_owned(),
                replaced: Some(keep),
                report,
            },
        );
        drop(nodes);
        self.bump_here();
        Ok(OpenSession {
            registry: self.clone(),
            node: node.to_owned(),
            serial,
            replaced,
        })
    }

    /// Ends the sessions that `balancer` chooses, and returns their number.
    pub(super) fn shed(&self, balancer: &mut super::balance::Balancer) -> u64 {
        let (others, mut count) = (self.inner.elsewhere.counts(), 0);
        let mut nodes = self.inner.nodes.lock();
        for node in balancer.choose(nodes.open.keys(), &others) {
            let end = nodes.open.get_mut(&node).and_then(|of| of.replaced.take());
            count += u64::from(end.is_some_and(|end| end.send(Ending::Shed).is_ok()));
        }
        count
    }

    /// Flows of the last minutes, as the agents report them.
    #[must_use]
    pub fn traffic(&self) -> &Traffic {
        &self.inner.traffic
    }

    /// Whether a session of `node` is open, here or at another replica.
    #[must_use]
    pub fn is_open(&self, node: &str) -> bool {
        self.inner.nodes.lock().open.contains_key(node) || self.inner.elsewhere.is_open(node)
    }

    /// The report of `node`, if it is connected to this or another replica.
    #[must_use]
    pub fn report(&self, node: &str) -> Option<Report> {
        self.read(node, Report::clone)
    }

    /// Reads that report under a lock. A copy takes hundreds of allocations in a large mesh.
    pub(crate) fn read<T>(&self, node: &str, read: impl Fn(&Report) -> T) -> Option<T> {
        let nodes = self.inner.nodes.lock();
        let here = nodes.open.get(node).map(|entry| read(&entry.report));
        drop(nodes);
        here.or_else(|| self.inner.elsewhere.read(node, read))
    }

    /// The number of sessions at this replica.
    pub(crate) fn count_here(&self) -> usize {
        self.inner.nodes.lock().open.len()
    }

    /// How far the clock of another replica is ahead, if that is heard.
    pub(crate) fn clock_ahead_seconds(&self, replica: ReplicaId) -> Option<i64> {
        self.inner.elsewhere.clock_ahead_seconds(replica)
    }

    /// Nodes that give no answer to the connected nodes of the cluster `own`.
    #[must_use]
    pub fn dead_nodes(&self, own: &str, evidence: Evidence) -> BTreeSet<NodeName> {
        dead_to_most(own, &self.reachability(), evidence)
    }

    /// The dead nodes that each connected agent names, here or at another replica.
    pub(crate) fn reachability(&self) -> Reports {
        let mut told = self.inner.elsewhere.reachability();
        let nodes = self.inner.nodes.lock();
        let here = nodes.open.iter();
        told.extend(here.map(|(node, entry)| (node.clone(), entry.report.observed())));
        drop(nodes);
        told
    }

    /// Takes what replica `from` tells of its sessions.
    ///
    /// # Errors
    /// A text, upon which the sender begins anew.
    pub(crate) fn take_from(&self, from: ReplicaId, told: Gossip) -> Result<(), String> {
        if self.inner.elsewhere.take(from, told)? {
            self.bump();
        }
        Ok(())
    }

    /// Returns the changes at this replica since version `taken` (0: everything), and whether there are more than go
    /// into one message. The receiver has each session as it was at the version `complete`, or newer; 0 sends whole reports.
    pub(crate) fn since(&self, taken: u64, complete: u64) -> (Gossip, bool) {
        let nodes = self.inner.nodes.lock();
        // Ends that are forgotten cannot be told: all begins anew.
        let taken = if taken < nodes.forgotten { 0 } else { taken };
        let open = nodes.open.iter().map(|(node, entry)| (entry.version, node));
        let closed = nodes
            .closed
            .range(taken..)
            .map(|(version, node)| (*version, node));
        let closed = closed.filter(|_| taken != 0);
        let mut changed: Vec<_> = open
            .chain(closed)
            .filter(|(version, _)| *version > taken)
            .collect();
        changed.sort_unstable();
        let more = changed.len() > MAX_SESSIONS_PER_MESSAGE;
        changed.truncate(MAX_SESSIONS_PER_MESSAGE);
        let mut message = Gossip {
            epoch: self.inner.epoch,
            from_version: taken,
            to_version: match changed.last() {
                Some((last, _)) if more => *last,
                _ => nodes.version,
            },
            // Without this marker, a replica of 0.3.0 sends whole reports.
            takes_progress: true,
            ..Gossip::default()
        };
        for (version, node) in changed {
            match nodes.open.get(node) {
                Some(entry)
                    if entry.version == version && entry.whole_version <= complete.min(taken) =>
                {
                    message
                        .progressed
                        .push(progress_to_wire(node, &entry.report));
                }
                Some(entry) if entry.version == version => {
                    let open = session_to_wire(node, &entry.instance_id, &entry.report);
                    message.open.push(open);
                }
                // Opened again since: that is told too.
                Some(_) => {}
                None => message.closed.push(node.clone()),
            }
        }
        (message, more)
    }

    /// Fires at each opening, end and report.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changed.subscribe()
    }

    /// Fires at what changes at this replica.
    pub(crate) fn changes_here(&self) -> watch::Receiver<u64> {
        self.inner.changed_here.subscribe()
    }

    fn bump_here(&self) {
        self.inner
            .changed_here
            .send_modify(|count| *count = count.wrapping_add(1));
        self.bump();
    }

    fn bump(&self) {
        self.inner
            .changed
            .send_modify(|count| *count = count.wrapping_add(1));
    }
}

impl OpenSession {
    /// Notes that the agent has missed a heartbeat, or is heard again.
    pub fn set_overdue(&self, is_overdue: bool) {
        let mut nodes = self.registry.inner.nodes.lock();
        let version = nodes.next_version();
        let entry = nodes.open.get_mut(&self.node);
        if let Some(entry) = entry.filter(|entry| entry.serial == self.serial) {
            (entry.version, entry.whole_version) = (version, version);
            entry.report.is_overdue = is_overdue;
        }
        drop(nodes);
        self.registry.bump_here();
    }

    /// Takes a report.
    pub fn applied(&self, told: ReportApplied) {
        let ReportApplied {
            sources,
            refused_records,
            encryption,
            reachability,
            sending,
            policies,
            mut lagging_features,
            bgp_sessions,
            mut won_addresses,
            conditions,
        } = told;
        // An honest agent has no more to say; another one shall not fill this server's memory.
        let sources = sources.into_iter().take(MAX_PEERS + 1).collect();
        let refused_records = refused_records
            .into_iter()
            .filter(|(reason, _)| reason.len() <= MAX_REASON_BYTES)
            .take(MAX_REASONS)
            .collect();
        let conditions = conditions.map(clustermesh_conditions::list::accepted);
        // People read these names in a terminal.
        let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_graphic());
        lagging_features.retain(|name| name.len() <= MAX_REASON_BYTES && is_name(name));
        lagging_features.truncate(MAX_REASONS);
        won_addresses.retain(|address| address.len() <= MAX_REASON_BYTES);
        won_addresses.truncate(MAX_WON_ADDRESSES);
        won_addresses.shrink_to_fit();
        let bgp_sessions = bgp_sessions.iter().take(MAX_REASONS);
        let bgp_sessions = bgp_sessions
            .filter(|of| {
                of.neighbor.len() + of.state.len() + of.bfd.len() + of.problem.len()
                    <= MAX_BGP_SESSION_BYTES
            })
            .cloned()
            .collect();
        let encryption = encryption.filter(|told| {
            let mut names = told.paths.iter().flat_map(|of| [&of.cluster, &of.path]);
            // There are four kinds of path.
            told.backend.len() <= MAX_REASON_BYTES
                && told.paths.len() <= 4 * MAX_PEERS
                && names.all(|name| name.len() <= MAX_REASON_BYTES)
        });
        let reachability = reachability.map(bounded);
        let sending = sending.filter(is_bounded);
        let policies = policies.map(|mut policies| {
            policies
                .capabilities
                .retain(|name| name.len() <= MAX_REASON_BYTES);
            policies.capabilities.truncate(MAX_CAPABILITIES);
            policies.capabilities.shrink_to_fit();
            policies.denials = Denial::bounded(policies.denials, MAX_DENIALS_PER_REPORT);
            policies
        });
        let mut nodes = self.registry.inner.nodes.lock();
        let version = nodes.next_version();
        if let Some(entry) = nodes
            .open
            .get_mut(&self.node)
            .filter(|entry| entry.serial == self.serial)
        {
            entry.version = version;
            let new = Report {
                agent_version: entry.report.agent_version.clone(),
                map_layout_version: entry.report.map_layout_version,
                underlay_addresses: entry.report.underlay_addresses.clone(),
                applied: sources,
                reported: Some(Instant::now()),
                refused_records,
                conditions,
                encryption,
                reachability,
                sending,
                policies,
                lagging_features,
                bgp_sessions,
                won_addresses,
                is_overdue: false,
            };
            let old = std::mem::replace(&mut entry.report, new);
            if old.reported.is_none() || !is_progress(old, &entry.report) {
                entry.whole_version = version;
            }
        }
        drop(nodes);
        self.registry.bump_here();
    }
}

/// The report as far as an honest agent goes.
fn bounded(mut told: ReachabilityReport) -> ReachabilityReport {
    let mut room = MAX_DEAD_NODES_NAMED;
    told.dead.truncate(MAX_PEERS + 1);
    told.dead.retain(|of| of.cluster.len() <= MAX_NAME_BYTES);
    for of in &mut told.dead {
        of.nodes.retain(|name| name.len() <= MAX_NAME_BYTES);
        of.nodes.truncate(room);
        room -= of.nodes.len();
    }
    told.answering.retain(|name| name.len() <= MAX_NAME_BYTES);
    told.answering.truncate(MAX_PEERS + 1);
    told.answering.shrink_to_fit();
    told.links.retain(|link| {
        let mut names = link.lossy_nodes.iter().chain([&link.cluster]);
        link.loss_percent <= 100
            && link.lossy_nodes.len() <= NODES_NAMED_MAX
            && names.all(|name| name.len() <= MAX_NAME_BYTES)
    });
    told.links.truncate(MAX_PEERS + 1);
    told.links.shrink_to_fit();
    let services = &mut told.services_without_others;
    services.retain(|name| name.len() <= 2 * MAX_NAME_BYTES);
    services.truncate(MAX_SERVICES_NAMED);
    if let Some(drill) = &mut told.drill {
        drill
            .stranded
            .retain(|name| name.len() <= 2 * MAX_NAME_BYTES);
        drill.stranded.truncate(MAX_DRILL_SERVICES_NAMED);
        drill.stranded.shrink_to_fit();
    }
    told
}

/// Whether an honest agent may say so much.
fn is_bounded(told: &SendingReport) -> bool {
    let mut clusters = told.clusters.keys();
    told.routing.len() <= MAX_REASON_BYTES
        && told.encryption.len() <= MAX_REASON_BYTES
        && told.nat64_prefix.len() <= MAX_REASON_BYTES
        && told.clusters.len() <= MAX_PEERS + 1
        && clusters.all(|cluster| cluster.len() <= MAX_NAME_BYTES)
}

impl Drop for OpenSession {
    fn drop(&mut self) {
        let mut nodes = self.registry.inner.nodes.lock();
        if nodes
            .open
            .get(&self.node)
            .is_some_and(|entry| entry.serial == self.serial)
        {
            nodes.close(&self.node);
        }
        drop(nodes);
        self.registry.bump_here();
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if let Some(replaced) = self.replaced.take() {
            // The session's task may have ended before.
            let _ = replaced.send(Ending::Replaced);
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::{DeadNodes, SourceRevision};

    use super::*;

    fn report(sources: Vec<SourceRevision>) -> ReportApplied {
        ReportApplied {
            sources,
            ..ReportApplied::default()
        }
    }

    #[test]
    fn a_second_instance_is_refused_while_the_first_lives() {
        let registry = Registry::new();
        let first = registry.open("w1", "a", Report::default()).unwrap();
        let error = registry.open("w1", "b", Report::default()).unwrap_err();
        assert!(error.to_string().contains("instance a"), "{error}");
        drop(first);
        assert!(registry.open("w1", "b", Report::default()).is_ok());
    }

    #[test]
    fn the_same_instance_takes_over_and_the_old_session_touches_nothing() {
        let registry = Registry::new();
        let mut old = registry.open("w1", "a", Report::default()).unwrap();
        let mut new = registry.open("w1", "a", Report::default()).unwrap();
        assert!(old.replaced.try_recv().is_ok() && new.replaced.try_recv().is_err());
        old.applied(report(vec![SourceRevision::default()]));
        drop(old);
        assert!(registry.report("w1").unwrap().applied.is_empty());
        drop(new);
        assert!(!registry.is_open("w1"));
    }

    #[test]
    fn a_report_counts_only_for_its_store() {
        let registry = Registry::new();
        let session = registry.open("w1", "a", Report::default()).unwrap();
        let source = |store_id, revision| SourceRevision {
            cluster: "c2".into(),
            store_id,
            revision,
        };
        session.applied(report(vec![source(1, 10)]));
        let report = registry.report("w1").unwrap();
        assert!(report.has_applied(&source(1, 10)));
        assert!(!report.has_applied(&source(1, 11)));
        assert!(!report.has_applied(&source(2, 5)));
    }

    #[test]
    fn a_report_of_dead_nodes_cannot_fill_the_memory() {
        let registry = Registry::new();
        let session = registry.open("w1", "a", Report::default()).unwrap();
        let of = |cluster: String| DeadNodes {
            cluster,
            nodes: vec!["n".into(); 40],
            dead_total: 40,
            nodes_total: 40,
        };
        session.applied(ReportApplied {
            reachability: Some(ReachabilityReport {
                dead: (0..2_000).map(|number| of(format!("c{number}"))).collect(),
                services_without_others: vec!["x".repeat(9_000), "shop/web".into()],
                answering: vec!["c".into(); 9_000],
                links: vec![Default::default(); 9_000],
                drill: Some(clustermesh_rpc::v1::DrillReport {
                    stranded: vec!["shop/web".into(); 9_000],
                    ..Default::default()
                }),
            }),
            ..ReportApplied::default()
        });
        let told = registry.report("w1").unwrap().reachability.unwrap();
        assert_eq!(told.dead.len(), MAX_PEERS + 1);
        assert_eq!(told.answering.len(), MAX_PEERS + 1);
        assert_eq!(told.links.len(), MAX_PEERS + 1);
        assert_eq!(told.drill.unwrap().stranded.len(), MAX_DRILL_SERVICES_NAMED);
        let named: usize = told.dead.iter().map(|of| of.nodes.len()).sum();
        assert_eq!(named, MAX_DEAD_NODES_NAMED);
        assert_eq!(told.services_without_others, ["shop/web"]);
    }
}
