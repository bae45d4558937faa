//! The chart's servers on machines of their own. All start at once from nothing, and come back after a power cut. Another
//! machine takes the place of one that is drained, or gone for good. Their set-up asks an API server that the test plays.

mod idle;
mod watches;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::Result;
use clustermesh_integration::kube::fake::{ApiServer, failure, kubeconfig, serve};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::until;
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

/// Label of nodes with the server's data.
const LABEL: &str = "clustermesh.io/server";
pub(super) const NODES: &str = "/api/v1/nodes";
pub(crate) const MESH: &str = "/api/v1/namespaces/mesh";
/// An object that the store must keep.
pub(super) const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: kept, namespace: shop}
spec: {podSelector: {}}
";

/// Objects by their paths, and what their clients have seen.
pub(crate) struct Objects(Mutex<BTreeMap<String, Value>>, watches::Seen);

impl Objects {
    pub fn of(nodes: &[Node]) -> Self {
        let node = |node: &Node| {
            let (address, _) = node.underlay_addresses();
            let object = json!({
                "metadata": {"name": node.name(), "labels": {}},
                "status": {"addresses": [{"type": "InternalIP", "address": address}]},
            });
            (format!("{NODES}/{}", node.name()), object)
        };
        Self(
            Mutex::new(nodes.iter().map(node).collect()),
            watches::Seen::default(),
        )
    }

    pub fn put(&self, path: &str, object: Value) {
        self.0.lock().unwrap().insert(path.to_owned(), object);
    }

    pub fn all(&self) -> BTreeMap<String, Value> {
        self.0.lock().unwrap().clone()
    }

    pub fn below(&self, prefix: &str) -> Vec<Value> {
        let objects = self.0.lock().unwrap();
        let found = objects.iter().filter(|(path, _)| path.starts_with(prefix));
        found.map(|(_, object)| object.clone()).collect()
    }

    pub fn delete(&self, path: &str) -> Value {
        let mut objects = self.0.lock().unwrap();
        let object = objects.remove(path).unwrap();
        self.1
            .deleted
            .lock()
            .unwrap()
            .push((path.to_owned(), object.clone()));
        object
    }

    pub fn cordon(&self, node: &Node, is_cordoned: bool) {
        let path = format!("{NODES}/{}", node.name());
        self.0.lock().unwrap().get_mut(&path).unwrap()["spec"] =
            json!({"unschedulable": is_cordoned});
    }

    pub fn schedule(&self, replica: usize, node: &Node) {
        let pod = json!({"metadata": {}, "spec": {"nodeName": node.name(), "containers": []}});
        self.put(&format!("{MESH}/pods/clustermesh-server-{replica}"), pod);
    }

    pub fn list_nodes(&self, with_data: bool) -> Value {
        let objects = self.0.lock().unwrap();
        let nodes = objects.iter().filter(|(path, node)| {
            let is_wanted = !with_data || node["metadata"]["labels"][LABEL].is_string();
            path.starts_with(NODES) && is_wanted
        });
        let nodes: Vec<&Value> = nodes.map(|(_, node)| node).collect();
        json!({"apiVersion": "v1", "kind": "NodeList", "metadata": {}, "items": nodes})
    }
}

impl ApiServer for Objects {
    async fn answer(&self, method: &str, url: &str, body: &[u8]) -> Option<(u16, Value)> {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        self.1
            .requests
            .lock()
            .unwrap()
            .push(format!("{method} {url}"));
        if method == "GET"
            && path == NODES
            && query.contains("labelSelector")
            && !query.contains("watch=true")
        {
            return Some((200, self.list_nodes(true)));
        }
        if method == "GET" && (path == NODES || query.contains("fieldSelector")) {
            return Some((200, self.list_or_watch(path, query).await));
        }
        let mut objects = self.0.lock().unwrap();
        if method == "GET" {
            let found = objects.get(path).cloned();
            return Some(found.map_or_else(|| failure(404), |object| (200, object)));
        }
        if method == "DELETE" {
            return Some(
                objects
                    .remove(path)
                    .map_or_else(|| failure(404), |object| (200, object)),
            );
        }
        let uid = format!("{:x}", rand::random::<u64>());
        let mut given: Value = serde_json::from_slice(body).ok()?;
        if method == "POST" {
            given["metadata"]["resourceVersion"] = "1".into();
            given["metadata"]["uid"] = uid.into();
            let generated = objects.len().to_string();
            let name = given["metadata"]["name"].as_str().unwrap_or(&generated);
            let path = format!("{path}/{name}");
            if objects.contains_key(&path) {
                return Some(failure(409));
            }
            objects.insert(path, given.clone());
            return Some((201, given));
        }
        // Only a server-side apply creates an object.
        if !objects.contains_key(path) && !query.contains("fieldManager") {
            return Some(failure(404));
        }
        let object = objects
            .entry(path.to_owned())
            .or_insert_with(|| json!({"metadata": {"uid": uid}}));
        let before = object.clone();
        let [held, expected] =
            [&before, &given].map(|object| object["metadata"]["resourceVersion"].as_str());
        if expected.is_some() && expected != held {
            return Some(failure(409));
        }
        let next = held.map_or(1, |version| version.parse::<u64>().unwrap() + 1);
        // No two managers write the same key here.
        merge(object, given);
        if *object != before {
            object["metadata"]["resourceVersion"] = next.to_string().into();
        }
        Some((200, object.clone()))
    }
}

fn merge(into: &mut Value, new: Value) {
    match (into, new) {
        (Value::Object(into), Value::Object(new)) => {
            for (key, value) in new {
                // RFC 7386 also drops the nulls of an object that is new.
                merge(into.entry(key).or_insert_with(|| json!({})), value);
            }
            into.retain(|_, value| !value.is_null());
        }
        (into, new) => *into = new,
    }
}

/// A machine with a pod of the server.
pub(crate) struct Machine<'a> {
    pub node: &'a Node,
    pub folder: PathBuf,
    pub programs: PathBuf,
    pub kubeconfig: PathBuf,
    /// Those of `setup server` that describe the cluster.
    flags: String,
}

impl<'a> Machine<'a> {
    pub fn new(node: &'a Node, address: SocketAddr, flags: &str) -> Self {
        let folder = node.folder().join("server");
        std::fs::create_dir_all(&folder).unwrap();
        let path = folder.join("kubeconfig");
        std::fs::write(&path, kubeconfig(address)).unwrap();
        Self {
            node,
            folder,
            programs: node.binaries().to_owned(),
            kubeconfig: path,
            flags: flags.to_owned(),
        }
    }

    pub fn command(&self, program: &str) -> Command {
        let program = self.programs.join(program);
        let mut command = command_in(self.node.netns(), None, &program);
        command.env("KUBECONFIG", &self.kubeconfig);
        let path = std::env::var("PATH").unwrap();
        command.env("PATH", format!("{}:{path}", self.programs.display()));
        command
    }

    /// `setup`, `renew` or `hand-over`.
    pub fn of_pod(&self, verb: &str) -> Command {
        let mut command = self.command("clustermesh-kubernetes");
        command
            .arg(verb)
            .args((verb != "hand-over").then_some("server"))
            .args(self.flags.split(' '))
            .args(["--namespace", "mesh", "--node", self.node.name()])
            .arg("--settings")
            .arg(self.folder.join("none.toml"))
            .arg("--out")
            .arg(self.folder.join("out"))
            .arg("--data-dir")
            .arg(self.folder.join("data"));
        command
    }

    pub fn server(&self) -> Command {
        let mut server = self.command("clustermesh-server");
        server
            .arg("--config")
            .arg(self.folder.join("out/server.toml"));
        server
    }

    /// Starts a pod: its set-up, then the server. Returns when the server's group has a leader.
    pub async fn start(&self) -> Process {
        // Kubernetes tries again, too: the group may have no leader for a moment.
        until("the pod is set up", || async {
            run(&mut self.of_pod("setup")).await.map(Some)
        })
        .await
        .unwrap();
        Process::start_ready("server", &mut self.server(), &self.folder.join("log"))
            .await
            .unwrap()
    }

    /// Runs `clustermesh` as in the pod.
    pub async fn cli(&self, arguments: &[&str]) -> Result<String> {
        let program = self.node.binaries().join("clustermesh");
        let mut command = command_in(self.node.netns(), None, &program);
        let out = self.folder.join("out");
        command
            .args(arguments)
            .env("CLUSTERMESH_ENDPOINT", "https://127.0.0.1:12379")
            .env("CLUSTERMESH_CA", out.join("ca.crt"))
            .env("CLUSTERMESH_CERT", out.join("operator.crt"))
            .env("CLUSTERMESH_KEY", out.join("operator.key"));
        Ok(String::from_utf8(run(&mut command).await?.stdout)?)
    }

    pub async fn until_voters(&self, machines: &[&Self]) {
        let wanted: Vec<&str> = machines.iter().map(|machine| machine.node.name()).collect();
        until("the replicas vote", || async {
            let members: Vec<Value> =
                serde_json::from_str(&self.cli(&["member", "list", "-o", "json"]).await?)?;
            let voters = members.iter().filter(|member| member["kind"] == "voter");
            let mut names: Vec<&str> = voters.filter_map(|voter| voter["name"].as_str()).collect();
            names.sort_unstable();
            Ok((names == wanted).then_some(()))
        })
        .await
        .unwrap();
    }
}

async fn start(machines: &[&Machine<'_>]) -> Vec<Process> {
    join_all(machines.iter().map(|machine| machine.start())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_servers_start_at_once_and_another_machine_replaces_a_lost_one() {
    let lab = Lab::build(LabConfig::one_cluster(4).unwrap())
        .await
        .unwrap();
    let (objects, machines) = kubernetes(&lab, 3);
    let [first, second, third, fourth] = machines.as_slice() else {
        panic!("{} machines", machines.len());
    };

    let mut servers = start(&[first, second, third]).await;
    first.until_voters(&[first, second, third]).await;
    let manifest = first.folder.join("kept.yaml");
    std::fs::write(&manifest, POLICY).unwrap();
    let apply = ["apply", "-f", manifest.to_str().unwrap()];
    first.cli(&apply).await.unwrap();

    let lost = servers.pop().unwrap();
    lost.stop(Signal::SIGKILL).await.unwrap();
    objects.delete(&format!("{NODES}/{}", third.node.name()));
    servers.extend(start(&[fourth]).await);
    fourth.until_voters(&[first, second, fourth]).await;

    for server in servers {
        server.stop(Signal::SIGKILL).await.unwrap();
    }
    let servers = start(&[first, second, fourth]).await;
    for machine in [first, second, fourth] {
        let known = machine.cli(&["get", "networkpolicies", "-o", "json"]).await;
        assert!(known.unwrap().contains("\"kept\""));
    }
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Plays the API server of the lab's cluster, and returns its machines.
pub(super) fn kubernetes(lab: &Lab, replicas: usize) -> (Arc<Objects>, Vec<Machine<'_>>) {
    kubernetes_of(lab.cluster(0), &format!("--replicas {replicas}"))
}

/// The same for any cluster, with further flags of `setup server`.
pub(crate) fn kubernetes_of<'a>(
    cluster: &'a Cluster,
    flags: &str,
) -> (Arc<Objects>, Vec<Machine<'a>>) {
    let (name, id) = (cluster.name(), cluster.id());
    let address = SocketAddr::from(([172, 30, id, 1], 8001));
    let objects = Arc::new(Objects::of(cluster.nodes()));
    serve(cluster.router_netns(), address, Arc::clone(&objects)).unwrap();
    let machines = cluster.nodes().iter();
    let flags = format!("--cluster {name} --cluster-id {id} --pod-cidr 10.{id}.0.0/16 {flags}");
    let machines: Vec<_> = machines
        .map(|node| Machine::new(node, address, &flags))
        .collect();
    (objects, machines)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_leave_drained_nodes_whose_objects_stay_and_can_return_to_them() -> Result<()> {
    let lab = Lab::build(LabConfig::one_cluster(4)?).await?;
    let (objects, machines) = kubernetes(&lab, 3);
    // The machine of each pod, and the one without a pod.
    let (mut homes, mut free) = (Vec::from_iter(&machines[..3]), &machines[3]);
    for (replica, home) in homes.iter().enumerate() {
        objects.schedule(replica, home.node);
        objects.cordon(home.node, true);
    }
    let mut servers = start(&homes).await;
    homes[0].until_voters(&homes).await;
    let manifest = lab.folder().join("kept.yaml");
    std::fs::write(&manifest, POLICY)?;
    homes[0]
        .cli(&["apply", "-f", manifest.to_str().unwrap()])
        .await?;

    // From the second drain on, the free machine has the data of a removed replica.
    for replica in [1, 2, 0] {
        servers.remove(replica).stop(Signal::SIGTERM).await?;
        objects.cordon(free.node, false);
        objects.schedule(replica, free.node);
        servers.insert(replica, free.start().await);
        // The disruption budget waits for nothing else.
        until("the new replica is ready", || async {
            let mut curl = command_in(free.node.netns(), None, Path::new("curl"));
            curl.args(["--fail", "--noproxy", "*", "http://127.0.0.1:19962/readyz"]);
            run(&mut curl).await.map(Some)
        })
        .await?;
        std::mem::swap(&mut homes[replica], &mut free);
    }
    let others = Vec::from_iter(&machines[1..]);
    homes[0].until_voters(&others).await;
    let labelled = objects.list_nodes(true);
    assert_eq!(labelled["items"].as_array().unwrap().len(), 3);

    // Without a quorum no replica loses its place.
    for server in servers.drain(1..) {
        server.stop(Signal::SIGKILL).await?;
    }
    objects.schedule(1, free.node);
    let error = run(&mut free.of_pod("setup")).await.unwrap_err();
    let remedy = format!("Uncordon {} or", homes[1].node.name());
    assert!(format!("{error:#}").contains(&remedy), "{error:#}");
    assert_eq!(objects.list_nodes(true), labelled);
    objects.schedule(1, homes[1].node);
    servers.extend(start(&homes[1..]).await);
    homes[1].until_voters(&others).await;
    assert!(
        homes[1]
            .cli(&["get", "networkpolicies"])
            .await?
            .contains("kept")
    );
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_secret_is_restored_or_stops_the_next_pod_but_is_never_made_anew() -> Result<()> {
    let lab = Lab::build(LabConfig::one_cluster(1)?).await?;
    let (objects, machines) = kubernetes(&lab, 1);
    let machine = &machines[0];
    let set_up = || async { run(&mut machine.of_pod("setup")).await };
    let server = machine.start().await;
    let map = format!("{MESH}/configmaps/clustermesh-ca");
    let published = |key: &str| objects.below(&map)[0]["data"][key].clone();
    let first_ca = published("ca.crt");
    until("the server follows its Secrets", || async {
        Ok((published("peerNames") == "").then_some(()))
    })
    .await?;

    let [ca, peers] = ["ca", "peers"].map(|name| format!("{MESH}/secrets/clustermesh-{name}"));
    let west =
        json!({"id": 2, "podCidrs": [], "endpoints": [], "ca": "", "certificate": "", "key": ""});
    let plain = machine.folder.join("west.json");
    std::fs::write(&plain, west.to_string())?;
    let encoded = run(Command::new("base64").arg("--wrap=0").arg(plain)).await?;
    objects.put(
        &peers,
        json!({"metadata": {}, "data": {"west": String::from_utf8(encoded.stdout)?}}),
    );
    until("the peer is noted", || async {
        Ok((published("peerNames") == "west").then_some(()))
    })
    .await?;
    for path in [&peers, &ca] {
        objects.delete(path);
        until("the Secret is back", || async {
            Ok(objects.below(path).pop())
        })
        .await?;
    }
    // A pruning tool deletes the ConfigMap too. No sidecar runs here, so the test restores that.
    let [record, ..] = [&map, &ca, &peers].map(|path| objects.delete(path));
    until("the server misses the peers", || async {
        Ok(server.log_tail().contains("keeps its peers").then_some(()))
    })
    .await?;
    objects.put(&map, record);
    for path in [&peers, &ca] {
        until("the Secret is back", || async {
            Ok(objects.below(path).pop())
        })
        .await?;
    }
    server.stop(Signal::SIGTERM).await?;

    for (path, remedy) in [
        (&ca, "patch configmap"),
        (&peers, "connect these peers again: west"),
    ] {
        let backup = objects.delete(path);
        let error = format!("{:#}", set_up().await.unwrap_err());
        assert!(
            error.contains("was deleted") && error.contains(remedy),
            "{error}"
        );
        assert!(objects.below(path).is_empty());
        objects.put(path, backup);
        set_up().await?;
    }
    assert_eq!(published("ca.crt"), first_ca);
    assert!(std::fs::read_to_string(machine.folder.join("out/peers.json"))?.contains("west"));

    // The operator asks for a new CA.
    objects.delete(&ca);
    objects
        .answer("PATCH", &map, br#"{"data":{"ca.crt":null}}"#)
        .await;
    set_up().await?;
    assert!(published("ca.crt").is_string() && published("ca.crt") != first_ca);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}
