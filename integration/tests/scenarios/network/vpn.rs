//! Nodes that reach the other cluster only through a VPN device of their own.

use std::path::Path;

use clustermesh_integration::lab::host::ip_batch;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::behind_nat::nft;
use clustermesh_integration::scenario::encrypted::{all_backends_answer, pods};
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;

#[tokio::test(flavor = "multi_thread")]
async fn the_tunnel_follows_routes_into_a_vpn_device_and_back() {
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    let closed = "table inet edge { chain pass { type filter hook forward priority 0; udp dport 8472 drop; }; }";
    nft(lab.cluster(0), closed).await.unwrap();
    let mut vpns = Vec::new();
    for own in 0..2 {
        let node = lab.cluster(own).node(0);
        let (inner, outer) = lab.cluster(1 - own).node(0).underlay_addresses();
        let mut socat = node.command(Path::new("socat"));
        socat
            .arg("TUN,tun-name=vpn0,iff-no-pi,iff-up")
            .arg(format!("UDP6-DATAGRAM:[{outer}]:1194,bind=[::]:1194"));
        vpns.push(Process::start("socat", &mut socat, &node.folder().join("vpn.log")).unwrap());
        let routes = format!("link set vpn0 mtu 1400 up\nroute add {inner} dev vpn0\n");
        until("the device", || async {
            ip_batch(Some(node.netns()), &routes).await.map(Some)
        })
        .await
        .unwrap();
    }
    all_backends_answer(&lab, &pods).await.unwrap();

    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    node.start_agent().await.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();

    drop(vpns);
    nft(lab.cluster(0), "delete table inet edge").await.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
