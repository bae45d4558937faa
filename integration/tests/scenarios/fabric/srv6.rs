//! SRv6 as the routing mode.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::host::netns_path;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::scenario::announce::{NODE_ASN, neighbor};
use clustermesh_integration::scenario::encrypted::{PORT, all_reach_all, serve};
use clustermesh_integration::scenario::routers::{GoBgp, Scripted};
use clustermesh_integration::scenario::{NAMESPACE, WAIT, workload};
use nix::sys::signal::Signal;
use socket2::{Domain, Socket, Type};

use super::*;
use crate::verdict::Drops;

const ROUTER_V6: &str = "fd30:1::1";
const ONLY_N1: &str = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: only-n1, namespace: shop}\n\
     spec: {podSelector: {matchLabels: {app: n2}}, ingress: [{from: [{podSelector: {matchLabels: {app: n1}}}]}]}";

/// Each node has a speaker, and a pod of its name with a server.
async fn start(
    nodes: usize,
    underlay_v6: bool,
    encryption: &'static str,
) -> (Lab, Vec<Pod>, Vec<Process>) {
    let config = LabConfig {
        underlay_v6,
        encryption,
        ..LabConfig::one_cluster(nodes).unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    for index in 0..nodes {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| {
            text.replace("\"tunnel\"", "\"srv6\"\nsrv6.except = [\"10.96.0.0/12\"]")
        });
    }
    lab.start().await.unwrap();
    let (cluster, mut pods, mut processes) = (lab.cluster(0), Vec::new(), Vec::new());
    for node in cluster.nodes() {
        let name = node.name();
        cluster.apply(&workload(name, name)).await.unwrap();
        let pod = node.add_pod(NAMESPACE, name).await.unwrap();
        processes.extend([speaker(node).unwrap(), serve(&pod, "serve").await.unwrap()]);
        pods.push(pod);
    }
    (lab, pods, processes)
}

async fn own(node: &Node, field: &str) -> String {
    let status = node.agent_status().await.unwrap();
    status["srv6"][field].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_talk_by_srv6_through_a_router_that_learns_only_locators() {
    let (mut lab, pods, _processes) = start(2, false, "").await;
    let cluster = lab.cluster(0);
    let [n1, n2] = [0, 1].map(|index| cluster.node(index));
    for (node, other) in [(n1, n2), (n2, n1)] {
        let line = format!("route add {} via {ROUTER_V6}", other.underlay_addresses().1);
        ip(node.netns(), &line).await.unwrap();
    }
    let bird = bird(&lab, NODE_ASN, "", "").await;
    let only_locators = "import where net.type = NET_IP6 && net.len = 96";
    bird.edit(|config| config.replace("import all", only_locators))
        .await
        .unwrap();
    let manifests = neighbor(ROUTER, NODE_ASN, "") + &workload("stranger", "stranger") + ONLY_N1;
    cluster.apply(&manifests).await.unwrap();
    let stranger = n1.add_pod(NAMESPACE, "stranger").await.unwrap();
    let locators = [own(n1, "locator").await, own(n2, "locator").await];
    shows(|| ip(cluster.router_netns(), "-6 route"), &locators).await;
    cluster.wait_converged().await.unwrap();

    // Probes of the path MTU take the tunnel, and are larger.
    let capture = Capture::open(
        &lab,
        cluster,
        n2,
        "net 5f00::/48 or (udp port 8472 and less 400)",
    );
    let capture = capture.await.unwrap();
    all_reach_all(&pods).await.unwrap();
    let wire = capture.close().await.unwrap();
    for (sid, v6) in [("end_dt4", false), ("end_dt6", true)] {
        let [from, to] = [0, 1].map(|index| pods[index].address(v6).unwrap());
        let (sid, inner) = (own(n2, sid).await, if v6 { "IP6" } else { "IP" });
        let expected = format!("> {sid}: {inner} {from}.");
        assert!(
            wire.iter().any(|line| line.contains(&expected)),
            "{wire:#?}"
        );
        let server = SocketAddr::new(to.parse().unwrap(), PORT).to_string();
        let drops = Drops::at(n2.bpffs());
        drops.check_pod(&stranger, &server, false).await.unwrap();
    }
    // The nodes' periodic probes take the tunnel too, under the identity `remote-node`.
    let is_tunnelled = |line: &String| line.contains(".8472") && !line.ends_with("instance 6");
    assert!(!wire.iter().any(is_tunnelled), "{wire:#?}");
    // The node itself reaches a pod through the tunnel.
    let server = format!("{}:{PORT}", pods[0].address(false).unwrap());
    let drops = Drops::of(&lab);
    drops
        .check(n2.traffic_command(), &server, true)
        .await
        .unwrap();
    let explain = ["explain", "shop/n1", "shop/n2:8080"];
    shows(|| cluster.run_cli(&explain), &["by SRv6 to node n2"]).await;
    shows(
        || n1.run_program(&["status"]),
        &["1 nodes by SRv6", "!has not recorded"],
    )
    .await;

    let n2 = lab.cluster_mut(0).node_mut(1);
    n2.stop_agent(Signal::SIGTERM).await.unwrap();
    n2.edit_config(|text| text.replace("\"srv6\"", "\"tunnel\""));
    n2.start_agent().await.unwrap();
    let cluster = lab.cluster(0);
    shows(|| cluster.run_cli(&explain), &["by the tunnel to node n2"]).await;
    cluster.wait_converged().await.unwrap();
    all_reach_all(&pods).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn gobgp_decodes_the_sids_of_both_families_from_a_node_without_ipv4() {
    let (lab, _pods, _processes) = start(1, true, "").await;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let address = node.underlay_addresses().1;
    let config = format!(
        "global: {{config: {{as: 65000, router-id: 192.0.2.2}}}}\n\
         neighbors: [{{config: {{neighbor-address: '{address}', peer-as: {NODE_ASN}}}, transport: {{config: {{passive-mode: true}}}}, \
         afi-safis: [{{config: {{afi-safi-name: ipv4-unicast}}}}, {{config: {{afi-safi-name: ipv6-unicast}}}}]}}]"
    );
    let gobgp = GoBgp::start(cluster.router_netns(), lab.folder(), &config);
    let gobgp = gobgp.await.unwrap();
    cluster
        .apply(&neighbor(ROUTER_V6, NODE_ASN, ""))
        .await
        .unwrap();
    let cidrs = node.pod_cidrs().await.unwrap();
    for (family, cidr, sid, behaviour) in [
        ("ipv4", &cidrs[0], "end_dt4", 19),
        ("ipv6", &cidrs[1], "end_dt6", 18),
    ] {
        let line = format!("global rib -a {family} {cidr}");
        let words = [
            format!("{cidr} {address}"),
            format!("SID: {}", own(node, sid).await),
            format!("Endpoint Behavior: {behaviour}"),
            "Locator Block Length: 48, Locator Node Length: 48, Function Length: 16".to_owned(),
        ];
        shows(|| gobgp.ask(&line), &words).await;
    }
    shows(
        || gobgp.ask("global rib -a ipv6"),
        &[own(node, "locator").await],
    )
    .await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn with_strict_encryption_pods_talk_and_nothing_leaves_by_srv6() {
    let (lab, pods, _processes) = start(2, false, "mode = \"all\"\nstrict = true").await;
    let cluster = lab.cluster(0);
    let filter = format!("net 5f00::/48 or {PODS_IN_CLEAR}");
    let capture = Capture::open(&lab, cluster, cluster.node(0), &filter);
    let capture = capture.await.unwrap();
    cluster.wait_converged().await.unwrap();
    until("the pods talk", || async {
        all_reach_all(&pods).await.map(Some)
    })
    .await
    .unwrap();
    assert_eq!(capture.close().await.unwrap(), Vec::<String>::new());
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_external_client_reaches_a_backend_on_another_node_with_snat_and_dsr() {
    for mode in ["snat", "dsr"] {
        let mut lab = announce::lab(2).await.unwrap();
        for index in 0..2 {
            lab.cluster_mut(0).node_mut(index).edit_config(|text| {
                format!("load_balancer.mode = {mode:?}\n") + &text.replace("\"tunnel\"", "\"srv6\"")
            });
        }
        lab.start().await.unwrap();
        let cluster = lab.cluster(0);
        let routed = pool("routed", &format!("addresses: [{VIP}], l2: false"));
        cluster.apply(&(routed + &web(""))).await.unwrap();
        let _backend = announce::backend(cluster, cluster.node(1)).await.unwrap();
        let route = format!("route add {VIP} {}", via(cluster.node(0)));
        ip(cluster.router_netns(), &route).await.unwrap();
        let to = format!("{VIP}:80").parse().unwrap();
        announce::until_reached(cluster, to, WAIT.as_secs())
            .await
            .unwrap();
        assert_eq!(lab.remove().await, Vec::<String>::new());
    }
}

/// A UDP datagram without a checksum, from 192.0.2.9 to a pod's server.
fn datagram(to: Ipv4Addr) -> Vec<u8> {
    let mut header = [
        [0x45, 0, 0, 32],
        [0; 4],
        [64, 17, 0, 0],
        [192, 0, 2, 9],
        to.octets(),
    ]
    .concat();
    let words = header
        .chunks(2)
        .map(|two| u32::from(two[0]) << 8 | u32::from(two[1]));
    // The sum of RFC 1071 is the remainder of this division.
    let checksum = !u16::try_from(words.sum::<u32>() % 0xffff).unwrap();
    header[10..12].copy_from_slice(&checksum.to_be_bytes());
    [
        &header[..],
        &[3, 232],
        &PORT.to_be_bytes(),
        &[0, 12, 0, 0],
        b"srv6",
    ]
    .concat()
}

/// The test is the router. Its raw socket for IPv4 in IPv6 stands for End.DT4 and H.Encaps.Red.
#[tokio::test(flavor = "multi_thread")]
async fn a_router_exchanges_traffic_with_a_pod_while_it_announces_a_sid() {
    const SID: [u8; 16] = [0xfc, 0, 0, 0, 0, 9, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0];
    let (lab, pods, _processes) = start(1, false, "").await;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let (router, address) = (cluster.router_netns(), node.underlay_addresses().1);
    let route = format!("route add {} via {address}", own(node, "locator").await);
    for line in ["address add fc00:0:9:4:: dev lo nodad", &route] {
        ip(router, line).await.unwrap();
    }
    let raw = in_netns(&netns_path(router), || {
        let raw = Socket::new(Domain::IPV6, Type::RAW, Some(libc::IPPROTO_IPIP.into()))?;
        raw.bind(&SocketAddr::from((SID, 0)).into())?;
        Ok(UdpSocket::from(raw))
    })
    .unwrap();
    raw.set_read_timeout(Some(WAIT)).unwrap();
    let pod: Ipv4Addr = pods[0].address(false).unwrap().parse().unwrap();
    let sid = SocketAddr::new(own(node, "end_dt4").await.parse().unwrap(), 0);
    let is_refused = async |count: u64| {
        raw.send_to(&datagram(pod), sid).unwrap();
        let dropped = until("the node drops the packet", || async {
            Ok((node.drops("tunnel-from-unknown-node").await? == count).then_some(()))
        });
        dropped.await.unwrap();
    };
    is_refused(1).await;

    cluster
        .apply(&neighbor(ROUTER, NODE_ASN, ", learn: {}"))
        .await
        .unwrap();
    let session = Scripted::accept(router, format!("{ROUTER}:179").parse().unwrap());
    let mut session = session.await.unwrap();
    let path = [
        0x40, 1, 1, 0, 0x40, 2, 6, 2, 1, 0, 0, 0xfd, 0xe8, 0x40, 3, 4, 172, 30, 1, 1,
    ];
    let head = [0xc0, 40, 37, 5, 0, 34, 0, 1, 0, 30, 0];
    let tail = [0, 0, 19, 0, 1, 0, 6, 32, 16, 16, 0, 0, 0];
    let attributes = [&path[..], &head, &SID, &tail].concat();
    session
        .announce(&attributes, &[24, 192, 0, 2, 16, 10, 100])
        .await
        .unwrap();
    // End-of-RIB.
    session.announce(&[], &[]).await.unwrap();
    shows(
        || node.run_program(&["status"]),
        &["1 foreign routes", "10.100.0.0/16 are ignored"],
    )
    .await;
    shows(
        || bgp_routes(node),
        &["192.0.2.0/24 installed fc00:0:9:4::"],
    )
    .await;
    raw.send_to(&datagram(pod), sid).unwrap();
    let mut reply = [0; 128];
    let (_, from) = raw.recv_from(&mut reply).unwrap();
    assert_eq!(reply[12..20], [pod.octets(), [192, 0, 2, 9]].concat());
    assert!(from.ip().to_string().starts_with("5f00:"), "{from}");

    drop(session);
    shows(|| node.run_program(&["status"]), &["0 foreign routes"]).await;
    is_refused(2).await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
