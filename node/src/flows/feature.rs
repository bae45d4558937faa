//! Flows as a feature of the agent.

use std::path::PathBuf;
use std::sync::Arc;

use clustermesh_process::Drain;
use clustermesh_rpc::v1::session_request::Message;

use super::FlowsFeature;
use super::config::Hubble;
use super::hubble::{self, ExportMetrics, HISTORY_DIR, HubbleMetrics, Outside, Spans, Summary};
use super::ring::Flows;
use crate::base::config::Config;
use crate::base::config::section::SectionReader;
use crate::contract::feature::{Feature, Ports};
use crate::contract::lifecycle::{Lifecycle, Setup};

#[tonic::async_trait(?Send)]
impl Lifecycle for FlowsFeature {
    const SECTION: Option<SectionReader> = Some(SectionReader::of::<Hubble>());

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let settings = setup.node.config.section::<Hubble>();
        let metrics = HubbleMetrics::new(setup.registry, &node.config.cluster, &settings);
        // Without programs nobody writes flow records.
        let is_on = settings.enabled && node.signals.reduced.borrow().is_none();
        let exported = ExportMetrics::register(setup.registry);
        Ok(Self {
            client: setup.client.clone(),
            requests: Arc::default(),
            runtime: node.features.get()?,
            flows: Flows::new(node.maps.clone(), node.settings.clone(), node.pods.clone()),
            outside: is_on.then(|| Outside::new(metrics)),
            summary: Summary::new(&node.config.cluster),
            spans: Spans::new(exported.sent_spans.clone()),
            metrics: exported,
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
    fn ports(&self, ports: &mut Ports) {
        let hubble = self.node.config.section::<Hubble>();
        ports.flows = Some(hubble.port).filter(|port| hubble.enabled && *port != 0);
    }

    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        hubble::export_process_events(&self, drain)?;
        if self.outside.is_some() {
            drain.spawn_finite("flows-host", super::host::run(Arc::clone(&self)));
        }
        match self.outside.clone() {
            Some(outside) => hubble::start(&self, outside, drain),
            None if self.runtime.is_enabled() => hubble::start_without_flows(&self, drain),
            None => Ok(()),
        }
    }

    fn take_statistics(&self) -> Option<Message> {
        self.summary.take().map(Message::ReportFlows)
    }
}
