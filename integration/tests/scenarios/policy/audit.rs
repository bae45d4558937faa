//! The effect of policies before they are enforced, policies that contain DNS names, and policies for nodes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clustermesh_integration::lab::host::{command_in, ip_batch, run, run_unchecked};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::encrypted::longest_echo_ms;
use clustermesh_integration::scenario::outside::{self, ADDRESSES, PORT};
use clustermesh_integration::scenario::{NAMESPACE, WAIT_MS, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::verdict::Drops;

const DATABASE_PORT: u16 = 5_432;
/// Time limit of an attempt that a loop repeats.
const ATTEMPT_MS: &str = "400";
/// An open connection that a policy forbids stands still for so long.
const HELD: Duration = Duration::from_secs(4);

/// Only `web` reaches `db`. MODE is replaced by the value of the annotation.
const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: database, namespace: shop, annotations: {clustermesh.io/policy-mode: MODE}}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: web}}}]
";

/// One cluster of two nodes that record flows. They send DNS queries to the host outside.
async fn lab() -> Lab {
    let config = LabConfig::one_cluster(2).unwrap();
    let mut lab = Lab::build(config).await.unwrap();
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        let upstream = format!("[dns]\nupstreams = [\"{}\", ", ADDRESSES[0]);
        node.edit_config(|text| {
            let text = text.replace("[dns]\nupstreams = [", &upstream);
            format!("{text}\n[hubble]\nenabled = true\n")
        });
    }
    lab.start().await.unwrap();
    lab
}

async fn pod(lab: &Lab, node: usize, app: &str) -> Pod {
    let cluster = lab.cluster(0);
    cluster.apply(&workload(app, app)).await.unwrap();
    cluster.node(node).add_pod(NAMESPACE, app).await.unwrap()
}

async fn reaches(from: &Pod, to: &str, patience_ms: &str) -> bool {
    let probe = ["probe", "--to", to, "--attempts", "1", "--timeout-ms"];
    let report = from.traffic(&[&probe[..], &[patience_ms]].concat()).await;
    report.unwrap()["ok"] == 1
}

/// Checks that a policy drops the connection.
async fn assert_denied(lab: &Lab, from: &Pod, to: &str) {
    Drops::of(lab).check_pod(from, to, false).await.unwrap();
}

fn file(lab: &Lab, text: &str) -> PathBuf {
    let path = lab.folder().join("policies.yaml");
    std::fs::write(&path, text).unwrap();
    path
}

/// Connections whose verdict would change, each as `SOURCE VERDICT`.
async fn preview(lab: &Lab, arguments: &[&str]) -> Vec<String> {
    let path = file(lab, &POLICY.replace("MODE", "enforce"));
    let command = [
        "policy",
        "preview",
        "-o",
        "json",
        "-f",
        path.to_str().unwrap(),
    ];
    let command = [&command, arguments].concat();
    let text = lab.cluster(0).run_cli(&command).await.unwrap();
    let rows: Vec<Value> = serde_json::from_str(&text).unwrap();
    let text = |row: &Value| format!("{} {}", row["source"], row["then"]).replace('"', "");
    let mut changes: Vec<String> = rows.iter().map(text).collect();
    changes.dedup();
    changes
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_on_trial_drop_nothing_and_their_effect_is_known_beforehand() {
    let mut lab = lab().await;
    let db = pod(&lab, 0, "db").await;
    let pods = [
        pod(&lab, 0, "near").await,
        pod(&lab, 1, "far").await,
        pod(&lab, 1, "web").await,
    ];
    let port = DATABASE_PORT.to_string();
    let arguments = ["serve", "--name", "db", "--tcp", &port];
    let _server = db.start("serve", &arguments).await.unwrap();
    let to = format!("{}:{port}", db.address(false).unwrap());
    let enforce = async |lab: &Lab, mode: &str| {
        let cluster = lab.cluster(0);
        cluster.apply(&POLICY.replace("MODE", mode)).await.unwrap();
        cluster.wait_converged().await.unwrap();
    };
    let drops = Drops::of(&lab);
    let assert_reached = async |expected: [bool; 3], when: &str| {
        for (pod, expected) in pods.iter().zip(expected) {
            let checked = drops.check_pod(pod, &to, expected).await;
            checked.unwrap_or_else(|error| panic!("{when}: {error:#}"));
        }
    };
    assert_reached([true; 3], "without a policy").await;
    until("the preview knows all connections", || async {
        let changes = preview(&lab, &[]).await;
        Ok((changes == ["shop/far dropped", "shop/near dropped"]
            || changes == ["shop/near dropped", "shop/far dropped"])
        .then_some(()))
    })
    .await
    .unwrap();

    enforce(&lab, "audit").await;
    // The node itself connects, as the kubelet does. It is always let in.
    let node = lab.cluster(0).node(0);
    let mut probe = node.command(&node.binaries().join("clustermesh-lab-traffic"));
    probe.args(["probe", "--to", &to, "--attempts", "1"]);
    run(&mut probe).await.unwrap();
    assert_reached([true; 3], "on trial").await;
    let audited = async |lab: &Lab| {
        until("the flows of both", || async {
            let flows = ["flows", "--audited", "-o", "json"];
            let text = lab.cluster(0).run_cli(&flows).await?;
            let lines = text.lines().map(serde_json::from_str);
            let flows: Vec<Value> = lines.collect::<Result<_, _>>()?;
            let is_of = |pod: &str, line: &Value| line["flow"]["source"]["pod_name"] == pod;
            let has = |pod: &str| flows.iter().any(|line| is_of(pod, line));
            let is_expected = |line: &Value| is_of("near", line) || is_of("far", line);
            assert!(flows.iter().all(is_expected), "{flows:?}");
            Ok((has("near") && has("far")).then(|| flows.clone()))
        })
        .await
        .unwrap()
    };
    for line in audited(&lab).await {
        let flow = &line["flow"];
        assert_eq!(flow["verdict"], "AUDIT", "{line}");
        assert_eq!(flow["ingress_denied_by"][0]["name"], "database", "{line}");
    }

    enforce(&lab, "enforce").await;
    assert_reached([false, false, true], "in force").await;
    let changes = preview(&lab, &["--delete"]).await;
    assert!(
        changes.contains(&"shop/far allowed".to_owned()),
        "{changes:?}"
    );

    // On this node policies do not drop anything.
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    node.edit_config(|text| format!("policy_mode = \"audit\"\n{text}"));
    node.start_agent().await.unwrap();
    lab.cluster(0).wait_converged().await.unwrap();
    assert_reached([true; 3], "a node on trial").await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// `web` may reach one name on one port, and resolve names of one domain.
const NAMES_POLICY: &str = "\
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: api, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: web}}
  egress:
  - toFQDNs: [{matchPattern: 'api*.example.org'}]
    toPorts: [{ports: [{port: '7000', protocol: TCP}]}]
  - toEndpoints: [{matchLabels: {'k8s:k8s-app': kube-dns}}]
    toPorts: [{ports: [{port: '53'}], rules: {dns: [{matchPattern: '*.example.org'}]}}]
";

/// Other addresses of the host outside.
const OTHER: &str = "203.0.113.10";
const SLOW: &str = "203.0.113.11";

/// Starts a DNS server on the host outside, in place of public ones.
async fn start_names(lab: &Lab) -> Process {
    let cluster = lab.cluster(0);
    let router = cluster.router_netns();
    let addresses = format!("address add {OTHER} dev lo\naddress add {SLOW} dev lo\n");
    ip_batch(Some(router), &addresses).await.unwrap();
    let program = lab.config().binaries.join("clustermesh-lab-traffic");
    let mut command = command_in(router, None, Path::new(&program));
    let listen = format!("{}:53", ADDRESSES[0]);
    command.args(["names", "--listen", &listen]);
    for (name, address) in [
        ("api-1.example.org", ADDRESSES[0]),
        ("api-slow.example.org", SLOW),
        ("other.example.org", OTHER),
        ("api-1.example.net", OTHER),
    ] {
        command.args(["--name", &format!("{name}={address}")]);
    }
    let log = lab.folder().join("names.log");
    Process::start_ready("names", &mut command, &log)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_a_policy_allows_can_be_reached_as_soon_as_it_is_resolved() {
    let mut lab = lab().await;
    let _host = outside::open(&lab, lab.cluster(0)).await.unwrap();
    let _names = start_names(&lab).await;
    let (web, free) = (pod(&lab, 0, "web").await, pod(&lab, 0, "free").await);
    let cluster = lab.cluster(0);
    cluster.apply(NAMES_POLICY).await.unwrap();
    cluster.wait_converged().await.unwrap();
    let at = |host: &str| format!("{host}:{PORT}");
    let (allowed, other) = (at(ADDRESSES[0]), at(OTHER));
    // Nobody has asked for the name yet.
    assert_denied(&lab, &web, &allowed).await;
    assert!(reaches(&web, &at("api-1.example.org"), WAIT_MS).await);
    assert!(reaches(&web, &allowed, WAIT_MS).await);
    // A server that answers late delays nobody else, and the pod may connect as soon as it has the answer.
    let (slow, again) = (at("api-slow.example.org"), at("api-1.example.org"));
    let found = tokio::join!(
        reaches(&web, &slow, WAIT_MS),
        reaches(&web, &again, WAIT_MS)
    );
    assert_eq!(found, (true, true), "one name is resolved slowly");
    assert_denied(&lab, &web, &at("other.example.org")).await;
    assert!(!reaches(&web, &at("api-1.example.net"), WAIT_MS).await);
    for name in ["other.example.org", "api-1.example.net"] {
        assert!(reaches(&free, &at(name), WAIT_MS).await, "{name}");
    }
    assert_denied(&lab, &web, &other).await;
    let mut lookup = web.command(Path::new("getent"));
    lookup.args(["ahosts", "api-1.example.net"]);
    let found = run_unchecked(&mut lookup).await.unwrap();
    assert!(
        !found.status.success(),
        "a name that the pod may not ask for"
    );

    // The address stays allowed without an agent, and with a new one.
    let stored = lab
        .cluster(0)
        .node(0)
        .state_folder()
        .join("policy-names.json");
    until("the address is stored", || async {
        Ok(std::fs::read_to_string(&stored)?
            .contains(ADDRESSES[0])
            .then_some(()))
    })
    .await
    .unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    assert!(reaches(&web, &allowed, WAIT_MS).await, "no agent");
    let node = lab.cluster_mut(0).node_mut(0);
    node.start_agent().await.unwrap();
    lab.cluster(0).wait_converged().await.unwrap();
    assert!(reaches(&web, &allowed, WAIT_MS).await, "another agent");

    // A rule that nothing enforces closes its port. The status says why.
    let port = "protocol: TCP}]";
    let unenforced = NAMES_POLICY.replace(port, &format!("{port}, rules: {{l7proto: cassandra}}"));
    let cluster = lab.cluster(0);
    cluster.apply(&unenforced).await.unwrap();
    cluster.wait_converged().await.unwrap();
    let named = "shop/api (rules-unsupported): no node enforces spec.egress[0].toPorts[0].rules";
    let status = cluster.run_cli(&["status"]).await.unwrap();
    assert!(status.contains(named), "{status}");
    cluster.until_wait_fails(named).await.unwrap();
    assert_denied(&lab, &web, &allowed).await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_resolve_names_within_their_limits_while_the_agent_is_away() {
    let mut lab = lab().await;
    let _host = outside::open(&lab, lab.cluster(0)).await.unwrap();
    let names = start_names(&lab).await;
    let (web, free) = (pod(&lab, 0, "web").await, pod(&lab, 0, "free").await);
    let cluster = lab.cluster(0);
    cluster.apply(NAMES_POLICY).await.unwrap();
    cluster.wait_converged().await.unwrap();
    let node = cluster.node(0);
    let mut standby = node.command(&node.binaries().join("clustermesh-node"));
    let standby = standby
        .args(["resolver", "--state-dir"])
        .arg(node.state_folder());
    let resolver =
        Process::start("resolver", standby, &node.folder().join("resolver.log")).unwrap();
    let at = |host: &str| format!("{host}:{PORT}");
    assert!(reaches(&web, &at("api-1.example.org"), WAIT_MS).await);
    until(
        "the stand-by resolver knows the pod and the address",
        || async {
            let listed = run(node.command(Path::new("nft")).args(["list", "ruleset"])).await?;
            let rules = String::from_utf8(listed.stdout)?;
            let stored = std::fs::read_to_string(node.state_folder().join("policy-names.json"))?;
            let pod = web.address(false).unwrap().to_string();
            let is_known = rules.contains(":153") && rules.contains(&pod);
            Ok((is_known && stored.contains(ADDRESSES[0])).then_some(()))
        },
    )
    .await
    .unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();

    let resolves = async |pod: &Pod, name: &str| {
        let mut lookup = pod.command(Path::new("getent"));
        let found = run_unchecked(lookup.args(["ahostsv4", name]))
            .await
            .unwrap();
        found.status.success()
    };
    assert!(resolves(&web, "other.example.org").await);
    assert!(
        !resolves(&web, "api-1.example.net").await,
        "beyond its limits"
    );
    assert!(resolves(&free, "api-1.example.net").await);
    // Only the agent can allow a new address.
    assert!(resolves(&web, "api-slow.example.org").await);
    assert_denied(&lab, &web, &at(SLOW)).await;
    // An address that the kernel allows comes without asking anybody.
    drop(names);
    assert!(reaches(&web, &at("api-1.example.org"), WAIT_MS).await);

    let node = lab.cluster_mut(0).node_mut(0);
    node.start_agent().await.unwrap();
    until(
        "the new address is allowed without another query",
        || async { Ok(reaches(&web, &at(SLOW), ATTEMPT_MS).await.then_some(())) },
    )
    .await
    .unwrap();
    assert_denied(&lab, &web, &at(OTHER)).await;
    drop(resolver);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// A policy for what comes to a node itself, and what it sends. It names pods by their labels.
const HOST_POLICY: &str = "\
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: host}
spec:
  nodeSelector: {matchLabels: {role: edge}}
  ingress:
  - fromEndpoints: [{matchLabels: {app: web}}]
    toPorts: [{ports: [{port: '5432', protocol: TCP}]}]
  egress:
  - toEndpoints: [{matchLabels: {app: db}}]
";

#[tokio::test(flavor = "multi_thread")]
async fn a_node_takes_and_sends_what_policies_for_it_allow_and_never_loses_its_server() {
    let mut lab = Lab::build(LabConfig::one_cluster(2).unwrap())
        .await
        .unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("{text}\n[labels]\nrole = \"edge\"\n"));
    lab.start().await.unwrap();
    let pods = [
        pod(&lab, 1, "web").await,
        pod(&lab, 1, "other").await,
        pod(&lab, 1, "db").await,
    ];
    let [web, other, db] = &pods;
    let (cluster, port) = (lab.cluster(0), DATABASE_PORT.to_string());
    let node = cluster.node(0);
    let arguments = ["serve", "--name", "it", "--tcp", &port];
    let traffic = node.binaries().join("clustermesh-lab-traffic");
    let mut server = node.command(&traffic);
    let log = node.folder().join("serve.log");
    let server = Process::start_ready("serve", server.args(arguments), &log);
    let mut servers = vec![server.await.unwrap()];
    for pod in [other, db] {
        servers.push(pod.start("serve", &arguments).await.unwrap());
    }
    let own = format!("{}:{port}", node.underlay_addresses().0);
    let sends = async |to: &Pod| {
        let to = format!("{}:{port}", to.address(false).unwrap());
        let probe = ["probe", "--to", &to, "--attempts", "1", "--timeout-ms"];
        let mut command = node.command(&traffic);
        let report = run(command.args(probe).arg(ATTEMPT_MS)).await.unwrap();
        let report: Value = serde_json::from_slice(&report.stdout).unwrap();
        report["ok"] == 1
    };
    let assert_passing = async |expected: [bool; 4], when: &str| {
        until(when, || async {
            let found = [
                reaches(web, &own, ATTEMPT_MS).await,
                reaches(other, &own, ATTEMPT_MS).await,
                sends(db).await,
                sends(other).await,
            ];
            Ok((found == expected).then_some(()))
        })
        .await
        .unwrap();
    };
    assert_passing([true; 4], "without a policy").await;
    let stream = ["stream", "--to", &own, "--every-ms", "20"];
    let allowed = web.start("stream", &stream).await.unwrap();
    let forbidden = other.start("stream", &stream).await.unwrap();
    let ended_under_policy = web.start("short stream", &stream).await.unwrap();
    cluster.apply(HOST_POLICY).await.unwrap();
    assert_passing([true, false, true, false], "with a policy").await;
    until("both directions count drops", || async {
        // Once more, in case a busy machine was silent before the policy came.
        sends(other).await;
        let mut list = node.command(Path::new("nft"));
        let table = run(list.args(["list", "table", "inet", "clustermesh_host"])).await?;
        let table = String::from_utf8(table.stdout)?;
        let counts = |line: &&str| line.contains("counter packets") && !line.contains("packets 0 ");
        let of_requests = table.lines().take_while(|line| !line.contains("_replies"));
        Ok((of_requests.filter(counts).count() == 2).then_some(()))
    })
    .await
    .unwrap();
    tokio::time::sleep(HELD).await;
    let report = ended_under_policy.finish().await.unwrap();
    assert_eq!(report["broken"], false, "{report}");
    // The node hears of the next change, although no rule names its server.
    let deleted = ["delete", "ciliumclusterwidenetworkpolicy", "host"];
    cluster.run_cli(&deleted).await.unwrap();
    assert_passing([true; 4], "without it again").await;
    for (stream, stood_still) in [(allowed, false), (forbidden, true)] {
        let report = stream.finish().await.unwrap();
        let (longest_ms, held_ms) = (longest_echo_ms(&report), promise::ms(HELD));
        if stood_still {
            assert!(longest_ms > held_ms, "{report}");
        } else {
            assert_eq!(report["broken"], false, "{report}");
            let what = "longest echo while a policy for the node comes and goes";
            promise::check(what, longest_ms, held_ms).unwrap();
        }
    }
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
