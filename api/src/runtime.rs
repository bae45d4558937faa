//! The contract between a node's agent and its `clustermesh-runtime`: entries of the feed, the report, and shared paths.

mod argument;
mod clients;
mod details;
mod encoded;
mod events;
mod fields;
mod redaction;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use crate::generated::process_events::*;
use crate::manifest::TracingPolicyManifest;
pub use clients::PACKETS_MAX;
pub use details::{ContainerDetails, DETAILS_ANNOTATION, PodDetails, command_digest};
pub use encoded::EncodedEvent;
pub use events::{Match, Parts};
pub use fields::{FieldFilters, UnknownField};
pub use redaction::Redaction;

/// The agent's feed, in the run directory.
pub const FEED_SOCKET: &str = "runtime-feed.sock";
/// The gRPC socket of `clustermesh-runtime`, in the run directory.
pub const API_SOCKET: &str = "tetragon.sock";
/// The policies of `tetra tracingpolicy add`, in the run directory.
pub const LOCAL_POLICIES_FILE: &str = "runtime-policies.json";
/// The number of the node's next event, in the run directory.
pub const NEXT_EVENT_FILE: &str = "runtime-next-event";
/// Directory of the pinned maps and links, in the BPF file system. Removing it detaches the eBPF programs.
pub const PINS_DIR: &str = "clustermesh-runtime";

/// An entry of the feed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// The names that events carry.
    Node {
        /// The node's cluster.
        cluster: String,
        /// The node.
        name: String,
        /// Expressions of [`Redaction`].
        #[serde(default)]
        redact: Vec<String>,
    },
    /// A pod of this node.
    Pod(Pod),
    /// A policy of the cluster.
    Policy(Box<TracingPolicyManifest>),
}

/// A pod, with the means to find its cgroup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pod {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Part of its cgroup's name. Empty if an earlier release attached the pod.
    pub uid: String,
    /// ID of its sandbox container, whose cgroup lies in the pod's.
    pub sandbox: String,
    /// Labels of its Workload.
    pub labels: BTreeMap<String, String>,
    /// It is the VM itself, with all its cgroups.
    #[serde(default)]
    pub is_machine: bool,
    /// The value of [`DETAILS_ANNOTATION`]; empty without one.
    #[serde(default)]
    pub details: String,
    /// By `runtime.failure_policy`, its containers wait for their policies. The agent sets it only in the feed.
    #[serde(default)]
    pub is_held_back: bool,
}

/// The state of `clustermesh-runtime`, which it sends after each change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Each pod by its key in the feed, with the reason if it is not traced or lacks a policy.
    pub pods: BTreeMap<String, Option<String>>,
    /// See `PolicyReport.tracing_policies` in `session.proto`.
    pub policies: BTreeMap<String, String>,
    /// Counters by the names of their outcomes. Each starts at zero with the eBPF maps or with the process.
    pub counters: BTreeMap<String, u64>,
    /// Counts of matches since the process started, by policy, the pod's namespace, and action.
    pub matches: Vec<([String; 3], u64)>,
}
