//! Flows as a feature of the agent.

use std::path::PathBuf;
use std::sync::Arc;

use clustermesh_api::v1::session_request::Message;
use clustermesh_client::Client;
use clustermesh_process::Drain;

use super::Flows;
use super::config::Hubble;
use super::hubble::{self, ExportMetrics, HISTORY_DIR, HubbleMetrics, Outside, Summary};
use crate::base::config::Config;
use crate::base::config::section::SectionReader;
use crate::contract::feature::Feature;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;

/// Flow records, and Hubble's API on them.
pub struct FlowsFeature {
    node: Node,
    client: Client,
    /// The records, for any listener.
    pub flows: Flows,
    /// Takes DNS answers, which name addresses outside the mesh; `None` while Hubble is off.
    pub outside: Option<Outside>,
    summary: Summary,
    metrics: ExportMetrics,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for FlowsFeature {
    const SECTION: Option<SectionReader> = Some(SectionReader::of::<Hubble>());

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let metrics = HubbleMetrics::register(setup.registry);
        // Without programs nobody writes flow records.
        let is_on =
            node.config.section::<Hubble>().enabled && node.signals.reduced.borrow().is_none();
        Ok(Self {
            client: setup.client.clone(),
            flows: Flows::new(node.maps.clone(), node.settings.clone()),
            outside: is_on.then(|| Outside::new(metrics)),
            summary: Summary::new(&node.config.cluster),
            metrics: ExportMetrics::register(setup.registry),
            node,
        })
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        vec![
            config.section::<Hubble>().socket(&config.run_dir),
            config.state_dir.join(HISTORY_DIR),
        ]
    }
}

impl Feature for FlowsFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let Some(outside) = self.outside.clone() else {
            return Ok(());
        };
        let server = hubble::Server::open(hubble::Handles {
            node: self.node.clone(),
            flows: self.flows.clone(),
            client: self.client.clone(),
            policy: self.node.features.get()?,
            metrics: self.metrics.clone(),
            outside,
            summary: self.summary.clone(),
            drain: drain.clone(),
        })?;
        drain.spawn("hubble", server.serve());
        Ok(())
    }

    fn take_statistics(&self) -> Option<Message> {
        self.summary.take().map(Message::ReportFlows)
    }
}
