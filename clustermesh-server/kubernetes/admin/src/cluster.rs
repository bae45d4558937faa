//! Names of Clustermesh's objects in a Kubernetes cluster. The chart, the pods and `clustermesh connect` agree on them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_core::peers::Facts;
pub use clustermesh_kubernetes_secrets::calls::*;
pub use clustermesh_kubernetes_secrets::stored::*;
use ipnetwork::IpNetwork;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use tokio::time::timeout;

/// Label of the node that has the server's data; its value is the cluster's name.
pub const SERVER_LABEL: &str = "clustermesh.io/server";
/// Annotation of that node: the cluster's number.
pub const SERVER_CLUSTER_ID: &str = "clustermesh.io/server-cluster-id";
/// Annotation of a server's Node if the cluster has another CNI plugin. It outlives the chart, and its value is one of [`GUEST_MODES`].
pub const GUEST_MODE: &str = "clustermesh.io/mode";
/// The keys of the chart's ConfigMap for the modes that keep another CNI plugin.
pub const GUEST_MODES: [&str; 2] = ["chaining", "connectors"];
/// Label of the nodes whose WireGuard device runs in user space, and so needs a pod.
pub const USERSPACE_LABEL: &str = "clustermesh.io/userspace-wireguard";
/// Label in the mesh of nodes that Kubernetes has.
pub const NODE_MARK: &str = "clustermesh.io/kubernetes";
/// ConfigMap with the settings.
pub const CONFIG: &str = "clustermesh-config";
/// The server's StatefulSet.
pub const SERVER: &str = "clustermesh-server";
/// The StatefulSet through which readers and responders reach the server.
pub const ACCESS: &str = "clustermesh-access";
/// The agents' ServiceAccount.
pub const NODE: &str = "clustermesh-node";
/// ServiceAccount of the page's pod.
pub const PAGE: &str = "clustermesh-ui";
/// ServiceAccount and ClusterRole of users who may only read.
pub const READER: &str = "clustermesh-reader";
/// ServiceAccount and ClusterRole of users who may also evacuate, drill and send test packets.
pub const RESPONDER: &str = "clustermesh-responder";
/// ServiceAccount and ClusterRole of users who may change the mesh.
pub const OPERATOR: &str = "clustermesh-operator";
/// Audience of the tokens that the server exchanges for certificates. The API server takes none of them for itself.
pub const AUDIENCE: &str = "clustermesh.io/enrolment";
/// The loopback port of the server's metrics, on which the chart's probes expect them, too.
/// The programs' own defaults are Cilium's ports, and Cilium's agent exits if one of them is taken.
pub const SERVER_METRICS_PORT: u16 = 19_962;
/// The same for the agent.
pub const NODE_METRICS_PORT: u16 = 19_964;
/// Key and value of the label that tells our CRDs from Cilium's. The value is also their field manager.
pub const CRD_MARK: (&str, &str) = ("clustermesh.io/defined-by", "clustermesh");
/// Key of the replicas that the server began with.
pub const REPLICAS: &str = "replicas";
/// Time limit for listing the server's nodes. Pods wait for the list, and the connection may be dead.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const PAGE_NODES: u32 = 500;

/// Addresses of a node on its network.
#[must_use]
pub fn internal_addresses(node: &Node) -> Vec<IpAddr> {
    let status = node.status.as_ref();
    status
        .and_then(|status| status.addresses.as_ref())
        .into_iter()
        .flatten()
        .filter(|address| address.type_ == "InternalIP")
        .filter_map(|address| address.address.parse().ok())
        .collect()
}

/// The address in the Node's annotation, or else its ExternalIPs.
#[must_use]
pub fn public_addresses(node: &Node) -> Vec<&String> {
    if let Some(given) = node.annotations().get("clustermesh.io/public-address") {
        return vec![given];
    }
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    addresses
        .filter(|entry| entry.type_ == "ExternalIP")
        .map(|entry| &entry.address)
        .collect()
}

/// Ranges that Kubernetes gave the node for its pods.
#[must_use]
pub fn pod_cidrs(node: &Node) -> Vec<String> {
    let spec = node.spec.as_ref();
    spec.and_then(|spec| spec.pod_cidrs.clone())
        .unwrap_or_default()
}

/// Returns how to reach the server of `cluster`: `https://` and an address of each node that has its data. Nodes with
/// data of an earlier name of the cluster are left out.
///
/// # Errors
/// The API server does not answer.
pub async fn server_endpoints(client: &Client, cluster: &str, port: u16) -> Result<Vec<String>> {
    let api = Api::<Node>::all(client.clone());
    let params = ListParams::default().labels(&format!("{SERVER_LABEL}={cluster}"));
    let nodes = timeout(LIST_TIMEOUT, api.list(&params))
        .await
        .context("the API server does not answer")?
        .said()
        .context("cannot list nodes")?;
    let addresses = nodes.items.iter().flat_map(internal_addresses);
    Ok(addresses.map(|address| endpoint(address, port)).collect())
}

/// The URL of a port there.
#[must_use]
pub fn endpoint(address: IpAddr, port: u16) -> String {
    format!("https://{}", std::net::SocketAddr::new(address, port))
}

/// The replicas that the server's present group began with: names and URLs. `None`: it never ran.
///
/// # Errors
/// The API server does not answer, or the ConfigMap is damaged.
pub async fn first_replicas(
    client: &Client,
    namespace: &str,
) -> Result<Option<BTreeMap<String, String>>> {
    let text = published(client, namespace).await?.remove(REPLICAS);
    text.map(|text| serde_json::from_str(&text))
        .transpose()
        .with_context(|| format!("{REPLICAS} in ConfigMap {namespace}/{CA}"))
}

/// Returns what a cluster says of itself, by its ConfigMap and its nodes.
///
/// # Errors
/// The API server does not answer, or the ConfigMap is missing or damaged.
pub async fn facts(client: &Client, namespace: &str) -> Result<Facts> {
    let config = Api::<ConfigMap>::namespaced(client.clone(), namespace)
        .get_opt(CONFIG)
        .await
        .said()
        .with_context(|| format!("cannot read ConfigMap {namespace}/{CONFIG}"))?
        .with_context(|| {
            format!("there is no ConfigMap {namespace}/{CONFIG}; install the chart first, or name its namespace with --namespace")
        })?;
    let data = config.data.unwrap_or_default();
    let value = |key: &str| {
        data.get(key)
            .with_context(|| format!("ConfigMap {namespace}/{CONFIG} lacks {key}"))
    };
    let port = value("port")?.parse::<u16>().context("port")?;
    let (api, mut nodes) = (Api::<Node>::all(client.clone()), Vec::new());
    let mut params = ListParams::default().limit(PAGE_NODES);
    loop {
        let page = api
            .list(&params)
            .await
            .said()
            .context("cannot list nodes")?;
        nodes.extend(page.items.iter().flat_map(internal_addresses));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            break;
        }
    }
    let name = value("name")?.clone();
    let endpoints = server_endpoints(client, &name, port).await?;
    Ok(Facts {
        name,
        id: value("id")?.parse::<u32>().context("id")?,
        pod_cidrs: pod_ranges(&data)?,
        nodes,
        endpoints,
    })
}

/// The pod CIDRs and pod networks in the chart's ConfigMap.
///
/// # Errors
/// One is malformed, or there is none.
pub fn pod_ranges(config: &BTreeMap<String, String>) -> Result<Vec<IpNetwork>> {
    let cidrs = config
        .get("podCIDRs")
        .with_context(|| format!("ConfigMap {CONFIG} lacks podCIDRs"))?;
    let lists = std::iter::once(cidrs).chain(config.get("podNetworks"));
    let parse = |cidr: &str| {
        cidr.trim()
            .parse()
            .with_context(|| format!("podCIDRs {cidr:?}"))
    };
    lists.flat_map(|list| list.split(',')).map(parse).collect()
}

/// Whether the controller has defined this one of Cilium's kinds.
pub fn is_our_crd(crd: &ObjectMeta) -> bool {
    crd.labels
        .iter()
        .any(|labels| labels.contains_key(CRD_MARK.0))
}

/// Name and number of the cluster whose server last ran on the node, if they were others.
pub fn earlier_cluster(node: &Node, cluster: &str, cluster_id: u64) -> Option<String> {
    let name = node.labels().get(SERVER_LABEL)?;
    let id = node.annotations().get(SERVER_CLUSTER_ID);
    // Earlier releases have not noted the number.
    let is_same = name == cluster && id.is_none_or(|id| *id == cluster_id.to_string());
    let id = id.map_or("unknown", String::as_str);
    (!is_same).then(|| format!("{name}-{id}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_of_either_family_are_urls() {
        assert_eq!(
            endpoint("192.0.2.1".parse().unwrap(), 12379),
            "https://192.0.2.1:12379"
        );
        assert_eq!(
            endpoint("fd00::1".parse().unwrap(), 12379),
            "https://[fd00::1]:12379"
        );
    }
}
