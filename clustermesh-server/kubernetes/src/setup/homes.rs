//! Tests of where a server's pod may start. An API server of their own tells it of the nodes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Mutex};

use clap::Parser as _;
use clustermesh_kubernetes_admin::cluster::SERVER_LABEL;
use http::{Method, Request, Response};
use kube::client::Body;
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};

use super::ServerArgs;
use super::record::{KEYS, Record};
use super::replicas::{start, take_node};

/// URL of the only replica that the cluster began with, on node `n1`.
const FIRST: &str = "https://192.0.2.1:12380";

/// Everything that the API server knows.
struct Kubernetes {
    nodes: BTreeMap<String, Value>,
    /// Paths of objects that were deleted.
    deleted: Vec<String>,
}

impl Kubernetes {
    /// `homes` have the server's data, by their labels.
    fn new(homes: &[&str], others: &[&str]) -> Arc<Mutex<Self>> {
        let homes = homes
            .iter()
            .map(|name| (name, json!({SERVER_LABEL: "east"})));
        let others = others.iter().map(|name| (name, json!({})));
        let nodes = homes.chain(others).map(|(name, labels)| {
            let node = json!({"metadata": {"name": name, "labels": labels}});
            ((*name).to_owned(), node)
        });
        Arc::new(Mutex::new(Self {
            nodes: nodes.collect(),
            deleted: Vec::new(),
        }))
    }

    /// Returns status and body of an answer.
    fn answer(&mut self, method: &Method, path: &str, body: &[u8]) -> (u16, Value) {
        if *method == Method::DELETE {
            self.deleted.push(path.to_owned());
            return (200, json!({"kind": "Status", "status": "Success"}));
        }
        if path == "/api/v1/nodes" {
            let nodes = self.nodes.values();
            let homes = nodes.filter(|node| node["metadata"]["labels"][SERVER_LABEL] == "east");
            let homes: Vec<&Value> = homes.collect();
            let list =
                json!({"apiVersion": "v1", "kind": "NodeList", "metadata": {}, "items": homes});
            return (200, list);
        }
        if path.ends_with("/configmaps/clustermesh-ca") {
            let replicas = json!({"n1": FIRST}).to_string();
            return (200, json!({"metadata": {}, "data": {"replicas": replicas}}));
        }
        let name = path.rsplit('/').next().unwrap_or_default();
        let Some(node) = self.nodes.get_mut(name) else {
            let status = json!({"kind": "Status", "status": "Failure", "code": 404, "message": "", "reason": ""});
            return (404, status);
        };
        if *method == Method::PATCH {
            let patch: Value = serde_json::from_slice(body).unwrap();
            node["metadata"]["labels"] = patch["metadata"]["labels"].clone();
        }
        (200, node.clone())
    }
}

fn client(kubernetes: &Arc<Mutex<Kubernetes>>) -> Client {
    let kubernetes = Arc::clone(kubernetes);
    let service = tower::service_fn(move |request: Request<Body>| {
        let kubernetes = Arc::clone(&kubernetes);
        async move {
            let (method, path) = (request.method().clone(), request.uri().path().to_owned());
            let body = request.into_body().collect_bytes().await.unwrap();
            let (status, answer) = kubernetes.lock().unwrap().answer(&method, &path, &body);
            let answer = Body::from(answer.to_string().into_bytes());
            let response = Response::builder().status(status);
            Ok::<_, Infallible>(response.body(answer).unwrap())
        }
    });
    Client::new(service, "default")
}

#[derive(clap::Parser)]
struct Arguments {
    #[command(flatten)]
    server: ServerArgs,
}

/// Arguments of a pod on `node`.
fn args(node: &str, replicas: &str, data_dir: &Path) -> ServerArgs {
    let data_dir = data_dir.to_str().unwrap();
    let flags = [
        ["--cluster", "east"],
        ["--cluster-id", "1"],
        ["--pod-cidr", "10.1.0.0/16"],
        ["--namespace", "mesh"],
        ["--pod", "clustermesh-server-0"],
        ["--node", node],
        ["--replicas", replicas],
        ["--data-dir", data_dir],
    ];
    Arguments::parse_from(std::iter::once("x").chain(flags.into_iter().flatten())).server
}

#[tokio::test]
async fn a_replica_gets_another_node_once_its_own_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let kubernetes = Kubernetes::new(&["n1", "n2", "n3"], &["n4"]);
    let client = client(&kubernetes);
    let args = args("n4", "3", dir.path());
    // Its machine may come back with the data.
    let error = take_node(&client, &args).await.unwrap_err().to_string();
    assert!(error.contains("kubectl delete node"), "{error}");
    kubernetes.lock().unwrap().nodes.remove("n3");
    let node = take_node(&client, &args).await.unwrap();
    assert_eq!(node.labels()[SERVER_LABEL], "east");
}

#[tokio::test]
async fn a_single_server_without_its_data_names_the_command_that_restores_it() {
    let dir = tempfile::tempdir().unwrap();
    let kubernetes = Kubernetes::new(&[], &["n2"]);
    let client = client(&kubernetes);
    let args = args("n2", "1", dir.path());
    take_node(&client, &args).await.unwrap();
    let known = BTreeMap::from([("n1".to_owned(), FIRST.to_owned())]);
    let address = "192.0.2.2".parse().unwrap();
    let started = start(&client, &args, address, Some(known)).await;
    let error = started.unwrap_err().to_string();
    assert!(error.contains("clustermesh snapshot restore"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_single_server_returns_to_its_node_even_if_that_has_registered_anew() {
    let dir = tempfile::tempdir().unwrap();
    let kubernetes = Kubernetes::new(&[], &["n1", "n2"]);
    let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    kubernetes.lock().unwrap().nodes.get_mut("n1").unwrap()["status"] = ready;
    let args = args("n2", "1", dir.path());
    let error = take_node(&client(&kubernetes), &args).await.unwrap_err();
    assert!(error.to_string().contains("it starts there instead"));
    let pod = "/api/v1/namespaces/mesh/pods/clustermesh-server-0";
    assert_eq!(kubernetes.lock().unwrap().deleted, [pod]);
}

#[tokio::test]
async fn lost_values_start_no_empty_store_on_any_node() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("identity");
    std::fs::write(&data, "").unwrap();
    let kubernetes = Kubernetes::new(&["n1"], &["n2"]);
    let (client, before) = (
        client(&kubernetes),
        kubernetes.lock().unwrap().nodes.clone(),
    );
    let renamed = |node: &str, replaces: Option<&str>| ServerArgs {
        cluster: "main".to_owned(),
        replaces: replaces.map(str::to_owned),
        ..args(node, "1", dir.path())
    };
    for args in [
        renamed("n1", None),
        renamed("n2", None),
        renamed("n1", Some("west-2")),
    ] {
        let error = super::server(&client, &args).await.unwrap_err().to_string();
        assert!(error.contains("cluster.replaces=east-unknown"), "{error}");
        assert!(data.exists());
        assert_eq!(kubernetes.lock().unwrap().nodes, before);
    }
    let asked = renamed("n1", Some("east-unknown"));
    super::record::check_name(&client, &asked).await.unwrap();
    take_node(&client, &asked).await.unwrap();
    assert!(dir.path().join("before-east-unknown/identity").exists());
}

#[test]
fn values_must_fit_those_of_the_last_start() {
    let args = args("n1", "3", Path::new("/data"));
    Record(BTreeMap::new()).check(&args).unwrap();
    for (values, expected) in [
        (["east", "1", "10.1.0.0/16", "3"], ""),
        (["east", "1", "10.1.128.0/17", "1"], ""),
        (["east", "2", "10.1.0.0/16", "3"], "cluster.replaces=east-2"),
        (["east", "1", "10.0.0.0/15", "3"], "cluster.podCIDR"),
        (["east", "1", "10.1.0.0/16,fd01::/48", "3"], "fd01::/48"),
        (["east", "1", "10.1.0.0/16", "5"], "server.replicas"),
    ] {
        let data = KEYS
            .map(str::to_owned)
            .into_iter()
            .zip(values.map(str::to_owned));
        let error = Record(data.collect()).check(&args).err();
        let said = error.map(|error| error.to_string()).unwrap_or_default();
        assert!(
            said.contains(expected) && said.is_empty() == expected.is_empty(),
            "{values:?}: {said}"
        );
    }
}
