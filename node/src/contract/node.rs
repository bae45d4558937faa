//! The parts of the agent that its tasks share.

use std::sync::Arc;

use clustermesh_ebpf::Maps;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use super::feature::Features;
use super::inputs::Inputs;
use crate::base::config::Config;
use crate::base::metrics::Metrics;
use crate::base::state::{StateFiles, StoredEndpoint};
use crate::contract::findings::Findings;
use crate::contract::reconciler::Reconciler;
use crate::contract::signals::Signals;
use crate::kernel::host::Underlay;
use crate::kernel::settings::SettingsMap;

/// This node, as each of its tasks gets it. Clones share everything.
#[derive(Clone)]
pub struct Node {
    /// The configuration file's settings.
    pub config: Arc<Config>,
    /// State that outlives the process.
    pub files: Arc<StateFiles>,
    /// The eBPF programs' maps.
    pub maps: Maps,
    /// The eBPF programs' settings.
    pub settings: SettingsMap,
    /// The newest facts about this node.
    pub signals: Arc<Signals>,
    /// Takes observations for the model, and has its snapshots.
    pub reconciler: Arc<Reconciler>,
    /// Subscriptions to the records.
    pub inputs: Inputs,
    /// The pods of this node.
    pub pods: watch::Receiver<Arc<Vec<StoredEndpoint>>>,
    /// The features.
    pub features: Features,
    /// The conditions that the main loop and the tasks of `control` have found. Each feature keeps its own.
    pub findings: Findings,
    /// Metrics that belong to no feature.
    pub metrics: Metrics,
}

impl Node {
    /// Creates a node without features and without a model.
    pub fn new(
        config: Arc<Config>,
        files: Arc<StateFiles>,
        maps: Maps,
        underlay: Underlay,
        pods: watch::Receiver<Arc<Vec<StoredEndpoint>>>,
        registry: &mut Registry,
    ) -> Self {
        let (metrics, features) = (Metrics::register(registry), Features::default());
        let inputs = Inputs::new(metrics.applied_revision.clone());
        let reconciler = Reconciler::new(
            maps.clone(),
            metrics.clone(),
            features.clone(),
            inputs.clone(),
        );
        Self {
            config,
            files,
            settings: SettingsMap::new(maps.clone()),
            maps,
            signals: Arc::new(Signals::new(underlay)),
            reconciler: Arc::new(reconciler),
            findings: Findings::new(&inputs),
            inputs,
            pods,
            features,
            metrics,
        }
    }

    /// Returns whether chaining keeps the proxy from this node's pods.
    #[must_use]
    pub fn excludes_proxy(&self) -> bool {
        self.config.chaining.enabled && !clustermesh_ebpf::Features::can_proxy_chained_pods()
    }
}
