//! Cloud addresses: the controller has the cloud deliver each node's pod CIDR, and moves floating addresses.
//!
//! [`world`] condenses Nodes and records, and [`plan`] decides; both are pure. [`run`] calls the cloud and the store.
//! Every call is idempotent and the cloud's listing is the truth, so a controller may die between any two steps.

pub mod plan;
mod retries;
pub mod run;
pub mod world;

use anyhow::{Context as _, Result, ensure};
use clustermesh_cloud::{Cloud, Delivery, Endpoints, Environment, Provider, Settings, overlaps};
use ipnetwork::IpNetwork;
use serde::Deserialize;

const SYSTEM_CA_FILE: &str = "/etc/ssl/certs/ca-certificates.crt";
/// The chart mounts `cloud.caConfigMap` here.
const MOUNTED_CA_FILE: &str = "/etc/clustermesh/cloud/ca.crt";
/// The environment variable with the chart's value `server.config`.
const SERVER_CONFIG: &str = "SERVER_CONFIG";

/// Arguments of `controller` about the cloud.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct CloudArgs {
    /// Give pods addresses of a cloud's network. The chart's value `cloud`, as JSON
    #[arg(long, value_name = "JSON", env = "CLOUD", requires = "cloud_pod_cidr")]
    pub cloud: Option<String>,
    /// Range of the cluster's pods in that network
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub cloud_pod_cidr: Vec<IpNetwork>,
}

/// The chart's value `cloud`, without the keys that only the chart reads.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Values {
    provider: Provider,
    #[serde(default)]
    delivery: Delivery,
    node_mask_size: Option<u8>,
    #[serde(default)]
    subnets: Vec<String>,
    #[serde(default)]
    route_tables: Vec<String>,
    #[serde(default, rename = "floatingCIDRs")]
    floating_cidrs: Vec<IpNetwork>,
    #[serde(default)]
    region: String,
    #[serde(default)]
    security_groups: Vec<String>,
    #[serde(default)]
    project: String,
    #[serde(default)]
    resource_group: String,
    #[serde(default)]
    endpoints: Urls,
    #[serde(default)]
    ca_config_map: String,
}

/// The keys of `server.config` that the controller follows too, so that a cluster names its proxy once. `HTTPS_PROXY` in the
/// controller's pod would also redirect its calls to Kubernetes.
#[derive(Deserialize)]
struct ProxyKeys {
    https_proxy: Option<String>,
    no_proxy: Option<String>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Urls {
    api: Option<String>,
    token: Option<String>,
    metadata: Option<String>,
    pod_identity: Option<String>,
}

impl CloudArgs {
    /// Checks the settings, without a call to the cloud. `None`: the cluster has no cloud addresses.
    ///
    /// # Errors
    /// The settings cannot work; the error names the chart's value.
    pub fn open(
        &self,
        cluster: &str,
        environment: Environment,
    ) -> Result<Option<(Cloud, plan::Ranges)>> {
        let Some(json) = &self.cloud else {
            return Ok(None);
        };
        let values: Values = serde_json::from_str(json).context("the chart's value `cloud`")?;
        let [pods @ IpNetwork::V4(_)] = self.cloud_pod_cidr[..] else {
            anyhow::bail!("cloud addresses are IPv4 only: set cluster.podCIDR to one IPv4 range");
        };
        for range in &values.floating_cidrs {
            ensure!(
                !overlaps(*range, &[pods]),
                "cloud.floatingCIDRs has {range}, which overlaps cluster.podCIDR; choose other addresses"
            );
        }
        let by_interfaces = values.delivery == Delivery::Interfaces;
        ensure!(
            !(values.provider == Provider::Aws && by_interfaces && values.subnets.is_empty()),
            "cloud.subnets is empty: name a subnet within cluster.podCIDR for each zone"
        );
        ensure!(
            !(values.provider == Provider::Azure
                && by_interfaces
                && values.node_mask_size.is_some_and(|bits| bits < 25)),
            "a NIC of Azure takes at most a /25: raise cloud.nodeMaskSize, or set cloud.delivery=routes"
        );
        ensure!(
            values.security_groups.is_empty()
                || (values.provider == Provider::Aws && by_interfaces),
            "cloud.securityGroups is only for ENIs; remove it"
        );
        let urls = values.endpoints;
        ensure!(
            urls.api.is_some() || urls == Urls::default(),
            "cloud.endpoints replaces all public endpoints, so it needs `api`"
        );
        let ranges = plan::Ranges {
            pods,
            floating: values.floating_cidrs.clone(),
            has_subnets: by_interfaces && !values.subnets.is_empty(),
            has_reserved_ends: values.provider != Provider::Gcp,
        };
        let server_config = environment.0.get(SERVER_CONFIG).map_or("", String::as_str);
        // The parser's error quotes the line, which may hold the proxy's password.
        let proxy: ProxyKeys = toml::from_str(server_config).ok().context(
            "the chart's value server.config is not TOML, or its https_proxy or no_proxy is no string",
        )?;
        let ca_file = match values.ca_config_map.as_str() {
            "" => SYSTEM_CA_FILE,
            _ => MOUNTED_CA_FILE,
        };
        let settings = Settings {
            provider: values.provider,
            delivery: values.delivery,
            ranges: [vec![pods], values.floating_cidrs].concat(),
            subnets: values.subnets,
            route_tables: values.route_tables,
            region: values.region,
            security_groups: values.security_groups,
            project: values.project,
            resource_group: values.resource_group,
            ca_file: ca_file.into(),
            https_proxy: proxy.https_proxy,
            no_proxy: proxy.no_proxy,
            endpoints: urls.api.map(|api| Endpoints {
                api,
                token: urls.token,
                metadata: urls.metadata,
                pod_identity: urls.pod_identity,
            }),
        };
        let cloud =
            Cloud::new(settings, cluster, environment).context("the chart's value `cloud`")?;
        Ok(Some((cloud, ranges)))
    }
}

/// Refuses a value `cloud` with which the controller would not start in any environment. It calls nothing.
pub(crate) fn check(json: &str, cluster: &str, pod_cidrs: Vec<IpNetwork>) -> Result<()> {
    // A Secret or a webhook may give the controller's pod a region, and credentials that need no metadata service.
    let environment = Environment([("AWS_REGION".to_owned(), "any".to_owned())].into());
    let mut values: serde_json::Value = serde_json::from_str(json)?;
    if let Some(serde_json::Value::Object(urls)) = values.get_mut("endpoints")
        && let Some(api) = urls.get("api").cloned()
    {
        urls.entry("metadata").or_insert(api);
    }
    let args = CloudArgs {
        cloud: Some(values.to_string()),
        cloud_pod_cidr: pod_cidrs,
    };
    args.open(cluster, environment).map(drop)
}

#[cfg(test)]
mod tests;
