//! The values with which the server last started. They outlive the chart, and show whether new values fit the store.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use clustermesh_kubernetes_admin::cluster::{
    self, CONFIG, GUEST_MODE, GUEST_MODES, SERVER_LABEL, Said as _, earlier_cluster,
};
use ipnetwork::IpNetwork;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use super::ServerArgs;

/// The chart's own ConfigMap has the first three keys, too.
pub(super) const KEYS: [&str; 4] = ["name", "id", "podCIDRs", "serverReplicas"];

/// The data of the CA's ConfigMap. Earlier releases have written none of the [`KEYS`].
pub(super) struct Record(pub BTreeMap<String, String>);

impl Record {
    pub async fn read(client: &Client, namespace: &str) -> Result<Self> {
        cluster::published(client, namespace).await.map(Self)
    }

    /// `NAME-ID` of the store, if that is another cluster's.
    pub fn other_than(&self, name: &str, id: u32) -> Option<String> {
        let known = format!("{}-{}", self.0.get("name")?, self.0.get("id")?);
        (known != format!("{name}-{id}")).then_some(known)
    }

    /// Refuses values that would lose the store, the pods' addresses or the quorum.
    pub fn check(&self, args: &ServerArgs) -> Result<()> {
        if let Some(before) = self.other_than(&args.cluster, args.cluster_id) {
            return check_replaces(args, &before);
        }
        let wanted = cidrs(&args.pod_cidr.join(","));
        for used in cidrs(self.0.get("podCIDRs").map_or("", String::as_str)) {
            ensure!(
                wanted.iter().any(|cidr| covers(*cidr, used)),
                "cluster.podCIDR is {}, but pods have addresses of {used} and would lose their network. Name a range that includes it",
                args.pod_cidr.join(",")
            );
        }
        let replicas = self.0.get("serverReplicas");
        let replicas = replicas
            .and_then(|text| text.parse::<usize>().ok())
            .unwrap_or(1);
        ensure!(
            args.replicas >= replicas,
            "server.replicas is {}, but the store has {replicas} and could lose its quorum. Keep that number",
            args.replicas
        );
        Ok(())
    }
}

pub(super) fn cidrs(list: &str) -> Vec<IpNetwork> {
    list.split(',')
        .filter_map(|cidr| cidr.parse().ok())
        .collect()
}

fn covers(outer: IpNetwork, inner: IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.network())
}

/// Records the values of a server that starts on `node`.
pub(super) async fn write(client: &Client, args: &ServerArgs, node: &Node) -> Result<()> {
    let mut used = cidrs(&args.pod_cidr.join(","));
    // A range that contradicts Kubernetes is a mistake, which an upgrade may correct.
    let has_own_range = args.cloud_node_mask_size.is_some() || args.giving.connectors;
    if !has_own_range && args.pod_networks.is_empty() {
        for block in cidrs(&cluster::pod_cidrs(node).join(",")) {
            if !used.iter().any(|cidr| covers(*cidr, block)) {
                used.retain(|cidr| cidr.is_ipv4() != block.is_ipv4());
            }
        }
    }
    let used: Vec<String> = used.iter().map(ToString::to_string).collect();
    let values = [
        args.cluster.clone(),
        args.cluster_id.to_string(),
        used.join(","),
        args.replicas.to_string(),
    ];
    let data: Vec<(&str, String)> = KEYS.into_iter().zip(values).collect();
    cluster::publish(client, &args.namespace, "clustermesh-record", &data).await?;
    write_mode(client, &args.namespace, node).await
}

/// Without this annotation, a later `install` would take our other marks on the Nodes for a sign that we were their CNI plugin.
async fn write_mode(client: &Client, namespace: &str, node: &Node) -> Result<()> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let config = maps.get_opt(CONFIG).await.said()?;
    let data = config.and_then(|config| config.data).unwrap_or_default();
    let is_on = |mode: &&str| data.get(*mode).is_some_and(|value| value == "true");
    let mode = GUEST_MODES.into_iter().find(is_on);
    if node.annotations().get(GUEST_MODE).map(String::as_str) != mode {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {GUEST_MODE: mode}}}));
        Api::<Node>::all(client.clone())
            .patch(&node.name_any(), &PatchParams::default(), &patch)
            .await
            .said()
            .with_context(|| format!("cannot annotate node {}", node.name_any()))?;
    }
    Ok(())
}

/// Refuses another name or id on whichever node this pod is, before anything is changed.
pub(super) async fn check_name(client: &Client, args: &ServerArgs) -> Result<()> {
    let record = Record::read(client, &args.namespace).await?;
    let before = if record.0.contains_key("name") {
        record.other_than(&args.cluster, args.cluster_id)
    } else {
        let params = ListParams::default().labels(SERVER_LABEL);
        let nodes = Api::<Node>::all(client.clone()).list(&params).await;
        let nodes = nodes.said().context("cannot list nodes")?.items;
        let homes = nodes
            .iter()
            .filter(|node| node.labels().contains_key(SERVER_LABEL));
        // `None` sorts first: one node with this cluster's data is enough.
        homes
            .map(|node| earlier_cluster(node, &args.cluster, args.cluster_id.into()))
            .min()
            .flatten()
    };
    before.map_or(Ok(()), |before| check_replaces(args, &before))
}

/// Refuses to give up the store of the cluster `before`, unless the operator has named it.
pub(super) fn check_replaces(args: &ServerArgs, before: &str) -> Result<()> {
    let (name, id) = before.rsplit_once('-').unwrap_or((before, "unknown"));
    // An earlier chart had this name as its default, and the server has never run with it.
    ensure!(
        name == "default" || args.replaces.as_deref() == Some(before),
        "the store belongs to cluster {name} with id {id}, but the values say {} with id {}. Apply the chart with all its earlier \
         values. To rename the cluster and begin with an empty store, install it with cluster.replaces={before}",
        args.cluster,
        args.cluster_id
    );
    Ok(())
}
