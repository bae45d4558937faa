//! The server's replicas: one on each node with [`SERVER_LABEL`], where its data lies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clustermesh_client::{ClientConfig, TlsPaths};
use clustermesh_kubernetes_admin::cluster::{
    self, SERVER_CLUSTER_ID, SERVER_LABEL, Said as _, earlier_cluster, endpoint, unless_absent,
};
use clustermesh_kubernetes_core::placement::is_leaving;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio::time::sleep;
use toml::{Table, Value};
use tracing::info;

use super::snapshots::{self, Shelf};
use super::{ServerArgs, wait};

/// Prefix of folders with older data. The server leaves them alone.
const ASIDE: &str = "before-";
/// Left in the data folder by a restore that was refused, as `clustermesh-durable` names them.
const UNUSED: [&str; 2] = ["LOCK", "identity.tmp"];
/// Exists in the data folder from a restore until the server starts, as `clustermesh-durable` names it.
const RESTORED: &str = "before-first-start";
/// Pause before a pod that is on the wrong node is deleted.
const MOVE_PAUSE: Duration = Duration::from_secs(5);

/// `https://HOST:PORT` of replicas, by their names, which are those of their nodes.
pub(super) type Urls = BTreeMap<String, String>;

/// How a replica finds the others.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// The group begins with these, and this one is among them.
    First(Urls),
    /// The group is older than this replica.
    Join(Vec<String>),
}

pub(super) async fn own_node(client: &Client, args: &ServerArgs) -> Result<Node> {
    let node = Api::<Node>::all(client.clone())
        .get(&args.node)
        .await
        .said();
    node.with_context(|| format!("cannot read node {}", args.node))
}

/// The data lies in a folder of the node. The node gets a label, by which the pod returns to it and agents find it.
pub(super) async fn take_node(client: &Client, args: &ServerArgs) -> Result<Node> {
    snapshots::clear_unfinished(&args.data_dir)?;
    let here = own_node(client, args).await?;
    if let Some(before) = earlier_cluster(&here, &args.cluster, args.cluster_id.into()) {
        let allowed = super::record::check_replaces(args, &before);
        allowed.with_context(|| format!("node {} has the label {SERVER_LABEL}", args.node))?;
        let folder = put_aside(&args.data_dir, &before)?;
        cluster::forget_first_replicas(client, &args.namespace).await?;
        info!(folder = %folder.display(), "the cluster was called {before} and begins with a new store; the old one's data is put aside");
    }
    let mut taken = labelled(client, args).await?;
    if taken.is_empty() {
        taken.extend(forgotten_home(client, args).await?);
    }
    let names: Vec<_> = taken.iter().map(ResourceExt::name_any).collect();
    if !names.contains(&args.node) && names.len() >= args.replicas {
        let occupied = occupied(client, args).await?;
        taken.retain(|node| !occupied.contains(&node.name_any()));
        ensure!(
            !taken.is_empty(),
            "all {} replicas run on other nodes. Scale the StatefulSet only by the Helm value server.replicas",
            args.replicas
        );
        if let Some(home) = taken
            .iter()
            .find(|node| is_ready(node) && !is_leaving(node))
        {
            return Err(move_to(client, args, &home.name_any()).await);
        }
        let names = Vec::from_iter(taken.iter().map(ResourceExt::name_any));
        let (here, others) = (&args.node, names.join(" and "));
        bail!(
            "the server's data is on {others}, and no quorum of other replicas can copy it to {here}. Uncordon {others} or bring it \
             back: this pod then starts there. If its machine is gone for good, delete it with `kubectl delete node`"
        );
    }
    label(client, args, &args.node).await
}

pub(super) async fn label(client: &Client, args: &ServerArgs, node: &str) -> Result<Node> {
    let patch = json!({"metadata": {
        "labels": {SERVER_LABEL: args.cluster},
        "annotations": {SERVER_CLUSTER_ID: args.cluster_id.to_string()}
    }});
    Api::<Node>::all(client.clone())
        .patch(node, &PatchParams::default(), &Patch::Merge(patch))
        .await
        .said()
        .with_context(|| format!("cannot label node {node}"))
}

pub(super) async fn unlabel(client: &Client, node: &str) -> Result<()> {
    let patch = json!({"metadata": {"labels": {SERVER_LABEL: null}, "annotations": {SERVER_CLUSTER_ID: null}}});
    let (nodes, params) = (Api::<Node>::all(client.clone()), PatchParams::default());
    let unlabelled = unless_absent(nodes.patch(node, &params, &Patch::Merge(patch))).await;
    unlabelled
        .said()
        .map(drop)
        .with_context(|| format!("cannot remove the label of node {node}"))
}

/// The nodes that have a pod of the server, in any state.
pub(super) async fn occupied(client: &Client, args: &ServerArgs) -> Result<BTreeSet<String>> {
    let pods = Api::<Pod>::namespaced(client.clone(), &args.namespace);
    let mut nodes = BTreeSet::new();
    for number in 0..args.replicas {
        let name = format!("{}-{number}", cluster::SERVER);
        let pod = pods.get_opt(&name).await.said();
        let pod = pod.with_context(|| format!("cannot read pod {name}"))?;
        nodes.extend(pod.and_then(|pod| pod.spec?.node_name));
    }
    Ok(nodes)
}

/// Moves data of an earlier name into a folder beside the new data. A move that was cut off goes on.
pub(super) fn put_aside(data_dir: &Path, before: &str) -> Result<PathBuf> {
    let folder = data_dir.join(format!("{ASIDE}{before}"));
    let entries = match std::fs::read_dir(data_dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(folder),
        entries => entries.with_context(|| data_dir.display().to_string())?,
    };
    for entry in entries {
        let name = entry?.file_name();
        if is_data(&name.to_string_lossy()) {
            std::fs::create_dir_all(&folder)?;
            std::fs::rename(data_dir.join(&name), folder.join(&name))
                .with_context(|| format!("cannot put {} aside", folder.join(&name).display()))?;
        }
    }
    Ok(folder)
}

pub(super) fn has_data(data_dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(data_dir).into_iter().flatten().flatten();
    entries.any(|entry| is_record(&entry.file_name().to_string_lossy()))
}

/// Whether somebody has restored a snapshot here, and no server has started from it yet.
pub(super) fn is_restored(data_dir: &Path) -> bool {
    has_data(data_dir) && data_dir.join(RESTORED).exists()
}

/// Whether an entry of the data folder shows that a server has worked there.
pub(super) fn is_record(name: &str) -> bool {
    is_data(name) && !UNUSED.contains(&name)
}

/// Whether an entry of the data folder is the server's; the folder may be a disk of its own.
pub(super) fn is_data(name: &str) -> bool {
    !name.starts_with(ASIDE) && name != "lost+found"
}

/// The node of a single server whose Node was deleted and has registered again: it has the data, and its label is lost.
async fn forgotten_home(client: &Client, args: &ServerArgs) -> Result<Option<Node>> {
    let first = cluster::first_replicas(client, &args.namespace).await?;
    let Some(name) = last_home(first.unwrap_or_default(), args) else {
        return Ok(None);
    };
    let node = Api::<Node>::all(client.clone()).get_opt(&name).await;
    let node = node
        .said()
        .with_context(|| format!("cannot read node {name}"))?;
    match node {
        Some(_) => label(client, args, &name).await.map(Some),
        None => Ok(None),
    }
}

/// The other node on which a single server last ran. Data on this node is older then, unless somebody has restored it.
fn last_home(first: Urls, args: &ServerArgs) -> Option<String> {
    // Of several first replicas, any may have been the last one.
    let may_be_here = first.len() > 1 && has_data(&args.data_dir);
    if args.replicas != 1
        || first.contains_key(&args.node)
        || may_be_here
        || is_restored(&args.data_dir)
    {
        return None;
    }
    first.into_keys().next()
}

fn is_ready(node: &Node) -> bool {
    let conditions = node.status.iter().flat_map(|status| &status.conditions);
    let mut conditions = conditions.flatten();
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Deletes this pod: Kubernetes makes it anew and prefers the node with the label. Returns the error to report.
async fn move_to(client: &Client, args: &ServerArgs, home: &str) -> anyhow::Error {
    let advice = format!(
        "{home} has the server's data, and this pod is on {}. It must tolerate that node's taints, or wait until that Node is deleted",
        args.node
    );
    let Some(pod) = &args.pod else {
        return anyhow!("{advice}. Delete this pod, which then starts there");
    };
    // If that node has no room, the pod comes back here. The pause slows such a loop down.
    sleep(MOVE_PAUSE).await;
    let pods = Api::<Pod>::namespaced(client.clone(), &args.namespace);
    match pods.delete(pod, &DeleteParams::default()).await.said() {
        Ok(_) => anyhow!("{advice}. If it can, it starts there instead"),
        Err(error) => error.context(format!("{advice}. It cannot be deleted")),
    }
}

pub(super) async fn labelled(client: &Client, args: &ServerArgs) -> Result<Vec<Node>> {
    let params = ListParams::default().labels(&format!("{SERVER_LABEL}={}", args.cluster));
    let nodes = Api::<Node>::all(client.clone()).list(&params).await;
    Ok(nodes.said().context("cannot list nodes")?.items)
}

pub(super) fn urls(nodes: &[Node], port: u16) -> Urls {
    let url = |node: &Node| {
        let address = cluster::internal_addresses(node).into_iter().next()?;
        Some((node.name_any(), endpoint(address, port)))
    };
    nodes.iter().filter_map(url).collect()
}

/// Finds the other replicas. The first ones wait for each other, so that all begin with the same list; `known` is that
/// list once it exists.
pub(super) async fn start(
    client: &Client,
    args: &ServerArgs,
    address: IpAddr,
    known: Option<Urls>,
) -> Result<Start> {
    let Some(first) = known else {
        let found = wait("the nodes of the other replicas", || async {
            let found = urls(&labelled(client, args).await?, args.peer_port);
            Ok((found.len() >= args.replicas).then_some(found))
        });
        let first = found.await?;
        cluster::record_first_replicas(client, &args.namespace, &first).await?;
        return Ok(Start::First(first));
    };
    let mut others = urls(&labelled(client, args).await?, args.peer_port);
    others.remove(&args.node);
    let is_first = first.contains_key(&args.node);
    // A replica with data needs no other one to start: all machines may boot at once.
    let has_data = if others.is_empty() && args.replicas == 1 {
        recovered(args, is_first).await?
    } else {
        has_data(&args.data_dir)
    };
    if !is_first && others.is_empty() {
        if has_data {
            // A snapshot was restored here.
            let own = endpoint(address, args.peer_port);
            let first = Urls::from([(args.node.clone(), own)]);
            cluster::record_first_replicas(client, &args.namespace, &first).await?;
            return Ok(Start::First(first));
        }
        bail!(
            "the node that had the server's data is gone. Restore a snapshot on this one with `clustermesh snapshot restore FILE \
             --data-dir {} --name {} --cluster {}`. To begin without one, run `kubectl -n {} delete configmap {}`",
            args.data_dir.display(),
            args.node,
            args.cluster,
            args.namespace,
            cluster::CA,
        );
    }
    if !has_data && !others.is_empty() {
        match join(client, args, address).await {
            Ok(()) => return Ok(Start::Join(others.into_values().collect())),
            // The group has never begun. A sole first replica would begin a second one, beside the others.
            Err(error) if is_first && first.len() > 1 => {
                info!(error = format!("{error:#}"), "no group to join")
            }
            Err(error) => return Err(error),
        }
    }
    Ok(if is_first {
        Start::First(first)
    } else {
        Start::Join(others.into_values().collect())
    })
}

/// Lets a single server begin with the newest snapshot if its data is lost, with its node or with its disk. Returns whether there
/// is data now.
async fn recovered(args: &ServerArgs, is_first: bool) -> Result<bool> {
    let mut has_data = has_data(&args.data_dir);
    let Some(shelf) = Shelf::of(args)? else {
        return Ok(has_data);
    };
    // The server was here long ago, and then on another node, which is gone now.
    if has_data
        && !is_first
        && !is_restored(&args.data_dir)
        && let Some(taken_unix_s) = shelf.newer_than(&args.data_dir)?
    {
        let folder = put_aside(&args.data_dir, &format!("snapshot-{taken_unix_s}"))?;
        info!(folder = %folder.display(), "the data on this node is older than the newest snapshot; it is put aside");
        has_data = false;
    }
    if !has_data && let Some(newest) = shelf.newest()? {
        snapshots::restore(args, &newest).await?;
        has_data = true;
        let snapshot = newest.display();
        info!(%snapshot, "the server's data was gone; it begins with the newest snapshot");
    }
    Ok(has_data)
}

/// Takes the place of a replica whose node no longer exists, or whose data is lost.
async fn join(client: &Client, args: &ServerArgs, address: IpAddr) -> Result<()> {
    let own = endpoint(address, args.peer_port);
    let nodes = Api::<Node>::all(client.clone());
    let nodes = nodes.list(&ListParams::default()).await;
    let nodes = nodes.said().context("cannot list nodes")?.items;
    let all = urls(&nodes, args.peer_port);
    let mut endpoints = cluster::server_endpoints(client, &args.cluster, args.port).await?;
    endpoints.retain(|url| *url != endpoint(address, args.port));
    let store = store_at(args, endpoints)?;
    let is_gone = |url: &String| *url == own || !all.values().any(|known| known == url);
    for member in store.members().await? {
        if member.peer_ur_ls.iter().all(is_gone) {
            store.remove_member(member.id).await?;
            info!(
                name = member.name,
                "removed a replica whose node or data is lost"
            );
        }
    }
    store.add_member(own.clone(), false).await?;
    Ok(())
}

pub(super) fn store_at(
    args: &ServerArgs,
    endpoints: Vec<String>,
) -> Result<clustermesh_client::Client> {
    Ok(clustermesh_client::Client::new(&ClientConfig {
        endpoints,
        tls: Some(TlsPaths {
            ca: args.out.join("ca.crt"),
            cert: args.out.join("operator.crt"),
            key: args.out.join("operator.key"),
        }),
        server_name: None,
    })?)
}

/// `[replica]` of this node's server.
pub(super) fn section(args: &ServerArgs, listen: &str, address: IpAddr, start: Start) -> Table {
    let text = |text: String| Value::String(text);
    let list = |texts: Vec<String>| Value::Array(texts.into_iter().map(Value::String).collect());
    let (key, replicas) = match start {
        Start::First(first) => {
            let entry = |(name, url): (String, String)| format!("{name}={url}");
            ("initial_cluster", first.into_iter().map(entry).collect())
        }
        Start::Join(urls) => ("join", urls),
    };
    let url = |port: u16| endpoint(address, port);
    let entries = [
        ("name", text(args.node.clone())),
        ("listen_peer", text(format!("{listen}:{}", args.peer_port))),
        ("peer_url", text(url(args.peer_port))),
        ("client_urls", list(vec![url(args.port)])),
        (key, list(replicas)),
    ];
    let entries = entries.map(|(key, value)| (key.to_owned(), value));
    entries.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Arguments {
        #[command(flatten)]
        server: ServerArgs,
    }

    fn args(cluster: &str, id: &str) -> ServerArgs {
        let flags = [
            "--cluster",
            cluster,
            "--cluster-id",
            id,
            "--pod-cidr",
            "10.1.0.0/16",
            "--namespace",
            "mesh",
            "--node",
            "n1",
        ];
        Arguments::parse_from(std::iter::once("x").chain(flags)).server
    }

    #[test]
    fn a_cluster_with_another_name_or_number_is_another_one() {
        let node = |annotations| {
            let node =
                json!({"metadata": {"labels": {SERVER_LABEL: "east"}, "annotations": annotations}});
            serde_json::from_value::<Node>(node).unwrap()
        };
        let known = node(json!({SERVER_CLUSTER_ID: "1"}));
        assert_eq!(earlier_cluster(&known, "east", 1), None);
        for (name, id) in [("west", 1), ("east", 2)] {
            assert_eq!(earlier_cluster(&known, name, id).unwrap(), "east-1");
        }
        let unnumbered = node(json!({}));
        assert_eq!(earlier_cluster(&unnumbered, "east", 2), None);
        assert_eq!(
            earlier_cluster(&unnumbered, "west", 2).unwrap(),
            "east-unknown"
        );
        assert_eq!(earlier_cluster(&Node::default(), "east", 1), None);
    }

    #[test]
    fn a_server_returns_to_its_last_node_unless_a_snapshot_was_restored_here() {
        let dir = tempfile::tempdir().unwrap();
        let mut args = args("east", "1");
        args.data_dir = dir.path().to_owned();
        let first = |names: &[&str]| -> Urls {
            let url = |name: &&str| ((*name).to_owned(), String::new());
            names.iter().map(url).collect()
        };
        let n2 = Some("n2".to_owned());
        // Left from a restore that was refused.
        std::fs::write(dir.path().join(RESTORED), "").unwrap();
        assert_eq!(last_home(first(&["n2"]), &args), n2);
        assert_eq!(last_home(first(&["n2", "n3"]), &args), n2);
        assert_eq!(last_home(first(&["n1"]), &args), None);
        assert_eq!(last_home(first(&[]), &args), None);
        std::fs::write(dir.path().join("identity"), "").unwrap();
        assert_eq!(last_home(first(&["n2"]), &args), None);
        std::fs::remove_file(dir.path().join(RESTORED)).unwrap();
        assert_eq!(last_home(first(&["n2"]), &args), n2);
        assert_eq!(last_home(first(&["n2", "n3"]), &args), None);
        args.replicas = 3;
        assert_eq!(last_home(first(&["n2"]), &args), None);
    }

    #[test]
    fn data_of_an_earlier_name_is_kept_aside() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("server");
        assert!(!has_data(&data));
        put_aside(&data, "east-1").unwrap();
        std::fs::create_dir_all(data.join("lost+found")).unwrap();
        std::fs::write(data.join("LOCK"), "").unwrap();
        assert!(!has_data(&data));
        for (name, before) in [("identity", "east-1"), ("log", "west-2")] {
            std::fs::write(data.join(name), name).unwrap();
            assert!(has_data(&data));
            let folder = put_aside(&data, before).unwrap();
            assert!(!has_data(&data));
            assert_eq!(std::fs::read_to_string(folder.join(name)).unwrap(), name);
        }
        assert_eq!(std::fs::read_dir(&data).unwrap().count(), 3);
    }
}
