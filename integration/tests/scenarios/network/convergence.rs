//! Agents' reports of convergence are checked: another program reads the maps of every node.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clustermesh_ebpf_abi::{FrontendKey, LAYOUT_VERSION};
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{
    Dice, NAMESPACE, bpftool_lookup, ipcache_identity, map_address, until, workload,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

/// Number of random changes. Each is looked up on every node.
const CHANGES: usize = 100;
/// Number of labels between which a workload changes.
const APPS: u64 = 8;
/// IP protocol number of TCP.
const TCP: u8 = 6;

fn service(name: &str, port: u64, target: u64) -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: {name}\n  annotations:\n    service.cilium.io/global: \"true\"\nspec:\n  selector:\n    app: none\n  ports:\n    - name: http\n      protocol: TCP\n      port: {port}\n      targetPort: {target}\n---\n"
    )
}

fn frontend(address: IpAddr, port: u64) -> Vec<u8> {
    let key = FrontendKey {
        address: map_address(address),
        port_be: u16::try_from(port).unwrap().to_be_bytes(),
        protocol: TCP,
        reserved: 0,
    };
    let mut bytes = key.address.to_vec();
    bytes.extend_from_slice(&key.port_be);
    bytes.extend_from_slice(&[key.protocol, key.reserved]);
    assert_eq!(bytes.len(), size_of::<FrontendKey>());
    bytes
}

fn map_folders(lab: &Lab, cluster: usize) -> Vec<PathBuf> {
    lab.cluster(cluster)
        .nodes()
        .iter()
        .map(clustermesh_integration::lab::node::Node::bpffs)
        .collect()
}

async fn lab_with_pods() -> (Lab, Vec<clustermesh_integration::lab::pod::Pod>) {
    let lab = Lab::running(LabConfig::two_by_two().unwrap())
        .await
        .unwrap();
    let a = lab.cluster(0);
    let mut pods = Vec::new();
    for (name, node) in [("w-1", 0), ("w-2", 1)] {
        a.apply(&workload(name, "app-0")).await.unwrap();
        pods.push(a.node(node).add_pod(NAMESPACE, name).await.unwrap());
    }
    for cluster in lab.clusters() {
        cluster.wait_converged().await.unwrap();
    }
    (lab, pods)
}

#[tokio::test(flavor = "multi_thread")]
async fn when_the_wait_returns_every_nodes_maps_hold_each_of_100_random_changes() {
    let (lab, pods) = lab_with_pods().await;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let mut dice = Dice::default();
    b.apply(&service("s", 80, 8080)).await.unwrap();
    let address: IpAddr = b
        .service_address(NAMESPACE, "s", false)
        .await
        .unwrap()
        .parse()
        .unwrap();
    let mut port = 80;
    let mut seen_identities = std::collections::BTreeSet::new();
    for change in 0..CHANGES {
        if dice.below(3) == 0 {
            // A service of cluster b gets another port.
            let old = port;
            while port == old {
                port = 80 + dice.below(1_000);
            }
            b.apply(&service("s", port, 8080)).await.unwrap();
            b.wait_converged().await.unwrap();
            for bpffs in map_folders(&lab, 1) {
                let new = bpftool_lookup(&bpffs, "frontends", &frontend(address, port)).await;
                let gone = bpftool_lookup(&bpffs, "frontends", &frontend(address, old)).await;
                assert!(
                    new.unwrap().is_some() && gone.unwrap().is_none(),
                    "change {change}: port {old} to {port} in {}",
                    bpffs.display()
                );
            }
            continue;
        }
        // A workload of cluster a gets other labels, so its pod gets another identity.
        let pod = &pods[usize::try_from(dice.below(2)).unwrap()];
        let app = format!("app-{}", dice.below(APPS));
        a.apply(&workload(pod.name(), &app)).await.unwrap();
        let identity = a.workload_identity(NAMESPACE, pod.name()).await.unwrap();
        seen_identities.insert(identity);
        b.wait_converged().await.unwrap();
        for bpffs in map_folders(&lab, 1) {
            for v6 in [false, true] {
                let address = pod.address(v6).unwrap().parse().unwrap();
                let held = ipcache_identity(&bpffs, address).await.unwrap();
                assert_eq!(
                    held.map(u64::from),
                    Some(identity),
                    "change {change}: {app} at {address} in {}",
                    bpffs.display()
                );
            }
        }
    }
    assert!(seen_identities.len() > 2, "{seen_identities:?}");
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_stands_still_is_named_and_never_counts_until_it_goes_on() {
    let (lab, pods) = lab_with_pods().await;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let pod = &pods[0];
    let address: IpAddr = pod.address(false).unwrap().parse().unwrap();
    let before = a.workload_identity(NAMESPACE, pod.name()).await.unwrap();
    b.node(1).agent().unwrap().signal(Signal::SIGSTOP).unwrap();

    a.apply(&workload(pod.name(), "moved")).await.unwrap();
    let after = a.workload_identity(NAMESPACE, pod.name()).await.unwrap();
    assert_ne!(before, after);
    let wait = b
        .try_cli(&["status", "--wait", "--timeout", "10s"])
        .await
        .unwrap();
    let said = String::from_utf8_lossy(&wait.stderr).into_owned();
    assert!(!wait.status.success(), "{said}");
    assert!(said.contains("applied on 1 of 2 nodes; n2: "), "{said}");
    // The report is right: the other node has the change, this one does not.
    let held = |index: usize| ipcache_identity_of(&lab, index, address);
    assert_eq!(held(0).await, Some(after));
    assert_eq!(held(1).await, Some(before));
    let status = until("the other node's report", || async {
        let status = b.status().await?;
        Ok((behind(&status, "n1") == Some(0)).then_some(status))
    })
    .await
    .unwrap();
    assert_ne!(behind(&status, "n2"), Some(0), "{status}");

    b.node(1).agent().unwrap().signal(Signal::SIGCONT).unwrap();
    b.wait_converged().await.unwrap();
    assert_eq!(held(1).await, Some(after));
    until("the agent's session", || async {
        let status = b.status().await?;
        let nodes = status["nodes"].as_array().into_iter().flatten();
        Ok(nodes
            .clone()
            .all(|node| node["state"] == "connected")
            .then_some(()))
    })
    .await
    .unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Number of revisions of the first cluster that a node has not applied yet, by its server's status.
fn behind(status: &Value, name: &str) -> Option<u64> {
    let mut nodes = status["nodes"].as_array()?.iter();
    let node = nodes.find(|node| node["name"] == name)?;
    node["applied"]["a"]["behind"].as_u64()
}

async fn ipcache_identity_of(lab: &Lab, node: usize, address: IpAddr) -> Option<u64> {
    let bpffs = lab.cluster(1).node(node).bpffs();
    ipcache_identity(&bpffs, address)
        .await
        .unwrap()
        .map(u64::from)
}

/// A NodePort, and a host policy that allows the port after it.
fn node_port_and_host_policy(port: u16) -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {{namespace: {NAMESPACE}, name: open}}\nspec:\n  \
         selector: {{app: none}}\n  ports: [{{port: 80, nodePort: {port}}}]\n---\n\
         apiVersion: cilium.io/v2\nkind: CiliumClusterwideNetworkPolicy\nmetadata: {{name: host}}\nspec:\n  \
         nodeSelector: {{}}\n  ingress:\n  - fromEntities: [world]\n    \
         toPorts: [{{ports: [{{port: '{}', protocol: TCP}}]}}]\n",
        port + 1
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wait_covers_node_ports_and_host_policies_and_names_a_feature_that_lags() {
    let mut lab = Lab::build(LabConfig::one_cluster(1).unwrap())
        .await
        .unwrap();
    let settings = "kube_proxy_replacement = true\n";
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("{settings}{text}"));
    lab.start().await.unwrap();
    let cluster = lab.cluster(0);
    let node = cluster.node(0);
    let (bpffs, address) = (node.bpffs(), node.underlay_addresses().0.parse().unwrap());
    // Each change follows the last one at once, while the features rest.
    for port in [30_100, 30_200, 30_300] {
        cluster
            .apply(&node_port_and_host_policy(port))
            .await
            .unwrap();
        cluster.wait_converged().await.unwrap();
        let held = bpftool_lookup(&bpffs, "outside", &frontend(address, port.into())).await;
        assert!(held.unwrap().is_some(), "NodePort {port}");
        let mut nft = node.command(Path::new("nft"));
        let table = run(nft.args(["list", "table", "inet", "clustermesh_host"])).await;
        let table = String::from_utf8(table.unwrap().stdout).unwrap();
        assert!(table.contains(&(port + 1).to_string()), "{port}: {table}");
    }

    // A frozen map takes no more writes.
    let pin = bpffs.join(format!("clustermesh/outside_v{LAYOUT_VERSION}"));
    run(Command::new("bpftool")
        .args(["map", "freeze", "pinned"])
        .arg(pin))
    .await
    .unwrap();
    cluster
        .apply(&node_port_and_host_policy(30_400))
        .await
        .unwrap();
    until("the name of the feature that lags", || async {
        let wait = cluster
            .try_cli(&["status", "--wait", "--timeout", "1s"])
            .await?;
        let said = String::from_utf8(wait.stderr)?;
        assert!(!wait.status.success(), "the NodePort is not in the kernel");
        Ok(said.contains("(waits for lb;").then_some(()))
    })
    .await
    .unwrap();
    let status = cluster.status().await.unwrap();
    assert_eq!(
        status["nodes"][0]["laggingFeatures"],
        json!(["lb"]),
        "{status}"
    );
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
