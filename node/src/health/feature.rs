//! Probes as a feature of the agent.

use std::path::PathBuf;
use std::sync::Arc;

use clustermesh_conditions::{Condition, node_state};
use clustermesh_process::Drain;
use clustermesh_rpc::v1::{AgentStatusResponse, Hello, ReportApplied};

use super::metrics::HealthMetrics;
use super::path_mtu::{self, Paths};
use super::reachability::{self, KNOWN_NODES_FILE, Liveness};
use super::{conntrack, ended_pods, focus, local_networks, readiness};
use crate::base::config::Config;
use crate::base::state::SHARED_NETWORKS_FILE;
use crate::contract::feature::Feature;
use crate::contract::findings::Findings;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;
use crate::endpoints::readiness::Prober;

/// Probes of pods and of other nodes.
pub struct HealthFeature {
    node: Node,
    prober: Arc<Prober>,
    findings: Findings,
    /// The nodes that are dead.
    pub liveness: Liveness,
    /// The MTU of the path to each node.
    pub paths: Arc<Paths>,
    pub(super) metrics: HealthMetrics,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for HealthFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        Ok(Self {
            node: setup.node.clone(),
            prober: Arc::clone(setup.prober),
            findings: Findings::new(&setup.node.inputs),
            liveness: Liveness::default(),
            paths: Arc::default(),
            metrics: HealthMetrics::register(setup.registry),
        })
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        vec![
            config.state_dir.join(KNOWN_NODES_FILE),
            config.state_dir.join(SHARED_NETWORKS_FILE),
        ]
    }
}

impl Feature for HealthFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let (node, metrics) = (&self.node, &self.metrics);
        drain.spawn(
            "readiness-targets",
            readiness::run(node.clone(), Arc::clone(&self.prober), drain.clone()),
        );
        drain.spawn(
            "host-conntrack",
            conntrack::run(self.findings.clone(), drain.clone()),
        );
        drain.spawn("ended-pods", ended_pods::run(node.clone(), drain.clone()));
        drain.spawn(
            "local-networks",
            local_networks::run(node.clone(), self.findings.clone(), drain.clone()),
        );
        if node.config.path_probe_seconds != 0 || node.config.node_probe_interval_ms != 0 {
            drain.spawn(
                "probe-focus",
                focus::run(node.clone(), self.liveness.clone(), drain.clone()),
            );
        }
        if node.config.path_probe_seconds != 0 {
            let paths = Arc::clone(&self.paths);
            drain.spawn(
                "path-mtu",
                path_mtu::run(
                    node.clone(),
                    paths,
                    self.liveness.chosen.subscribe(),
                    metrics.clone(),
                    drain.clone(),
                ),
            );
        }
        if node.config.node_probe_interval_ms != 0 {
            let liveness = self.liveness.clone();
            drain.spawn(
                "reachability",
                reachability::run(node.clone(), liveness, metrics.clone(), drain.clone()),
            );
        }
        Ok(())
    }

    fn hello(&self, hello: &mut Hello) {
        if let Some(now) = self.node.reconciler.snapshot()
            && let Some(facts) = now.local_facts()
        {
            hello.adjacent_peers = facts.adjacent_peers();
        }
    }

    fn report(&self, report: &mut ReportApplied) {
        let interval_ms = self.node.config.node_probe_interval_ms;
        report.reachability =
            reachability::report(interval_ms, &self.liveness, &self.node.reconciler);
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        found.extend_from_slice(&self.liveness.blocked.borrow());
        found.extend(node_state::losses(
            &self.node.config.cluster,
            &self.liveness.links.borrow(),
        ));
        found.extend(node_state::black_holes(
            &self.node.config.cluster,
            &self.paths.black_holes(),
        ));
    }

    fn status(&self, status: &mut AgentStatusResponse) {
        status.paths = self.paths.statuses();
    }
}
