//! Announces this node to its network: addresses of Services by ARP and NDP, and routes through the BGP speaker.

mod bgp;
mod filter;
mod l2;
mod placement;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::limits::MAX_L2_GAPS;
use clustermesh_conditions::{Condition, node_state};
use clustermesh_node_core::announce::Vip;
use clustermesh_node_core::kernel::tables::frontend_key;
use clustermesh_node_core::srv6::Learnt;
use clustermesh_process::Drain;
use clustermesh_rpc::v1::{AgentStatusResponse, BgpRoute, BgpSession, Hello, ReportApplied};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::base::config::Config;
use crate::base::metrics::metrics;
use crate::contract::feature::Feature;
use crate::contract::findings::Findings;
use crate::contract::inputs::{Input, Topic};
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::contract::node::Node;
use crate::health::{HealthFeature, Liveness};
use crate::lb::LbFeature;

/// Pause after each reading of the records, so that further changes are handled together.
const REST: Duration = Duration::from_millis(100);

metrics! {
    /// Metrics of announcements.
    pub struct AnnounceMetrics in "clustermesh_node" {
        /// Addresses of Services for which this node answers ARP and NDP
        l2_addresses: Gauge,
        /// Addresses of Services that this node has won, and for which another host answers
        l2_conflicts: Gauge,
        /// BGP sessions of this node that are not established
        bgp_sessions_down: Gauge,
        /// Established BGP sessions with a problem, such as the prefix limit or BFD that is down; see `clustermesh bgp status`
        bgp_sessions_degraded: Gauge,
        /// Routes that this node has accepted from its BGP neighbors
        bgp_learnt_routes: Gauge,
    }
}

/// Announcements by ARP, NDP and BGP.
pub struct AnnounceFeature {
    node: Node,
    lb: Arc<LbFeature>,
    liveness: Liveness,
    l2: watch::Sender<l2::Status>,
    gaps: watch::Sender<placement::Gaps>,
    bgp: watch::Sender<bgp::Sessions>,
    sessions: watch::Sender<Vec<BgpSession>>,
    /// The learnt routes with SRv6 SIDs.
    pub sids: watch::Sender<Learnt>,
    metrics: AnnounceMetrics,
    findings: Findings,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for AnnounceFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        // The L2 task finds them again if the file is damaged.
        let gaps = node
            .files
            .read_or_default(l2::GAPS_FILE)
            .unwrap_or_default();
        Ok(Self {
            lb: node.features.get()?,
            liveness: node.features.get::<HealthFeature>()?.liveness.clone(),
            l2: watch::Sender::default(),
            gaps: watch::Sender::new(gaps),
            bgp: watch::Sender::default(),
            sessions: watch::Sender::default(),
            sids: watch::Sender::default(),
            metrics: AnnounceMetrics::register(setup.registry),
            findings: Findings::new(&node.inputs),
            node,
        })
    }

    async fn uninstall(host: &Uninstall<'_>) -> anyhow::Result<()> {
        bgp::uninstall(host).await?;
        l2::uninstall(host).await
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        vec![
            config.run_dir.join(clustermesh_api::bgp::SOCKET),
            config.state_dir.join(l2::ADDRESSES_FILE),
            config.state_dir.join(l2::GAPS_FILE),
        ]
    }
}

impl Feature for AnnounceFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        // A VM has no kube-proxy that could serve the addresses.
        if self.node.config.machine.is_some() && !self.node.config.kube_proxy_replacement {
            return Ok(());
        }
        drain.spawn(
            "l2",
            l2::run(self.clone(), self.changes("l2"), drain.clone()),
        );
        bgp::start(self, drain)
    }

    fn hello(&self, hello: &mut Hello) {
        let gaps = self.gaps.borrow();
        hello.unmatched_interfaces = gaps.patterns.iter().take(MAX_L2_GAPS).cloned().collect();
        let networks = gaps.networks.iter().take(MAX_L2_GAPS);
        hello.unlinked_networks = networks.map(ToString::to_string).collect();
    }

    fn report(&self, report: &mut ReportApplied) {
        report.bgp_sessions = self.sessions.borrow().clone();
        let l2 = self.l2.borrow();
        report.won_addresses = l2.won.clone();
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        found.extend(
            self.sessions
                .borrow()
                .iter()
                .filter_map(node_state::bgp_session),
        );
    }

    fn status(&self, status: &mut AgentStatusResponse) {
        status.bgp_sessions = self.sessions.borrow().clone();
        let l2 = self.l2.borrow();
        status.l2_addresses = l2.held.iter().map(ToString::to_string).collect();
    }
}

impl AnnounceFeature {
    /// The routes that this node announces by BGP, and those that it has learnt.
    #[must_use]
    pub fn bgp_routes(&self) -> Vec<BgpRoute> {
        self.bgp.borrow().routes()
    }

    fn changes(&self, task: &'static str) -> Changes {
        Changes {
            input: self.node.inputs.track(task, &[Topic::Announced]),
            synced: self.node.reconciler.synced.subscribe(),
            others: self
                .node
                .inputs
                .subscribe(&[Topic::Maps, Topic::Mesh, Topic::Nodes]),
            frontends: self.lb.written(),
            is_in_use: false,
            not_before: Instant::now(),
        }
    }

    /// Leaves out external IPs in the cluster's ranges of pods and Services. The model knows only the parts that are in use.
    fn outside_mesh(&self, mut vips: Vec<Vip>) -> Vec<Vip> {
        let facts = self.node.signals.facts.borrow();
        let ranges = facts
            .iter()
            .flat_map(|of| of.service_cidrs.iter().chain(&of.cluster_pod_cidrs));
        for range in ranges {
            vips.retain(|vip| vip.pool.is_some() || !range.contains(vip.address));
        }
        vips
    }

    /// Whether packets for the address reach a backend from this node.
    fn serves(&self, vip: &Vip) -> bool {
        if !self.node.config.kube_proxy_replacement {
            return vip.is_published;
        }
        let mut keys = vip
            .ports
            .iter()
            .map(|(protocol, port)| frontend_key(vip.address, *port, *protocol));
        keys.any(|key| matches!(self.node.maps.outside.get(&key), Ok(Some(_))))
    }
}

/// Everything that announcements depend on.
struct Changes {
    input: Input,
    synced: watch::Receiver<bool>,
    others: watch::Receiver<()>,
    frontends: watch::Receiver<bool>,
    /// While false, only pools, claims and neighbors wake the task.
    is_in_use: bool,
    not_before: Instant,
}

impl Changes {
    /// Waits for a change, once the kernel has the first complete records. It is cancel-safe.
    async fn changed(&mut self) {
        // The reconciler outlives the tasks.
        let _ = self.synced.wait_for(|is_synced| *is_synced).await;
        sleep_until(self.not_before).await;
        tokio::select! {
            () = self.input.changed() => {}
            Ok(()) = self.others.changed(), if self.is_in_use => {}
            Ok(()) = self.frontends.changed(), if self.is_in_use => {}
        }
        if self.is_in_use {
            self.not_before = Instant::now() + REST;
        }
    }
}
