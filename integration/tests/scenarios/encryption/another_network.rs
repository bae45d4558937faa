//! Strict mode on a node that is also in another network. Unencrypted packets of the mesh must neither arrive nor leave
//! there.

use std::net::SocketAddr;
use std::path::Path;

use clustermesh_integration::lab::host::{command_in, ip_batch, run, run_unchecked};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::{AttachMode, Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{PORT, all_reach_all, pods, until_traffic};
use clustermesh_integration::scenario::{WAIT_MS, until};

/// The node's address in the other network, and that of a machine there.
const NODE: &str = "192.0.2.1";
const STRANGER: &str = "192.0.2.2";
/// A port of the node that leads to a pod.
const HOST_PORT: u16 = 30_080;
/// Virtual addresses of the first cluster that belong to no service.
const VIRTUAL: &str = "10.101.99.99";
const VIRTUAL_V6: &str = "fd60:1::9999";

/// Gives the node a second network card. A machine in the network behind it answers for virtual addresses of the mesh,
/// and has the address `forged`. Returns that machine's namespace.
async fn join_another_network(lab: &Lab, node: &Node, forged: &str) -> String {
    let stranger = format!("{}-stranger", lab.prefix());
    ip_batch(None, &format!("netns add {stranger}"))
        .await
        .unwrap();
    let wires = format!(
        "link add other0 type veth peer name eth0 netns {stranger}\naddress add {NODE}/24 dev other0\n\
         link set other0 up\n"
    );
    ip_batch(Some(node.netns()), &wires).await.unwrap();
    let there = format!(
        "address add {STRANGER}/24 dev eth0\nlink set eth0 up\nlink set lo up\naddress add {VIRTUAL}/32 dev lo\n\
         address add {forged}/32 dev lo\nroute add 10.1.0.0/16 via {NODE}\n"
    );
    ip_batch(Some(&stranger), &there).await.unwrap();
    // The kernel's own check of source addresses would drop the packets that are tested here.
    let mut command = command_in(node.netns(), None, Path::new("sysctl"));
    command.args(["-qw", "net.ipv4.conf.all.rp_filter=0"]);
    command.args(["net.ipv4.conf.other0.rp_filter=0"]);
    run(&mut command).await.unwrap();
    stranger
}

async fn is_answered(netns: &str, source: Option<&str>, target: &str) -> bool {
    let mut command = command_in(netns, None, Path::new("ping"));
    command.args(["-n", "-c", "3", "-i", "0.05", "-W", "1"]);
    if let Some(source) = source {
        command.args(["-I", source]);
    }
    let output = run_unchecked(command.arg(target)).await.unwrap();
    output.status.success()
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_of_the_mesh_passes_in_clear_by_another_network_card() {
    let config = LabConfig {
        attach_mode: AttachMode::Clsact,
        encryption: "mode = \"all\"\nstrict = true",
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    for node in lab.clusters().iter().flat_map(|cluster| cluster.nodes()) {
        until_traffic(node, "encrypted", 3).await.unwrap();
    }
    let (pods, servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    let node = lab.cluster(0).node(0);
    let (own, forged) = (
        pods[0].address(false).unwrap(),
        pods[3].address(false).unwrap(),
    );
    let stranger = join_another_network(&lab, node, forged).await;

    // Machines outside the mesh reach a pod if the host lets them. They must not use a pod's address as their source.
    assert!(is_answered(&stranger, Some(STRANGER), own).await);
    let before = node.drops("clear-received").await.unwrap();
    assert!(!is_answered(&stranger, Some(forged), own).await);
    assert_eq!(node.drops("clear-received").await.unwrap(), before + 3);

    // Through a port of the host, as kube-proxy does it. The pod sees the host's own address.
    let server = SocketAddr::new(own.parse().unwrap(), PORT);
    let rules = format!(
        "table ip ports {{ chain in {{ type nat hook prerouting priority -100; tcp dport {HOST_PORT} dnat to {server}\n }}\n\
         chain out {{ type nat hook postrouting priority 100; ip saddr {STRANGER} masquerade\n }}\n }}"
    );
    let mut command = command_in(node.netns(), None, Path::new("nft"));
    run(command.arg(rules)).await.unwrap();
    let program = node.binaries().join("clustermesh-lab-traffic");
    let mut command = command_in(&stranger, None, &program);
    let port = format!("{NODE}:{HOST_PORT}");
    command.args(["probe", "--to", &port, "--attempts", "3"]);
    let output = run(&mut command).await.unwrap();
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(report.contains("\"ok\":3"), "{report}");

    // The default route now leads through the other network. So do packets to virtual addresses that belong to no
    // service.
    let default = format!("route replace default via {STRANGER}");
    ip_batch(Some(node.netns()), &default).await.unwrap();
    assert!(is_answered(node.netns(), None, STRANGER).await);
    let until_guarded = || {
        until("the new card is guarded", || async {
            let answered = is_answered(node.netns(), None, VIRTUAL).await;
            Ok((!answered).then_some(()))
        })
    };
    until_guarded().await.unwrap();
    assert!(node.drops("mesh-unknown").await.unwrap() >= 3);
    // The same when somebody removes the programs that guard the card.
    let mut command = command_in(node.netns(), None, Path::new("tc"));
    run(command.args(["qdisc", "del", "dev", "other0", "clsact"]))
        .await
        .unwrap();
    until_guarded().await.unwrap();

    // Pods get an ICMP error at once instead of waiting for an answer, even while the agent is away. (TCP may believe
    // only the second error, a second later.)
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(nix::sys::signal::Signal::SIGKILL)
        .await
        .unwrap();
    for (address, port) in [(VIRTUAL, 80), (VIRTUAL, PORT), (VIRTUAL_V6, 80)] {
        let to = SocketAddr::new(address.parse().unwrap(), port).to_string();
        let arguments = [
            "probe",
            "--to",
            &to,
            "--attempts",
            "1",
            "--timeout-ms",
            WAIT_MS,
        ];
        let report = pods[0].traffic(&arguments).await.unwrap();
        let errors = report["errors"].as_object().unwrap();
        assert!(
            errors.keys().all(|kind| kind.contains("unreachable")) && report["failed"] == 1,
            "{report}"
        );
    }
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
