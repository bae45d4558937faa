//! The settings of the drivers.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// The cloud provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Provider {
    /// Amazon EC2.
    Aws,
    /// Google Compute Engine.
    Gcp,
    /// Azure Resource Manager.
    Azure,
}

/// How the cloud gets packets to a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Delivery {
    /// Addresses of a subnet, on the machine's interfaces: ENI prefixes, alias IP ranges, or secondary IP configurations.
    #[default]
    Interfaces,
    /// Addresses outside the subnets, by a route to the machine's primary interface.
    Routes,
}

/// The cloud and the part of it that the mesh may change. The proxy's URL may hold a password, so there is no `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// `aws`, `gcp` or `azure`.
    pub provider: Provider,
    /// `interfaces` or `routes`.
    #[serde(default)]
    pub delivery: Delivery,
    /// The mesh's address ranges, for pods and floating addresses. No address outside them is assigned, moved or removed.
    pub ranges: Vec<IpNetwork>,
    /// Subnets for pods: `subnet-ID`, `projects/P/regions/R/subnetworks/NAME`, or an Azure resource ID.
    #[serde(default)]
    pub subnets: Vec<String>,
    /// AWS and Azure with `routes`: the IDs of the route tables.
    #[serde(default)]
    pub route_tables: Vec<String>,
    /// AWS: the region. Empty: `AWS_REGION`.
    #[serde(default)]
    pub region: String,
    /// AWS: security groups of new ENIs. Empty: those of the instance's primary ENI.
    #[serde(default)]
    pub security_groups: Vec<String>,
    /// GCP: the project of the instances.
    #[serde(default)]
    pub project: String,
    /// Azure: the resource group of the machines and their NICs, as `/subscriptions/ID/resourceGroups/NAME`.
    #[serde(default)]
    pub resource_group: String,
    /// PEM file with the CAs of the provider's endpoints.
    #[serde(default = "system_authorities")]
    pub ca_file: PathBuf,
    /// The HTTP proxy for HTTPS endpoints; empty for none. Unset, it is `HTTPS_PROXY`.
    #[serde(default, skip_serializing)]
    pub https_proxy: Option<String>,
    /// The hosts that are dialled without it. Unset, they are `NO_PROXY` and loopback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_proxy: Option<String>,
    /// Replaces all of the provider's public endpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoints: Option<Endpoints>,
}

fn system_authorities() -> PathBuf {
    "/etc/ssl/certs/ca-certificates.crt".into()
}

/// Base URLs. One that is left out is never contacted: it does not fall back on the public one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Endpoints {
    /// EC2, Compute Engine or Resource Manager. HTTPS, unless the host is a loopback address.
    pub api: String,
    /// The STS of AWS or Google, or Microsoft Entra ID. HTTPS, unless the host is a loopback address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The instance metadata service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<String>,
    /// The EKS Pod Identity agent's full URL, in place of `AWS_CONTAINER_CREDENTIALS_FULL_URI`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_identity: Option<String>,
}

/// Environment variables, as data: this crate never reads the process's own. They hold secrets, so there is no `Debug`.
#[derive(Clone, Default)]
pub struct Environment(pub BTreeMap<String, String>);

impl Environment {
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let value = self.0.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }
}
