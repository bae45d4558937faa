//! How the backends of a service are checked.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Kinds of checks.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
pub enum CheckType {
    /// Opens a connection.
    #[serde(rename = "TCP")]
    Tcp,
    /// Requests a path and checks the status.
    #[serde(rename = "HTTP")]
    Http,
    /// Asks the standard health service of gRPC.
    #[serde(rename = "GRPC")]
    Grpc,
    /// A kind of a newer release. Manifests with it are refused; stored records with it can be read.
    #[default]
    #[serde(other)]
    #[schemars(skip)]
    Unknown,
}

/// A check that each backend of a service has to pass. The agent on the backend's node runs it.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub struct ServiceCheck {
    /// Kind of the check; `GRPC` uses gRPC's standard health service.
    #[serde(rename = "type")]
    pub check_type: CheckType,
    /// Port of the workload, which need not be one of the service; left out: that of the service's first TCP port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// HTTP: path to request; `/` when left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// HTTP: statuses that pass; 200 to 399 when left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub status: Vec<u16>,
    /// gRPC: the service that is asked about; the whole server when left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Time between two checks, 1 to 3600; the agent's `probe_interval_ms` when left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_seconds: Option<u32>,
    /// Longest time to wait for an answer, 1 to 60; 1 when left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
}
