//! Unusual ways of packets through a gateway, and policies that meet each other.

use std::collections::BTreeSet;
use std::path::Path;

use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::lab::host::{command_in, ip_batch, run, run_unchecked};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::scenario::outside::{ADDRESSES, NETWORKS, server};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::log::until_programs_translate;
use super::{World, arrives_as, policy, until_arrives_as, until_arrives_under};

/// An address of which its router says that nobody has it.
const NOBODY: &str = "203.0.113.66";
/// Address of the gateway's second line.
const OF_SECOND_LINE: &str = "198.51.100.2";
/// Needs several packets on every path.
const LARGE_BYTES: &str = "4000";

/// Number of packets that a node has got by a device.
async fn received(node: &Node, device: &str) -> u64 {
    let mut ip = node.command(Path::new("ip"));
    let output = run(ip.args(["-j", "-s", "link", "show", "dev", device])).await;
    let found: Value = serde_json::from_slice(&output.unwrap().stdout).unwrap();
    found[0]["stats64"]["rx"]["packets"].as_u64().unwrap()
}

/// Waits until a large message of the pod has come back from the outside host, in pieces each way.
async fn until_echoed(pod: &Pod, v6: bool) {
    let address = ADDRESSES[usize::from(v6)];
    until(
        &format!("{LARGE_BYTES} bytes come back from {address}"),
        || async {
            let mut ping = pod.command(Path::new("ping"));
            let ping = ping.args(["-n", "-c", "1", "-W", "1", "-s", LARGE_BYTES, address]);
            Ok(run_unchecked(ping).await?.status.success().then_some(()))
        },
    )
    .await
    .unwrap();
}

/// The same for a datagram, which the gateway's programs translate. The host joins the pieces of the answer.
async fn until_datagram_is_echoed(pod: &Pod, router: &str, v6: bool) {
    const BOTH: &str = "import socket, sys\n\
        s = socket.socket(socket.AF_INET6 if ':' in sys.argv[1] else socket.AF_INET, socket.SOCK_DGRAM)\n\
        s.settimeout(2); server = (sys.argv[1], 7007); text = bytes(int(sys.argv[2]))\n";
    let server = format!(
        "{BOTH}s.bind(server); got, peer = s.recvfrom(9999)\n\
         assert 16384 <= peer[1] < 30000; s.sendto(got, peer)"
    );
    let client = format!(
        "{BOTH}import time; time.sleep(0.3); s.sendto(text, server); assert s.recv(9999) == text"
    );
    let (address, python) = (ADDRESSES[usize::from(v6)], Path::new("python3"));
    until(&format!("a datagram comes back from {address}"), || async {
        let (mut outside, mut inside) = (command_in(router, None, python), pod.command(python));
        let (_, asked) = tokio::join!(
            run_unchecked(outside.args(["-c", &server, address, LARGE_BYTES])),
            run_unchecked(inside.args(["-c", &client, address, LARGE_BYTES])),
        );
        Ok(asked?.status.success().then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_come_by_another_line_in_pieces_or_as_errors() {
    let world = World::open(LabConfig::one_cluster(2).unwrap()).await;
    let home = world.lab.cluster(0);
    let (gateway, router) = (home.node(1), home.router_netns());
    world.apply(&policy(&["a/n2"])).await;
    until_arrives_as(&world.billing, gateway).await;
    until_programs_translate(&world.billing, gateway, &[false, true]).await;
    for v6 in [false, true] {
        until_echoed(&world.billing, v6).await;
        until_datagram_is_echoed(&world.billing, router, v6).await;
    }
    let unreachable = format!("route add unreachable {NOBODY}\n");
    ip_batch(Some(router), &unreachable).await.unwrap();
    let mut bash = world.billing.command(Path::new("bash"));
    let line = format!("exec 3<>/dev/tcp/{NOBODY}/80");
    let refused = run_unchecked(bash.args(["-c", &line])).await.unwrap();
    let text = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(text.contains("No route to host"), "{text}");
    // From now on, the outside reaches the gateway's IPv4 address by its second line. Packets leave by the first one.
    // Linux refuses these packets on a device without an address, unless `rp_filter` is 0.
    let line = format!(
        "link add up2 type veth peer name second netns {router}\nlink set up2 up\n\
         address add {OF_SECOND_LINE}/32 dev up2\n"
    );
    ip_batch(Some(gateway.netns()), &line).await.unwrap();
    let (address, _) = gateway.underlay_addresses();
    let route = format!("link set second up\nroute replace {address}/32 dev second\n");
    ip_batch(Some(router), &route).await.unwrap();
    let before = received(gateway, "up2").await;
    until_arrives_as(&world.billing, gateway).await;
    until_echoed(&world.billing, false).await;
    let after = received(gateway, "up2").await;
    assert!(after > before + 10, "{before} packets, then {after}");
    // A routing rule sends TCP by the second line too, under its address, until its device is gone.
    let back = format!("route add {OF_SECOND_LINE}/32 dev second\n");
    ip_batch(Some(router), &back).await.unwrap();
    let out = format!(
        "route add {} dev up2 table 77\nrule add ipproto tcp table 77\n",
        NETWORKS[0]
    );
    ip_batch(Some(gateway.netns()), &out).await.unwrap();
    until_arrives_under(&world.billing, OF_SECOND_LINE).await;
    until_programs_translate(&world.billing, gateway, &[false]).await;
    ip_batch(Some(gateway.netns()), "link del up2\n")
        .await
        .unwrap();
    until_arrives_as(&world.billing, gateway).await;
    until_programs_translate(&world.billing, gateway, &[false]).await;
    world.remove().await;
}

async fn until_blocked(pod: &Pod) {
    until("the IPsec policy blocks the pod's packets", || async {
        Ok(arrives_as(pod, false).await.is_empty().then_some(()))
    })
    .await
    .unwrap();
}

/// The programs send past IPsec. A policy that blocks shows whether packets pass it.
#[tokio::test(flavor = "multi_thread")]
async fn ipsec_policies_of_a_gateway_apply_to_the_packets_of_pods() {
    let mut world = World::open(LabConfig::one_cluster(2).unwrap()).await;
    let gateway = world.lab.cluster(0).node(1);
    world.apply(&policy(&["a/n2"])).await;
    until_programs_translate(&world.billing, gateway, &[false]).await;
    let selector = format!("dst {} proto tcp dir out", NETWORKS[0]);
    let add = format!("xfrm policy add {selector} action block\n");
    if let Err(error) = ip_batch(Some(gateway.netns()), &add).await {
        eprintln!("NOT TESTED: this kernel takes no IPsec policy: {error}");
        return world.remove().await;
    }
    until_blocked(&world.billing).await;
    let by_gateway = BTreeSet::from([gateway.underlay_addresses().1]);
    assert_eq!(arrives_as(&world.billing, true).await, by_gateway);
    let delete = format!("xfrm policy delete {selector}\n");
    ip_batch(Some(gateway.netns()), &delete).await.unwrap();
    until_programs_translate(&world.billing, gateway, &[false]).await;
    // Without an agent the policy applies from its first packet on.
    let home = world.lab.cluster_mut(0);
    home.stop_server(Signal::SIGTERM).await.unwrap();
    let gateway = home.node_mut(1);
    gateway.stop_agent(Signal::SIGKILL).await.unwrap();
    ip_batch(Some(gateway.netns()), &add).await.unwrap();
    assert_eq!(arrives_as(&world.billing, false).await, BTreeSet::new());
    ip_batch(Some(gateway.netns()), &delete).await.unwrap();
    // The same holds for an agent that has no records yet.
    gateway.start_agent().await.unwrap();
    assert!(!arrives_as(&world.billing, false).await.is_empty());
    ip_batch(Some(gateway.netns()), &add).await.unwrap();
    until_blocked(&world.billing).await;
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_overlap_and_are_for_pods_of_some_nodes() {
    const OF_DEVICE: &str = "172.30.1.190";
    let world = World::open(LabConfig::one_cluster(3).unwrap()).await;
    let home = world.lab.cluster(0);
    let [n1, n2, n3] = [0, 1, 2].map(|index| home.node(index));
    // Pods have these addresses.
    let pool = "apiVersion: clustermesh.io/v1\nkind: EgressIPPool\nmetadata: {name: bad}\n\
        spec: {cidrs: [10.1.0.0/24]}\n";
    let refusal = home.apply(pool).await.unwrap_err().to_string();
    assert!(refusal.contains("belongs to pods"), "{refusal}");
    // The more specific destination counts, whatever the policies' names.
    let one = format!("{}/32", ADDRESSES[0]);
    let narrow = policy(&["a/n3"])
        .replace("name: billing,", "name: zz,")
        .replace(NETWORKS[0], &one)
        .replace(NETWORKS[1], "198.51.100.0/24");
    world
        .apply(&format!("{}---\n{narrow}", policy(&["a/n2"])))
        .await;
    until_arrives_under(&world.billing, &n3.underlay_addresses().0).await;
    let by_second = BTreeSet::from([n2.underlay_addresses().1]);
    assert_eq!(arrives_as(&world.billing, true).await, by_second);
    for name in ["shop/billing", "shop/zz"] {
        let delete = ["delete", "egressgatewaypolicy", name];
        home.run_cli(&delete).await.unwrap();
    }
    until_arrives_as(&world.billing, n1).await;
    // Only pods of the first node are meant, and leave under an address that their gateway has for itself.
    let device = format!(
        "link add pub0 type bridge\nlink set pub0 up\naddress add {OF_DEVICE}/32 dev pub0\n"
    );
    ip_batch(Some(n2.netns()), &device).await.unwrap();
    let of_nodes = format!(
        "apiVersion: clustermesh.io/v1\nkind: ClusterEgressGatewayPolicy\nmetadata: {{name: rack}}\nspec:\n  selectors:\n  \
         - podSelector: {{matchLabels: {{app: billing}}}}\n    \
         nodeSelector: {{matchLabels: {{kubernetes.io/hostname: n1}}}}\n  \
         destinationCIDRs: [{}]\n  gateways: [{{node: n2, interface: pub0}}]\n",
        NETWORKS[0]
    );
    world.apply(&of_nodes).await;
    until_arrives_under(&world.billing, OF_DEVICE).await;
    for (node, name) in [(n2, "second"), (n3, "third")] {
        home.apply(&workload(name, "billing")).await.unwrap();
        let pod = node.add_pod(NAMESPACE, name).await.unwrap();
        until_arrives_as(&pod, node).await;
    }
    world.remove().await;
}

/// Clouds set a second card up like this, and drop packets that leave by the wrong one.
#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_follows_rules_by_source_and_keeps_kube_proxy_off_its_ports() {
    let world = World::open(LabConfig::one_cluster(2).unwrap()).await;
    let home = world.lab.cluster(0);
    let (gateway, router) = (home.node(1), home.router_netns());
    let card = format!(
        "link add up2 type veth peer name second netns {router}\nlink set up2 up\naddress add {OF_SECOND_LINE}/24 dev up2\n\
         route add default via 198.51.100.1 table 101\nrule add from 198.51.100.0/24 table 101 priority 10001\n"
    );
    ip_batch(Some(gateway.netns()), &card).await.unwrap();
    let line = "link set second up\naddress add 198.51.100.1/24 dev second\n";
    ip_batch(Some(router), line).await.unwrap();
    let nft = async |netns: &str, rules: &str| {
        let output = run(command_in(netns, None, Path::new("nft")).arg(rules)).await;
        output.unwrap();
    };
    let wrong_card = "table ip cloud { chain cards { type filter hook prerouting priority 0; \
        iifname != second ip saddr 198.51.100.0/24 drop; }; }";
    nft(router, wrong_card).await;
    let filter = async |value: u8| {
        let mut sysctl = gateway.command(Path::new("sysctl"));
        let settings =
            ["all", "up2"].map(|device| format!("net.ipv4.conf.{device}.rp_filter={value}"));
        run(sysctl.args(settings)).await.unwrap();
    };
    filter(1).await;
    let addresses = format!("node: n2, addresses: [{OF_SECOND_LINE}]");
    let manifest = policy(&["a/n2"]).replace("node: n2", &addresses);
    world
        .apply(&manifest.replace(&format!(", \"{}\"", NETWORKS[1]), ""))
        .await;
    until("the status names the reverse path filter", || async {
        let status = home.run_cli(&["egress", "status"]).await?;
        Ok(status.contains("up2/rp_filter=2").then_some(()))
    })
    .await
    .unwrap();
    filter(2).await;
    until_arrives_under(&world.billing, OF_SECOND_LINE).await;

    // kube-proxy's rule would choose a port of the eBPF programs, and the outside drops those.
    world.apply(&policy(&["a/n2"])).await;
    until_programs_translate(&world.billing, gateway, &[false]).await;
    let kube_proxy = format!(
        "table ip kube {{ chain marks {{ type filter hook output priority 0; ip daddr {} meta mark set 0x4000; }}; \
         chain snat_marked {{ type nat hook postrouting priority 100; meta mark 0x4000 meta l4proto tcp masquerade to :20000-20999; }}; }}",
        ADDRESSES[0]
    );
    nft(gateway.netns(), &kube_proxy).await;
    nft(
        router,
        &format!(
            "add rule ip cloud cards ip daddr {} tcp sport 20000-20999 drop",
            ADDRESSES[0]
        ),
    )
    .await;
    let mut probe = gateway.traffic_command();
    let report = run(probe.args([
        "probe",
        "--patient",
        "--attempts",
        "3",
        "--to",
        &server(false),
    ]))
    .await;
    let report: Value = serde_json::from_slice(&report.unwrap().stdout).unwrap();
    assert_eq!(report["ok"], 3, "{report}");
    world.remove().await;
}
