//! The facts in process events that only Kubernetes knows.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Annotation of a Workload with its [`PodDetails`] as JSON.
pub const DETAILS_ANNOTATION: &str = "clustermesh.io/pod-details";

/// A pod's owner and containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodDetails {
    /// Kind and name of its Deployment, CronJob or other controller; otherwise of the pod itself.
    pub owner: Option<(String, String)>,
    /// By name.
    pub containers: BTreeMap<String, ContainerDetails>,
}

/// One container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerDetails {
    /// Empty until kubelet has reported it.
    pub image_id: String,
    /// The [`command_digest`] of each exec probe. The commands themselves can be long, or hold passwords.
    pub probes: Vec<u32>,
}

/// Hashes a command (FNV-1a), without the directory of its program.
pub fn command_digest<'a>(mut words: impl Iterator<Item = &'a [u8]>) -> u32 {
    let program = words
        .next()
        .and_then(|path| path.rsplit(|byte| *byte == b'/').next());
    let bytes = program
        .into_iter()
        .chain(words)
        .flat_map(|word| word.iter().copied().chain([0]));
    bytes.fold(0x811c_9dc5, |hash: u32, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}
