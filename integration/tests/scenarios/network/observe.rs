//! Flows with names, as agents send them to clients of Hubble's API and to `clustermesh flows`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clustermesh_api::hubble::flow::{DropReason, Flow, FlowFilter, Verdict};
use clustermesh_api::hubble::observer::get_flows_response::ResponseTypes;
use clustermesh_api::hubble::observer::observer_client::ObserverClient;
use clustermesh_api::hubble::observer::{
    GetFlowsRequest, GetFlowsResponse, GetNamespacesRequest, ServerStatusRequest,
};
use clustermesh_api::hubble::peer::NotifyRequest;
use clustermesh_api::hubble::peer::peer_client::PeerClient;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::node::{Node, UPSTREAM_DNS_PORT};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::hubble::{Hubble, RELAY};
use clustermesh_integration::scenario::{NAMESPACE, outside, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// Longest time for a new flow to reach its client.
const FLOW_MAX: Duration = clustermesh_integration::scenario::WAIT;
const PORT: u16 = 5432;
/// Time limits for connections that must succeed, and for those that must fail.
const REACHED_MS: &str = clustermesh_integration::scenario::WAIT_MS;
const REFUSED_MS: &str = "300";
/// Only `web` reaches `db`.
const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: database, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: web}}}]
";

/// `db` is its backend.
const SERVICE: &str = "\
apiVersion: clustermesh.io/v1
kind: Service
metadata: {name: database, namespace: shop}
spec:
  selector: {app: db}
  ports: [{port: 5432}]
";

/// Two clusters of two nodes. In the first one, `db` runs on the first node, `web` and `other` on the second. Only
/// `web` may reach `db`.
struct Shop {
    lab: Lab,
    db: Pod,
    web: Pod,
    other: Pod,
    _server: Process,
}

impl Shop {
    async fn open() -> Self {
        Self::open_with("").await
    }

    /// `more` are further settings below `[hubble]`.
    async fn open_with(more: &str) -> Self {
        let config = LabConfig {
            selects_all_clusters: true,
            ..LabConfig::two_by_two().unwrap()
        };
        let mut lab = Lab::build(config).await.unwrap();
        for index in 0..2 {
            let node = lab.cluster_mut(0).node_mut(index);
            let file = export_file(node);
            let settings = format!("\n[hubble]\nenabled = true\nexport_file = {file:?}\n{more}");
            node.edit_config(|text| format!("{text}{settings}"));
        }
        lab.start().await.unwrap();
        let cluster = lab.cluster(0);
        let mut pods = Vec::new();
        for (name, node) in [("db", 0), ("web", 1), ("other", 1)] {
            cluster.apply(&workload(name, name)).await.unwrap();
            pods.push(cluster.node(node).add_pod(NAMESPACE, name).await.unwrap());
        }
        let [db, web, other] = <[Pod; 3]>::try_from(pods).unwrap();
        let port = PORT.to_string();
        let arguments = ["serve", "--name", "db", "--tcp", &port];
        let server = db.start("serve", &arguments).await.unwrap();
        cluster.apply(POLICY).await.unwrap();
        cluster.apply(SERVICE).await.unwrap();
        cluster.wait_converged().await.unwrap();
        Self {
            lab,
            db,
            web,
            other,
            _server: server,
        }
    }

    /// Whether `from` reaches `db` within that time.
    async fn probe(&self, from: &Pod, patience_ms: &str) -> bool {
        let ip = self.db.address(false).unwrap().parse().unwrap();
        let to = SocketAddr::new(ip, PORT).to_string();
        let arguments = [
            "probe",
            "--to",
            &to,
            "--attempts",
            "1",
            "--timeout-ms",
            patience_ms,
        ];
        from.traffic(&arguments).await.unwrap()["ok"] == 1
    }

    /// Output of `clustermesh flows`, one object a line.
    async fn flows(&self, arguments: &[&str]) -> anyhow::Result<Vec<Value>> {
        let arguments = [&["flows", "-o", "json"], arguments].concat();
        let text = self.lab.cluster(0).run_cli(&arguments).await?;
        let lines = text.lines().map(serde_json::from_str);
        Ok(lines.collect::<Result<_, _>>()?)
    }
}

/// Checks that the page of `clustermesh ui` shows the same mesh, and the drops at `db`.
async fn look_at_page(shop: &Shop) {
    let cluster = shop.lab.cluster(0);
    let mut command = cluster.cli(&["ui", "--no-token"]).unwrap();
    let log = shop.lab.folder().join("ui.log");
    let page = Process::start("clustermesh ui", &mut command, &log).unwrap();
    let answer = async |path: &str| -> anyhow::Result<Value> {
        let mut curl = command_in(cluster.router_netns(), None, Path::new("curl"));
        let url = format!("http://127.0.0.1:9968/api/{path}");
        let output = run(curl.args(["-sS", "--fail", &url])).await?;
        Ok(serde_json::from_slice(&output.stdout)?)
    };
    let mesh = until("an answer of the page", || async {
        answer("mesh").await.map(Some)
    })
    .await
    .unwrap();
    assert_eq!(mesh["status"]["cluster"], "a", "{mesh}");
    assert_eq!(mesh["status"]["peers"][0]["cluster"], "b", "{mesh}");
    let path = "flows?from=shop%2Fother&to=shop%2Fdb&dropped=1";
    let traffic = answer(path).await.unwrap();
    assert_eq!(traffic["flows"][0]["to"]["pod"], "shop/db", "{traffic}");
    assert_eq!(traffic["flows"][0]["dropped"], true, "{traffic}");
    assert_eq!(traffic["nodes"]["silent"], serde_json::json!([]));
    page.stop(Signal::SIGTERM).await.unwrap();
}

/// Checks that the server knows who spoke to `db`, and who could not, without asking any node.
async fn look_at_sums(shop: &Shop) {
    let (_, other) = until("the sums of web and other", || async {
        assert!(shop.probe(&shop.web, REACHED_MS).await);
        assert!(!shop.probe(&shop.other, REFUSED_MS).await);
        let arguments = ["flows", "--summary", "--since", "10m", "-o", "json"];
        let text = shop.lab.cluster(0).run_cli(&arguments).await?;
        let pairs: Vec<Value> = serde_json::from_str(&text)?;
        let to_service = |from: &str| {
            let mut pairs = pairs.iter();
            let found = pairs.find(|pair| {
                pair["source"]["name"] == from && pair["destination"]["name"] == "database"
            });
            found.cloned()
        };
        // The node of `other` may report before the one that drops its packets.
        let other = to_service("other").filter(|pair| pair["reason"] != "");
        Ok(to_service("web").zip(other))
    })
    .await
    .unwrap();
    assert_eq!(other["port"], PORT, "{other}");
    assert_eq!(other["protocol"], "TCP", "{other}");
    assert_eq!(other["reason"], "policy-denied", "{other}");
    assert!(other["dropped"].as_u64().unwrap() > 0, "{other}");
}

/// Checks that an address outside the mesh has the name by which a pod found it.
async fn look_outside(shop: &Shop) {
    const NAME: &str = "api.example.com";
    let cluster = shop.lab.cluster(0);
    let _host = outside::open(&shop.lab, cluster).await.unwrap();
    let mut names = cluster
        .node(1)
        .command(&cluster.binaries().join("clustermesh-lab-traffic"));
    let listen = format!("127.0.0.1:{UPSTREAM_DNS_PORT}");
    names.args(["names", "--listen", &listen]);
    names.args(["--name", &format!("{NAME}={}", outside::ADDRESSES[0])]);
    let log = shop.lab.folder().join("names.log");
    let _names = Process::start_ready("names", &mut names, &log)
        .await
        .unwrap();
    let to = format!("{NAME}:{}", outside::PORT);
    let probe = [
        "probe",
        "--to",
        &to,
        "--attempts",
        "1",
        "--timeout-ms",
        REACHED_MS,
    ];
    let flow = until("a flow to the name", || async {
        assert_eq!(shop.web.traffic(&probe).await.unwrap()["ok"], 1);
        let flows = shop.flows(&["--to-fqdn", "*.example.com"]).await?;
        Ok(flows.into_iter().next())
    })
    .await
    .unwrap();
    let flow = &flow["flow"];
    assert_eq!(flow["source"]["pod_name"], "web", "{flow}");
    assert_eq!(flow["destination_names"][0], NAME, "{flow}");
    assert_eq!(flow["IP"]["destination"], outside::ADDRESSES[0], "{flow}");
}

/// Checks with Prometheus itself that our programs have all metrics of the alerts and dashboards.
async fn check_monitoring(shop: &Shop, arguments: &[&str]) {
    let cluster = shop.lab.cluster(0);
    let source = Path::new(env!("CARGO_MANIFEST_DIR"));
    // Prometheus listens only where the lab does.
    let script = source.join("monitoring/check.py");
    let mut check = command_in(cluster.router_netns(), None, &script);
    check.args(arguments);
    for (job, netns, port) in [
        ("clustermesh-node", cluster.node(0).netns(), 9964),
        ("clustermesh-server", cluster.server_netns(), 9962),
    ] {
        let page = shop.lab.folder().join(format!("{job}.metrics"));
        let mut curl = command_in(netns, None, Path::new("curl"));
        let url = format!("http://127.0.0.1:{port}/metrics");
        run(curl.args(["-sS", "--fail", &url, "-o"]).arg(&page))
            .await
            .unwrap();
        check.arg(format!("{job}={}", page.display()));
    }
    let checked = run(&mut check).await.unwrap();
    println!("{}", String::from_utf8_lossy(&checked.stdout));
}

/// Checks that a restarted agent still has its earlier flows.
async fn restart_agent(shop: &mut Shop) {
    let all = ["--node", "n1", "--last", "100000"];
    let before = shop.flows(&all).await.unwrap();
    let node = shop.lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    node.start_agent().await.unwrap();
    let after = until("an answer of the new agent", || async {
        Ok(shop.flows(&all).await.ok())
    });
    let after = after.await.unwrap();
    let packet = |flow: &Value| (flow["time"].clone(), flow["flow"]["l4"].clone());
    let packets = |flows: &[Value]| flows.iter().map(packet).collect::<Vec<_>>();
    assert!(before.len() > 10 && after.len() >= before.len());
    assert_eq!(packets(&after[..before.len()]), packets(&before));
}

fn export_file(node: &Node) -> PathBuf {
    node.folder().join("flows.json")
}

async fn connect(node: &Node) -> Channel {
    let socket = node.folder().join("run/hubble.sock");
    let address = format!("unix://{}", socket.display());
    let endpoint = Endpoint::from_shared(address).unwrap();
    endpoint.connect().await.unwrap()
}

/// The request of `hubble observe --from-pod shop/POD --verdict VERDICT`.
fn from_pod(pod: &str, verdict: Verdict) -> GetFlowsRequest {
    GetFlowsRequest {
        number: 20,
        whitelist: vec![FlowFilter {
            source_pod: vec![format!("{NAMESPACE}/{pod}")],
            verdict: vec![verdict.into()],
            ..FlowFilter::default()
        }],
        ..GetFlowsRequest::default()
    }
}

async fn next_flow(flows: &mut Streaming<GetFlowsResponse>) -> Option<Flow> {
    while let Some(response) = flows.message().await.unwrap() {
        assert_eq!(response.node_name, "a/n1");
        if let Some(ResponseTypes::Flow(flow)) = response.response_types {
            return Some(flow);
        }
    }
    None
}

/// `SOURCE -> DESTINATION`.
fn ends(flow: &Flow) -> String {
    let name = |end: &Option<_>| {
        let end: &clustermesh_api::hubble::flow::Endpoint = end.as_ref().unwrap();
        assert!(end.identity > 255, "{end:?}");
        format!("{}/{}", end.namespace, end.pod_name)
    };
    format!("{} -> {}", name(&flow.source), name(&flow.destination))
}

#[tokio::test(flavor = "multi_thread")]
async fn who_spoke_to_whom_and_why_not() {
    let mut shop = Shop::open().await;
    let channel = connect(shop.lab.cluster(0).node(0)).await;
    let service = "hubble.server.Observer".to_owned();
    let health = HealthClient::new(channel.clone())
        .check(HealthCheckRequest { service })
        .await
        .unwrap();
    assert_eq!(health.get_ref().status(), ServingStatus::Serving);
    let mut client = ObserverClient::new(channel.clone());

    // Past flows: forwarded.
    let flow = until("a flow from web", || async {
        assert!(shop.probe(&shop.web, REACHED_MS).await);
        let request = from_pod("web", Verdict::Forwarded);
        let flows = client.clone().get_flows(request).await?;
        Ok(next_flow(&mut flows.into_inner()).await)
    })
    .await
    .unwrap();
    assert_eq!(ends(&flow), "shop/web -> shop/db");
    assert_eq!(flow.is_reply, Some(false), "{flow:?}");

    // New flows: dropped.
    let request = GetFlowsRequest {
        follow: true,
        number: 0,
        ..from_pod("other", Verdict::Dropped)
    };
    let mut flows = client.get_flows(request).await.unwrap().into_inner();
    for round in 0..2 {
        assert!(!shop.probe(&shop.other, REFUSED_MS).await);
        let flow = tokio::time::timeout(FLOW_MAX, next_flow(&mut flows)).await;
        let flow = flow.unwrap().unwrap();
        assert_eq!(ends(&flow), "shop/other -> shop/db", "round {round}");
        assert_eq!(flow.drop_reason_desc(), DropReason::PolicyDenied);
        assert_eq!(flow.ingress_denied_by[0].name, "database");
        assert!(flow.summary.starts_with("TCP Flags: SYN"), "{flow:?}");
    }
    drop(flows);

    let status = client.server_status(ServerStatusRequest {}).await.unwrap();
    assert!(status.get_ref().num_flows > 0);
    let namespaces = client.get_namespaces(GetNamespacesRequest {}).await;
    let namespaces = namespaces.unwrap().into_inner().namespaces;
    assert!(namespaces.iter().any(|found| found.namespace == NAMESPACE));
    let mut unknown = from_pod("web", Verdict::Forwarded);
    unknown.whitelist[0].uuid = vec!["orders".to_owned()];
    let refused = client.get_flows(unknown).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("uuid"), "{refused}");

    // The relay's first request: all nodes, each by the name in its certificate.
    let peers = PeerClient::new(channel).notify(NotifyRequest {}).await;
    let mut peers = peers.unwrap().into_inner();
    for node in ["n1", "n2"] {
        let peer = tokio::time::timeout(FLOW_MAX, peers.message()).await;
        let peer = peer.unwrap().unwrap().unwrap();
        assert_eq!(peer.name, format!("a/{node}"));
        assert!(peer.address.ends_with(":4244"), "{peer:?}");
        let server_name = peer.tls.unwrap().server_name;
        assert_eq!(server_name, format!("{node}.a.hubble-grpc.cilium.io"));
    }
    drop(peers);

    // All nodes at once over the network, then the file for log collectors.
    let to_db = ["--to", "shop/db", "--port", "5432"];
    let seen = until("the request on both nodes", || async {
        let flows = shop.flows(&to_db).await?;
        let is_on = |node: &str| flows.iter().any(|flow| flow["node_name"] == node);
        Ok((is_on("a/n1") && is_on("a/n2")).then_some(flows))
    })
    .await
    .unwrap();
    assert_eq!(seen[0]["flow"]["destination"]["pod_name"], "db");
    look_at_page(&shop).await;
    let to_service = ["--to-service", "shop/database"];
    let flow = until("a flow to the service", || async {
        assert!(shop.probe(&shop.web, REACHED_MS).await);
        Ok(shop.flows(&to_service).await?.into_iter().next())
    })
    .await
    .unwrap();
    assert_eq!(flow["flow"]["destination"]["pod_name"], "db", "{flow}");
    look_at_sums(&shop).await;
    look_outside(&shop).await;
    check_monitoring(&shop, &[]).await;
    restart_agent(&mut shop).await;
    let file = export_file(shop.lab.cluster(0).node(0));
    let line: Value = until("a line in the file", || async {
        let written = std::fs::read_to_string(&file)?;
        let first = written.split_inclusive('\n').next();
        let whole = first.filter(|line| line.ends_with('\n'));
        Ok(whole.map(serde_json::from_str).transpose()?)
    })
    .await
    .unwrap();
    assert_eq!(line["node_name"], "a/n1");

    // Pods of other clusters have names, too.
    let elsewhere = shop.lab.cluster(1);
    elsewhere.apply(&workload("far", "far")).await.unwrap();
    let far = elsewhere.node(0).add_pod(NAMESPACE, "far").await.unwrap();
    let from_far = ["--dropped", "--from", "shop/far"];
    let flow = until("a drop with a name from elsewhere", || async {
        assert!(!shop.probe(&far, REFUSED_MS).await);
        Ok(shop.flows(&from_far).await?.into_iter().next())
    })
    .await
    .unwrap();
    assert_eq!(flow["flow"]["source"]["cluster_name"], "b", "{flow}");

    // A dead node is named, and the others answer.
    let node = shop.lab.cluster_mut(0).node_mut(1);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    let asked = shop.lab.cluster(0).try_cli(&["flows", "--dropped"]).await;
    let asked = asked.unwrap();
    let (flows, notes) = (
        String::from_utf8_lossy(&asked.stdout),
        String::from_utf8_lossy(&asked.stderr),
    );
    assert!(asked.status.success(), "{notes}");
    assert!(notes.contains("node n2"), "{notes}");
    assert!(flows.contains("policy-denied by shop/database"), "{flows}");
    assert_eq!(shop.lab.remove().await, Vec::<String>::new());
}

/// `make hubble` builds the programs and runs this.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs `hubble` and `hubble-relay`, which take ten minutes to build"]
async fn hubbles_own_programs_work_unchanged() {
    let programs = PathBuf::from(std::env::var("HUBBLE_PROGRAMS").unwrap());
    let mut shop = Shop::open().await;
    assert!(shop.probe(&shop.web, REACHED_MS).await);
    assert!(!shop.probe(&shop.other, REFUSED_MS).await);
    let cluster = shop.lab.cluster(0);
    let node = cluster.node(0);
    let (netns, folder) = (node.netns(), node.folder());
    let hubble = Hubble::new(cluster, netns, folder, &programs)
        .await
        .unwrap();
    let socket = format!("unix://{}", folder.join("run/hubble.sock").display());
    let peers = format!("{}:4244", node.underlay_addresses().0);
    let ask = async |server: &str, arguments: &[&str]| {
        let text = hubble.ask(server, arguments).await.unwrap();
        println!("$ hubble --server {server} {}\n{text}", arguments.join(" "));
        text
    };
    assert!(ask(&socket, &["status"]).await.contains("Healthcheck"));
    let described = ask(&socket, &["reflect"]).await;
    assert!(described.contains("GetFlows"), "{described}");
    let dropped = ["observe", "--namespace", "shop", "--verdict", "DROPPED"];
    let flows = ask(&socket, &dropped).await;
    assert!(flows.contains("shop/other"), "{flows}");
    assert!(flows.contains("shop/database"), "{flows}");

    if let Ok(folder) = std::env::var("HUBBLE_DASHBOARDS") {
        // Hubble's dashboards also use metrics of HTTP and of Kubernetes, which our programs do not have.
        let (without, dashboards) = (".*(http|container|workload)_", format!("{folder}/*.json"));
        check_monitoring(&shop, &["--without", without, "--dashboards", &dashboards]).await;
    } else {
        println!("Hubble's dashboards are not checked: HUBBLE_DASHBOARDS names no directory");
    }

    let relay = hubble.start_relay(&peers, 2).await.unwrap();
    ask(RELAY, &["list", "nodes"]).await;
    ask(RELAY, &["list", "namespaces"]).await;
    let observe = ["observe", "--namespace", "shop", "--print-node-name"];
    let flows = ask(RELAY, &observe).await;
    assert!(flows.contains("a/n1") && flows.contains("a/n2"), "{flows}");
    let json = ask(RELAY, &["observe", "--last", "1", "-o", "json"]).await;
    assert!(json.contains("\"flow\""), "{json}");

    // A dead node is named, and the others answer.
    let node = shop.lab.cluster_mut(0).node_mut(1);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    until("flows without the dead node", || async {
        let flows = ask(RELAY, &observe).await;
        let is_named = flows.contains("unavailable") && flows.contains("a/n2");
        Ok((is_named && flows.contains("a/n1")).then_some(()))
    })
    .await
    .unwrap();
    relay.stop(Signal::SIGTERM).await.unwrap();
    assert_eq!(shop.lab.remove().await, Vec::<String>::new());
}

/// Receives flows in both ways, and writes each to a file. FOLDER stands for the node's.
const COLLECTOR: &str = "\
receivers:
  otlp: {protocols: {grpc: {endpoint: '127.0.0.1:4317'}}}
  file_log:
    include: [FOLDER/flows.json]
    start_at: beginning
    operators:
    - type: json_parser
      timestamp: {parse_from: attributes.time, layout_type: gotime, layout: '2006-01-02T15:04:05.999999999Z07:00'}
exporters:
  file/sent: {path: FOLDER/sent.json}
  file/read: {path: FOLDER/read.json}
service:
  telemetry: {metrics: {level: none}}
  pipelines:
    logs/sent: {receivers: [otlp], exporters: [file/sent]}
    logs/read: {receivers: [file_log], exporters: [file/read]}
";

/// Log records in a file that the collector writes.
fn log_records(path: &Path) -> anyhow::Result<Vec<Value>> {
    let text = std::fs::read_to_string(path)?;
    // The last line may still be written.
    let whole = text
        .split_inclusive('\n')
        .filter(|line| line.ends_with('\n'));
    let mut records = Vec::new();
    for line in whole {
        let line: Value = serde_json::from_str(line)?;
        let list = |of: &Value| of.as_array().cloned().unwrap_or_default();
        let scopes = list(&line["resourceLogs"]).into_iter();
        let scopes = scopes.flat_map(|logs| list(&logs["scopeLogs"]));
        records.extend(scopes.flat_map(|scope| list(&scope["logRecords"])));
    }
    Ok(records)
}

/// `make hubble` builds the program and runs this.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an OpenTelemetry collector, which takes minutes to build"]
async fn a_collector_takes_flows_by_otlp_and_from_the_file() {
    let program = PathBuf::from(std::env::var("COLLECTOR").unwrap());
    let shop = Shop::open_with("otlp = \"http://127.0.0.1:4317\"\n").await;
    let node = shop.lab.cluster(0).node(0);
    let folder = node.folder();
    let config = folder.join("collector.yaml");
    let text = COLLECTOR.replace("FOLDER", &folder.display().to_string());
    std::fs::write(&config, text).unwrap();
    let mut command = node.command(&program);
    command.arg("--config").arg(&config);
    let collector = Process::start("collector", &mut command, &folder.join("collector.log"));
    let collector = collector.unwrap();
    for file in ["sent.json", "read.json"] {
        let record = until(&format!("the drop of other in {file}"), || async {
            assert!(!shop.probe(&shop.other, REFUSED_MS).await);
            let records = log_records(&folder.join(file))?;
            let mut records = records.into_iter();
            Ok(records.find(|record| {
                record
                    .to_string()
                    .contains("policy-denied by shop/database")
            }))
        })
        .await;
        let record = record.unwrap_or_else(|error| panic!("{error:#}: {}", collector.log_tail()));
        let time = record["timeUnixNano"].as_str().unwrap_or_default();
        assert!(time.parse::<u64>().unwrap() > 0, "{record}");
        let attributes = record["attributes"].to_string();
        assert!(attributes.contains("DROPPED"), "{record}");
        assert!(attributes.contains("other"), "{record}");
    }
    collector.stop(Signal::SIGTERM).await.unwrap();
    assert_eq!(shop.lab.remove().await, Vec::<String>::new());
}
