//! Names of services that work in every cluster, and the evacuation of a cluster.

use std::path::Path;
use std::time::Duration;

use clustermesh_integration::lab::host::{netns_path, run, run_unchecked};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use clustermesh_integration::traffic::dial::{Outcomes, now_ms};
use nix::sys::signal::Signal;
use serde_json::Value;

const NAME: &str = "orders.shop.svc.clusterset.local:80";
const NOERROR: u8 = 0;
/// Longest time until new connections avoid an evacuated cluster.
const EVACUATED_MAX: Duration = Duration::from_secs(2);
/// Attempts at an evacuation. One must be fast enough, although other tests share the processors.
const ATTEMPTS_MAX: usize = 3;

fn service(name: &str, affinity: &str) -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: {name}\n  annotations:\n    service.cilium.io/global: \"true\"\n    service.cilium.io/affinity: {affinity}\nspec:\n  selector:\n    app: web\n  ports:\n    - {{name: http, port: 80, targetPort: 8080}}\n---\n"
    )
}

/// A service without a virtual address, whose name leads to its pods. It has only IPv4, because the C library would
/// always choose the nearest IPv6 address.
fn headless(name: &str) -> String {
    service(name, "none").replace(
        "spec:\n",
        "spec:\n  clusterIP: None\n  ipFamilies: [IPv4]\n",
    )
}

/// A pod that may ask for one name of the mesh only.
const LIMITED: &str = "\
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: limited, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: limited}}
  egress:
  - toEndpoints: [{matchLabels: {'k8s:k8s-app': kube-dns}}]
    toPorts: [{ports: [{port: '53'}], rules: {dns: [{matchName: abroad.shop.svc.clusterset.local}]}}]
";

/// Each cluster has a server and a client, on different nodes.
struct Scene {
    lab: Lab,
    servers: Vec<(Pod, Process)>,
    clients: Vec<Pod>,
}

async fn scene() -> Scene {
    scene_of(LabConfig::two_by_two().unwrap()).await
}

async fn scene_of(config: LabConfig) -> Scene {
    let last_node = config.nodes_per_cluster - 1;
    let all = config.clusters.iter().map(|name| format!("web-{name}"));
    let all: Vec<String> = all.collect();
    let lab = Lab::running(config).await.unwrap();
    let (mut servers, mut clients) = (Vec::new(), Vec::new());
    for cluster in lab.clusters() {
        let name = cluster.name();
        let (server, client) = (format!("web-{name}"), format!("client-{name}"));
        let manifests = [
            workload(&server, "web"),
            workload(&client, "client"),
            service("orders", "none"),
            service("abroad", "remote"),
            headless("pods"),
        ];
        cluster.apply(&manifests.concat()).await.unwrap();
        let pod = cluster.node(0).add_pod(NAMESPACE, &server).await.unwrap();
        let arguments = ["serve", "--name", &server, "--tcp", "8080"];
        let process = pod.start("serve", &arguments).await.unwrap();
        servers.push((pod, process));
        let node = cluster.node(last_node);
        clients.push(node.add_pod(NAMESPACE, &client).await.unwrap());
    }
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    for client in &clients {
        until_answered_by(client, NAME, &all).await;
    }
    Scene {
        lab,
        servers,
        clients,
    }
}

impl Scene {
    async fn remove(self) {
        for (_, process) in self.servers {
            process.stop(Signal::SIGTERM).await.unwrap();
        }
        assert_eq!(self.lab.remove().await, Vec::<String>::new());
    }
}

async fn probe(client: &Pod, to: &str, attempts: u32) -> Value {
    let attempts = attempts.to_string();
    let arguments = [
        "probe",
        "--to",
        to,
        "--attempts",
        &attempts,
        "--every-ms",
        "2",
    ];
    client.traffic(&arguments).await.unwrap()
}

fn answered(report: &Value) -> Vec<&str> {
    let names = report["by_name"].as_object().unwrap();
    names.keys().map(String::as_str).collect()
}

/// Waits until exactly these backends answer, and every connection succeeds.
async fn until_answered_by(client: &Pod, to: &str, names: &[&str]) {
    until(&format!("{to} answered by {names:?}"), || async {
        let report = probe(client, to, 30).await;
        Ok((report["failed"] == 0 && answered(&report) == names).then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_and_nodes_reach_services_by_name() {
    let scene = scene().await;
    let client = &scene.clients[0];
    for short in ["orders:80", "orders.shop:80"] {
        until_answered_by(client, short, &["web-a", "web-b"]).await;
    }
    // A service without an address: the names of all its pods, of those in one cluster, and of a single pod.
    for (name, names) in [
        (
            "pods.shop.svc.clusterset.local:8080",
            &["web-a", "web-b"][..],
        ),
        ("b.pods.shop.svc.clusterset.local:8080", &["web-b"]),
        ("web-b.b.pods.shop.svc.clusterset.local:8080", &["web-b"]),
    ] {
        until_answered_by(client, name, names).await;
    }
    let mut lookup = client.command(Path::new("getent"));
    lookup.args(["ahosts", "nothing.shop.svc.clusterset.local"]);
    assert!(!run_unchecked(&mut lookup).await.unwrap().status.success());

    // Programs on the node itself get answers, too.
    let node = scene.lab.cluster(0).node(1);
    let mut lookup = node.command(Path::new("unshare"));
    let script =
        "mount --bind \"$0\" /etc/resolv.conf && getent ahosts orders.shop.svc.clusterset.local";
    lookup.args(["--mount", "sh", "-c", script]);
    lookup.arg(node.folder().join("shop-client-a.resolv.conf"));
    run(&mut lookup).await.unwrap();

    // A DNS server in a node's own network asks from the underlay address.
    let settings =
        std::fs::read_to_string(node.folder().join("shop-client-a.resolv.conf")).unwrap();
    let resolver = settings.split_whitespace().nth(1).unwrap();
    let code = until("the resolver answers", || async {
        Ok(response_code(node, resolver).ok())
    });
    assert_eq!(code.await.unwrap(), NOERROR);
    scene.remove().await;
}

/// Asks `resolver` for a name of the mesh, from the node's underlay address.
fn response_code(node: &Node, resolver: &str) -> anyhow::Result<u8> {
    let (from, to) = (node.underlay_addresses().0, format!("{resolver}:53"));
    in_netns(&netns_path(node.netns()), move || {
        let socket = std::net::UdpSocket::bind((from, 0))?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        let header = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0";
        let question = b"\x08resolver\x0aclusterset\x05local\0\0\x01\0\x01";
        socket.send_to(&[&header[..], question].concat(), to)?;
        let mut answer = [0; 512];
        socket.recv(&mut answer)?;
        Ok(answer[3] & 0x0f)
    })
}

/// Timed by the pods' resolver, which asks again after five seconds.
#[tokio::test(flavor = "multi_thread")]
async fn names_resolve_while_agent_and_server_restart() {
    let mut scene = scene().await;
    let client = &scene.clients[0];
    until_answered_by(client, NAME, &["web-a", "web-b"]).await;

    // The agent is away for a moment. Still every lookup must succeed.
    let arguments = [
        "probe",
        "--to",
        NAME,
        "--every-ms",
        "20",
        "--timeout-ms",
        "16000",
    ];
    let load = client.start("load", &arguments).await.unwrap();
    until_answered_by(client, NAME, &["web-a", "web-b"]).await;
    let node = scene.lab.cluster_mut(0).node_mut(1);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    node.start_agent().await.unwrap();
    until_answered_by(&scene.clients[0], NAME, &["web-a", "web-b"]).await;
    let report = load.finish().await.unwrap();
    println!("agent killed and started: {report}");
    assert_eq!(report["failed"], 0, "{report}");

    names_work_while_no_agent_runs(&mut scene).await;

    // An agent that starts without its server still knows the names.
    let cluster = scene.lab.cluster_mut(0);
    cluster.stop_server(Signal::SIGKILL).await.unwrap();
    cluster
        .node_mut(1)
        .stop_agent(Signal::SIGTERM)
        .await
        .unwrap();
    cluster.node_mut(1).start_agent().await.unwrap();
    until_answered_by(&scene.clients[0], NAME, &["web-a", "web-b"]).await;
    scene.remove().await;
}

/// Looks a name up once, in 8 s at most. That includes the resolver's second attempt.
async fn resolves(pod: &Pod, name: &str) -> bool {
    let mut lookup = pod.command(Path::new("timeout"));
    lookup.args(["8", "getent", "ahosts", name]);
    run_unchecked(&mut lookup).await.unwrap().status.success()
}

/// Resolvers of other nodes answer in place of the node's own one. A pod that may ask for some names only gets no others.
async fn names_work_while_no_agent_runs(scene: &mut Scene) {
    let (cluster, client) = (scene.lab.cluster(0), &scene.clients[0]);
    let manifests = [&workload("limited", "limited"), LIMITED].concat();
    cluster.apply(&manifests).await.unwrap();
    let node = cluster.node(1);
    let limited = node.add_pod(NAMESPACE, "limited").await.unwrap();
    cluster.wait_converged().await.unwrap();
    let full = |name: &str| format!("{name}.shop.svc.clusterset.local.");
    let (may, may_not) = (full("abroad"), full("orders"));
    assert!(resolves(&limited, &may).await);
    assert!(!resolves(&limited, &may_not).await);
    until("others would answer the client only", || async {
        let mut list = node.command(Path::new("nft"));
        list.args(["list", "table", "inet", "clustermesh_names"]);
        let listed = String::from_utf8(run_unchecked(&mut list).await?.stdout)?;
        let (free, other) = (client.address(false)?, limited.address(false)?);
        Ok(
            (listed.contains("dnat") && listed.contains(free) && !listed.contains(other))
                .then_some(()),
        )
    })
    .await
    .unwrap();
    let arguments = [
        "probe",
        "--to",
        NAME,
        "--every-ms",
        "20",
        "--timeout-ms",
        "16000",
    ];
    let load = client.start("long", &arguments).await.unwrap();
    until_answered_by(client, NAME, &["web-a", "web-b"]).await;
    let node = scene.lab.cluster_mut(0).node_mut(1);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    assert!(!resolves(&limited, &may_not).await, "a denied name");
    node.start_agent().await.unwrap();
    assert!(resolves(&limited, &may).await);
    assert!(!resolves(&limited, &may_not).await);
    let report = load.finish().await.unwrap();
    println!("no agent for 8 s: {report}");
    assert_eq!(report["failed"], 0, "{report}");
}

/// Returns the time from the start of the command until the last new connection that reached cluster b or failed.
async fn evacuate_b(scene: &Scene, abroad: &str) -> Duration {
    let mut targets = vec![(&scene.clients[0], abroad.to_owned())];
    for (cluster, client) in scene.lab.clusters().iter().zip(&scene.clients) {
        let orders = cluster.service_address(NAMESPACE, "orders", false).await;
        targets.push((client, format!("{}:80", orders.unwrap())));
    }
    let mut dials = Vec::new();
    for (place, (client, to)) in targets.iter().enumerate() {
        let (label, dial) = (format!("dial-{place}"), ["dial", "--to", to]);
        dials.push(client.start(&label, &dial).await.unwrap());
    }
    let event_ms = now_ms();
    let said = scene.lab.cluster(1).run_cli(&["evacuate", "b"]).await;
    for client in &scene.clients {
        until_answered_by(client, NAME, &["web-a"]).await;
    }
    until_answered_by(&scene.clients[0], abroad, &["web-a"]).await;
    let mut last_ms = None;
    for dial in dials {
        let seen: Outcomes = serde_json::from_value(dial.finish().await.unwrap()).unwrap();
        last_ms = last_ms.max(seen.last_answer_ms("web-b", event_ms));
        last_ms = last_ms.max(seen.last_failure_ms(event_ms));
    }
    let took = Duration::from_millis(last_ms.unwrap());
    println!("{}moved after {took:?}", said.unwrap());
    took
}

#[tokio::test(flavor = "multi_thread")]
async fn new_connections_leave_an_evacuated_cluster_and_established_ones_live() {
    let mut scene = scene().await;
    let (a, b) = (scene.lab.cluster(0), scene.lab.cluster(1));
    // In cluster a, this service leads to b as long as b has backends.
    let abroad = a.service_address(NAMESPACE, "abroad", false).await.unwrap();
    let abroad = format!("{abroad}:80");
    until_answered_by(&scene.clients[0], &abroad, &["web-b"]).await;
    let stream = scene.clients[0]
        .start("stream", &["stream", "--to", &abroad])
        .await
        .unwrap();

    let mut took = Duration::MAX;
    for attempt in 1..=ATTEMPTS_MAX {
        took = evacuate_b(&scene, &abroad).await;
        if took < EVACUATED_MAX || promise::is_trial() || attempt == ATTEMPTS_MAX {
            break;
        }
        b.run_cli(&["evacuate", "b", "--undo"]).await.unwrap();
        until_answered_by(&scene.clients[0], &abroad, &["web-b"]).await;
        for client in &scene.clients {
            until_answered_by(client, NAME, &["web-a", "web-b"]).await;
        }
    }
    let what = "new connections leave an evacuated cluster";
    promise::check(what, promise::ms(took), promise::ms(EVACUATED_MAX)).unwrap();
    for client in &scene.clients {
        let report = probe(client, NAME, 200).await;
        assert_eq!(
            (answered(&report), &report["failed"]),
            (vec!["web-a"], &0.into())
        );
    }
    let status = a.status().await.unwrap();
    assert_eq!(status["evacuations"][0]["cluster"], "b", "{status}");
    assert_eq!(status["evacuations"][0]["orderedHere"], false);
    let services = a.get("services").await.unwrap();
    let of_b = services.iter().filter(|row| row["cluster"] == "b");
    assert!(of_b.clone().count() == 3);
    for row in of_b {
        assert_eq!(row["evacuation"], "evacuated", "{row}");
    }

    // `explain` shows the operator the same, with the reason.
    let question = ["explain", "shop/client-a", "shop/orders:80", "-o", "json"];
    let said: Value = serde_json::from_str(&a.run_cli(&question).await.unwrap()).unwrap();
    assert_eq!(said["verdict"], "allowed", "{said}");
    let backends = said["service"]["backends"].as_array().unwrap();
    let told = backends.iter();
    let told: Vec<_> = told
        .map(|of| (of["side"]["name"].as_str(), of["text"].as_str()))
        .collect();
    assert_eq!(
        told,
        [
            (Some("shop/web-a"), Some("ready")),
            (Some("shop/web-b"), Some("its cluster is evacuated")),
        ]
    );

    // If no other backends are left, those of evacuated clusters are still used.
    a.run_cli(&["evacuate", "a"]).await.unwrap();
    until_answered_by(&scene.clients[0], NAME, &["web-a", "web-b"]).await;
    let status = a.status().await.unwrap();
    let kept = &status["evacuations"][0]["keptServices"];
    assert_eq!(kept.as_array().unwrap().len(), 3, "{status}");
    a.run_cli(&["evacuate", "a", "--undo"]).await.unwrap();
    b.run_cli(&["evacuate", "b", "--undo"]).await.unwrap();
    for client in &scene.clients {
        until_answered_by(client, NAME, &["web-a", "web-b"]).await;
    }

    // An evacuation that cluster a orders for b moves the clients of a only.
    a.run_cli(&["evacuate", "b"]).await.unwrap();
    until_answered_by(&scene.clients[0], NAME, &["web-a"]).await;
    until_answered_by(&scene.clients[1], NAME, &["web-a", "web-b"]).await;
    let status = b.status().await.unwrap();
    assert_eq!(status["evacuations"], serde_json::json!([]), "{status}");

    // The established connection is still open.
    let report = stream.finish().await.unwrap();
    assert_eq!(report["broken"], false, "{report}");

    // Clusters that trust the operator of the other one follow its orders.
    let cluster = scene.lab.cluster_mut(1);
    let follow =
        |config: String| config.replace("[[peers]]\n", "[[peers]]\nfollow_evacuations = true\n");
    cluster.edit_server_config(follow).unwrap();
    cluster.stop_server(Signal::SIGTERM).await.unwrap();
    cluster.restart_server().await.unwrap();
    let (a, b) = (scene.lab.cluster(0), scene.lab.cluster(1));
    until_answered_by(&scene.clients[1], NAME, &["web-a"]).await;
    let status = b.status().await.unwrap();
    let told = &status["evacuations"][0];
    assert_eq!(told["cluster"], "b", "{status}");
    assert_eq!(told["orderedBy"], serde_json::json!(["a"]), "{status}");
    a.run_cli(&["evacuate", "b", "--undo"]).await.unwrap();
    for client in &scene.clients {
        until_answered_by(client, NAME, &["web-a", "web-b"]).await;
    }

    // A cluster follows its own orders even if it cannot reach the others.
    scene.lab.wan().cut();
    a.run_cli(&["evacuate", "b"]).await.unwrap();
    until_answered_by(&scene.clients[0], NAME, &["web-a"]).await;
    let refused = a.try_cli(&["evacuate", "nowhere"]).await.unwrap();
    assert!(!refused.status.success());
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("no such cluster"), "{said}");
    scene.lab.wan().heal();
    scene.remove().await;
}

/// All connections go to b. Cluster c gets a share while not all backends of b are ready.
fn ordered() -> String {
    let preference = "spec:\n  clusters: {order: [b, c], minReadyPercent: 100}\n";
    service("ordered", "none").replace("spec:\n", preference)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_clusters_is_evacuated_under_load_and_another_helps_out_by_its_share() {
    let config = LabConfig {
        clusters: ["a", "b", "c"].map(str::to_owned).to_vec(),
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two().unwrap()
    };
    let scene = scene_of(config).await;
    let b = scene.lab.cluster(1);
    let mut loads = Vec::new();
    for client in &scene.clients {
        // The time limit is long, because other tests share the processors.
        let arguments = [
            "probe",
            "--to",
            NAME,
            "--every-ms",
            "10",
            "--timeout-ms",
            "20000",
        ];
        loads.push(client.start("load", &arguments).await.unwrap());
    }
    b.run_cli(&["evacuate", "b"]).await.unwrap();
    for client in &scene.clients {
        until_answered_by(client, NAME, &["web-a", "web-c"]).await;
    }
    for load in loads {
        let report = load.finish().await.unwrap();
        println!("under load: {report}");
        assert_eq!(report["failed"], 0, "{report}");
    }
    b.run_cli(&["evacuate", "b", "--undo"]).await.unwrap();

    // One of two backends in b serves, so half of the connections go to c.
    b.apply(&workload("idle-b", "web")).await.unwrap();
    let _idle = b.node(0).add_pod(NAMESPACE, "idle-b").await.unwrap();
    for cluster in scene.lab.clusters() {
        cluster.apply(&ordered()).await.unwrap();
    }
    until("half of the connections go to each", || async {
        let report = probe(&scene.clients[0], "ordered:80", 200).await;
        let of_b = report["by_name"]["web-b"].as_u64().unwrap_or(0);
        let is_shared = answered(&report) == ["web-b", "web-c"] && (60..=140).contains(&of_b);
        Ok((report["failed"] == 0 && is_shared).then_some(()))
    })
    .await
    .unwrap();
    scene.remove().await;
}
