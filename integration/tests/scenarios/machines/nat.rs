//! A machine behind a NAT. It opens the connection, and others reach it through that.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use clustermesh_integration::lab::capture::Capture;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::machine::{ENCRYPTED, Machine};
use clustermesh_integration::lab::nat::{Nat, PRIVATE_ADDRESS, Ports};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::until_epoch;
use clustermesh_integration::scenario::{self, NAMESPACE, until, workload};
use nix::sys::signal::{Signal, kill};

const DB_PORT: u16 = 5432;
const WEB_PORT: u16 = 80;
/// Last part of the NAT's second outside address, which nobody else in the lab has.
const NEXT_HOST: &str = "99";

/// Creates a token. Returns the line that an operator pastes.
async fn line(cluster: &Cluster) -> String {
    let arguments = [
        "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
    ];
    let line = cluster.run_cli(&arguments).await.unwrap();
    line.trim().to_owned()
}

/// Makes machines that join from now on encrypt, as the nodes do. `more` are further settings for them.
async fn let_machines_encrypt(cluster: &mut Cluster, more: &str) {
    let settings = format!("{ENCRYPTED}{more}");
    cluster.set_agent_settings(&settings).await.unwrap();
}

/// Waits until the pod and the machine reach each other.
async fn until_both_reach(pod: &Pod, machine: &Machine, address: IpAddr) {
    let server = SocketAddr::new(address, DB_PORT);
    scenario::until_both_reach(pod, WEB_PORT, machine, server)
        .await
        .unwrap();
}

/// Waits until each of two machines reaches the other.
async fn until_machines_reach_each_other(machines: &[Machine], addresses: [IpAddr; 2]) {
    for (from, to) in [(0, 1), (1, 0)] {
        let to = SocketAddr::new(addresses[to], DB_PORT).to_string();
        until("one machine reaches the other", || async {
            let probe = ["probe", "--to", &to, "--attempts", "3"];
            let report = machines[from].traffic(&probe).await?;
            Ok((report["ok"] == 3).then_some(()))
        })
        .await
        .unwrap();
    }
}

/// Waits until the node sends packets for the machine to the NAT's outside address with this last part.
async fn until_answered_at(node: &Node, host: &str) {
    let wanted = format!("172.30.1.{host}:40");
    until("the node answers to where it hears the machine", || async {
        let status = node.encryption_status().await?;
        let endpoint = status["peers"][0]["endpoint"].as_str().unwrap_or_default();
        Ok(endpoint.starts_with(&wanted).then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_behind_a_nat_is_reached_through_its_own_connection() {
    let config = LabConfig {
        agents_per_cluster: 1,
        encryption: "mode = \"all\"\nstrict = true",
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    let off = "[encryption]\nmode = \"off\"\n";
    lab.cluster_mut(0).set_agent_settings(off).await.unwrap();
    let a = lab.cluster(0);
    let nat = Nat::before(&lab, a.node(1), Ports::Changed).await.unwrap();
    a.apply(&workload("web", "web")).await.unwrap();
    let web = a.node(0).add_pod(NAMESPACE, "web").await.unwrap();
    let serve = ["serve", "--name", "web", "--tcp", "80"];
    let _web_serves = web.start("serve", &serve).await.unwrap();
    let to_private = format!("host {PRIVATE_ADDRESS}");
    let tap = Capture::open(&lab, a, a.node(0), &to_private)
        .await
        .unwrap();
    let machine = Machine::boot(a.node(1), "db-1").await.unwrap();

    // Without encryption nobody could reach the machine, and joining warns of that.
    let said = machine.paste(&line(a).await).await.unwrap();
    assert!(said.contains("behind a NAT"), "{said}");
    machine.paste("clustermesh-vm leave").await.unwrap();
    let_machines_encrypt(lab.cluster_mut(0), "").await;

    let a = lab.cluster(0);
    let said = machine.paste(&line(a).await).await.unwrap();
    assert!(!said.contains("behind a NAT"), "{said}");
    let listed = a.machines().await.unwrap();
    assert_eq!(listed[0]["behindNat"], true, "{listed:?}");
    let _db_serves = machine.serve(DB_PORT).unwrap();
    let addresses = listed[0]["addresses"].as_array().unwrap();
    let addresses: Vec<IpAddr> = addresses
        .iter()
        .map(|address| address.as_str().unwrap().parse().unwrap())
        .collect();
    assert_eq!(addresses.len(), 2, "{listed:?}");
    for address in &addresses {
        until_both_reach(&web, &machine, *address).await;
    }
    until_answered_at(a.node(0), "12").await;

    // The NAT's address changes, then the keys do. The machine keeps sending, and the node follows it.
    nat.move_to(NEXT_HOST).await.unwrap();
    until_answered_at(a.node(0), NEXT_HOST).await;
    until_both_reach(&web, &machine, addresses[0]).await;
    a.node(0).rotate_keys().await.unwrap();
    until_epoch(a.node(0), 1).await.unwrap();
    until_both_reach(&web, &machine, addresses[0]).await;

    // Nobody has sent anything to the machine's private address.
    assert_eq!(tap.close().await.unwrap(), Vec::<String>::new());
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Another address of the same private network.
const NEXT_PRIVATE_ADDRESS: &str = "192.168.77.3";

#[tokio::test(flavor = "multi_thread")]
async fn machines_with_one_private_address_behind_two_nats_reach_each_other_and_may_move() {
    let config = LabConfig {
        agents_per_cluster: 1,
        encryption: "mode = \"all\"\nstrict = true",
        ..LabConfig::one_cluster(3).unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    let_machines_encrypt(lab.cluster_mut(0), "").await;
    let a = lab.cluster(0);
    a.apply(&workload("web", "web")).await.unwrap();
    let web = a.node(0).add_pod(NAMESPACE, "web").await.unwrap();
    let serve = ["serve", "--name", "web", "--tcp", "80"];
    let _web_serves = web.start("serve", &serve).await.unwrap();
    let mut nats = Vec::new();
    let mut machines = Vec::new();
    let mut servers = Vec::new();
    for (place, name) in [(1, "db-1"), (2, "db-2")] {
        let node = a.node(place);
        nats.push(Nat::before(&lab, node, Ports::Kept).await.unwrap());
        let machine = Machine::boot(node, name).await.unwrap();
        machine.paste(&line(a).await).await.unwrap();
        servers.push(machine.serve(DB_PORT).unwrap());
        machines.push(machine);
    }
    let listed = a.machines().await.unwrap();
    let address = |place: usize| {
        let own = listed[place]["addresses"][0].as_str().unwrap();
        own.parse::<IpAddr>().unwrap()
    };
    for (place, machine) in machines.iter().enumerate() {
        until_both_reach(&web, machine, address(place)).await;
    }
    until_machines_reach_each_other(&machines, [address(0), address(1)]).await;

    // One machine moves to another network. Its connections stay open.
    let to = SocketAddr::new(address(0), DB_PORT).to_string();
    let stream = ["stream", "--to", &to, "--every-ms", "50"];
    let stream = web.start("stream", &stream).await.unwrap();
    nats[0]
        .move_node(a.node(1), NEXT_PRIVATE_ADDRESS)
        .await
        .unwrap();
    until_both_reach(&web, &machines[0], address(0)).await;
    let report = stream.finish().await.unwrap();
    assert_eq!(report["broken"], false, "{report}");
    println!("moved: longest silence {} ms", report["echo_ms_max"]);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Returns the address to which the node sends packets for a machine.
async fn endpoint_of(node: &Node, machine: &str) -> Result<String> {
    let status = node.encryption_status().await?;
    let peers = status["peers"].as_array().cloned().unwrap_or_default();
    let peer = peers.iter().find(|peer| peer["node"] == machine);
    let endpoint = peer.and_then(|peer| peer["endpoint"].as_str());
    Ok(endpoint.unwrap_or_default().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_without_a_direct_way_use_a_relay_until_there_is_one() {
    let config = LabConfig {
        agents_per_cluster: 1,
        encryption: "mode = \"all\"\nstrict = true",
        ..LabConfig::one_cluster(3).unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    let (address, _) = node.underlay_addresses();
    let servers = format!("\n[relay.servers]\n{} = \"{address}:443\"\n", node.name());
    node.edit_config(|text| format!("{text}\n[relay]\nlisten = \"0.0.0.0:443\"\n{servers}"));
    lab.start().await.unwrap();
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    lab.cluster_mut(0).serve_machines_on_443().await.unwrap();
    let_machines_encrypt(lab.cluster_mut(0), &servers).await;
    let a = lab.cluster(0);
    a.apply(&workload("web", "web")).await.unwrap();
    let web = a.node(0).add_pod(NAMESPACE, "web").await.unwrap();
    let serve = ["serve", "--name", "web", "--tcp", "80"];
    let _web_serves = web.start("serve", &serve).await.unwrap();
    let mut nats = Vec::new();
    let mut machines = Vec::new();
    let mut servers = Vec::new();
    let names = ["db-1", "db-2"];
    for (place, name, ports) in [(1, names[0], Ports::Changed), (2, names[1], Ports::Closed)] {
        let node = a.node(place);
        nats.push(Nat::before(&lab, node, ports).await.unwrap());
        let machine = Machine::boot(node, name).await.unwrap();
        machine.paste(&line(a).await).await.unwrap();
        servers.push(machine.serve(DB_PORT).unwrap());
        machines.push(machine);
    }
    let listed = a.machines().await.unwrap();
    let addresses = [0, 1].map(|place: usize| {
        let own = listed[place]["addresses"][0].as_str().unwrap();
        own.parse::<IpAddr>().unwrap()
    });
    for (machine, address) in machines.iter().zip(addresses) {
        until_both_reach(&web, machine, address).await;
    }
    until_machines_reach_each_other(&machines, addresses).await;
    // The agent reads its device once a second.
    let endpoint = until("the node's status has the machine's endpoint", || async {
        let endpoint = endpoint_of(a.node(0), names[1]).await?;
        Ok((!endpoint.is_empty()).then_some(endpoint))
    })
    .await
    .unwrap();
    // Each relayed peer has an address of its own, because a device limits the handshakes of one address.
    assert!(endpoint.starts_with("127.64.0."), "{endpoint}");
    until("the node's status names the relay", || async {
        let status = a.node(0).encryption_status().await?;
        let mut peers = status["peers"].as_array().unwrap().iter();
        let peer = peers.find(|peer| peer["node"] == names[1]).unwrap();
        anyhow::ensure!(peer["path"] == "relay-tcp", "{status}");
        Ok(Some(()))
    })
    .await
    .unwrap();
    let metrics = a.node(0).metrics().await.unwrap();
    for outcome in [
        "sent",
        "received",
        "forwarded",
        "unknown",
        "full",
        "malformed",
    ] {
        let series = format!("clustermesh_node_relay_datagrams_total{{outcome=\"{outcome}\"}}");
        assert!(metrics.contains(&series), "{series} is missing");
    }

    // The relay needs no server, also when its agent and its forwarder restart.
    let a = lab.cluster_mut(0);
    a.stop_server(Signal::SIGTERM).await.unwrap();
    a.node_mut(0).stop_agent(Signal::SIGTERM).await.unwrap();
    kill(a.node(0).forwarder_pid().unwrap(), Signal::SIGKILL).unwrap();
    a.node_mut(0).start_agent().await.unwrap();
    until_both_reach(&web, &machines[1], addresses[1]).await;
    a.restart_server().await.unwrap();

    // Datagrams pass now, and the relay ends. Probes find the direct path.
    nats[1].open().await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    until_both_reach(&web, &machines[1], addresses[1]).await;
    let node = lab.cluster_mut(0).node_mut(0);
    node.start_agent().await.unwrap();
    until("the node has a direct way to the machine", || async {
        let endpoint = endpoint_of(lab.cluster(0).node(0), names[1]).await?;
        Ok(endpoint.starts_with("172.30.1.13:").then_some(()))
    })
    .await
    .unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
