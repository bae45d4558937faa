//! Settings of a Kubernetes Service beyond its pods: how clients are assigned to backends, and backends that are not
//! pods.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Protocol;

/// Whether a client keeps its backend for further connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum SessionAffinity {
    /// Each connection gets any backend.
    #[default]
    None,
    /// All connections from an address, or from a pod, get the same backend while it exists, until the timeout.
    #[serde(rename = "ClientIP")]
    ClientIp,
}

impl SessionAffinity {
    /// True for the default.
    #[must_use]
    pub const fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }
}

/// Settings of [`SessionAffinity::ClientIp`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SessionAffinityConfig {
    /// Named as in Kubernetes.
    #[serde(rename = "clientIP")]
    pub client_ip: ClientIpConfig,
}

/// See [`SessionAffinityConfig`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClientIpConfig {
    /// A client gets a backend anew after so long without a new connection.
    pub timeout_seconds: u32,
}

impl SessionAffinityConfig {
    /// The timeout of a service that names none, as in Kubernetes.
    pub const DEFAULT_SECONDS: u32 = 10_800;

    /// Returns the settings for a timeout; `None` for the default.
    #[must_use]
    pub fn of_seconds(timeout_seconds: u32) -> Option<Self> {
        let client_ip = ClientIpConfig { timeout_seconds };
        (timeout_seconds != Self::DEFAULT_SECONDS).then_some(Self { client_ip })
    }
}

/// Backends that clients on a node get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum TrafficPolicy {
    /// Those of all nodes.
    #[default]
    Cluster,
    /// Those of the same node; without one, connections fail.
    Local,
}

impl TrafficPolicy {
    /// True for the default.
    #[must_use]
    pub const fn is_cluster(&self) -> bool {
        matches!(self, Self::Cluster)
    }
}

/// Backends that are not workloads, all with the same ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceEndpoints {
    /// Their addresses.
    pub addresses: Vec<IpAddr>,
    /// Their ports, by the names of the service's ports.
    pub ports: Vec<EndpointPort>,
    /// They shut down and still serve. A client gets them only if it can have no other backend.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub terminating: bool,
    /// Their zone, for `trafficDistribution`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// A port of such backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EndpointPort {
    /// Name of the service's port.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Protocol; TCP when left out.
    #[serde(default)]
    pub protocol: Protocol,
    /// Number.
    pub port: u16,
}

/// One of those backends that other clusters may use. They reach it through this cluster's nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedHost {
    /// Its address.
    pub address: IpAddr,
    /// Its ports.
    pub ports: Vec<ExportedPort>,
    /// As [`ServiceEndpoints::terminating`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub terminating: bool,
}

/// A port of an exported host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExportedPort {
    /// Name of the service's port.
    pub name: String,
    /// Protocol.
    pub protocol: Protocol,
    /// Number at the host.
    pub port: u16,
    /// The port that leads there from each node's router address. It is unique in the cluster.
    pub router_port: u16,
}
