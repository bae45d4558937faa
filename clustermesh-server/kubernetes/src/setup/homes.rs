//! Tests of where a server's pod may start. An API server of their own tells it of the nodes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use clap::Parser as _;
use clustermesh_kubernetes_admin::cluster::SERVER_LABEL;
use http::{Method, Request, Response};
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};

use super::ServerArgs;
use super::record::{KEYS, Record};
use super::replicas::{Entered, Start, enter};

/// URL of the only replica that the cluster began with, on node `n1`.
const FIRST: &str = "https://192.0.2.1:12380";

/// Everything that the API server knows.
struct Kubernetes {
    nodes: BTreeMap<String, Value>,
    /// The CA's ConfigMap.
    map: Value,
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
            map: json!({"metadata": {}, "data": {"replicas": json!({"n1": FIRST}).to_string()}}),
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
            let patch: Value = serde_json::from_slice(body).unwrap_or_default();
            for (key, value) in patch["data"].as_object().into_iter().flatten() {
                self.map["data"][key] = value.clone();
            }
            return (200, self.map.clone());
        }
        if path.ends_with("/pods/clustermesh-server-0") {
            return (
                200,
                json!({"metadata": {}, "spec": {"nodeName": "n2", "containers": []}}),
            );
        }
        let name = path.rsplit('/').next().unwrap_or_default();
        let Some(node) = self.nodes.get_mut(name) else {
            let status = json!({"kind": "Status", "status": "Failure", "code": 404, "message": "", "reason": ""});
            return (404, status);
        };
        if *method == Method::PATCH {
            let patch: Value = serde_json::from_slice(body).unwrap();
            for key in ["labels", "annotations"] {
                let mut entries = patch["metadata"][key].as_object().unwrap().clone();
                entries.retain(|_, value| !value.is_null());
                node["metadata"][key] = entries.into();
            }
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
            Ok::<_, !>(response.body(answer).unwrap())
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

async fn set_up(client: &Client, args: &ServerArgs) -> anyhow::Result<Entered> {
    let out = tempfile::tempdir()?;
    let args = ServerArgs {
        out: out.path().to_owned(),
        ..args.clone()
    };
    enter(client, &args, "192.0.2.2".parse()?).await
}

#[tokio::test(start_paused = true)]
async fn a_released_store_without_a_copy_starts_anew_only_without_its_nodes_and_with_consent() {
    for homes in [&["n1"][..], &["n1", "n3", "n4"]] {
        let dir = tempfile::tempdir().unwrap();
        let kubernetes = Kubernetes::new(homes, &["n2"]);
        let (client, args) = (
            client(&kubernetes),
            args("n2", &homes.len().to_string(), dir.path()),
        );
        for home in homes {
            // Its machine may come back with the data.
            let error = set_up(&client, &args).await.unwrap_err().to_string();
            assert!(error.contains("kubectl delete node"), "{error}");
            kubernetes.lock().unwrap().nodes.remove(*home);
        }
        let error = set_up(&client, &args).await.unwrap_err().to_string();
        assert!(
            error.contains("clustermesh snapshot restore") && error.contains("accept-data-loss=0`"),
            "{error}"
        );
        kubernetes.lock().unwrap().map["metadata"]["annotations"] =
            json!({"clustermesh.io/accept-data-loss": "0"});
        let entered = set_up(&client, &args).await.unwrap();
        assert_eq!((entered.start, entered.is_new), (Start::Alone, false));
        assert_eq!(
            kubernetes.lock().unwrap().nodes["n2"]["metadata"]["labels"][SERVER_LABEL],
            "east"
        );
        // The consent does not cover the next loss.
        set_up(&client, &args).await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_record_is_rebuilt_and_the_data_stays() {
    let dir = tempfile::tempdir().unwrap();
    let kubernetes = Kubernetes::new(&[], &["n2"]);
    let (client, args) = (client(&kubernetes), args("n2", "1", dir.path()));
    let (data, mut generations) = (dir.path().join("identity"), Vec::new());
    for uid in ["first", "second"] {
        kubernetes.lock().unwrap().map = json!({"metadata": {"uid": uid}});
        generations.push(set_up(&client, &args).await.unwrap().generation);
        assert_eq!(data.exists(), uid == "second");
        let for_agents = kubernetes.lock().unwrap().map["data"]["replicas"].to_string();
        assert!(for_agents.contains("n2"), "{uid}: {for_agents}");
        std::fs::write(&data, "").unwrap();
    }
    assert_eq!(generations[0], generations[1]);
}

#[tokio::test(start_paused = true)]
async fn a_single_server_returns_to_its_node_even_if_that_has_registered_anew() {
    let dir = tempfile::tempdir().unwrap();
    let kubernetes = Kubernetes::new(&[], &["n1", "n2"]);
    // It has no network without a server.
    let ready = json!({"conditions": [{"type": "Ready", "status": "False"}]});
    kubernetes.lock().unwrap().nodes.get_mut("n1").unwrap()["status"] = ready;
    let args = args("n2", "1", dir.path());
    let error = set_up(&client(&kubernetes), &args).await.unwrap_err();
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
    assert!(set_up(&client, &asked).await.unwrap().is_new);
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
