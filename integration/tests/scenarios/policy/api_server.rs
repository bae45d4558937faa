//! The API server in policies, with its Service as the controller writes it beside kube-proxy.

use std::path::Path;

use clustermesh_integration::lab::host::{command_in, run, run_unchecked};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, one_cluster, outside, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::verdict::Drops;

/// Puts the only policy in force. It is for all pods.
async fn enforce(lab: &Lab, mut spec: Value) {
    spec["endpointSelector"] = json!({});
    let policy = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy",
        "metadata": {"namespace": NAMESPACE, "name": "api"}, "spec": spec});
    lab.cluster(0).apply(&policy.to_string()).await.unwrap();
    lab.cluster(0).wait_converged().await.unwrap();
}

/// Writes the Service `kubernetes`, with this address as its backend.
async fn set_server(lab: &Lab, address: &str) {
    let service = json!({"apiVersion": "clustermesh.io/v1", "kind": "Service",
        "metadata": {"namespace": "default", "name": "kubernetes"},
        "spec": {"podsOnly": true, "clusterIPs": [outside::ADDRESSES[0]], "ports": [{"port": outside::PORT}],
            "endpoints": [{"addresses": [address], "ports": [{"port": 6443}]}]}});
    lab.cluster(0).apply(&service.to_string()).await.unwrap();
    lab.cluster(0).wait_converged().await.unwrap();
}

/// Checks a connection, and that `explain` gives the same verdict.
async fn check(lab: &Lab, (name, client): (&str, Command), to: &str, is_allowed: bool) {
    let checked = Drops::of(lab).check(client, to, is_allowed).await;
    checked.unwrap_or_else(|error| panic!("from {name}: {error:#}"));
    let question = ["explain", name, to, "-o", "json"];
    let mut explain = lab.cluster(0).cli(&question).unwrap();
    let answer = run_unchecked(&mut explain).await.unwrap();
    let answer: Value = serde_json::from_slice(&answer.stdout).unwrap();
    let expected = if is_allowed { "allowed" } else { "dropped" };
    assert_eq!(answer["verdict"], expected, "{answer:#}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_reach_the_api_server_by_its_port_and_it_reaches_their_webhooks() {
    let mut lab = one_cluster(2).await.unwrap();
    // Without this setting, nobody outside the mesh reaches a pod.
    let routed = format!(
        "masquerade_except = [\"{}/32\"]",
        lab.cluster(0).replica(0).address()
    );
    let worker = lab.cluster_mut(0).node_mut(0);
    worker.edit_config(|text| format!("{routed}\n{text}"));
    worker.stop_agent(Signal::SIGTERM).await.unwrap();
    worker.start_agent().await.unwrap();
    let cluster = lab.cluster(0);
    let (worker, control) = (cluster.node(0), cluster.node(1));
    cluster.route_to_pods().await.unwrap();
    // The outside host has the ClusterIP. It plays kube-proxy, and answers with the client's address.
    let _kube_proxy = outside::open(&lab, cluster).await.unwrap();
    let cluster_ip = outside::server(false);
    let mut serve = control.traffic_command();
    serve.args(["serve", "--name", "api", "--tcp", "6443"]);
    let log = lab.folder().join("api.log");
    let _api = Process::start_ready("api", &mut serve, &log).await.unwrap();
    // The server takes such a Service only after all agents have reported.
    cluster.wait_converged().await.unwrap();
    set_server(&lab, &control.underlay_addresses().0).await;
    cluster.apply(&workload("op", "op")).await.unwrap();
    let pod = worker.add_pod(NAMESPACE, "op").await.unwrap();
    let serve = ["serve", "--name", "op", "--tcp", "9443"];
    let _webhook = pod.start("webhook", &serve).await.unwrap();
    let webhook = format!("{}:9443", pod.address(false).unwrap());

    let ask = ["probe", "--patient", "--attempts", "1", "--to", &cluster_ip];
    assert_eq!(pod.traffic(&ask).await.unwrap()["by_name"]["api"], 1);
    let of_node = run(worker.traffic_command().args(ask)).await.unwrap();
    let of_node: Value = serde_json::from_slice(&of_node.stdout).unwrap();
    let own = worker.underlay_addresses().0;
    assert_eq!(
        of_node["by_name"][own], 1,
        "the mesh has balanced a node: {of_node}"
    );

    let port = |port: u16| json!([{"ports": [{"port": port.to_string(), "protocol": "TCP"}]}]);
    for (rule, is_allowed) in [
        (
            json!({"toEntities": ["kube-apiserver"], "toPorts": port(6443)}),
            true,
        ),
        (
            json!({"toEntities": ["kube-apiserver"], "toPorts": port(6444)}),
            false,
        ),
        (
            json!({"toEntities": ["remote-node"], "toPorts": port(6443)}),
            true,
        ),
        (
            json!({"toCIDR": [outside::ADDRESSES[0]], "toPorts": port(outside::PORT)}),
            true,
        ),
        (
            json!({"toEntities": ["world"], "toPorts": port(outside::PORT)}),
            false,
        ),
    ] {
        println!("egress: {rule}");
        enforce(&lab, json!({"egress": [rule]})).await;
        check(
            &lab,
            ("shop/op", pod.traffic_command()),
            &cluster_ip,
            is_allowed,
        )
        .await;
    }

    let apart = cluster.replica(0).address();
    let program = lab.config().binaries.join("clustermesh-lab-traffic");
    let from_apart = || {
        (
            apart,
            command_in(cluster.server_netns(), None, Path::new(&program)),
        )
    };
    let from_node = || (control.name(), control.traffic_command());
    let side = json!([{"fromEntities": ["kube-apiserver"], "toPorts": port(9443)}]);
    let denies = json!({"ingressDeny": side, "enableDefaultDeny": {"ingress": false}});
    for (server, is_on_node) in [(&*control.underlay_addresses().0, true), (apart, false)] {
        set_server(&lab, server).await;
        for (spec, allows) in [(json!({"ingress": side}), true), (denies.clone(), false)] {
            println!("the API server is at {server}: {spec}");
            enforce(&lab, spec).await;
            check(&lab, from_node(), &webhook, allows == is_on_node).await;
            check(&lab, from_apart(), &webhook, allows != is_on_node).await;
        }
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_deny_of_egress_can_include_the_own_node_and_its_api_server() {
    let mut lab = Lab::build(LabConfig::one_cluster(1).unwrap())
        .await
        .unwrap();
    lab.start().await.unwrap();
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let own = node.underlay_addresses().0;
    let mut serve = node.traffic_command();
    serve.args(["serve", "--name", "api", "--tcp", "6443"]);
    let log = lab.folder().join("api.log");
    let _api = Process::start_ready("api", &mut serve, &log).await.unwrap();
    cluster.wait_converged().await.unwrap();
    set_server(&lab, &own).await;
    cluster.apply(&workload("op", "op")).await.unwrap();
    let pod = node.add_pod(NAMESPACE, "op").await.unwrap();
    let serve = ["serve", "--name", "op", "--tcp", "8080"];
    let _health = pod.start("health", &serve).await.unwrap();
    let health = format!("{}:8080", pod.address(false).unwrap());

    for (entity, is_allowed) in [
        ("remote-node", false),
        ("kube-apiserver", true),
        ("host", true),
    ] {
        println!("egress to {entity}");
        let spec = json!({"ingress": [{}], "egress": [{"toEntities": [entity]}]});
        enforce(&lab, spec).await;
        for to in [outside::server(false), format!("{own}:6443")] {
            check(&lab, ("shop/op", pod.traffic_command()), &to, is_allowed).await;
        }
        check(&lab, (node.name(), node.traffic_command()), &health, true).await;
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
