//! Policies at the addresses of a node that the mesh does not route to.

use std::path::Path;

use clustermesh_integration::lab::host::{command_in, ip_batch, run, run_unchecked};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::mtls::{lab_with_flows, until_flow};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use serde_json::{Value, json};

use crate::verdict::Drops;

/// A server on the second node of the first cluster.
const TARGETS: [&str; 3] = [
    "172.30.1.201:9100",
    "172.30.1.202:9100",
    "[fd30:1::201]:9100",
];
const ADDRESSES: &str = "address add 172.30.1.201/24 dev eth0\naddress add 172.30.1.202/32 dev lo\n\
    address add fd30:1::201/64 dev eth0 nodad preferred_lft 0\n";

async fn start(config: LabConfig, encryption: Option<&str>) -> (Lab, Process) {
    let mut lab = Lab::build(config).await.unwrap();
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        if let Some(settings) = encryption {
            node.set_encryption(settings);
        }
    }
    let netns = lab.cluster(0).node(1).netns();
    ip_batch(Some(netns), ADDRESSES).await.unwrap();
    lab.start().await.unwrap();
    let mut serve = lab.cluster(0).node(1).traffic_command();
    serve.args(["serve", "--name", "host", "--tcp", "9100"]);
    let log = lab.folder().join("host.log");
    let server = Process::start_ready("host", &mut serve, &log).await;
    lab.cluster(0).wait_converged().await.unwrap();
    (lab, server.unwrap())
}

async fn enforce(lab: &Lab, spec: Value) {
    let policy = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumClusterwideNetworkPolicy",
        "metadata": {"name": "only"}, "spec": spec});
    lab.cluster(0).apply(&policy.to_string()).await.unwrap();
    lab.cluster(0).wait_converged().await.unwrap();
}

async fn ask(lab: &Lab, arguments: &[&str]) -> Value {
    let mut command = lab.cluster(0).cli(arguments).unwrap();
    let answer = run_unchecked(command.args(["-o", "json"])).await.unwrap();
    serde_json::from_slice(&answer.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn world_opens_no_address_of_a_node() {
    let (lab, _server) = start(LabConfig::one_cluster(2).unwrap(), None).await;
    let mut pods = Vec::new();
    for (index, name) in ["far", "near"].into_iter().enumerate() {
        let cluster = lab.cluster(0);
        cluster.apply(&workload(name, name)).await.unwrap();
        pods.push(cluster.node(index).add_pod(NAMESPACE, name).await.unwrap());
    }
    let check = async |lab: &Lab, expected: [bool; 2]| {
        for (pod, is_allowed) in pods.iter().zip(expected) {
            let from = format!("{NAMESPACE}/{}", pod.name());
            for to in TARGETS {
                Drops::of(lab).check_pod(pod, to, is_allowed).await.unwrap();
                let answer = ask(lab, &["explain", &from, to]).await;
                assert_eq!(answer["verdict"] == "allowed", is_allowed, "{answer:#}");
            }
        }
    };
    for (entity, expected) in [
        ("remote-node", [true, false]),
        ("host", [false, true]),
        ("world", [false, false]),
    ] {
        enforce(
            &lab,
            json!({"endpointSelector": {}, "egress": [{"toEntities": [entity]}]}),
        )
        .await;
        check(&lab, expected).await;
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_pod_passes_a_host_firewall_as_its_node() {
    let (lab, _server) = start(LabConfig::two_by_two().unwrap(), None).await;
    let drops = Drops::of(&lab);
    let mut pods = Vec::new();
    for (index, name) in [(0, "monitor"), (0, "guest"), (1, "stranger")] {
        let cluster = lab.cluster(index);
        cluster.apply(&workload(name, name)).await.unwrap();
        let pod = cluster.node(0).add_pod(NAMESPACE, name).await.unwrap();
        for to in TARGETS {
            drops.check_pod(&pod, to, true).await.unwrap();
        }
        pods.push(pod);
    }
    let rules = json!([{"fromEntities": ["remote-node"]}, {"fromEndpoints": [{"matchLabels": {"app": "monitor"}}]}]);
    enforce(&lab, json!({"nodeSelector": {}, "ingress": rules})).await;
    let cluster = lab.cluster(0);
    for to in TARGETS {
        let of_node = cluster.node(0).traffic_command();
        drops.check(of_node, to, true).await.unwrap();
        drops.check_pod(&pods[0], to, true).await.unwrap();
        for (pod, node, table, chain) in [
            (&pods[1], 0, "clustermesh_host_forward", "nodes_0"),
            (&pods[2], 1, "clustermesh_host", "unidentified"),
        ] {
            let counters = async || {
                let mut nft = cluster.node(node).command(Path::new("nft"));
                nft.args(["list", "chain", "inet", table, chain]);
                run(&mut nft).await.unwrap().stdout
            };
            let before = counters().await;
            until("the host policy drops the connection", || async {
                let probe = ["probe", "--to", to, "--attempts", "1"];
                assert_eq!(pod.traffic(&probe).await?["ok"], 0, "{chain} {to}");
                Ok((counters().await != before).then_some(()))
            })
            .await
            .unwrap();
        }
        let answer = ask(&lab, &["explain", "shop/guest", to]).await;
        assert_eq!(answer["verdict"], "unknown", "{answer:#}");
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn strict_encryption_lets_no_pod_reach_a_further_address_in_clear() {
    let (lab, _server) = start(
        LabConfig::one_cluster(2).unwrap(),
        Some("mode = \"all\"\nstrict = true"),
    )
    .await;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    cluster.apply(&workload("web", "web")).await.unwrap();
    let pod = node.add_pod(NAMESPACE, "web").await.unwrap();
    let rules = async || {
        let mut nft = node.command(Path::new("nft"));
        let listed = run_unchecked(nft.args(["list", "table", "inet", "clustermesh_strict"])).await;
        String::from_utf8(listed.unwrap().stdout).unwrap()
    };
    until("the table", || async {
        Ok(rules().await.contains("drop").then_some(()))
    })
    .await
    .unwrap();
    for to in TARGETS {
        Drops::of(&lab)
            .check(node.traffic_command(), to, true)
            .await
            .unwrap();
        let before = rules().await;
        until("strict mode drops the connection", || async {
            let probe = ["probe", "--to", to, "--attempts", "1"];
            assert_eq!(pod.traffic(&probe).await?["ok"], 0, "{to}");
            Ok((rules().await != before).then_some(()))
        })
        .await
        .unwrap();
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_policy_shows_its_drops_in_audit_mode_and_spares_node_ports_unless_it_denies_them() {
    let mut lab = lab_with_flows(LabConfig::one_cluster(2).unwrap())
        .await
        .unwrap();
    for index in 0..2 {
        let settings = "kube_proxy_replacement = true";
        lab.cluster_mut(0)
            .node_mut(index)
            .edit_config(|text| format!("{settings}\n{text}"));
    }
    lab.start().await.unwrap();
    let (cluster, drops) = (lab.cluster(0), Drops::of(&lab));
    let mut serve = cluster.node(1).traffic_command();
    serve.args(["serve", "--name", "host", "--tcp", "9100"]);
    let _server = Process::start_ready("host", &mut serve, &lab.folder().join("host.log"))
        .await
        .unwrap();
    let [first, second] =
        [0, 1].map(|index| cluster.node(index).underlay_addresses().0.to_string());
    let traffic = cluster.node(0).binaries().join("clustermesh-lab-traffic");
    let outside = || command_in(cluster.router_netns(), None, &traffic);
    let mut policy = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumClusterwideNetworkPolicy",
        "metadata": {"name": "closed"}, "spec": {"nodeSelector": {}, "ingress": [{"toPorts": [{"ports": [{"port": "4244"}]}]}]}});
    let to = format!("{second}:9100");
    policy["metadata"]["annotations"] = json!({"clustermesh.io/policy-mode": "audit"});
    cluster.apply(&policy.to_string()).await.unwrap();
    cluster.wait_converged().await.unwrap();
    drops.check(outside(), &to, true).await.unwrap();
    until_flow(cluster, &[":9100", "audited", "closed"])
        .await
        .unwrap();

    policy["metadata"]["annotations"] = json!({});
    let service = json!({"apiVersion": "clustermesh.io/v1", "kind": "Service", "metadata": {"namespace": NAMESPACE, "name": "host"},
        "spec": {"ports": [{"port": 80, "nodePort": 30_080}], "endpoints": [{"addresses": [second], "ports": [{"port": 9100}]}]}});
    cluster
        .apply(&format!("{policy}\n---\n{service}"))
        .await
        .unwrap();
    cluster.wait_converged().await.unwrap();
    run_unchecked(outside().args(["probe", "--to", &to, "--attempts", "1"]))
        .await
        .unwrap();
    until_flow(cluster, &[":9100", "dropped", "closed"])
        .await
        .unwrap();
    drops
        .check(outside(), &format!("{first}:30080"), true)
        .await
        .unwrap();

    // SNAT hides the client, on the backend's node too.
    for (denial, is_enforced) in [
        (json!({"fromEntities": ["world"]}), true),
        (json!({"fromCIDR": ["198.51.100.0/24"]}), false),
        (json!({"fromCIDR": ["0.0.0.0/0"]}), true),
    ] {
        policy["spec"]["ingressDeny"] = json!([denial]);
        policy["spec"]["ingressDeny"][0]["toPorts"] = json!([{"ports": [{"port": "9100"}]}]);
        cluster.apply(&policy.to_string()).await.unwrap();
        cluster.wait_converged().await.unwrap();
        for node in [&first, &second] {
            let to = format!("{node}:30080");
            let probe = ["probe", "--to", &to, "--attempts", "1"];
            let answer = run_unchecked(outside().args(probe)).await.unwrap();
            let answer: Value = serde_json::from_slice(&answer.stdout).unwrap();
            assert_eq!(answer["ok"], u8::from(!is_enforced), "{denial} at {to}");
        }
        until("the status of the denial", || async {
            let status = ask(&lab, &["status"]).await.to_string();
            Ok((status.contains("SNAT hides them") != is_enforced).then_some(()))
        })
        .await
        .unwrap();
    }
}
