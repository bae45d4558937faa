//! Clusters whose nodes reach each other only through the servers' relay.

use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::behind_nat::{
    config, nft, start, until_path, wan_hides_pings,
};
use clustermesh_integration::scenario::encrypted::{
    Streams, all_backends_answer, all_reach_all, pods, until_epoch, until_first_reaches_all,
};
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;

#[tokio::test(flavor = "multi_thread")]
async fn pods_and_services_work_through_one_tcp_port_until_the_relay_is_turned_off() {
    let mut lab = Lab::build(config(2).unwrap()).await.unwrap();
    start(&mut lab).await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();
    wan_hides_pings(&lab, &pods, false).await.unwrap();

    let off = |text: String| text.replace("relay = true", "");
    lab.cluster(1).edit_server_config(off).unwrap();
    until("nothing passes", || async {
        let metrics = lab.cluster(1).node(1).metrics().await?;
        anyhow::ensure!(
            metrics.contains("clustermesh_node_relay_peers 0"),
            "still relayed"
        );
        let answer = pods[0].ping(pods[3].address(false)?).await;
        Ok(answer.is_err().then_some(()))
    })
    .await
    .unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_outlast_replicas_agents_and_keys_and_move_to_a_direct_path() {
    let config = LabConfig {
        replicas: 3,
        encryption: "mode = \"all\"\nstrict = true\nnodes = true",
        ..config(1).unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    start(&mut lab).await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    let streams = Streams::begin(&pods).await.unwrap();
    for cluster in 0..2 {
        for number in 0..3 {
            let replica = lab.cluster_mut(cluster).replica_mut(number);
            replica.stop(Signal::SIGKILL).await.unwrap();
            until_first_reaches_all(&pods).await.unwrap();
            replica.start().await.unwrap();
        }
    }
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    node.start_agent().await.unwrap();
    until_first_reaches_all(&pods).await.unwrap();

    // The second rotation causes the handshake that finds the open path.
    for (epoch, path) in [(1, "relay"), (2, "direct")] {
        for cluster in lab.clusters().iter().filter(|_| path == "direct") {
            let open = "flush chain inet edge pass; flush chain inet edge leave";
            nft(cluster, open).await.unwrap();
        }
        for cluster in lab.clusters() {
            cluster.node(0).rotate_keys().await.unwrap();
        }
        for cluster in lab.clusters() {
            until_epoch(cluster.node(0), epoch).await.unwrap();
        }
        until_path(&lab, path).await.unwrap();
        all_reach_all(&pods).await.unwrap();
    }
    streams.finish_within(30_000).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn udp_that_passes_only_one_way_does_not_keep_nodes_from_the_relay() {
    let mut lab = Lab::build(config(1).unwrap()).await.unwrap();
    // Only the first cluster's datagrams arrive. The NATs let untracked ones pass unchanged.
    let untracked = "table inet raw { chain early { type filter hook prerouting priority -300; meta l4proto udp notrack; }; }";
    for cluster in lab.clusters() {
        nft(cluster, untracked).await.unwrap();
    }
    let open = "table inet edge { chain pass { type filter hook forward priority 0; meta l4proto udp accept; }; }";
    nft(lab.cluster(1), open).await.unwrap();
    start(&mut lab).await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    until_first_reaches_all(&pods).await.unwrap();
    all_reach_all(&pods).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
