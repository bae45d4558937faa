//! Reads and writes the [`Group`] in the CA's ConfigMap, and observes its Nodes, pods and members. The Nodes' labels follow it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use clustermesh_client::{ClientConfig, TlsPaths};
use clustermesh_kubernetes_admin::cluster::{
    self, CA, CONFLICT, REPLICAS, SERVER_CLUSTER_ID, SERVER_LABEL, Said as _, earlier_cluster,
    endpoint, unless_absent,
};
use clustermesh_kubernetes_core::group::{Group, Member, Seat, State, View};
use clustermesh_kubernetes_core::placement::host;
use clustermesh_process::clock::since_epoch;
use clustermesh_process::generation::{Certified, Generation};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client, Error, ResourceExt as _};
use serde_json::json;
use tokio::time::timeout;

use super::ServerArgs;
use super::record::Record;

const KEY: &str = "group";
/// Annotation of a labelled Node, from which a deleted record is rebuilt. Without it, an earlier release has set the label.
const GENERATION: &str = "clustermesh.io/server-generation";
/// A replica that only restarts waits no longer for the others, which may need it for their quorum.
pub(super) const QUORUM_WAIT: Duration = Duration::from_secs(3);
/// The chart's role allows reading no further pods.
const REPLICAS_MAX: usize = 5;

/// One reading of the record and its Nodes.
pub(super) struct Seats<'a> {
    client: &'a Client,
    args: &'a ServerArgs,
    map: ConfigMap,
    /// Those with a seat or a label.
    nodes: BTreeMap<String, Node>,
    pub group: Group,
    /// `NAME-ID` of the cluster that the store belongs to, if that is another one.
    pub renamed_from: Option<String>,
}

/// The stored record in the data of the CA's ConfigMap.
pub(super) fn stored(data: &BTreeMap<String, String>) -> Result<Option<Group>> {
    let group = data
        .get(KEY)
        .map(|text| serde_json::from_str(text))
        .transpose();
    group.with_context(|| format!("the key {KEY} of ConfigMap {CA} is damaged. Remove it; the pods rebuild it from the nodes"))
}

pub(super) const fn generation(group: &Group) -> Generation {
    Generation {
        lineage: group.lineage,
        number: group.generation,
    }
}

/// A backup does not restore UIDs.
fn installation(map: &ConfigMap) -> u64 {
    let uid = map.uid().unwrap_or_default();
    uid.bytes().fold(0, |hash: u64, byte| {
        hash.wrapping_mul(131).wrapping_add(byte.into())
    })
}

pub(super) async fn own_node(client: &Client, args: &ServerArgs) -> Result<Node> {
    let node = Api::<Node>::all(client.clone())
        .get(&args.node)
        .await
        .said();
    node.with_context(|| format!("cannot read node {}", args.node))
}

fn url(node: &Node, port: u16) -> Option<String> {
    Some(endpoint(*cluster::internal_addresses(node).first()?, port))
}

impl<'a> Seats<'a> {
    /// Also takes up the replicas of an earlier release, and corrects the labels. `None`: the record has changed meanwhile.
    pub async fn read(client: &'a Client, args: &'a ServerArgs) -> Result<Option<Self>> {
        let maps = Api::<ConfigMap>::namespaced(client.clone(), &args.namespace);
        let unread = || format!("cannot read ConfigMap {}/{CA}", args.namespace);
        let map = maps.get(CA).await.said().with_context(unread)?;
        let api = Api::<Node>::all(client.clone());
        let labelled = api.list(&ListParams::default().labels(SERVER_LABEL)).await;
        let labelled = labelled.said().context("cannot list nodes")?.items;
        let known = stored(&map.data.clone().unwrap_or_default())?;
        let (group, renamed_from) = adopt(args, &map, known.as_ref(), &labelled)?;
        let mut nodes =
            BTreeMap::from_iter(labelled.into_iter().map(|node| (node.name_any(), node)));
        for name in group.seats.keys() {
            if !nodes.contains_key(name) {
                let node = api.get_opt(name).await.said();
                let node = node.with_context(|| format!("cannot read node {name}"))?;
                nodes.extend(node.map(|node| (name.clone(), node)));
            }
        }
        // A label that is newer than the record must not be removed.
        if maps.get(CA).await.said().with_context(unread)?.data != map.data {
            return Ok(None);
        }
        let mut seats = Self {
            client,
            args,
            map,
            nodes,
            group,
            renamed_from,
        };
        if known.as_ref() == Some(&seats.group) && !seats.lacks_replicas() {
            seats.label().await?;
        } else if !seats.group.seats.is_empty() && !seats.swap(seats.group.clone()).await? {
            return Ok(None);
        }
        Ok(Some(seats))
    }

    /// Agents wait for that key. A record that was rebuilt from the Nodes' labels keeps its generation, so no new one writes it.
    fn lacks_replicas(&self) -> bool {
        !self.group.seats.is_empty()
            && !self.map.data.iter().any(|data| data.contains_key(REPLICAS))
    }

    /// Stores `next` unless the ConfigMap has changed since it was read. Returns whether it did.
    pub async fn swap(&mut self, next: Group) -> Result<bool> {
        let mut data = json!({KEY: serde_json::to_string(&next)?});
        if next.generation != self.group.generation || self.lacks_replicas() {
            let first =
                BTreeMap::from_iter(next.seats.iter().map(|(node, seat)| (node, &seat.url)));
            data[REPLICAS] = serde_json::to_string(&first)?.into();
        }
        let patch =
            json!({"metadata": {"resourceVersion": self.map.resource_version()}, "data": data});
        let namespace = &self.args.namespace;
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), namespace);
        self.map = match maps
            .patch(CA, &PatchParams::default(), &Patch::Merge(patch))
            .await
        {
            Err(Error::Api(status)) if status.code == CONFLICT => return Ok(false),
            outcome => outcome
                .said()
                .with_context(|| format!("cannot write ConfigMap {namespace}/{CA}"))?,
        };
        if next.is_home(&self.args.node) && !self.group.is_home(&self.args.node) {
            self.nodes.entry(self.args.node.clone()).or_default();
        }
        self.group = next;
        self.label().await.map(|()| true)
    }

    /// By the label, pods return to their data and agents find the servers.
    async fn label(&mut self) -> Result<()> {
        let (api, params) = (
            Api::<Node>::all(self.client.clone()),
            PatchParams::default(),
        );
        let noted = serde_json::to_string(&generation(&self.group))?;
        for (name, node) in &mut self.nodes {
            let values = [
                self.args.cluster.clone(),
                self.args.cluster_id.to_string(),
                noted.clone(),
            ];
            let [label, id, noted] = values.map(|value| self.group.is_home(name).then_some(value));
            if node.labels().get(SERVER_LABEL) == label.as_ref()
                && node.annotations().get(GENERATION) == noted.as_ref()
            {
                continue;
            }
            let patch = json!({"metadata": {
                "labels": {SERVER_LABEL: label},
                "annotations": {SERVER_CLUSTER_ID: id, GENERATION: noted}
            }});
            let patched = unless_absent(api.patch(name, &params, &Patch::Merge(patch)))
                .await
                .said();
            if let Some(patched) = patched.with_context(|| format!("cannot label node {name}"))? {
                *node = patched;
            }
        }
        Ok(())
    }

    /// An annotation of the ConfigMap.
    pub fn annotation(&self, key: &str) -> Option<&String> {
        self.map.annotations().get(key)
    }

    /// Whether this pod's Node reports addresses, but no longer that of `own_url`.
    pub fn has_lost_address(&self, own_url: &str) -> bool {
        let node = self.nodes.get(&self.args.node);
        let addresses = node.map(cluster::internal_addresses).unwrap_or_default();
        !addresses.is_empty()
            && addresses
                .iter()
                .all(|address| endpoint(*address, self.args.peer_port) != own_url)
    }

    /// The URLs of this port on the nodes with data.
    fn urls(&self, port: u16) -> Vec<String> {
        let homes = self
            .nodes
            .iter()
            .filter(|(name, _)| self.group.is_home(name));
        homes.filter_map(|(_, node)| url(node, port)).collect()
    }

    /// Observes the group for the replica at `own_url`. Also returns the client of a replica that has a quorum.
    pub async fn view(&self, own_url: &str) -> Result<(View, Option<clustermesh_client::Client>)> {
        let (store, members) = quorum(self.args, &self.group, self.urls(self.args.port))
            .await?
            .unzip();
        let view = View {
            here: self.args.node.clone(),
            url: own_url.to_owned(),
            hosts: self
                .nodes
                .iter()
                .map(|(name, node)| (name.clone(), host(node)))
                .collect(),
            occupied: self.occupied().await?,
            members,
            installation: installation(&self.map),
            now_unix_s: since_epoch(SystemTime::now()).as_secs(),
        };
        Ok((view, store))
    }

    /// The nodes that have a pod of the server, in any state.
    pub async fn occupied(&self) -> Result<BTreeSet<String>> {
        let pods = Api::<Pod>::namespaced(self.client.clone(), &self.args.namespace);
        let mut nodes = BTreeSet::from([self.args.node.clone()]);
        for number in 0..REPLICAS_MAX {
            let name = format!("{}-{number}", cluster::SERVER);
            let pod = pods.get_opt(&name).await.said();
            let pod = pod.with_context(|| format!("cannot read pod {name}"))?;
            nodes.extend(pod.and_then(|pod| pod.spec?.node_name));
        }
        Ok(nodes)
    }
}

/// Completes or rebuilds the record from the labelled Nodes. Also returns the cluster's earlier name.
fn adopt(
    args: &ServerArgs,
    map: &ConfigMap,
    known: Option<&Group>,
    labelled: &[Node],
) -> Result<(Group, Option<String>)> {
    let cluster = format!("{}-{}", args.cluster, args.cluster_id);
    let earlier = |node: &Node| earlier_cluster(node, &args.cluster, args.cluster_id.into());
    let record = Record(map.data.clone().unwrap_or_default());
    let renamed_from = match known {
        Some(known) => Some(known.cluster.clone()).filter(|known| *known != cluster),
        // `None` sorts first: one node with this cluster's data is enough.
        None => record
            .other_than(&args.cluster, args.cluster_id)
            .or_else(|| labelled.iter().map(earlier).min().flatten()),
    };
    let new = Group {
        cluster,
        lineage: installation(map),
        installation: installation(map),
        ..Group::default()
    };
    if renamed_from.is_some() {
        return Ok((new, renamed_from));
    }
    let mut group = known.cloned().unwrap_or(new);
    let voter = |url| Seat {
        url,
        state: State::Voter,
    };
    for node in labelled.iter().filter(|node| earlier(node).is_none()) {
        let noted = node.annotations().get(GENERATION);
        if known.is_some() && noted.is_some() {
            continue;
        }
        let seat = voter(url(node, args.peer_port).unwrap_or_default());
        group.seats.entry(node.name_any()).or_insert(seat);
        if let Some(noted) = noted.and_then(|text| serde_json::from_str::<Generation>(text).ok())
            && noted.number >= group.generation
        {
            (group.lineage, group.generation) = (noted.lineage, noted.number);
        }
    }
    if let (None, Some(first)) = (known, record.0.get(REPLICAS)) {
        let first: BTreeMap<String, String> =
            serde_json::from_str(first).with_context(|| format!("{REPLICAS} in ConfigMap {CA}"))?;
        group.has_run = true;
        // Missing replicas have lost their Nodes, or only their labels.
        for (node, url) in &first {
            if group.seats.len() < first.len() {
                group
                    .seats
                    .entry(node.clone())
                    .or_insert_with(|| voter(url.clone()));
            }
        }
    }
    Ok((group, None))
}

/// Returns the first of these servers that lists the members with a quorum. One of an earlier generation does not count.
async fn quorum(
    args: &ServerArgs,
    group: &Group,
    urls: Vec<String>,
) -> Result<Option<(clustermesh_client::Client, Vec<Member>)>> {
    let recorded = Certified {
        ca: args.out.join("ca.crt"),
        cluster: args.cluster.clone(),
        generation: generation(group),
    };
    if recorded.admit().is_err() {
        return Ok(None);
    }
    let mut answers = FuturesUnordered::new();
    for url in urls {
        let store = store_at(args, vec![url])?;
        answers.push(async move { (timeout(QUORUM_WAIT, store.members()).await, store) });
    }
    while let Some((answer, store)) = answers.next().await {
        if let Ok(Ok(members)) = answer {
            let members = members.into_iter().map(|member| Member {
                id: member.id,
                name: member.name,
                url: member.peer_ur_ls.into_iter().next().unwrap_or_default(),
                votes: !member.is_learner,
            });
            return Ok(Some((store, members.collect())));
        }
    }
    Ok(None)
}

/// The server in this pod.
pub(super) fn own_store(args: &ServerArgs) -> Result<clustermesh_client::Client> {
    store_at(args, vec![endpoint(Ipv4Addr::LOCALHOST.into(), args.port)])
}

pub(super) fn store_at(
    args: &ServerArgs,
    endpoints: Vec<String>,
) -> Result<clustermesh_client::Client> {
    Ok(clustermesh_client::Client::new(&client_config(
        args, "operator", endpoints,
    ))?)
}

/// A client with the pod's certificate of this `holder`.
pub(super) fn client_config(
    args: &ServerArgs,
    holder: &str,
    endpoints: Vec<String>,
) -> ClientConfig {
    ClientConfig {
        endpoints,
        tls: Some(
            TlsPaths {
                ca: args.out.join("ca.crt"),
                cert: args.out.join(format!("{holder}.crt")),
                key: args.out.join(format!("{holder}.key")),
            }
            .into(),
        ),
        server_name: None,
    }
}

/// Kubernetes creates the pod anew, and prefers a node with the label. A successor on another node may have its name already.
pub(super) async fn delete_own_pod(client: &Client, args: &ServerArgs) -> Result<()> {
    let name = args
        .pod
        .as_ref()
        .context("this pod does not know its name; delete it")?;
    let pods = Api::<Pod>::namespaced(client.clone(), &args.namespace);
    let failed = || format!("cannot delete pod {name}");
    let pod = pods.get_opt(name).await.said().with_context(failed)?;
    let is_here = |pod: &Pod| {
        pod.spec
            .iter()
            .any(|spec| spec.node_name.as_ref() == Some(&args.node))
    };
    if let Some(pod) = pod.filter(is_here) {
        let params = DeleteParams::default().preconditions(Preconditions {
            uid: pod.uid(),
            resource_version: None,
        });
        pods.delete(name, &params)
            .await
            .said()
            .with_context(failed)?;
    }
    Ok(())
}
