//! Names of Clustermesh's objects in a Kubernetes cluster. The chart, the pods and `clustermesh connect` agree on them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use clustermesh_kubernetes_core::peers::{Facts, Peer};
use clustermesh_process::{Backoff, said_once};
use ipnetwork::IpNetwork;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, Error, ResourceExt as _};
use serde_json::json;
use tokio::time::timeout;

use crate::certificates::Pair;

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
/// Secret and ConfigMap of the cluster's CA.
pub const CA: &str = "clustermesh-ca";
/// Secret in which another tool, such as cert-manager, provides the cluster's CA.
pub const NEXT_CA: &str = "clustermesh-next-ca";
/// Secret of what `clustermesh connect` has agreed with other clusters.
pub const PEERS: &str = "clustermesh-peers";
/// ConfigMap with the settings.
pub const CONFIG: &str = "clustermesh-config";
/// The server's StatefulSet.
pub const SERVER: &str = "clustermesh-server";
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
/// Label of the Secrets that no chart owns. Without one, they look like leftovers.
const PART_OF: &str = "app.kubernetes.io/part-of";
/// Keys of a certificate and its key.
pub const CERTIFICATE: &str = "ca.crt";
const KEY: &str = "ca.key";
/// Key of the [`peer_names`] in the CA's ConfigMap.
pub const PEER_NAMES: &str = "peerNames";
/// Key of the replicas that the server began with.
pub const REPLICAS: &str = "replicas";
/// Time limit for listing the server's nodes. Pods wait for the list, and the connection may be dead.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// The first pause after a failed call to the API server or the store.
pub const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The usual backoff for such calls.
pub const BACKOFF: Backoff = Backoff::new(FIRST_PAUSE, Duration::from_secs(15));
pub(crate) const PAGE_NODES: u32 = 500;
/// HTTP status of an object that is there already, or has changed since it was read.
pub const CONFLICT: u16 = 409;
const NOT_FOUND: u16 = 404;

/// Returns the reason that Kubernetes gives for a failed call, without the whole answer.
#[must_use]
pub fn reason(error: &Error) -> String {
    match error {
        Error::Api(status) if !status.message.is_empty() => status.message.clone(),
        other => said_once(other),
    }
}

/// The same in an error.
pub trait Said<T> {
    /// The outcome with a short error.
    ///
    /// # Errors
    /// The call has failed.
    fn said(self) -> Result<T>;
}

impl<T> Said<T> for Result<T, Error> {
    fn said(self) -> Result<T> {
        self.map_err(|error| anyhow!(reason(&error)))
    }
}

/// Makes a call about an object that may not exist, or whose kind may not.
///
/// # Errors
/// The call fails for another reason.
pub async fn unless_absent<T>(
    call: impl Future<Output = Result<T, Error>>,
) -> Result<Option<T>, Error> {
    match call.await {
        Err(Error::Api(status)) if status.code == NOT_FOUND => Ok(None),
        outcome => outcome.map(Some),
    }
}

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

/// A Secret is missing although the CA's ConfigMap shows that the cluster has had it.
#[derive(Debug, thiserror::Error)]
#[error("Secret {namespace}/{name} was deleted. Restore it from a backup. {}", self.without_backup())]
pub struct LostSecret {
    namespace: String,
    name: &'static str,
    /// The public part of its content: the CA's certificate, or the [`peer_names`].
    pub published: String,
}

impl LostSecret {
    fn without_backup(&self) -> String {
        let kubectl = format!("kubectl -n {}", self.namespace);
        match self.name {
            CA => format!(
                r#"A new CA cuts off all agents, VMs and peers; to create one, run `{kubectl} patch configmap {CA} -p '{{"data":{{"{CERTIFICATE}":null}}}}'`. See docs/operations/certificates.md#deleted-secrets"#
            ),
            _ => format!(
                "Or run `{kubectl} create secret generic {PEERS}`, and connect these peers again: {}",
                self.published
            ),
        }
    }
}

type SecretData = BTreeMap<String, ByteString>;

/// `None`: the cluster has never had the Secret. The key `witness` of the CA's ConfigMap is set once it has.
async fn read_secret(
    client: &Client,
    namespace: &str,
    name: &'static str,
    witness: &str,
) -> Result<Option<SecretData>> {
    let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
    let read = || async {
        let secret = secrets.get_opt(name).await.said();
        let secret = secret.with_context(|| format!("cannot read Secret {namespace}/{name}"))?;
        anyhow::Ok(secret.map(|secret| secret.data.unwrap_or_default()))
    };
    if let Some(data) = read().await? {
        return Ok(Some(data));
    }
    let noted = published(client, namespace).await?.remove(witness);
    let Some(published) = noted.filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    // Another replica may have created both since the first read.
    let data = read().await?.ok_or_else(|| LostSecret {
        namespace: namespace.to_owned(),
        name,
        published,
    })?;
    Ok(Some(data))
}

/// The cluster's CA with its key; `None`: there is none yet.
///
/// # Errors
/// The API server does not answer, or the Secret is damaged or [lost](LostSecret).
pub async fn authority(client: &Client, namespace: &str) -> Result<Option<Pair>> {
    let Some(data) = read_secret(client, namespace, CA, CERTIFICATE).await? else {
        return Ok(None);
    };
    let text = |key: &str| -> Result<String> {
        let bytes = data
            .get(key)
            .with_context(|| format!("Secret {namespace}/{CA} lacks {key}"))?;
        Ok(String::from_utf8(bytes.0.clone())?)
    };
    Ok(Some(Pair {
        certificate: text(CERTIFICATE)?,
        key: text(KEY)?,
    }))
}

/// Stores the CA, unless its Secret exists.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn store_authority(client: &Client, namespace: &str, pair: &Pair) -> Result<()> {
    create_secret(client, namespace, CA, authority_data(pair)).await
}

fn authority_data(pair: &Pair) -> SecretData {
    [(CERTIFICATE, &pair.certificate), (KEY, &pair.key)]
        .map(|(key, text)| (key.to_owned(), ByteString(text.clone().into_bytes())))
        .into()
}

/// Replaces the CA if its Secret still has `before`. Returns whether it had.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn swap_authority(
    client: &Client,
    namespace: &str,
    [before, after]: [&Pair; 2],
) -> Result<bool> {
    let before = authority_data(before);
    let holds = |data: &SecretData| {
        before
            .iter()
            .all(|(key, value)| data.get(key) == Some(value))
    };
    swap(client, namespace, CA, holds, authority_data(after)).await
}

/// The same for a peer, so that a renewal neither undoes a `connect` nor a `disconnect`.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn swap_peer(
    client: &Client,
    namespace: &str,
    name: &str,
    [before, after]: [&Peer; 2],
) -> Result<bool> {
    let holds = |data: &SecretData| {
        let stored = data
            .get(name)
            .and_then(|entry| serde_json::from_slice::<Peer>(&entry.0).ok());
        stored.as_ref() == Some(before)
    };
    let entry = (name.to_owned(), ByteString(serde_json::to_vec(after)?));
    swap(client, namespace, PEERS, holds, [entry].into()).await
}

async fn swap(
    client: &Client,
    namespace: &str,
    name: &str,
    holds: impl Fn(&SecretData) -> bool,
    data: SecretData,
) -> Result<bool> {
    let api = Api::<Secret>::namespaced(client.clone(), namespace);
    let failed = || format!("cannot update Secret {namespace}/{name}");
    let secret = api.get(name).await.said().with_context(failed)?;
    if !holds(&secret.data.unwrap_or_default()) {
        return Ok(false);
    }
    let patch =
        json!({"metadata": {"resourceVersion": secret.metadata.resource_version}, "data": data});
    match api
        .patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await
    {
        Err(Error::Api(status)) if status.code == CONFLICT => Ok(false),
        outcome => outcome.map(|_| true).said().with_context(failed),
    }
}

/// Stores all peers, unless their Secret exists.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn store_peers(
    client: &Client,
    namespace: &str,
    peers: &BTreeMap<String, Peer>,
) -> Result<()> {
    let mut data = SecretData::new();
    for (name, peer) in peers {
        data.insert(name.clone(), ByteString(serde_json::to_vec(peer)?));
    }
    create_secret(client, namespace, PEERS, data).await
}

async fn create_secret(
    client: &Client,
    namespace: &str,
    name: &str,
    data: SecretData,
) -> Result<()> {
    let mut secret = Secret {
        data: Some(data),
        ..Secret::default()
    };
    secret.metadata.name = Some(name.to_owned());
    secret
        .labels_mut()
        .insert(PART_OF.to_owned(), "clustermesh".to_owned());
    let api = Api::<Secret>::namespaced(client.clone(), namespace);
    match api.create(&PostParams::default(), &secret).await {
        Err(Error::Api(status)) if status.code == CONFLICT => Ok(()),
        outcome => outcome
            .map(drop)
            .said()
            .with_context(|| format!("cannot create Secret {namespace}/{name}")),
    }
}

/// Publishes the CA's certificate, by which nodes know the server.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn publish_ca(client: &Client, namespace: &str, certificate: &str) -> Result<()> {
    let data = [(CERTIFICATE, certificate.to_owned())];
    publish(client, namespace, "clustermesh", &data).await
}

/// The data of the CA's ConfigMap. It is empty before the server's first start.
///
/// # Errors
/// The API server does not answer.
pub async fn published(client: &Client, namespace: &str) -> Result<BTreeMap<String, String>> {
    let map = Api::<ConfigMap>::namespaced(client.clone(), namespace)
        .get_opt(CA)
        .await
        .said()
        .with_context(|| format!("cannot read ConfigMap {namespace}/{CA}"))?;
    Ok(map.and_then(|map| map.data).unwrap_or_default())
}

/// The published certificate; `None`: the server has not started yet.
///
/// # Errors
/// The API server does not answer.
pub async fn published_ca(client: &Client, namespace: &str) -> Result<Option<String>> {
    Ok(published(client, namespace).await?.remove(CERTIFICATE))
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

/// Each manager writes its own keys.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn publish(
    client: &Client,
    namespace: &str,
    manager: &str,
    data: &[(&str, String)],
) -> Result<()> {
    let data: BTreeMap<_, _> = data.iter().cloned().collect();
    let patch = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CA}, "data": data
    });
    Api::<ConfigMap>::namespaced(client.clone(), namespace)
        .patch(
            CA,
            &PatchParams::apply(manager).force(),
            &Patch::Apply(patch),
        )
        .await
        .said()
        .with_context(|| format!("cannot write ConfigMap {namespace}/{CA}"))?;
    Ok(())
}

/// Returns the clusters that `clustermesh connect` has written, by name.
///
/// # Errors
/// The API server does not answer, or the Secret is damaged or [lost](LostSecret).
pub async fn peers(client: &Client, namespace: &str) -> Result<BTreeMap<String, Peer>> {
    let data = read_secret(client, namespace, PEERS, PEER_NAMES).await?;
    data.unwrap_or_default()
        .into_iter()
        .map(|(name, value)| {
            let peer = serde_json::from_slice(&value.0)
                .with_context(|| format!("{name} in Secret {namespace}/{PEERS}"))?;
            Ok((name, peer))
        })
        .collect()
}

/// The names of the peers, separated by commas.
pub fn peer_names(peers: &BTreeMap<String, Peer>) -> String {
    Vec::from_iter(peers.keys().map(String::as_str)).join(",")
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

/// Writes the entry of one cluster in the Secret of peers, or removes it.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn write_peer(
    client: &Client,
    namespace: &str,
    name: &str,
    peer: Option<&Peer>,
) -> Result<()> {
    let (params, patch) = match peer {
        Some(peer) => {
            let data = json!({name: ByteString(serde_json::to_vec(peer)?)});
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": PEERS, "labels": {PART_OF: "clustermesh"}}, "data": data});
            // Each peer has a manager of its own, so that none takes away another's entry.
            let manager = PatchParams::apply(&format!("clustermesh-connect-{name}")).force();
            (manager, Patch::Apply(secret))
        }
        // In a restored Secret the entry has another manager, so applying none would leave it.
        None => (
            PatchParams::default(),
            Patch::Merge(json!({"data": {name: null}})),
        ),
    };
    Api::<Secret>::namespaced(client.clone(), namespace)
        .patch(PEERS, &params, &patch)
        .await
        .said()
        .with_context(|| format!("cannot write Secret {namespace}/{PEERS}"))?;
    Ok(())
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
