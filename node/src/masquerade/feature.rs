//! Masquerading as a feature of the agent.

use std::sync::Arc;

use clustermesh_process::Drain;
use prometheus_client::metrics::gauge::Gauge;

use crate::base::metrics::metrics;
use crate::contract::feature::Feature;
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::contract::node::Node;
use crate::egress::EgressFeature;
use crate::netlink;

metrics! {
    /// Metrics of masquerading.
    pub struct MasqueradeMetrics in "clustermesh_node" {
        /// 1 while masquerade rules cannot be installed and pods may not reach outside networks; see the log
        masquerade_fault: Gauge,
    }
}

/// SNAT of pods' packets to the node's address.
pub struct MasqueradeFeature {
    pub(super) node: Node,
    pub(super) egress: Arc<EgressFeature>,
    pub(super) metrics: MasqueradeMetrics,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for MasqueradeFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        Ok(Self {
            node: setup.node.clone(),
            egress: setup.node.features.get()?,
            metrics: MasqueradeMetrics::register(setup.registry),
        })
    }

    async fn uninstall(_: &Uninstall<'_>) -> anyhow::Result<()> {
        Ok(netlink::delete_table(super::TABLE).await?)
    }
}

impl Feature for MasqueradeFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        drain.spawn("masquerade", super::run(self, drain.clone()));
        Ok(())
    }
}
