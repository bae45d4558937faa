//! Network policies between nodes and clusters, judged from the clients' side.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use clustermesh_integration::lab::host::{command_in, run, run_unchecked};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::encrypted::longest_echo_ms;
use clustermesh_integration::scenario::{NAMESPACE, WAIT, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::verdict::Drops;

const DATABASE_PORT: u16 = 5432;
const OTHER_PORT: u16 = 5433;
/// Port of a node that is forwarded to the database.
const NODE_PORT: u16 = 30_432;
/// How long open connections are watched under a policy.
const HELD: Duration = Duration::from_secs(4);
/// How often policies change while pods connect.
const CHANGES: usize = 12;

/// A policy in the form for Kubernetes.
const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: database, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - podSelector: {matchLabels: {app: web}}
    ports:
    - {protocol: TCP, port: 5432}
";

/// A policy in the form for clusters with Cilium.
const CILIUM_POLICY: &str = "\
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: database, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: db}}
  ingress:
  - fromEntities: [cluster]
    toPorts: [{ports: [{port: '5432', protocol: TCP}]}]
  ingressDeny:
  - fromEndpoints: [{matchLabels: {app: other}}]
";

/// A policy that comes before all of a namespace.
const CLUSTER_POLICY: &str = "\
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: first}
spec:
  tier: Admin
  priority: 1
  subject: {pods: {podSelector: {matchLabels: {app: db}}}}
  ingress:
  - action: Deny
    from: [{pods: {podSelector: {matchLabels: {app: web}}}}]
  - action: Accept
    from: [{namespaces: {}}]
    protocols: [{tcp: {destinationPort: {number: 5432}}}]
";

/// A policy that lets only certain nodes reach the database.
const NODES_POLICY: &str = "\
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: nodes, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: db}}
  ingress:
  - fromNodes: [{matchLabels: {role: ROLE}}]
";

/// A policy for nodes themselves: only other nodes may reach them.
const HOST_POLICY: &str = "\
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: host}
spec:
  nodeSelector: {matchLabels: {role: edge}}
  ingress:
  - fromEntities: [remote-node]
";

/// Pods: name, cluster, node. The name up to its first dash is the label `app`.
const PODS: [(&str, usize, usize); 6] = [
    ("db-a", 0, 0),
    ("other-near", 0, 0),
    ("web-far", 0, 1),
    ("other-far", 0, 1),
    ("web-b", 1, 0),
    ("other-b", 1, 1),
];

struct Shop {
    lab: Lab,
    pods: BTreeMap<&'static str, Pod>,
    _servers: Vec<Process>,
}

impl Shop {
    async fn open() -> Self {
        let config = LabConfig {
            selects_all_clusters: true,
            ..LabConfig::two_by_two().unwrap()
        };
        Self::in_lab(Lab::running(config).await.unwrap(), &PODS).await
    }

    async fn in_lab(lab: Lab, places: &[(&'static str, usize, usize)]) -> Self {
        let (mut pods, mut servers) = (BTreeMap::new(), Vec::new());
        for &(name, cluster, node) in places {
            let cluster = lab.cluster(cluster);
            let app = name.split('-').next().unwrap();
            // The database's port has a name, which rules may use.
            let named = "    app: db\n    port.clustermesh.io/postgres: \"5432\"\n";
            let manifest = workload(name, app).replace("    app: db\n", named);
            cluster.apply(&manifest).await.unwrap();
            let pod = cluster.node(node).add_pod(NAMESPACE, name).await.unwrap();
            servers.push(serve(&pod).await);
            pods.insert(name, pod);
        }
        let shop = Self {
            lab,
            pods,
            _servers: servers,
        };
        shop.converge().await;
        shop
    }

    async fn converge(&self) {
        for cluster in self.lab.clusters() {
            cluster.wait_converged().await.unwrap();
        }
    }

    /// Applies policies and waits until they are in force.
    async fn enforce(&self, policies: &str) {
        self.lab.cluster(0).apply(policies).await.unwrap();
        self.converge().await;
    }

    /// Opens a connection from a pod to another. It stays open until it is ended.
    async fn open_connection(&self, from: &str, to: &str) -> Process {
        let to = self.pods[to].address(false).unwrap();
        let to = format!("{to}:{DATABASE_PORT}");
        let arguments = ["stream", "--to", &to, "--every-ms", "20"];
        let from = &self.pods[from];
        from.start(&format!("stream to {to}"), &arguments)
            .await
            .unwrap()
    }

    /// The pod's addresses as CIDRs: IPv4, IPv6.
    fn ranges(&self, pod: &str) -> [String; 2] {
        let address = |v6| self.pods[pod].address(v6).unwrap();
        [
            format!("{}/32", address(false)),
            format!("{}/128", address(true)),
        ]
    }

    /// Checks whether a pod may reach another by TCP, in both families.
    async fn assert_reaches(&self, from: &str, to: &str, port: u16, is_allowed: bool) {
        for v6 in [false, true] {
            let to = server_of(&self.pods[to], port, v6);
            self.assert_connects(&self.pods[from], &to, is_allowed)
                .await;
        }
    }

    async fn assert_connects(&self, from: &Pod, to: &str, is_allowed: bool) {
        let drops = Drops::of(&self.lab);
        drops.check_pod(from, to, is_allowed).await.unwrap();
    }

    /// Checks that only `web` reaches the database, from every node and cluster, and only on its port.
    async fn assert_enforced(&self, when: &str) {
        println!("checking the policy: {when}");
        for (from, port, expected) in [
            ("web-far", DATABASE_PORT, true),
            ("web-b", DATABASE_PORT, true),
            ("web-far", OTHER_PORT, false),
            ("other-near", DATABASE_PORT, false),
            ("other-far", DATABASE_PORT, false),
            ("other-b", DATABASE_PORT, false),
        ] {
            self.assert_reaches(from, "db-a", port, expected).await;
        }
    }

    /// Checks that `clustermesh explain` agrees with the connections and names the policy.
    async fn assert_explained(&self) {
        for (from, port, expected) in [
            ("web-far", DATABASE_PORT, "allowed"),
            ("web-b", DATABASE_PORT, "allowed"),
            ("web-far", OTHER_PORT, "dropped"),
            ("other-near", DATABASE_PORT, "dropped"),
            ("other-b", DATABASE_PORT, "dropped"),
        ] {
            // The command asks the sender's cluster first.
            let is_in_b = from.ends_with("-b");
            let home = self.lab.cluster(usize::from(is_in_b));
            let peer = self.lab.cluster(usize::from(!is_in_b));
            let source = format!("{NAMESPACE}/{from}");
            let destination = format!("{NAMESPACE}/db-a:{port}");
            let question = ["explain", &source, &destination, "-o", "json"];
            let answer = home.run_cli_with(peer, &question).await.unwrap();
            let answer: Value = serde_json::from_str(&answer).unwrap();
            assert_eq!(answer["verdict"], expected, "{answer}");
            let steps = answer["ways"][0]["steps"].as_array().unwrap();
            let entered = steps.last().unwrap();
            assert_eq!(entered["policies"][0], "shop/database", "{answer}");
            let path = if from == "other-near" {
                "sameNode"
            } else {
                "tunnel"
            };
            assert_eq!(steps[1]["path"], path, "{answer}");
        }
    }
}

async fn serve(pod: &Pod) -> Process {
    let ports = [DATABASE_PORT, OTHER_PORT].map(|port| port.to_string());
    let arguments = [
        "serve",
        "--name",
        pod.name(),
        "--tcp",
        &ports[0],
        "--tcp",
        &ports[1],
    ];
    pod.start("serve", &arguments).await.unwrap()
}

/// A policy for pods with the label `app`.
fn policy(name: &str, app: &str, rules: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: {name}, namespace: {NAMESPACE}}}\n\
         spec:\n  podSelector: {{matchLabels: {{app: {app}}}}}\n  {rules}\n---\n"
    )
}

fn server_of(pod: &Pod, port: u16, v6: bool) -> String {
    SocketAddr::new(pod.address(v6).unwrap().parse().unwrap(), port).to_string()
}

/// One attempt that gives up soon. A failure proves nothing, so only loops use it.
async fn connects(from: &Pod, to: &Pod) -> bool {
    let to = server_of(to, DATABASE_PORT, false);
    let probe = ["probe", "--to", &to, "--attempts", "1"];
    from.traffic(&probe).await.unwrap()["ok"] == 1
}

/// Whether a node answers the machine of its cluster's server.
async fn answers_server(lab: &Lab) -> bool {
    let cluster = lab.cluster(0);
    let (address, _) = cluster.node(0).underlay_addresses();
    let mut ping = command_in(cluster.server_netns(), None, Path::new("ping"));
    let output = run_unchecked(ping.args(["-c1", "-W1", &address])).await;
    output.unwrap().status.success()
}

/// Makes the node forward a port of its own to a pod, as kube-proxy does. The pod sees an address of the node.
async fn lead_to(node: &Node, pod: &Pod) -> String {
    let to = pod.address(false).unwrap();
    let rules = format!(
        "table ip proxy {{ chain services {{ type nat hook prerouting priority -100; \
         tcp dport {NODE_PORT} dnat to {to}:{DATABASE_PORT}; }}; }}"
    );
    run(node.command(Path::new("nft")).arg(rules))
        .await
        .unwrap();
    format!("{}:{NODE_PORT}", node.underlay_addresses().0)
}

/// The first flow record of `node` for a packet from `source` that a policy dropped.
async fn denial(node: &Node, source: &Pod, again: impl AsyncFn()) -> Value {
    let mut command = node.command(&node.binaries().join("clustermesh-node"));
    let mut flows = command
        .arg("--config")
        .arg(node.folder().join("node.toml"))
        .arg("flows")
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(flows.stdout.take().unwrap()).lines();
    let source = source.address(false).unwrap();
    let found = async {
        loop {
            let line = lines.next_line().await.unwrap().unwrap();
            let record: Value = serde_json::from_str(&line).unwrap();
            if record["source"] == source && record["verdict"] == "dropped:policy-denied" {
                return record;
            }
        }
    };
    let traffic = async {
        loop {
            again().await;
        }
    };
    let record = async {
        tokio::select! { record = found => record, () = traffic => unreachable!() }
    };
    tokio::time::timeout(WAIT, record).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn web_reaches_the_database_from_every_node_and_cluster_and_a_third_pod_does_not() {
    let mut shop = Shop::open().await;
    for from in ["other-near", "other-far", "other-b"] {
        shop.assert_reaches(from, "db-a", DATABASE_PORT, true).await;
    }
    let node_port = lead_to(shop.lab.cluster(0).node(0), &shop.pods["db-a"]).await;
    shop.assert_connects(&shop.pods["other-near"], &node_port, true)
        .await;
    shop.lab.cluster(0).apply(POLICY).await.unwrap();
    shop.converge().await;
    shop.assert_enforced("applied").await;
    shop.assert_explained().await;
    // The node itself is admitted, but not pods whose connections it forwards.
    shop.assert_connects(&shop.pods["other-near"], &node_port, false)
        .await;
    // The database gets answers to connections that it opens itself.
    shop.assert_reaches("db-a", "other-b", OTHER_PORT, true)
        .await;

    // The node's record names the policy and the rule that is missing.
    let node = shop.lab.cluster(0).node(0);
    let (other, database) = (&shop.pods["other-b"], &shop.pods["db-a"]);
    let again = async || {
        connects(other, database).await;
    };
    let record = denial(node, other, again).await;
    assert_eq!(record["policies"], serde_json::json!(["shop/database"]));
    let missing = "ingress from shop/app=other to TCP port 5432 of shop/app=db";
    assert_eq!(record["missing"], missing, "{record}");

    // Without an agent the kernel still applies the policy. A new agent changes nothing.
    let node = shop.lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    shop.assert_enforced("agent killed").await;
    let node = shop.lab.cluster_mut(0).node_mut(0);
    node.start_agent().await.unwrap();
    shop.assert_enforced("agent back").await;

    // A running pod is judged by its present labels, also on its own node.
    let cluster = shop.lab.cluster(0);
    for app in ["web", "other"] {
        cluster.apply(&workload("other-near", app)).await.unwrap();
        until(&format!("the pod is judged as {app}"), || async {
            let reaches = connects(&shop.pods["other-near"], &shop.pods["db-a"]).await;
            Ok((reaches == (app == "web")).then_some(()))
        })
        .await
        .unwrap();
        shop.assert_reaches("other-near", "db-a", DATABASE_PORT, app == "web")
            .await;
    }

    let deleted = ["delete", "networkpolicy", "shop/database"];
    cluster.run_cli(&deleted).await.unwrap();
    shop.converge().await;
    shop.assert_reaches("other-b", "db-a", DATABASE_PORT, true)
        .await;

    // Cilium's kind of policy. It admits pods of this cluster, except those that are denied.
    shop.enforce(CILIUM_POLICY).await;
    for (from, port, expected) in [
        ("web-far", DATABASE_PORT, true),
        ("web-far", OTHER_PORT, false),
        ("other-near", DATABASE_PORT, false),
        ("web-b", DATABASE_PORT, false),
    ] {
        shop.assert_reaches(from, "db-a", port, expected).await;
    }

    let deleted = ["delete", "ciliumnetworkpolicy", "shop/database"];
    cluster.run_cli(&deleted).await.unwrap();
    shop.converge().await;
    shop.assert_reaches("other-b", "db-a", DATABASE_PORT, true)
        .await;
    assert_eq!(shop.lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_for_the_whole_cluster_decides_first_and_policies_may_be_for_the_node() {
    let config = LabConfig::one_cluster(1).unwrap();
    let mut lab = Lab::build(config).await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| {
        format!("policies_for_node = true\n{text}\n[labels]\nrole = \"edge\"\n")
    });
    lab.start().await.unwrap();
    let shop = Shop::in_lab(lab, &[("db-a", 0, 0), ("web-a", 0, 0), ("other-a", 0, 0)]).await;
    let cluster = shop.lab.cluster(0);
    let check = async |when: &str, expected: [bool; 4]| {
        println!("checking the policies: {when}");
        let ways = [
            ("web-a", DATABASE_PORT),
            ("other-a", DATABASE_PORT),
            ("other-a", OTHER_PORT),
        ];
        for ((from, port), is_allowed) in ways.into_iter().zip(expected) {
            shop.assert_reaches(from, "db-a", port, is_allowed).await;
        }
        // The node itself connects, as the kubelet's probes do.
        let to = server_of(&shop.pods["db-a"], DATABASE_PORT, false);
        let (node, drops) = (cluster.node(0).traffic_command(), Drops::of(&shop.lab));
        drops.check(node, &to, expected[3]).await.unwrap();
    };
    check("without policies", [true; 4]).await;
    shop.enforce(POLICY).await;
    check("one of the namespace", [true, false, false, false]).await;
    // The other one decides about all that the first one does not mention.
    shop.enforce(CLUSTER_POLICY).await;
    check("both", [false, true, false, false]).await;
    for (kind, name, expected) in [
        ("networkpolicy", "shop/database", [false, true, true, true]),
        ("clusternetworkpolicy", "first", [true; 4]),
    ] {
        cluster.run_cli(&["delete", kind, name]).await.unwrap();
        shop.converge().await;
        check(name, expected).await;
    }
    // A rule can name the node by its labels, and `explain` knows that it needs one.
    for (role, expected) in [("edge", true), ("core", false)] {
        shop.enforce(&NODES_POLICY.replace("ROLE", role)).await;
        check(role, [false, false, false, expected]).await;
        let question = ["explain", "n1", "shop/db-a:5432", "-o", "json"];
        let answer = cluster.run_cli(&question).await.unwrap();
        let answer: Value = serde_json::from_str(&answer).unwrap();
        let verdict = if expected { "allowed" } else { "dropped" };
        assert_eq!(answer["verdict"], verdict, "{answer}");
    }

    // A policy for the node itself needs no setting.
    assert!(answers_server(&shop.lab).await);
    shop.enforce(HOST_POLICY).await;
    until("the node is closed", || async {
        Ok((!answers_server(&shop.lab).await).then_some(()))
    })
    .await
    .unwrap();
    assert_eq!(shop.lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_pod_is_under_its_policies_from_its_first_packet_on() {
    let mut shop = Shop::open().await;
    let egress = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: jobs, namespace: shop}
spec:
  podSelector: {matchLabels: {app: job}}
  policyTypes: [Egress]
  egress:
  - to: [{podSelector: {matchLabels: {app: db}}}]
";
    let cluster = shop.lab.cluster(0);
    cluster.apply(egress).await.unwrap();
    let [allowed, forbidden] =
        ["db-a", "other-near"].map(|to| server_of(&shop.pods[to], DATABASE_PORT, false));
    // No pod with that label has ever been on this node.
    for round in 0..3 {
        let name = format!("job-{round}");
        cluster.apply(&workload(&name, "job")).await.unwrap();
        let job = cluster.node(1).add_pod(NAMESPACE, &name).await.unwrap();
        shop.assert_connects(&job, &forbidden, false).await;
        shop.assert_connects(&job, &allowed, true).await;
        job.delete().await.unwrap();
    }
    // The same if the agent has just started and cannot reach its server.
    shop.lab
        .cluster(0)
        .apply(&workload("job-late", "job"))
        .await
        .unwrap();
    shop.converge().await;
    let cluster = shop.lab.cluster_mut(0);
    cluster.stop_server(Signal::SIGKILL).await.unwrap();
    let node = cluster.node_mut(1);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    node.start_agent().await.unwrap();
    let cluster = shop.lab.cluster(0);
    let job = cluster
        .node(1)
        .add_pod(NAMESPACE, "job-late")
        .await
        .unwrap();
    shop.assert_connects(&job, &forbidden, false).await;
    shop.assert_connects(&job, &allowed, true).await;
    assert_eq!(shop.lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_and_names_count_and_changes_reach_open_connections_without_a_gap() {
    let shop = Shop::open().await;
    let cluster = shop.lab.cluster(0);
    let delete = async |name: &str| {
        let name = format!("{NAMESPACE}/{name}");
        cluster
            .run_cli(&["delete", "networkpolicy", &name])
            .await
            .unwrap();
        shop.converge().await;
    };

    // Connections that are older than the first policy. Those that it does not allow are reset.
    let mut allowed = Vec::new();
    for _ in 0..2 {
        allowed.push(shop.open_connection("web-far", "db-a").await);
        allowed.push(shop.open_connection("db-a", "other-b").await);
    }
    let forbidden = shop.open_connection("other-far", "db-a").await;
    shop.enforce(POLICY).await;
    Drops::of(&shop.lab).until_denied(1).await.unwrap();
    tokio::time::sleep(HELD).await;
    let finish = async |stream: Process| {
        let report = stream.finish().await.unwrap();
        assert_eq!(report["broken"], false, "{report}");
        longest_echo_ms(&report)
    };
    // A stream waits for its last echo, so these two get one while the policy is in force.
    let mut longest_ms = 0;
    for stream in allowed.split_off(2) {
        longest_ms = longest_ms.max(finish(stream).await);
    }
    delete("database").await;
    for stream in allowed {
        longest_ms = longest_ms.max(finish(stream).await);
    }
    let held_ms = promise::ms(HELD);
    promise::check(
        "longest echo while a policy comes and goes",
        longest_ms,
        held_ms,
    )
    .unwrap();
    let report = forbidden.finish().await.unwrap();
    assert!(report["error"].to_string().contains("reset"), "{report}");

    // All pods of this cluster except one are admitted, on the port with that name.
    let [v4, v6] = shop.ranges("other-far");
    let rules = format!(
        "ingress: [{{from: [{{ipBlock: {{cidr: 0.0.0.0/0, except: [{v4}]}}}}, {{ipBlock: {{cidr: '::/0', except: ['{v6}']}}}}], \
         ports: [{{port: postgres}}]}}]"
    );
    let ranges = policy("database", "db", &rules);
    shop.enforce(&ranges).await;
    for (from, port, expected) in [
        ("web-far", DATABASE_PORT, true),
        ("other-near", DATABASE_PORT, true),
        ("other-b", DATABASE_PORT, false),
        ("other-far", DATABASE_PORT, false),
        ("web-far", OTHER_PORT, false),
    ] {
        shop.assert_reaches(from, "db-a", port, expected).await;
    }

    // Two forms of the same policy replace each other again and again. Allowed connections must always succeed, and no
    // others.
    let [v4, v6] = shop.ranges("web-far");
    let rules = format!(
        "ingress: [{{from: [{{ipBlock: {{cidr: {v4}}}}}, {{ipBlock: {{cidr: '{v6}'}}}}], ports: [{{port: 5000, endPort: 6000}}]}}]"
    );
    let one_range = policy("database", "db", &rules);
    shop.enforce(&one_range).await;
    let to = format!(
        "{}:{DATABASE_PORT}",
        shop.pods["db-a"].address(false).unwrap()
    );
    let probe = ["probe", "--to", &to];
    let web = shop.pods["web-far"].start("probe", &probe).await.unwrap();
    let other = shop.pods["other-near"]
        .start("probe", &probe)
        .await
        .unwrap();
    let drops = Drops::of(&shop.lab);
    let denied = drops.denied().unwrap();
    for turn in 0..CHANGES {
        let text = if turn % 2 == 0 { POLICY } else { &one_range };
        shop.enforce(text).await;
    }
    drops.until_denied(denied + 1).await.unwrap();
    let (web, other) = (web.finish().await.unwrap(), other.finish().await.unwrap());
    assert!(
        web["ok"].as_u64() > Some(0) && web["ok"] == web["attempts"],
        "{web}"
    );
    assert!(
        other["ok"] == 0 && other["attempts"].as_u64() > Some(0),
        "{other}"
    );
    delete("database").await;

    // Rules for outgoing connections: to a range, and to a named port of the other pod.
    let rules = format!(
        "policyTypes: [Egress]\n  egress: [{{to: [{{ipBlock: {{cidr: {v4}}}}}, {{ipBlock: {{cidr: '{v6}'}}}}]}}, \
         {{to: [{{podSelector: {{matchLabels: {{app: db}}}}}}], ports: [{{port: postgres}}]}}]"
    );
    shop.enforce(&policy("others", "other", &rules)).await;
    for (to, port, expected) in [
        ("web-far", OTHER_PORT, true),
        ("db-a", DATABASE_PORT, true),
        ("db-a", OTHER_PORT, false),
        ("other-far", DATABASE_PORT, false),
    ] {
        shop.assert_reaches("other-near", to, port, expected).await;
    }
    assert_eq!(shop.lab.remove().await, Vec::<String>::new());
}
