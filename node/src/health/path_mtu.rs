//! Measures the largest packet on the path to each other node. Its echo requests take the same way as pods' packets,
//! through tunnel and WireGuard.
//!
//! A large mesh measures a path when its node is [chosen](super::focus), and then confirms a sample from each cluster in turn.
//! After a black hole or its end, all paths to that cluster are measured. A small mesh confirms each path, and those to resting nodes seldom.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use clustermesh_node_core::health::focus::Chosen;
use clustermesh_node_core::health::path_mtu::{ATTEMPTS_MAX, PathMtu};
use clustermesh_node_core::health::reachability::NodeName;
use clustermesh_node_core::{Observation, PathTarget, Snapshot};
use clustermesh_process::{Drain, Stopwatch};
use clustermesh_relay::forwarder::feed::NARROW_MTU_BYTES;
use clustermesh_rpc::v1::PathStatus;
use tokio::sync::watch;
use tracing::warn;

use super::metrics::HealthMetrics;
use crate::base::metrics::node_labels;
use crate::base::ticks;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::kernel::mesh_echo::{MeshEcho, leads_into_the_mesh};

/// Shortest interval at which due probes are sent.
const TICK: Duration = Duration::from_millis(50);
/// Longest such interval in a large mesh, and without a session.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Limit of probes in one tick: 400 a second.
const PROBES_PER_TICK_MAX: usize = 20;
/// The same in a large mesh, where each may need a handshake. WireGuard takes many more for a flood.
const LARGE_MESH_PROBES_PER_TICK_MAX: usize = 5;
/// Interval at which the list of nodes is read again, even without a notice of changes.
const REFRESH_EVERY: Duration = Duration::from_secs(5);
/// Time limit for the first probe of a node.
const FIRST_WITHIN_MS: u64 = 3_000;

/// Interval of samples in a large mesh, milliseconds.
const SAMPLE_EVERY_MS: u64 = 2_000;
/// Shortest time between two measurements of a whole cluster there, milliseconds.
const SURVEY_PAUSE_MS: u64 = 60_000;

/// Cluster and node.
type Name = (Box<str>, Box<str>);

/// The measured paths to other nodes.
#[derive(Debug, Default)]
pub struct Paths(Mutex<BTreeMap<Name, Path>>);

#[derive(Debug)]
struct Path {
    address: IpAddr,
    mtu: PathMtu,
    /// Sequence numbers of unanswered probes of one size.
    sent: Vec<u16>,
    /// Size of these probes, bytes.
    sent_bytes: u16,
    /// Size that the kernel uses, bytes.
    written_bytes: u16,
    /// As it was last published.
    was_black_hole: bool,
    /// Its time in the queue.
    queued_ms: Option<u64>,
    /// It waits for its first probe, so nothing is known.
    is_unprobed: bool,
    is_resting: bool,
}

impl Paths {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Name, Path>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the findings for the local API, by cluster and node.
    pub fn statuses(&self) -> Vec<PathStatus> {
        self.select(|path| !path.is_unprobed || path.mtu.is_black_hole())
    }

    /// Returns those with a black hole.
    pub fn black_holes(&self) -> Vec<PathStatus> {
        self.select(|path| path.mtu.is_black_hole())
    }

    fn select(&self, is_meant: impl Fn(&Path) -> bool) -> Vec<PathStatus> {
        let paths = self.lock();
        paths
            .iter()
            .filter(|(_, path)| is_meant(path))
            .map(|((cluster, node), path)| PathStatus {
                cluster: cluster.to_string(),
                node: node.to_string(),
                address: path.address.to_string(),
                mtu_bytes: path.mtu.usable_bytes().into(),
                device_mtu_bytes: path.mtu.most_bytes().into(),
                black_hole: path.mtu.is_black_hole(),
                answers: path.mtu.has_answered(),
            })
            .collect()
    }
}

/// Probes until the drain. Leaves its findings in `paths`.
pub(super) async fn run(
    node: Node,
    paths: Arc<Paths>,
    mut chosen: watch::Receiver<Arc<Chosen>>,
    metrics: HealthMetrics,
    drain: Drain,
) {
    let seconds = node.config.path_probe_seconds;
    let echo = MeshEcho::open(|v6, error| {
        warn!(%error, v6, "paths to other nodes are not probed over this family");
    });
    let mut prober = PathProber {
        node,
        metrics,
        paths,
        next_sequence: rand::random(),
        waiting: HashMap::new(),
        plan: Plan::default(),
        seen: None,
        scope: Scope::default(),
        clock: Stopwatch::start(),
        confirm_every_ms: u64::from(seconds) * 1_000,
    };
    let mut changes = prober.node.inputs.subscribe(&[Topic::Nodes]);
    let mut narrowed = prober.node.signals.narrow_paths.subscribe();
    let mut active = prober.node.signals.active_nodes.subscribe();
    let mut refreshes = ticks::after_changes(REFRESH_EVERY);
    let mut send_at = Instant::now();
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(send_at.into()) => {
                prober.send_due(&echo);
                send_at = Instant::now() + prober.pause();
            }
            // Without an answer nothing is concluded.
            Some(sequence) = echo.answer() => prober.take(sequence),
            Ok(()) = active.changed(), if !prober.plan.is_sampling => prober.refresh(),
            Ok(()) = changes.changed() => prober.refresh(),
            Ok(()) = chosen.changed() => {
                prober.scope.choose(Arc::clone(&chosen.borrow()));
                prober.refresh();
            }
            Ok(()) = narrowed.changed() => {
                prober.seen = None;
                prober.refresh();
            }
            () = refreshes.tick() => prober.refresh(),
            () = drain.draining() => return,
        }
        prober.publish();
        // A new path, or the next size, may be due at once.
        send_at = send_at.min(Instant::now() + prober.pause());
    }
}

/// The paths that a large mesh measures.
#[derive(Default)]
struct Scope {
    chosen: Arc<Chosen>,
    /// Nodes that have come into that choice or left it, and whose paths do not show that yet.
    moved: BTreeSet<NodeName>,
    /// Clusters with a black hole.
    whole: BTreeSet<Box<str>>,
}

impl Scope {
    fn choose(&mut self, chosen: Arc<Chosen>) {
        for (one, other) in [(&chosen, &self.chosen), (&self.chosen, &chosen)] {
            self.moved.extend(
                one.keys()
                    .filter(|name| !other.contains_key(*name))
                    .cloned(),
            );
        }
        self.chosen = chosen;
    }

    /// Returns the nodes that have changed, `None` for all, and the targets among them. `narrow` are those behind a narrow relay.
    fn targets(
        &mut self,
        before: Option<&Snapshot>,
        now: &Snapshot,
        narrow: &BTreeSet<NodeName>,
    ) -> (Option<BTreeSet<NodeName>>, Vec<PathTarget>) {
        let moved = std::mem::take(&mut self.moved);
        let changed = before
            .and_then(|before| now.changed_nodes(before))
            .map(|names| &names | &moved);
        if changed.is_none() {
            self.whole = now.narrow_clusters();
        }
        let has = |name: &NodeName| {
            !now.is_large_mesh()
                || self.chosen.contains_key(name)
                || self.whole.contains(&name.cluster)
                || narrow.contains(name)
        };
        let targets = match &changed {
            Some(names) => names
                .iter()
                .filter(|name| has(name))
                .filter_map(|name| now.path_named(name))
                .collect(),
            None => now
                .path_targets()
                .into_iter()
                .filter(|to| has(&NodeName::new(&to.cluster, &to.node)))
                .collect(),
        };
        (changed, targets)
    }
}

/// The order of probes. It names only paths with something to do.
#[derive(Default)]
struct Plan {
    queue: BTreeSet<(u64, Name)>,
    /// Paths whose findings may have changed since they were published.
    touched: Vec<Name>,
    is_sampling: bool,
    sample_at_ms: u64,
    /// The last sample of each cluster. The first one's cluster is next.
    samples: VecDeque<Name>,
    /// Clusters that were measured whole lately, with the time.
    surveyed: BTreeMap<Box<str>, u64>,
}

impl Plan {
    fn enqueue(&mut self, name: &Name, path: &mut Path) {
        self.dequeue(name, path);
        let due_ms = if path.is_resting {
            path.mtu.due_at_rest_ms()
        } else {
            path.mtu.due_ms()
        };
        self.queue
            .insert((*path.queued_ms.insert(due_ms), name.clone()));
    }

    fn dequeue(&mut self, name: &Name, path: &mut Path) {
        if let Some(due_ms) = path.queued_ms.take() {
            self.queue.remove(&(due_ms, name.clone()));
        }
    }

    /// Follows a probe or its answer.
    fn requeue(&mut self, name: &Name, path: &mut Path, now_ms: u64) {
        if !self.is_sampling || path.mtu.is_measuring(now_ms) {
            self.enqueue(name, path);
        } else {
            self.dequeue(name, path);
        }
    }

    fn sample(&mut self, paths: &mut BTreeMap<Name, Path>, now_ms: u64) {
        if !self.is_sampling || now_ms < self.sample_at_ms {
            return;
        }
        self.sample_at_ms = now_ms + SAMPLE_EVERY_MS;
        let Some(last) = self.samples.pop_front() else {
            return;
        };
        let after = |name: Name| {
            let next = paths.range((Excluded(name), Unbounded)).next();
            next.map(|(name, _)| name.clone())
                .filter(|name| name.0 == last.0)
        };
        let next = after(last.clone()).or_else(|| after((last.0.clone(), Box::default())));
        if let Some(name) = next
            && let Some(path) = paths.get_mut(&name)
        {
            self.enqueue(&name, path);
            self.samples.push_back(name);
        }
    }

    /// Paths to one cluster mostly share their narrowest link.
    fn survey(&mut self, paths: &mut BTreeMap<Name, Path>, cluster: Box<str>, now_ms: u64) {
        self.surveyed
            .retain(|_, at_ms| now_ms < *at_ms + SURVEY_PAUSE_MS);
        if self.is_sampling && !self.surveyed.contains_key(&cluster) {
            let first: Name = (cluster.clone(), Box::default());
            for (name, path) in paths
                .range_mut(first..)
                .take_while(|(name, _)| name.0 == cluster)
            {
                self.enqueue(name, path);
            }
            self.surveyed.insert(cluster, now_ms);
        }
    }
}

struct PathProber {
    plan: Plan,
    /// The snapshot from which the paths are.
    seen: Option<Snapshot>,
    scope: Scope,
    node: Node,
    metrics: HealthMetrics,
    paths: Arc<Paths>,
    next_sequence: u16,
    /// Paths by the sequence numbers of their probes; at most [`ATTEMPTS_MAX`] for each path.
    waiting: HashMap<u16, Name>,
    clock: Stopwatch,
    confirm_every_ms: u64,
}

impl PathProber {
    /// Returns the time until the next probe is due, within the limits.
    fn pause(&self) -> Duration {
        if !*self.node.signals.connected.borrow() {
            return PAUSE_MAX;
        }
        let now_ms = self.clock.now_ms();
        let due_ms = self.plan.queue.first().map(|(due_ms, _)| *due_ms);
        let longest = if self.plan.is_sampling {
            PAUSE_MAX
        } else {
            Duration::from_millis(self.confirm_every_ms).max(PAUSE_MAX)
        };
        due_ms.map_or(longest, |due_ms| {
            Duration::from_millis(due_ms.saturating_sub(now_ms)).clamp(TICK, longest)
        })
    }

    /// Reads the present nodes.
    fn refresh(&mut self) {
        let now = self.node.reconciler.read(Snapshot::clone);
        let before = std::mem::replace(&mut self.seen, now.clone());
        let Some(now) = now else { return };
        let now_ms = self.clock.now_ms();
        let mut paths = self.paths.lock();
        let narrow = self.node.signals.narrow_paths.borrow().clone();
        let (changed, targets) = self.scope.targets(before.as_ref(), &now, &narrow);
        let is_delta = changed.is_some();
        let mut gone: BTreeMap<Name, Path> = match changed {
            None => std::mem::take(&mut *paths),
            Some(names) => names
                .into_iter()
                .filter_map(|of| paths.remove_entry(&(of.cluster, of.node)))
                .collect(),
        };
        let plan = &mut self.plan;
        plan.is_sampling = now.is_large_mesh();
        for mut target in targets {
            let (cluster, node) = (Box::from(&*target.cluster), target.node.clone());
            if narrow.contains(&NodeName { cluster, node }) {
                target.most_bytes = target.most_bytes.min(NARROW_MTU_BYTES);
            }
            let name: Name = (Box::from(&*target.cluster), target.node.clone());
            let mut is_due = true;
            let mut path = match gone.remove(&name) {
                Some(mut path) => {
                    is_due &= !plan.is_sampling || path.mtu.most_bytes() != target.most_bytes;
                    path.mtu.set_most(target.most_bytes, now_ms);
                    path.address = target.address;
                    path
                }
                None => {
                    // Traffic may be waiting for a path that has just been chosen.
                    let first_ms =
                        now_ms + rand::random_range(0..FIRST_WITHIN_MS) * u64::from(!is_delta);
                    Path {
                        address: target.address,
                        mtu: PathMtu::new(target.most_bytes, self.confirm_every_ms, first_ms)
                            .with_usable(target.usable_bytes),
                        sent: Vec::new(),
                        sent_bytes: 0,
                        written_bytes: target.usable_bytes,
                        was_black_hole: false,
                        queued_ms: None,
                        is_unprobed: plan.is_sampling,
                        is_resting: false,
                    }
                }
            };
            path.is_resting = !plan.is_sampling && self.node.signals.is_resting(&name.0, &name.1);
            if is_due {
                plan.enqueue(&name, &mut path);
            } else if !is_delta && path.mtu.due_ms() > now_ms + FIRST_WITHIN_MS {
                // Its confirmation was planned while the mesh was small.
                plan.dequeue(&name, &mut path);
            }
            if plan.is_sampling && !plan.samples.iter().any(|of| of.0 == name.0) {
                plan.samples.push_back(name.clone());
            }
            plan.touched.push(name.clone());
            paths.insert(name, path);
        }
        drop(paths);
        let mut forgotten = Vec::new();
        for (name, mut path) in gone {
            self.plan.dequeue(&name, &mut path);
            let (cluster, node) = name;
            for sequence in &path.sent {
                self.waiting.remove(sequence);
            }
            let labels = node_labels(&cluster, &node);
            self.metrics.path_mtu_bytes.remove(&labels);
            self.metrics.path_black_hole.remove(&labels);
            forgotten.push(Observation::PathMtu(NodeName { cluster, node }, None));
        }
        if !forgotten.is_empty() {
            self.node.reconciler.observe_all(forgotten);
        }
    }

    /// Sends the due probes, the longest waiting first.
    ///
    /// Without a session it sends none. A node that is cut off from the records must fall silent, or changes of keys
    /// wait for it.
    fn send_due(&mut self, echo: &MeshEcho) {
        if !*self.node.signals.connected.borrow() {
            return;
        }
        let now_ms = self.clock.now_ms();
        let own = self.node.signals.own_pod_cidrs();
        let mut paths = self.paths.lock();
        self.plan.sample(&mut paths, now_ms);
        let due = self
            .plan
            .queue
            .iter()
            .take_while(|(due_ms, _)| *due_ms <= now_ms);
        let most = if self.plan.is_sampling {
            LARGE_MESH_PROBES_PER_TICK_MAX
        } else {
            PROBES_PER_TICK_MAX
        };
        for (_, name) in Vec::from_iter(due.take(most).cloned()) {
            let Some(path) = paths.get_mut(&name) else {
                continue;
            };
            let size_bytes = path.mtu.poll(now_ms);
            path.is_unprobed = false;
            self.plan.requeue(&name, path, now_ms);
            let Some(size_bytes) = size_bytes else {
                continue;
            };
            // A late answer counts as long as the size is still the same.
            if path.sent_bytes != size_bytes || path.sent.len() >= usize::from(ATTEMPTS_MAX) {
                for sequence in path.sent.drain(..) {
                    self.waiting.remove(&sequence);
                }
                path.sent_bytes = size_bytes;
            }
            let sequence = self.next_sequence;
            self.next_sequence = sequence.wrapping_add(1);
            // A probe that cannot be sent gets no answer, and nothing is concluded from that.
            if leads_into_the_mesh(path.address, own)
                && echo.send(path.address, size_bytes, sequence)
            {
                path.sent.push(sequence);
                self.waiting.insert(sequence, name.clone());
            }
        }
    }

    fn take(&mut self, sequence: u16) {
        let now_ms = self.clock.now_ms();
        let Some(name) = self.waiting.remove(&sequence) else {
            return;
        };
        let mut paths = self.paths.lock();
        if let Some(path) = paths.get_mut(&name)
            && path.sent.contains(&sequence)
        {
            for other in path.sent.drain(..) {
                self.waiting.remove(&other);
            }
            path.mtu.answered(path.sent_bytes, now_ms);
            self.plan.requeue(&name, path, now_ms);
            self.plan.touched.push(name);
        }
    }

    /// Makes the kernel follow the findings, and logs those that an operator must know.
    fn publish(&mut self) {
        let (mut changes, mut paths) = (Vec::new(), self.paths.lock());
        for name in std::mem::take(&mut self.plan.touched) {
            let Some(path) = paths.get_mut(&name) else {
                continue;
            };
            let (cluster, node) = &name;
            let now = (path.mtu.usable_bytes(), path.mtu.is_black_hole());

            let was_black_hole = std::mem::replace(&mut path.was_black_hole, now.1);
            self.show(cluster, node, path, was_black_hole);
            if path.written_bytes != now.0 {
                path.written_bytes = now.0;
                changes.push(Observation::PathMtu(
                    NodeName {
                        cluster: cluster.clone(),
                        node: node.clone(),
                    },
                    Some(now.0),
                ));
            }
            if was_black_hole != now.1 {
                // The next reading adds the other paths to that cluster.
                self.seen
                    .take_if(|_| now.1 && !self.scope.whole.contains(cluster));
                self.plan.survey(&mut paths, name.0, self.clock.now_ms());
            }
        }
        drop(paths);
        if changes.is_empty() {
            return;
        }
        self.node.reconciler.observe_all(changes);
    }

    fn show(&self, cluster: &str, node: &str, path: &Path, was_black_hole: bool) {
        let metrics = &self.metrics;
        let labels = node_labels(cluster, node);
        let bytes = path.mtu.usable_bytes();
        let is_black_hole = path.mtu.is_black_hole();
        if is_black_hole || !self.plan.is_sampling {
            metrics
                .path_mtu_bytes
                .get_or_create(&labels)
                .set(bytes.into());
            let hole = metrics.path_black_hole.get_or_create(&labels);
            hole.set(is_black_hole.into());
        } else {
            metrics.path_mtu_bytes.remove(&labels);
            metrics.path_black_hole.remove(&labels);
        }
        if is_black_hole != was_black_hole {
            self.node.inputs.report_again();
        }
    }
}

#[cfg(test)]
mod tests;
