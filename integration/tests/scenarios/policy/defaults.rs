//! Checks what pods, nodes and VMs reach and read when nobody has changed a setting.

use std::path::Path;
use std::process::Stdio;

use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, WAIT, until, workload};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::verdict::Drops;

/// Subscribes by TCP and by UDP, and then only listens.
const SUBSCRIBER: &str = "
import socket, sys
tcp = socket.create_connection((sys.argv[1], 7000))
udp = socket.socket(type=socket.SOCK_DGRAM); udp.connect((sys.argv[1], 7000)); udp.send(b'x'); udp.recv(9)
print('subscribed', flush=True)
try:
    while tcp.recv(999): pass
except ConnectionResetError:
    udp.setblocking(False)
    try:
        while True: udp.recv(9)
    except BlockingIOError: udp.settimeout(2)
    try: print('reset, and', udp.recv(9))
    except TimeoutError: print('reset, and silent')
";
const PUBLISHER: &str = "
import contextlib, socket, time
udp = socket.socket(type=socket.SOCK_DGRAM); udp.bind(('', 7000))
listener = socket.create_server(('', 7000))
print('ready', flush=True)
tcp, client = listener.accept()[0], udp.recvfrom(9)[1]
while True:
    udp.sendto(b'news', client)
    with contextlib.suppress(OSError): tcp.send(b'news')
    time.sleep(0.1)
";

fn cilium(app: &str, rules: &str) -> String {
    format!(
        "{{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {{name: p, namespace: {NAMESPACE}}},
          spec: {{endpointSelector: {{matchLabels: {{app: {app}}}}}, {rules}}}}}"
    )
}

async fn connects(mut client: Command, to: &str) -> bool {
    client.args([
        "probe",
        "--to",
        to,
        "--attempts",
        "1",
        "--timeout-ms",
        "1500",
    ]);
    let report: Value = serde_json::from_slice(&run(&mut client).await.unwrap().stdout).unwrap();
    report["ok"] == 1
}

async fn until_connects(client: impl Fn() -> Command, to: &str) {
    let what = format!("{to} answers");
    until(&what, || async {
        Ok(connects(client(), to).await.then_some(()))
    })
    .await
    .unwrap();
}

async fn two_clusters() -> Lab {
    let lab = Lab::running(LabConfig::two_by_two().unwrap())
        .await
        .unwrap();
    for cluster in lab.clusters() {
        let workloads = workload("db", "db") + &workload("web", "web");
        cluster.apply(&workloads).await.unwrap();
    }
    lab
}

#[tokio::test(flavor = "multi_thread")]
async fn allow_rules_mean_this_cluster_and_a_new_denial_ends_open_connections() {
    let lab = two_clusters().await;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let db = a.node(0).add_pod(NAMESPACE, "db").await.unwrap();
    let near = a.node(1).add_pod(NAMESPACE, "web").await.unwrap();
    let far = b.node(0).add_pod(NAMESPACE, "web").await.unwrap();
    let _server = db
        .start("serve", &["serve", "--name", "db", "--tcp", "80"])
        .await
        .unwrap();
    let address = db.address(false).unwrap();
    let to = format!("{address}:80");
    until_connects(|| far.traffic_command(), &to).await;

    let python = |mut command: Command, script: &str| {
        let command = command.args(["-c", script, address]).kill_on_drop(true);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        (child, lines)
    };
    let (_publisher, mut lines) = python(db.command(Path::new("python3")), PUBLISHER);
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "ready");
    let (_subscriber, mut lines) = python(far.command(Path::new("python3")), SUBSCRIBER);
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "subscribed");

    let drops = Drops::of(&lab);
    for (peers, expected) in [
        (
            "fromEndpoints: [{matchLabels: {app: web}}]",
            [true, false, false, false],
        ),
        ("fromEntities: [cluster]", [true, false, true, false]),
        ("fromEntities: [remote-node]", [false, false, true, true]),
        ("fromEntities: [cluster-mesh]", [true; 4]),
    ] {
        a.apply(&cilium("db", &format!("ingress: [{{{peers}}}]")))
            .await
            .unwrap();
        a.wait_converged().await.unwrap();
        if peers.starts_with("fromEndpoints") {
            let said = tokio::time::timeout(WAIT, lines.next_line()).await.unwrap();
            assert_eq!(said.unwrap().unwrap(), "reset, and silent");
        }
        let clients = [
            near.traffic_command(),
            far.traffic_command(),
            a.node(1).traffic_command(),
            b.node(0).traffic_command(),
        ];
        for (number, (client, is_allowed)) in clients.into_iter().zip(expected).enumerate() {
            let checked = drops.check(client, &to, is_allowed).await;
            assert!(checked.is_ok(), "{peers}, client {number}: {checked:?}");
        }
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_reach_a_node_only_where_it_is_allowed_and_a_vm_is_closed_to_nodes() {
    let config = LabConfig {
        nodes_per_cluster: 3,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    for cluster in [a, b] {
        cluster.apply(&workload("web", "web")).await.unwrap();
    }
    let near = a.node(1).add_pod(NAMESPACE, "web").await.unwrap();
    let far = b.node(0).add_pod(NAMESPACE, "web").await.unwrap();
    let foreign = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {namespace: pay, name: foreign-rule}, spec: {podSelector: {}}}";
    a.apply(foreign).await.unwrap();
    let token = [
        "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
    ];
    let vm = Machine::boot(a.node(2), "db-1").await.unwrap();
    vm.paste(a.run_cli(&token).await.unwrap().trim())
        .await
        .unwrap();
    let _vm_serves = vm.serve(80).unwrap();

    let mut serve = a.node(0).traffic_command();
    serve.args(["serve", "--name", "host", "--tcp", "22", "--tcp", "9100"]);
    let log = lab.folder().join("host.log");
    let _host = Process::start_ready("host", &mut serve, &log)
        .await
        .unwrap();
    let cidr = a.node(0).pod_cidrs().await.unwrap().remove(0);
    let router = cidr.replace(".0/24", ".1");
    let (ssh, metrics) = (format!("{router}:22"), format!("{router}:9100"));
    let at_underlay = format!("{}:22", a.node(0).underlay_addresses().0);
    let guests: [&dyn Fn() -> Command; 3] = [
        &|| far.traffic_command(),
        &|| b.node(0).traffic_command(),
        &|| vm.traffic_command(),
    ];
    a.apply(
        "{apiVersion: cilium.io/v2, kind: CiliumClusterwideNetworkPolicy, metadata: {name: metrics}, spec: {nodeSelector: {},
          enableDefaultDeny: {ingress: false}, ingress: [{fromEntities: [cluster-mesh], toPorts: [{ports: [{port: '9100'}]}]}]}}",
    )
    .await
    .unwrap();
    a.wait_converged().await.unwrap();
    for guest in guests {
        until_connects(guest, &metrics).await;
        assert!(!connects(guest(), &ssh).await);
    }
    assert!(!connects(far.traffic_command(), &at_underlay).await);
    for to in [&ssh, &at_underlay] {
        until_connects(|| near.traffic_command(), to).await;
    }

    let at_vm = format!("{}:80", a.node(2).underlay_addresses().0);
    let nodes = [a.node(0), b.node(0)];
    for (entity, expected) in [
        ("remote-node", [true, true]),
        ("cluster", [true, false]),
        ("none", [false, false]),
    ] {
        let rules = format!("ingress: [{{fromEntities: [{entity}]}}]");
        a.apply(&cilium("db", &rules)).await.unwrap();
        a.wait_converged().await.unwrap();
        for (node, is_allowed) in nodes.into_iter().zip(expected) {
            match is_allowed {
                true => until_connects(|| node.traffic_command(), &at_vm).await,
                false => assert!(!connects(node.traffic_command(), &at_vm).await, "{entity}"),
            }
        }
    }
    // A host without an agent stands for an administrator outside the mesh.
    until_connects(|| b.node(2).traffic_command(), &at_vm).await;

    let holds = async |text: &str| {
        let found = vm
            .paste(&format!("grep -rla {text} /var/lib/clustermesh/vm"))
            .await;
        found.is_ok()
    };
    until("the VM has stored its own policy", || async {
        Ok(holds("fromEntities").await.then_some(()))
    })
    .await
    .unwrap();
    assert!(!holds("foreign-rule").await);
    vm.kill().await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Lets the pods of peers ping a cluster's nodes, which are closed to them by default.
pub const NODES_ANSWER_PINGS: &str = "{apiVersion: cilium.io/v2, kind: CiliumClusterwideNetworkPolicy, metadata: {name: pings},
    spec: {nodeSelector: {}, enableDefaultDeny: {ingress: false},
           ingress: [{fromEntities: [cluster-mesh], icmps: [{fields: [{type: 8, family: IPv4}]}]}]}}";
