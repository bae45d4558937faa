//! The parts of the agent that its tasks share.

use std::sync::Arc;

use clustermesh_ebpf::Maps;

use crate::base::config::Config;
use crate::base::metrics::Metrics;
use crate::base::state::StateFiles;
use crate::contract::reconciler::Reconciler;
use crate::contract::signals::Signals;
use crate::kernel::settings::SettingsMap;

/// This node, as each of its tasks gets it. Clones share everything.
#[derive(Clone)]
pub struct Node {
    /// The configuration file's settings.
    pub config: Arc<Config>,
    /// State that outlives the process.
    pub files: Arc<StateFiles>,
    /// The kernel programs' maps.
    pub maps: Maps,
    /// The kernel programs' settings.
    pub settings: SettingsMap,
    /// The newest facts about this node.
    pub signals: Arc<Signals>,
    /// The model of all records. It makes the kernel follow them.
    pub reconciler: Arc<Reconciler>,
    /// Counters.
    pub metrics: Metrics,
}
