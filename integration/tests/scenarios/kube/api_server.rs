//! The controller of Kubernetes' objects leaves the mesh as it is when the API server is away, throttles its clients, or
//! has lost changes. The test's own small API server does all of this on demand.

mod events;
mod exports;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use clustermesh_integration::kube::fake::{ApiServer, failure, kubeconfig, serve};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::{NAMESPACE, one_cluster, until};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::verdict::Drops;

const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
/// The pods of a StatefulSet.
const REPLICAS: [&str; 3] = ["db-0", "db-1", "db-2"];
/// Pause in which a controller that took silence for deletions would write them.
const SETTLED: Duration = Duration::from_secs(3);

/// Address of the API server, on the machine where the controller runs.
fn address() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 8001))
}

/// How the API server answers.
#[derive(Clone, Copy)]
enum Answers {
    /// As it should. There are NetworkPolicies with these names.
    Well(&'static [&'static str]),
    /// Not at all: it closes each connection.
    Never,
    /// With 429.
    TooMany,
}

/// An API server with one Node, one Namespace, the [`REPLICAS`], and NetworkPolicies.
struct Api {
    /// A number that grows with each change, which the objects have as their version.
    state: watch::Sender<(u32, Answers)>,
    lease: Mutex<Option<Value>>,
    /// The Secret with the cluster's CA.
    authority: Value,
    /// Address of the cluster's server.
    server: String,
    /// Lists of further objects, by the plurals of their kinds.
    more: Value,
    /// Those that the controller has created.
    events: Mutex<Vec<Value>>,
}

impl Api {
    async fn start(cluster: &Cluster) -> Arc<Self> {
        Self::start_with(cluster, Value::Null).await
    }

    async fn start_with(cluster: &Cluster, more: Value) -> Arc<Self> {
        let folder = cluster.authority().unwrap();
        let mut data = json!({});
        for name in ["ca.crt", "ca.key"] {
            let mut encode = Command::new("base64");
            let encoded = run(encode.arg("--wrap=0").arg(folder.join(name))).await;
            data[name] = String::from_utf8(encoded.unwrap().stdout).unwrap().into();
        }
        let api = Arc::new(Self {
            state: watch::Sender::new((1, Answers::Well(&["one", "two"]))),
            lease: Mutex::default(),
            authority: json!({"metadata": {"name": "clustermesh-ca"}, "data": data}),
            server: cluster.replica(0).address().to_owned(),
            more,
            events: Mutex::default(),
        });
        serve(cluster.router_netns(), address(), Arc::clone(&api)).unwrap();
        api
    }

    fn turn(&self, answers: Answers) {
        self.state.send_modify(|(version, now)| {
            *version += 1;
            *now = answers;
        });
    }

    /// The objects of a kind; `None`: there is no such kind.
    fn items(&self, path: &str, policies: &[&str]) -> Option<Vec<Value>> {
        let (_, kind) = path.rsplit_once('/')?;
        if let Some(items) = self.more[kind].as_array() {
            return Some(items.clone());
        }
        Some(match kind {
            "nodes" => vec![json!({
                "metadata": {"name": "s1", "labels": {"clustermesh.io/server": "a"}},
                "status": {"addresses": [{"type": "InternalIP", "address": self.server}]},
            })],
            "namespaces" => vec![json!({"metadata": {"name": NAMESPACE}})],
            "networkpolicies" => {
                let policy = |name: &&str| {
                    json!({
                        "metadata": {"namespace": NAMESPACE, "name": name},
                        "spec": {"podSelector": {"matchLabels": {POD_NAME: "db-0"}},
                            "ingress": [{"from": [{"podSelector": {"matchLabels": {POD_NAME: "db-1"}}}]}]},
                    })
                };
                policies.iter().map(policy).collect()
            }
            "pods" => Vec::from(REPLICAS.map(|name| {
                json!({
                    "metadata": {"namespace": NAMESPACE, "name": name, "labels": {"app": "db", POD_NAME: name}},
                    "spec": {"nodeName": "n1", "containers": []},
                })
            })),
            "services" | "endpointslices" => Vec::new(),
            _ => return None,
        })
    }

    fn lease(&self, method: &str, body: &[u8]) -> (u16, Value) {
        let mut lease = self.lease.lock().unwrap();
        if method != "GET" {
            let mut written: Value = serde_json::from_slice(body).unwrap();
            written["metadata"]["resourceVersion"] = "1".into();
            *lease = Some(written);
        }
        match &*lease {
            Some(lease) => (200, lease.clone()),
            None => failure(404),
        }
    }
}

impl ApiServer for Api {
    /// A watch waits for the next change, and then hears that its version is forgotten.
    async fn answer(&self, method: &str, url: &str, body: &[u8]) -> Option<(u16, Value)> {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        loop {
            let (version, answers) = *self.state.borrow();
            let policies = match answers {
                Answers::Well(policies) => policies,
                Answers::Never => return None,
                Answers::TooMany => return Some(failure(429)),
            };
            if path.contains("/leases") {
                return Some(self.lease(method, body));
            }
            if path.ends_with("/events") {
                let event: Value = serde_json::from_slice(body).ok()?;
                self.events.lock().unwrap().push(event.clone());
                return Some((200, event));
            }
            if path.ends_with("/secrets/clustermesh-ca") {
                return Some((200, self.authority.clone()));
            }
            let Some(items) = self.items(path, policies) else {
                return Some(failure(404));
            };
            if !query.contains("watch=true") {
                let metadata = json!({"resourceVersion": version.to_string()});
                let list = json!({"apiVersion": "v1", "kind": "List", "metadata": metadata, "items": items});
                return Some((200, list));
            }
            if !query.contains(&format!("resourceVersion={version}")) {
                return Some(failure(410));
            }
            let mut state = self.state.subscribe();
            state.wait_for(|(now, _)| *now != version).await.ok()?;
        }
    }
}

/// Starts the controller on the machine of the API server.
fn start_controller(cluster: &Cluster, folder: &Path) -> Process {
    let path = folder.join("kubeconfig");
    std::fs::write(&path, kubeconfig(address())).unwrap();
    let program = cluster.binaries().join("clustermesh-kubernetes");
    let mut command = command_in(cluster.router_netns(), None, &program);
    command
        .args(["controller", "--cluster", "a", "--port", "2379"])
        .args(["--namespace", "clustermesh", "--name", "one", "--out"])
        .arg(folder.join("controller"))
        .env("KUBECONFIG", path);
    Process::start("controller", &mut command, &folder.join("controller.log")).unwrap()
}

/// The NetworkPolicies in the mesh.
async fn policies(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let text = cluster
        .run_cli(&["get", "networkpolicies", "-o", "json"])
        .await?;
    let known = ["one", "two"].into_iter();
    let found = known.filter(|name| text.contains(&format!("\"{name}\"")));
    Ok(found.map(str::to_owned).collect())
}

async fn until_policies(cluster: &Cluster, wanted: &[&str]) {
    let wanted: BTreeSet<String> = wanted.iter().map(|name| (*name).to_owned()).collect();
    until("the policies of Kubernetes", || async {
        Ok((policies(cluster).await? == wanted).then_some(()))
    })
    .await
    .unwrap();
}

/// Waits until the controller has logged `text` so many times.
async fn until_said(controller: &Process, text: &str, times: usize) {
    until(text, || async {
        let log = std::fs::read_to_string(controller.log())?;
        Ok((log.matches(text).count() >= times).then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_deleted_because_an_api_server_is_away_throttles_or_forgets() {
    let lab = one_cluster(0).await.unwrap();
    let cluster = lab.cluster(0);
    let api = Api::start(cluster).await;
    let controller = start_controller(cluster, lab.folder());
    until_policies(cluster, &["one", "two"]).await;

    // Another controller could lead by now, so this one stops.
    api.turn(Answers::Never);
    until_said(&controller, "no longer leads", 1).await;
    api.turn(Answers::TooMany);
    sleep(SETTLED).await;
    let both = policies(cluster).await.unwrap();
    assert_eq!(both.len(), 2, "while the API server is away: {both:?}");
    api.turn(Answers::Well(&["one", "two"]));
    until_said(&controller, "this controller leads", 2).await;
    sleep(SETTLED).await;
    let both = policies(cluster).await.unwrap();
    assert_eq!(both.len(), 2, "when the API server is back: {both:?}");

    // A new listing shows which objects have gone.
    api.turn(Answers::Well(&["two"]));
    until_policies(cluster, &["two"]).await;
    controller.stop(Signal::SIGTERM).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_tells_the_running_pods_of_a_stateful_set_apart() {
    let lab = one_cluster(1).await.unwrap();
    let cluster = lab.cluster(0);
    let api = Api::start(cluster).await;
    api.turn(Answers::Well(&[]));
    let controller = start_controller(cluster, lab.folder());
    let until_identities_have = |text: &'static str| {
        until(text, move || async move {
            let listed = cluster
                .run_cli(&["get", "identities", "-o", "json"])
                .await?;
            Ok(listed.contains(text).then_some(()))
        })
    };
    until_identities_have(NAMESPACE).await.unwrap();
    let (mut pods, mut servers) = (Vec::new(), Vec::new());
    for name in REPLICAS {
        let pod = cluster.node(0).add_pod(NAMESPACE, name).await.unwrap();
        servers.push(
            pod.start("server", &["serve", "--tcp", "8080", "--name", name])
                .await
                .unwrap(),
        );
        pods.push(pod);
    }
    api.turn(Answers::Well(&["one"]));
    until_identities_have(POD_NAME).await.unwrap();
    until_policies(cluster, &["one"]).await;
    cluster.wait_converged().await.unwrap();
    let drops = Drops::of(&lab);
    for (from, to, is_allowed) in [(1, 0, true), (2, 1, true), (0, 2, true), (2, 0, false)] {
        let to = format!("{}:8080", pods[to].address(false).unwrap());
        drops.check_pod(&pods[from], &to, is_allowed).await.unwrap();
    }
    drop((servers, pods));
    controller.stop(Signal::SIGTERM).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
