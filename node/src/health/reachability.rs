//! Sends echo requests to the other nodes, through tunnel and WireGuard, and removes dead nodes' backends from
//! services.
//!
//! It works without a server, because a lost connection to the server says nothing about a backend. These requests do
//! not delay a change of WireGuard keys. This node answers the other nodes' requests without a session, too.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::limits::{MAX_DEAD_NODES_NAMED, MAX_SERVICES_NAMED};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::paths::PROBES_BLOCKED;
use clustermesh_node_core::health::focus::{Chosen, Need, WITNESSES_MAX};
use clustermesh_node_core::health::reachability::backends::BackendProbe;
use clustermesh_node_core::health::reachability::knocks::{TCP_PROBE_WAIT_MS, TcpProbe};
use clustermesh_node_core::health::reachability::rest::REST_MS;
use clustermesh_node_core::health::reachability::{DeadNodes, NodeName, Reachability, Silence};
use clustermesh_node_core::lb::nearest::Nearest;
use clustermesh_node_core::{Observation, Snapshot};
use clustermesh_process::clock::unix_ms;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, Stopwatch};
use clustermesh_rpc::v1::{self, DrillReport, LinkReport, ReachabilityReport};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use ipnetwork::IpNetwork;
use tokio::sync::watch;
use tokio::time::sleep_until;
use tracing::{info, warn};

use super::backends::{self, Backends};
use super::drill::Drills;
use super::metrics::HealthMetrics;
use crate::base::channels::send_if_new;
use crate::base::metrics::{label, node_labels};
use crate::base::ticks;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::contract::reconciler::Reconciler;
use crate::kernel::mesh_echo::{MeshEcho, leads_into_the_mesh};
use crate::kernel::sockets::half_open;

static OPEN: Step = Step::new(
    Purpose::KernelFeature,
    "cannot probe other nodes, so dead ones keep their backends",
);

/// Interval at which the list of nodes is read again, even without a notice of changes.
const REFRESH_EVERY: Duration = Duration::from_secs(2);
/// The same while all nodes rest.
const REFRESH_AT_REST_EVERY: Duration = Duration::from_millis(REST_MS);
/// Shortest time between two such readings after other changes, which may have made a node host a backend.
const REFRESH_PAUSE_MIN: Duration = Duration::from_millis(300);
/// These readings take at most one part in so many of a processor's time.
const REFRESH_SHARE: u32 = 50;
/// Shortest time between two writes of the state of nodes to disk.
const STORE_EVERY: Duration = Duration::from_secs(1);
const LARGE_MESH_STORE_EVERY: Duration = Duration::from_secs(30);
/// Shortest time between two reports of links in a large mesh, where the replicas exchange thousands of them.
const LARGE_MESH_LINKS_EVERY: Duration = Duration::from_secs(20);
/// Any port will do, because a living node refuses connections to all.
const DISCARD_PORT: u16 = 9;
/// Number of nodes that one log line names.
const NAMED_MAX: usize = 10;
/// Time without an answer after which a node counts as gone, so that connections to it need not wait. Unstable paths
/// recover sooner.
const GONE_AFTER_MS: u64 = 5_000;
/// Time limit for a node that was never heard to refuse a connection.
const TCP_PROBE_WAIT: Duration = Duration::from_millis(TCP_PROBE_WAIT_MS);

/// Nodes that have answered echo requests.
pub(super) const KNOWN_NODES_FILE: &str = "known-nodes.json";

/// The verdicts on other nodes. Clones share them.
#[derive(Clone, Default)]
pub struct Liveness {
    /// Nodes that no longer answer echo requests on the path of pods' packets.
    pub dead_nodes: watch::Sender<DeadNodes>,
    /// Those of them that have been silent for so long that nothing should wait for them.
    pub gone_nodes: watch::Sender<DeadNodes>,
    /// How long each of them has been silent. It lags by up to two seconds.
    pub silence: watch::Sender<Silence>,
    /// The findings of a running drill. Its dead nodes are not among those above.
    drill: watch::Sender<Option<DrillReport>>,
    /// Clusters that packets reach.
    pub(super) answering: watch::Sender<Vec<String>>,
    /// Round trip and loss to each cluster.
    pub(super) links: watch::Sender<Vec<LinkReport>>,
    /// A warning for each cluster with nodes that answer only by their backends.
    pub(super) blocked: watch::Sender<Vec<Condition>>,
    /// The nodes in use, and the witnesses.
    pub(super) chosen: watch::Sender<Arc<Chosen>>,
    /// See [`clustermesh_node_core::health::focus::Focus::is_fading`].
    pub is_use_fading: watch::Sender<bool>,
}

/// Probes until the drain.
pub async fn run(node: Node, liveness: Liveness, metrics: HealthMetrics, drain: Drain) {
    let interval_ms = node.config.node_probe_interval_ms;
    let echo = MeshEcho::open(|v6, error| {
        // A host without IPv6 has no such path to probe.
        if error.raw_os_error() != Some(nix::errno::Errno::EAFNOSUPPORT as i32) {
            OPEN.fail(format_args!("IPv{}: {error}", if v6 { 6 } else { 4 }));
        }
    });
    let known = node.files.read_or_default(KNOWN_NODES_FILE).unwrap_or_else(|error| {
        warn!(
            %error,
            "cannot read which nodes have answered before; a node that is silent from now on may not count as dead"
        );
        Vec::new()
    });
    let mut changes = node.inputs.subscribe(&[Topic::Nodes]);
    let mut applied = node.inputs.subscribe(&[Topic::Records]);
    let mut chosen = liveness.chosen.subscribe();
    // Each node has one at most.
    let mut tcp_probes = FuturesUnordered::new();
    // Each ends within a second, and the rate of requests has a limit.
    let mut handshakes = FuturesUnordered::new();
    let mut task = Task::new(
        Reachability::new(interval_ms, rand::random(), known),
        node,
        liveness,
        metrics,
    );
    let mut refreshes = ticks::every(REFRESH_EVERY);
    let (mut ask_at, mut is_stale, mut was_at_rest) = (Instant::now(), false, false);
    loop {
        let is_at_rest = task.is_at_rest();
        if std::mem::replace(&mut was_at_rest, is_at_rest) && !is_at_rest {
            refreshes.next_as_every(REFRESH_EVERY);
            ask_at = Instant::now();
        }
        tokio::select! {
            // Answers that have arrived are handled before timeouts.
            biased;
            () = drain.draining() => break,
            Some(sequence) = echo.answer() => task.core.answered(sequence, task.clock.now_ms()),
            Some((name, refused)) = tcp_probes.next() => task.core.knocked(&name, refused, task.clock.now_ms()),
            Some(accepted) = handshakes.next() => {
                if let Some(probe) = accepted {
                    task.core.accepted(&probe, task.clock.now_ms());
                }
            }
            () = sleep_until(ask_at.into()) => {
                let own = task.node.signals.own_pod_cidrs();
                let (knocks, to_backends) = task.ask(&echo, own);
                for probe in to_backends {
                    handshakes.push(backends::send(probe, own));
                }
                for knock in knocks {
                    tcp_probes.push(tcp_probe(knock, own));
                }
                let pause_ms = task.drills.poll().min(task.core.pause_ms(task.clock.now_ms()));
                let pause = Duration::from_millis(pause_ms);
                ask_at = Instant::now() + task.unstored.map_or(pause, |_| pause.min(STORE_EVERY));
            }
            Ok(()) = chosen.changed() => task.refresh(),
            Ok(()) = changes.changed(), if !task.is_large => task.refresh(),
            Ok(()) = applied.changed(), if !task.is_large && !is_stale => is_stale = true,
            () = sleep_until(task.refresh_from.into()), if is_stale => {
                is_stale = false;
                task.refresh();
            }
            () = refreshes.tick() => {
                task.refresh();
                task.publish_links();
                task.publish_blocked();
                if is_at_rest {
                    refreshes.next_as_every(REFRESH_AT_REST_EVERY);
                }
            }
        }
    }
    // The maps outlive the agent.
    task.drills.end("the agent stops");
    task.store();
}

/// Returns the report for the server; `None` if this node asks no other one. `interval_ms` says how often it does.
pub fn report(
    interval_ms: u64,
    liveness: &Liveness,
    reconciler: &Reconciler,
) -> Option<ReachabilityReport> {
    if interval_ms == 0 {
        return None;
    }
    let dead = liveness.dead_nodes.borrow().clone();
    let drill = liveness.drill.borrow().clone();
    let answering = liveness.answering.borrow().clone();
    let links = liveness.links.borrow().clone();
    if dead.is_empty() {
        return Some(ReachabilityReport {
            answering,
            drill,
            links,
            ..ReachabilityReport::default()
        });
    }
    let model = reconciler.snapshot();
    let mut by_cluster: BTreeMap<&str, v1::DeadNodes> = BTreeMap::new();
    // The server waits for the names of suspects, so other dead nodes must not crowd them out.
    let mut ordered = Vec::from_iter(dead.iter());
    ordered.sort_by_cached_key(|(cluster, node)| {
        !model
            .as_ref()
            .is_some_and(|now| now.is_suspect(cluster, node))
    });
    for (place, (cluster, node)) in ordered.into_iter().enumerate() {
        let of = by_cluster.entry(cluster).or_default();
        of.dead_total += 1;
        if place < MAX_DEAD_NODES_NAMED {
            of.nodes.push(node.to_owned());
        }
    }
    let complete = |(cluster, of): (&str, v1::DeadNodes)| {
        let known = model.as_ref().map_or(0, |m| m.other_nodes_of(cluster));
        let nodes_total = u32::try_from(known).unwrap_or(u32::MAX).max(of.dead_total);
        // A large mesh judges a cluster by its witnesses.
        let is_lost = model.as_ref().is_some_and(|now| now.is_large_mesh())
            && dead.count(cluster) >= WITNESSES_MAX
            && !answering.iter().any(|of| of == cluster);
        v1::DeadNodes {
            cluster: cluster.to_owned(),
            nodes_total,
            dead_total: if is_lost { nodes_total } else { of.dead_total },
            ..of
        }
    };
    let services = model.as_ref().map(|model| {
        let services = model.services_on_dead_nodes().take(MAX_SERVICES_NAMED);
        services.map(ToString::to_string).collect()
    });
    Some(ReachabilityReport {
        dead: by_cluster.into_iter().map(complete).collect(),
        services_without_others: services.unwrap_or_default(),
        drill,
        answering,
        links,
    })
}

struct Task {
    node: Node,
    liveness: Liveness,
    metrics: HealthMetrics,
    core: Reachability,
    backends: Backends,
    drills: Drills,
    nearest: Nearest,
    is_large: bool,
    /// The nodes that the last run found dead, until they are targets again.
    were_dead: Vec<NodeName>,
    clock: Stopwatch,
    /// Time since which there is a change that is not stored.
    unstored: Option<Instant>,
    /// From then on, any change makes it read the nodes again.
    refresh_from: Instant,
    links_from: Instant,
}

impl Task {
    fn new(core: Reachability, node: Node, liveness: Liveness, metrics: HealthMetrics) -> Self {
        let clock = Stopwatch::start();
        let (report, active) = (liveness.drill.clone(), metrics.drill_active.clone());
        Self {
            were_dead: core
                .known()
                .into_iter()
                .filter(|of| of.is_dead)
                .map(|of| of.name)
                .collect(),
            drills: Drills::new(node.clone(), report, active, clock),
            core,
            node,
            liveness,
            metrics,
            clock,
            backends: Backends::default(),
            unstored: None,
            is_large: false,
            nearest: Nearest::default(),
            refresh_from: Instant::now(),
            links_from: Instant::now(),
        }
    }

    fn is_at_rest(&self) -> bool {
        self.core.is_at_rest() && self.liveness.drill.borrow().is_none()
    }

    /// Reads the present nodes.
    fn refresh(&mut self) {
        let begun = Instant::now();
        self.read_nodes();
        let pause = (begun.elapsed() * REFRESH_SHARE).clamp(REFRESH_PAUSE_MIN, REFRESH_EVERY);
        self.refresh_from = Instant::now() + pause;
    }

    fn read_nodes(&mut self) {
        let Some(now) = self.node.reconciler.read(Snapshot::clone) else {
            return;
        };
        self.drills.refresh(&self.core, &now);
        let now_ms = self.clock.now_ms();
        self.core.set_unix_time(unix_ms(), now_ms);
        self.is_large = now.is_large_mesh();
        let were_dead = std::mem::take(&mut self.were_dead);
        let chosen = Arc::clone(&self.liveness.chosen.borrow());
        if self.is_large {
            let mut chosen = Chosen::clone(&chosen);
            // The choice may be older than a death, and a node that is no target returns to its services.
            for name in self
                .core
                .dead()
                .iter()
                .map(|(cluster, node)| NodeName::new(cluster, node))
                .chain(were_dead)
            {
                chosen.entry(name).or_default();
            }
            self.core.set_targets(
                chosen
                    .iter()
                    .filter_map(|(name, need)| now.target_named(name, *need == Need::Urgent)),
                now_ms,
            );
        } else {
            self.core.set_targets(now.reachability_targets(), now_ms);
        }
        let is_used = |name: &NodeName| chosen.get(name).is_some_and(|need| *need > Need::Witness);
        self.core.set_use(is_used, now_ms);
        self.core.set_large(self.is_large, now_ms);
        self.core
            .keep_backends(|name, backend| self.backends.of(&self.node, name).contains(&backend));
        self.publish();
        let gone = self.core.gone(GONE_AFTER_MS, now_ms);
        send_if_new(&self.liveness.gone_nodes, gone);
        let silence = self.core.silence(now_ms);
        // A node that flaps answers and stays dead. Its stored silence is then too long.
        if silence
            .values()
            .any(|seconds| *seconds <= REFRESH_EVERY.as_secs())
        {
            self.unstored.get_or_insert_with(Instant::now);
        }
        send_if_new(&self.liveness.silence, silence);
        self.order_clusters(now_ms);
    }

    fn publish_links(&mut self) {
        if self.is_large && Instant::now() < self.links_from {
            return;
        }
        let reported = self.liveness.links.borrow().clone();
        let links = self.core.links(&reported, self.clock.now_ms());
        if links != reported {
            self.links_from = Instant::now() + LARGE_MESH_LINKS_EVERY;
            self.liveness.links.send_replace(links);
            self.node.inputs.report_again();
        }
    }

    fn publish_blocked(&self) {
        let mut found = Vec::new();
        for nodes in self.core.blocked().chunk_by(|a, b| a.cluster == b.cluster) {
            let peer = nodes
                .first()
                .filter(|name| *name.cluster != *self.node.config.cluster);
            let object = peer.map(|name| format!("peer {}", name.cluster));
            let nodes = Vec::from_iter(nodes.iter().map(|name| (&*name.cluster, &*name.node)));
            let cause = format!(
                "probes to {} get no answer, although backends there accept connections",
                names(&nodes)
            );
            found.push(PROBES_BLOCKED.raise(object.unwrap_or_default(), cause));
        }
        if self.liveness.blocked.send_replace(found.clone()) != found {
            self.node.inputs.report_again();
        }
    }

    /// Makes services that prefer the nearest cluster follow the round trips.
    fn order_clusters(&mut self, now_ms: u64) {
        let (measured, metric) = (
            self.core.round_trips(),
            &self.metrics.cluster_round_trip_seconds,
        );
        self.node.signals.round_trips.send_replace(measured.clone());
        for cluster in self
            .nearest
            .order()
            .iter()
            .filter(|of| !measured.contains_key(*of))
        {
            metric.remove(&label("cluster", cluster));
        }
        for (cluster, ms) in &measured {
            let seconds = Duration::from_millis(*ms).as_secs_f64();
            metric
                .get_or_create(&label("cluster", cluster))
                .set(seconds);
        }
        self.nearest.update(&measured, now_ms);
        let order = self.nearest.order();
        self.node.reconciler.observe(Observation::Nearest(order));
    }

    /// Sends the due echo requests, and returns the due TCP probes.
    fn ask(
        &mut self,
        echo: &MeshEcho,
        own: [Option<IpNetwork>; 2],
    ) -> (Vec<TcpProbe>, Vec<BackendProbe>) {
        let now_ms = self.clock.now_ms();
        let requests = self.core.poll(now_ms);
        for probe in &requests {
            echo.ask(probe.address, probe.sequence, own);
        }
        if let Some(active) = self.core.take_active() {
            send_if_new(&self.node.signals.active_nodes, Some(active));
        }
        let due = self.core.take_tcp_probes(now_ms);
        let store_every = if self.is_large {
            LARGE_MESH_STORE_EVERY
        } else {
            STORE_EVERY
        };
        if self.core.take_news() {
            self.unstored.get_or_insert_with(Instant::now);
            self.publish();
        }
        if self
            .unstored
            .is_some_and(|since| since.elapsed() >= store_every)
        {
            self.store();
        }
        let backend_of = |name: &NodeName, place: usize| {
            let backends = self.backends.of(&self.node, name);
            backends.get(place.checked_rem(backends.len())?).copied()
        };
        (due, self.core.backend_probes(&requests, backend_of, now_ms))
    }

    /// Makes services follow the findings, and logs those that an operator must know.
    fn publish(&self) {
        let dead = self.core.dead();
        self.node
            .reconciler
            .observe(Observation::DeadNodes(dead.clone()));
        self.node
            .reconciler
            .observe(Observation::ProbeTime(self.clock.now_ms()));
        let answering = self.core.answering();
        if self.liveness.answering.send_replace(answering.clone()) != answering {
            self.node.inputs.report_again();
        }
        let before = self.liveness.dead_nodes.borrow().clone();
        if dead == before {
            return;
        }
        self.log_changes(&before, &dead);
        self.liveness.dead_nodes.send_replace(dead);
        // This makes the session send its report.
        self.node.inputs.report_again();
    }

    fn log_changes(&self, before: &DeadNodes, dead: &DeadNodes) {
        let metric = &self.metrics.dead_nodes;
        let new: Vec<_> = dead
            .iter()
            .filter(|(c, n)| !before.contains(c, n))
            .collect();
        let back: Vec<_> = before
            .iter()
            .filter(|(c, n)| !dead.contains(c, n))
            .collect();
        for (cluster, node) in &new {
            metric.get_or_create(&node_labels(cluster, node)).set(1);
        }
        for (cluster, node) in &back {
            metric.remove(&node_labels(cluster, node));
        }
        if !new.is_empty() {
            warn!(
                nodes = names(&new),
                "nodes do not answer; new connections go to other backends; \
                 check these machines and the network between them and this one"
            );
        }
        let (back, removed): (Vec<_>, Vec<_>) = back.into_iter().partition(|&(cluster, node)| {
            self.core.has_target(&NodeName {
                cluster: cluster.into(),
                node: node.into(),
            })
        });
        if !removed.is_empty() {
            info!(
                nodes = names(&removed),
                "dead nodes have no record any more, and are no longer probed"
            );
        }
        if !back.is_empty() {
            info!(nodes = names(&back), "nodes answer again");
        }
    }

    fn store(&mut self) {
        if self.unstored.take().is_some() {
            self.node
                .files
                .write_behind(KNOWN_NODES_FILE, self.core.known());
        }
    }
}

/// Tries a connection that a living node of ours refuses. Returns the node, and whether it has refused.
async fn tcp_probe(knock: TcpProbe, own: [Option<IpNetwork>; 2]) -> (NodeName, Option<bool>) {
    let refused = if leads_into_the_mesh(knock.address, own) {
        let connection = half_open(SocketAddr::new(knock.address, DISCARD_PORT));
        // Any answer shows that the node lives. Without a key or a route, pods' connections would fail like this one.
        Some(
            match tokio::time::timeout(TCP_PROBE_WAIT, connection).await {
                Ok(Ok(())) => true,
                Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
                Err(_) => false,
            },
        )
    } else {
        None
    };
    (knock.name, refused)
}

fn names(nodes: &[(&str, &str)]) -> String {
    let named = nodes.iter().take(NAMED_MAX);
    let mut text: Vec<String> = named.map(|(c, n)| format!("{c}/{n}")).collect();
    if nodes.len() > NAMED_MAX {
        text.push(format!("{} more", nodes.len() - NAMED_MAX));
    }
    text.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;

    fn task(fixture: &Fixture) -> Task {
        let known = fixture.files.read_or_default(KNOWN_NODES_FILE).unwrap();
        Task::new(
            Reachability::new(300, 7, known),
            fixture.node.clone(),
            fixture.health.liveness.clone(),
            fixture.health.metrics.clone(),
        )
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_node_is_reported_counted_and_known_to_the_next_run() {
        let fixture = Fixture::new("");
        fixture.add_node(2);
        fixture.add_node(3);
        assert!(fixture.round());
        let mut task = task(&fixture);
        task.refresh();
        // Node 3 answers. Node 2 has answered only once.
        let mut now_ms = 1_000;
        let n2 = "10.1.2.2".parse::<std::net::IpAddr>().unwrap();
        while task.core.dead().is_empty() {
            for probe in task.core.poll(now_ms) {
                if probe.address != n2 || now_ms == 1_000 {
                    task.core.answered(probe.sequence, now_ms);
                }
            }
            now_ms += 50;
            assert!(now_ms < 60_000);
        }
        task.publish();
        let dead = fixture.health.liveness.dead_nodes.borrow().clone();
        assert_eq!(dead.iter().collect::<Vec<_>>(), [("a", "n2")]);
        let told = |interval_ms| report(interval_ms, &fixture.health.liveness, &fixture.reconciler);
        assert_eq!(told(0), None);
        let told = told(300).unwrap();
        let [of] = &told.dead[..] else {
            panic!("{told:?}");
        };
        assert_eq!((of.dead_total, of.nodes_total), (1, 2));
        assert_eq!(of.nodes, ["n2"]);
        let metric = &fixture.health.metrics.dead_nodes;
        assert!(metric.get(&node_labels("a", "n2")).is_some());
        task.unstored = Some(Instant::now());
        task.store();
        fixture.files.flush();
        let mut next = self::task(&fixture);
        next.refresh();
        assert!(next.core.dead().contains("a", "n2"));
        fixture.remove_node(2);
        task.refresh();
        assert!(fixture.health.liveness.dead_nodes.borrow().is_empty());
        assert!(metric.get(&node_labels("a", "n2")).is_none());
    }

    #[test]
    fn a_log_line_names_a_few_nodes() {
        let nodes = [("a", "n1"); NAMED_MAX + 2];
        assert!(names(&nodes).ends_with("a/n1, 2 more"));
        assert_eq!(names(&nodes[..2]), "a/n1, a/n1");
    }
}
