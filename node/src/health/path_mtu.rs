//! Measures the largest packet on the path to each other node. Its echo requests take the same way as pods' packets,
//! through tunnel and WireGuard.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use clustermesh_api::v1::PathStatus;
use clustermesh_node_core::Observation;
use clustermesh_node_core::health::path_mtu::{ATTEMPTS_MAX, PathMtu};
use clustermesh_node_core::health::reachability::NodeName;
use clustermesh_process::{Drain, Stopwatch};
use tracing::{info, warn};

use super::metrics::HealthMetrics;
use crate::base::metrics::node_labels;
use crate::base::ticks;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::kernel::mesh_echo::{MeshEcho, leads_into_the_mesh};

/// Shortest interval at which due probes are sent.
const TICK: Duration = Duration::from_millis(50);
/// Longest such interval. A new node may wait so long for its first probe.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Limit of probes in one tick: 400 a second.
const PROBES_PER_TICK_MAX: usize = 20;
/// Interval at which the list of nodes is read again, even without a notice of changes.
const REFRESH_EVERY: Duration = Duration::from_secs(5);
/// Time limit for the first probe of a node.
const FIRST_WITHIN_MS: u64 = 3_000;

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
    /// The values that were last published: the usable size, and whether larger packets are lost.
    shown: Option<(u16, bool)>,
}

impl Paths {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Name, Path>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the findings for the local API, by cluster and node.
    pub fn statuses(&self) -> Vec<PathStatus> {
        let paths = self.lock();
        paths
            .iter()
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
pub(super) async fn run(node: Node, paths: Arc<Paths>, metrics: HealthMetrics, drain: Drain) {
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
        clock: Stopwatch::start(),
        confirm_every_ms: u64::from(seconds) * 1_000,
    };
    let mut changes = prober.node.inputs.subscribe(&[Topic::Nodes]);
    let mut refreshes = ticks::every(REFRESH_EVERY);
    let mut send_at = Instant::now();
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(send_at.into()) => {
                prober.send_due(&echo);
                send_at = Instant::now() + prober.pause();
            }
            // Without an answer nothing is concluded.
            Some(sequence) = echo.answer() => {
                prober.take(sequence);
                // The next size may be due at once.
                send_at = send_at.min(Instant::now() + TICK);
            }
            Ok(()) = changes.changed() => prober.refresh(),
            () = refreshes.tick() => prober.refresh(),
            () = drain.draining() => return,
        }
        prober.publish();
    }
}

struct PathProber {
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
        let paths = self.paths.lock();
        let due_ms = paths.values().map(|path| path.mtu.due_ms()).min();
        due_ms.map_or(PAUSE_MAX, |due_ms| {
            Duration::from_millis(due_ms.saturating_sub(now_ms)).clamp(TICK, PAUSE_MAX)
        })
    }

    /// Reads the present nodes.
    fn refresh(&mut self) {
        let Some(targets) = self.node.reconciler.read(|model| model.path_targets()) else {
            return;
        };
        let now_ms = self.clock.now_ms();
        let mut paths = self.paths.lock();
        let mut gone: BTreeMap<Name, Path> = std::mem::take(&mut *paths);
        for target in targets {
            let name: Name = (Box::from(&*target.cluster), target.node.clone());
            let path = match gone.remove(&name) {
                Some(mut path) => {
                    path.mtu.set_most(target.most_bytes, now_ms);
                    path.address = target.address;
                    path
                }
                None => {
                    let first_ms = now_ms + rand::random_range(0..FIRST_WITHIN_MS);
                    Path {
                        address: target.address,
                        mtu: PathMtu::new(target.most_bytes, self.confirm_every_ms, first_ms)
                            .with_usable(target.usable_bytes),
                        sent: Vec::new(),
                        sent_bytes: 0,
                        written_bytes: target.usable_bytes,
                        shown: None,
                    }
                }
            };
            paths.insert(name, path);
        }
        drop(paths);
        let mut forgotten = Vec::new();
        for ((cluster, node), path) in gone {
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
        let mut due: Vec<(u64, &Name, &mut Path)> = paths
            .iter_mut()
            .filter(|(_, path)| path.mtu.due_ms() <= now_ms)
            .map(|(name, path)| (path.mtu.due_ms(), name, path))
            .collect();
        due.sort_unstable_by_key(|(due_ms, _, _)| *due_ms);
        for (_, name, path) in due.into_iter().take(PROBES_PER_TICK_MAX) {
            let Some(size_bytes) = path.mtu.poll(now_ms) else {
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
        }
    }

    /// Makes the kernel follow the findings, and logs those that an operator must know.
    fn publish(&self) {
        let mut changes = Vec::new();
        for ((cluster, node), path) in self.paths.lock().iter_mut() {
            let now = (path.mtu.usable_bytes(), path.mtu.is_black_hole());
            if path.shown == Some(now) {
                continue;
            }
            let was_black_hole = path.shown.is_some_and(|(_, hole)| hole);
            path.shown = Some(now);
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
        }
        if changes.is_empty() {
            return;
        }
        self.node.reconciler.observe_all(changes);
    }

    fn show(&self, cluster: &str, node: &str, path: &Path, was_black_hole: bool) {
        let metrics = &self.metrics;
        let labels = node_labels(cluster, node);
        let (bytes, most) = (path.mtu.usable_bytes(), path.mtu.most_bytes());
        let is_black_hole = path.mtu.is_black_hole();
        metrics
            .path_mtu_bytes
            .get_or_create(&labels)
            .set(bytes.into());
        let hole = metrics.path_black_hole.get_or_create(&labels);
        hole.set(is_black_hole.into());
        if is_black_hole == was_black_hole {
            return;
        }
        let config = &self.node.config;
        let from = format!("{}/{}", config.cluster, config.node);
        let to = format!("{cluster}/{node}");
        if is_black_hole {
            warn!(
                from,
                to,
                devices_take_bytes = most,
                "MTU black hole: packets that the devices take vanish on the way between these two nodes, and nobody says so; \
                 smaller ones are sent until larger ones pass. Give the underlay's devices the MTU that the network has, \
                 or set `mtu`; `clustermesh-node status` shows what passes"
            );
        } else {
            info!(
                from,
                to, bytes, "packets of full size pass between these two nodes again"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::NODE_NARROW;
    use clustermesh_node_core::health::path_mtu::{ANSWER_WAIT_MS, BASE_BYTES};

    use super::*;
    use crate::fixture::{Fixture, PATH_BYTES};

    /// Largest packet that passes the path in these tests, bytes.
    const NARROW_BYTES: u16 = 1_400;

    fn prober(fixture: &Fixture) -> PathProber {
        PathProber {
            node: fixture.node.clone(),
            metrics: fixture.health.metrics.clone(),
            paths: Arc::default(),
            next_sequence: u16::MAX,
            waiting: HashMap::new(),
            clock: Stopwatch::start(),
            confirm_every_ms: 15_000,
        }
    }

    fn with_nodes(numbers: &[u8]) -> (Fixture, PathProber) {
        let fixture = Fixture::new("");
        for number in numbers {
            fixture.add_node(*number);
        }
        assert!(fixture.round());
        let mut prober = prober(&fixture);
        prober.refresh();
        (fixture, prober)
    }

    /// Registers a probe as sent, without sending it. Returns its sequence number and size.
    fn send(prober: &mut PathProber, node: &str, now_ms: u64) -> Option<(u16, u16)> {
        let name: Name = ("a".into(), node.into());
        let mut paths = prober.paths.lock();
        let path = paths.get_mut(&name)?;
        let bytes = path.mtu.poll(now_ms)?;
        let sequence = prober.next_sequence;
        prober.next_sequence = sequence.wrapping_add(1);
        prober.waiting.insert(sequence, name);
        path.sent.push(sequence);
        path.sent_bytes = bytes;
        Some((sequence, bytes))
    }

    fn narrow_bytes(fixture: &Fixture) -> Vec<u16> {
        let nodes = fixture.maps.nodes.entries().unwrap().into_iter();
        let narrow = nodes.filter(|(_, node)| node.flags & NODE_NARROW != 0);
        narrow.map(|(_, node)| node.path_mtu_bytes).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_black_hole_is_written_shown_and_counted_and_so_is_its_end() {
        let (fixture, mut prober) = with_nodes(&[2]);
        prober.publish();
        assert!(narrow_bytes(&fixture).is_empty());
        let labels = node_labels("a", "n2");
        let hole = |fixture: &Fixture| {
            let metrics = &fixture.health.metrics;
            metrics.path_black_hole.get_or_create(&labels).get()
        };
        let mut now_ms = 10_000;
        // Small probes are answered, large ones are not.
        for _ in 0..60 {
            if let Some((sequence, bytes)) = send(&mut prober, "n2", now_ms)
                && bytes <= NARROW_BYTES
            {
                prober.take(sequence);
            }
            prober.publish();
            now_ms += ANSWER_WAIT_MS;
        }
        let [found] = narrow_bytes(&fixture)[..] else {
            panic!("the kernel does not know it");
        };
        assert!((BASE_BYTES..=NARROW_BYTES).contains(&found), "{found}");
        assert_eq!(hole(&fixture), 1);
        let [shown] = &prober.paths.statuses()[..] else {
            panic!("one path");
        };
        assert!(shown.black_hole && shown.mtu_bytes == u32::from(found));
        // The path now passes larger packets. They are tried at ever longer intervals.
        for _ in 0..10_000 {
            if let Some((sequence, _)) = send(&mut prober, "n2", now_ms) {
                prober.take(sequence);
            }
            now_ms += ANSWER_WAIT_MS;
        }
        prober.publish();
        assert_eq!((narrow_bytes(&fixture), hole(&fixture)), (vec![], 0));
        assert_eq!(prober.paths.statuses()[0].mtu_bytes, u32::from(PATH_BYTES));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_answer_counts_once_and_for_its_own_path_only() {
        let (_fixture, mut prober) = with_nodes(&[2, 3]);
        let (first, _) = send(&mut prober, "n2", 10_000).unwrap();
        let answers = |prober: &PathProber| -> Vec<bool> {
            let paths = prober.paths.statuses();
            paths.iter().map(|path| path.answers).collect()
        };
        prober.take(first.wrapping_add(7));
        assert_eq!(answers(&prober), [false, false]);
        prober.take(first);
        assert_eq!(answers(&prober), [true, false]);
        assert!(prober.waiting.is_empty());
        prober.take(first);
        assert_eq!(answers(&prober), [true, false]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_goes_takes_its_probes_and_metrics_along() {
        let (fixture, mut prober) = with_nodes(&[2, 3]);
        send(&mut prober, "n2", 10_000).unwrap();
        send(&mut prober, "n3", 10_000).unwrap();
        prober.publish();
        fixture.remove_node(2);
        prober.refresh();
        let left: Vec<_> = prober.waiting.values().map(|(_, node)| &**node).collect();
        assert_eq!(left, ["n3"]);
        let paths = prober.paths.statuses();
        assert_eq!((paths.len(), &*paths[0].node), (1, "n3"));
        let metric = &fixture.health.metrics.path_mtu_bytes;
        assert!(metric.get(&node_labels("a", "n2")).is_none());
        assert!(metric.get(&node_labels("a", "n3")).is_some());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nobody_is_asked_without_a_session() {
        let (fixture, mut prober) = with_nodes(&[2]);
        let due = |prober: &PathProber| {
            prober
                .paths
                .lock()
                .values()
                .all(|p| p.mtu.due_ms() <= prober.clock.now_ms())
        };
        while !due(&prober) {
            tokio::time::sleep(TICK).await;
        }
        let echo = MeshEcho::closed();
        prober.send_due(&echo);
        assert!(due(&prober), "still to be asked");
        fixture.signals.connected.send_replace(true);
        prober.send_due(&echo);
        // The probe is due, but without a socket it cannot be sent, so no answer is awaited.
        assert!(!due(&prober) && prober.waiting.is_empty());
    }
}
