//! Load balancing as a feature of the agent.

use std::sync::Arc;

use clustermesh_api::v1::AgentStatusResponse;
use clustermesh_ebpf::abi::CONFIG_BALANCE;
use clustermesh_node_core::endpoints::cni::{CniError, code};
use clustermesh_process::Drain;
use tokio::sync::watch;

use super::metrics::LbMetrics;
use super::{external, outliers, udp_sockets};
use crate::contract::feature::{Admission, Feature};
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;
use crate::endpoints::Endpoints;
use crate::health::{HealthFeature, Liveness};

/// Number of refusing backends that the status names.
const REFUSING_NAMED_MAX: usize = 10;

/// The kube-proxy replacement, outlier detection, and the end of stale UDP sockets.
pub struct LbFeature {
    node: Node,
    endpoints: Arc<Endpoints>,
    liveness: Liveness,
    is_filled: watch::Sender<bool>,
    pub(super) metrics: LbMetrics,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for LbFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let replaces_kube_proxy = node.config.kube_proxy_replacement;
        node.settings
            .set_flag(CONFIG_BALANCE, replaces_kube_proxy)?;
        Ok(Self {
            endpoints: Arc::clone(setup.endpoints),
            liveness: node.features.get::<HealthFeature>()?.liveness.clone(),
            is_filled: watch::Sender::new(!replaces_kube_proxy),
            metrics: LbMetrics::register(setup.registry),
            node,
        })
    }
}

#[tonic::async_trait]
impl Feature for LbFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let (node, metrics) = (&self.node, &self.metrics);
        drain.spawn(
            "lb-outliers",
            outliers::run(node.clone(), metrics.clone(), drain.clone()),
        );
        let (endpoints, liveness) = (Arc::clone(&self.endpoints), self.liveness.clone());
        drain.spawn_finite(
            "lb-udp-sockets",
            udp_sockets::run(
                node.clone(),
                endpoints,
                liveness,
                metrics.clone(),
                drain.clone(),
            ),
        );
        if node.config.kube_proxy_replacement {
            let input = node.inputs.track("lb", &[Topic::Services, Topic::Maps]);
            drain.spawn(
                "lb",
                external::run(node.clone(), input, self.is_filled.clone(), drain.clone()),
            );
        } else {
            drain.spawn_finite("lb", external::clear(node.clone()));
        }
        Ok(())
    }

    /// Without the entries of NodePorts, the new programs would let the host reset their connections.
    async fn wait_filled(&self) {
        let _ = self.is_filled.subscribe().wait_for(|is| *is).await;
    }

    async fn admit<'a>(&'a self, pod: &mut Admission<'a>) -> Result<(), CniError> {
        if pod.host_ports.is_empty() || self.node.config.kube_proxy_replacement {
            return Ok(());
        }
        Err(CniError::new(
            code::INVALID_CONFIG,
            "this agent opens no ports of the host",
            "set kube_proxy_replacement, or give the capability portMappings to the plugin portmap instead",
        ))
    }

    fn status(&self, status: &mut AgentStatusResponse) {
        let model = self.node.reconciler.model();
        let refusing = model.iter().flat_map(|model| model.refusing());
        for backend in refusing.take(REFUSING_NAMED_MAX) {
            status.warnings.push(format!(
                "{backend} refuses connections although it is reported as ready; new ones go to other backends. \
                 Check its program, and the agent and server that report it"
            ));
        }
    }
}
