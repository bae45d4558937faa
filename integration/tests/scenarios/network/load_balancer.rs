//! Addresses of Services from pools, announced by ARP, NDP and BGP.

mod anycast;
mod networks;
mod pools;

use std::net::SocketAddr;
use std::path::Path;

use anyhow::ensure;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::promise;
use clustermesh_integration::scenario::announce::{
    self, Bird, FAILOVER_MS_MAX, NODE_ASN, ROUTER_ASN, Routes, backend, client, failover, holder,
    neighbor, pool, probe, route_via, speaker, until_reached, web,
};
use clustermesh_integration::scenario::encrypted::PORT;
use clustermesh_integration::scenario::{WAIT_SECONDS_MAX, until};
use nix::sys::signal::Signal;

async fn reached(cluster: &Cluster, to: SocketAddr) -> serde_json::Value {
    until_reached(cluster, to, WAIT_SECONDS_MAX).await.unwrap()
}

async fn until_holder(cluster: &Cluster, to: SocketAddr, index: usize) {
    let held = until("the address moves", || async {
        Ok((holder(cluster, to).await? == index).then_some(()))
    });
    held.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn one_live_node_answers_for_a_load_balancer_address() {
    let mut lab = announce::lab(3).await.unwrap();
    lab.start().await.unwrap();
    let cluster = lab.cluster(0);
    let both: [SocketAddr; 2] =
        ["172.30.1.240:80", "[fd30:1::240]:80"].map(|to| to.parse().unwrap());
    let lan = pool(
        "lan",
        r#"addresses: [172.30.1.240-172.30.1.249, "fd30:1::240"]"#,
    );
    cluster.apply(&[web(""), lan].concat()).await.unwrap();
    cluster.wait_converged().await.unwrap();
    let first = holder(cluster, both[0]).await.unwrap();
    let other = (first + 1) % 3;
    let _backend = backend(cluster, cluster.node(other)).await.unwrap();
    for to in both {
        reached(cluster, to).await;
    }

    // The holder's own servers are closed at that address.
    let node = cluster.node(first);
    let mut serve = node.traffic_command();
    serve.args(["serve", "--name", "host", "--tcp", "22"]);
    let host = Process::start_ready("host", &mut serve, &lab.folder().join("host.log"))
        .await
        .unwrap();
    reached(
        cluster,
        format!("{}:22", node.underlay_addresses().0)
            .parse()
            .unwrap(),
    )
    .await;
    assert_eq!(
        probe(cluster, SocketAddr::new(both[0].ip(), 22))
            .await
            .unwrap()["ok"],
        0
    );
    let rules =
        run(node
            .command(Path::new("nft"))
            .args(["list", "table", "inet", "clustermesh_vips"]))
        .await
        .unwrap();
    let rules = String::from_utf8_lossy(&rules.stdout);
    assert!(
        rules.contains("counter packets") && !rules.contains("packets 0 "),
        "{rules}"
    );
    drop(host);

    // The kernel answers without the agent, and the next agent keeps the address.
    let log = lab.folder().join("stream.log");
    let stream = Process::start_ready("stream", &mut client(cluster, "stream", both[0]), &log)
        .await
        .unwrap();
    lab.cluster_mut(0)
        .node_mut(first)
        .stop_agent(Signal::SIGKILL)
        .await
        .unwrap();
    let mut flush = command_in(lab.cluster(0).router_netns(), None, Path::new("ip"));
    run(flush.args(["neighbour", "flush", "all"]))
        .await
        .unwrap();
    reached(lab.cluster(0), both[0]).await;
    lab.cluster_mut(0)
        .node_mut(first)
        .start_agent()
        .await
        .unwrap();
    lab.cluster(0).wait_converged().await.unwrap();
    let report = stream.finish().await.unwrap();
    assert!(
        report["broken"] == false || promise::is_untimed(),
        "{report}"
    );
    until_holder(lab.cluster(0), both[0], first).await;

    // A failover needs no server. After the split has healed, there is one holder again.
    lab.cluster_mut(0)
        .stop_server(Signal::SIGKILL)
        .await
        .unwrap();
    let cluster = lab.cluster(0);
    let ms = failover(&lab, cluster, both[0], cluster.set_line_of(first, false))
        .await
        .unwrap();
    promise::check(
        "another node answers for a LoadBalancer address",
        ms,
        FAILOVER_MS_MAX,
    )
    .unwrap();
    reached(cluster, both[1]).await;
    cluster.set_line_of(first, true).await.unwrap();
    until_holder(cluster, both[0], first).await;
    for to in both {
        reached(cluster, to).await;
    }
    lab.cluster_mut(0).restart_server().await.unwrap();

    let cluster = lab.cluster(0);
    cluster.wait_converged().await.unwrap();
    cluster
        .apply(&web(", externalTrafficPolicy: Local"))
        .await
        .unwrap();
    for to in both {
        until_holder(cluster, to, other).await;
        reached(cluster, to).await;
    }
    cluster
        .run_cli(&["delete", "service", "shop/web"])
        .await
        .unwrap();
    cluster.wait_converged().await.unwrap();
    let shown = run(cluster.node(other).command(Path::new("ip")).arg("address"))
        .await
        .unwrap();
    assert!(!String::from_utf8_lossy(&shown.stdout).contains("172.30.1.240"));
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Waits until `status` says this about the first node's session.
async fn until_session(cluster: &Cluster, words: &str) {
    let said = until(words, || async {
        let session = cluster.status().await?["nodes"][0]["bgpSessions"][0].to_string();
        ensure!(session.contains(words), "{session}");
        Ok(Some(()))
    });
    said.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn bird_keeps_the_routes_while_agent_and_speaker_restart() {
    let mut lab = announce::lab(2).await.unwrap();
    let first = lab.cluster_mut(0).node_mut(0);
    first.edit_config(|text| format!("masquerade_except = [\"172.30.1.1/32\"]\n{text}"));
    lab.start().await.unwrap();
    let cluster = lab.cluster(0);
    let (pod, _server) = backend(cluster, cluster.node(0)).await.unwrap();
    // One node has eBGP over IPv4, the other one iBGP over IPv6.
    let nodes = [
        (cluster.node(0).underlay_addresses().0, NODE_ASN),
        (cluster.node(1).underlay_addresses().1, ROUTER_ASN),
    ];
    let on = |node| format!(", nodeSelector: {{matchLabels: {{kubernetes.io/hostname: {node}}}}}");
    let internal =
        neighbor("fd30:1::1", ROUTER_ASN, &on("n2")).replace("name: router", "name: internal");
    let routed = pool(
        "routed",
        r#"addresses: [198.51.100.7, "2001:db8::7"], l2: false"#,
    );
    let wrong = neighbor("172.30.1.1", 64_999, &on("n1"));
    let bird = Bird::start(&lab, cluster, &nodes).await.unwrap();
    cluster
        .apply(&[internal, wrong, routed, web("")].concat())
        .await
        .unwrap();
    until_session(cluster, "no speaker runs").await;
    let [first, _second] = [0, 1].map(|index| speaker(cluster.node(index)).unwrap());
    until_session(cluster, "another spec.localASN").await;
    cluster
        .apply(&neighbor("172.30.1.1", NODE_ASN, &on("n1")))
        .await
        .unwrap();
    until_session(cluster, "established").await;

    let mut of_pods = Routes::new();
    for node in cluster.nodes() {
        route_via(&mut of_pods, node, node.pod_cidrs().await.unwrap());
    }
    let vips = ["198.51.100.7/32", "2001:db8::7/128"];
    let mut local = of_pods.clone();
    route_via(&mut local, cluster.node(0), vips);
    let mut all = local.clone();
    route_via(&mut all, cluster.node(1), vips);
    bird.until_routes(&all, WAIT_SECONDS_MAX).await.unwrap();
    cluster
        .apply(&web(", externalTrafficPolicy: Local"))
        .await
        .unwrap();
    bird.until_routes(&local, WAIT_SECONDS_MAX).await.unwrap();
    for to in [
        "198.51.100.7:80".to_owned(),
        "[2001:db8::7]:80".to_owned(),
        format!("{}:{PORT}", pod.address(false).unwrap()),
    ] {
        reached(cluster, to.parse().unwrap()).await;
    }

    // From here on BIRD logs each change of that node's routes.
    bird.ask("debug bgp1 { states, events, routes }")
        .await
        .unwrap();
    let logged = bird.log().len();
    lab.cluster_mut(0)
        .node_mut(0)
        .stop_agent(Signal::SIGKILL)
        .await
        .unwrap();
    lab.cluster_mut(0).node_mut(0).start_agent().await.unwrap();
    let cluster = lab.cluster(0);
    cluster.wait_converged().await.unwrap();
    until_session(cluster, "established").await;
    first.stop(Signal::SIGTERM).await.unwrap();
    until_session(cluster, "no speaker runs").await;
    assert_eq!(bird.routes().await.unwrap(), local);
    let _first = speaker(cluster.node(0)).unwrap();
    let restarted = until("BIRD has got End-of-RIB", || async {
        Ok(bird.log()[logged..]
            .contains("graceful restart done")
            .then_some(()))
    });
    assert!(
        restarted.await.is_ok() && !bird.log()[logged..].contains("removed"),
        "{}",
        bird.log()
    );

    cluster
        .run_cli(&["delete", "service", "shop/web"])
        .await
        .unwrap();
    bird.until_routes(&of_pods, WAIT_SECONDS_MAX).await.unwrap();
    assert!(bird.log()[logged..].contains("removed"), "{}", bird.log());
    for name in ["router", "internal"] {
        cluster
            .run_cli(&["delete", "bgpneighbor", name])
            .await
            .unwrap();
    }
    // Sooner than the restart time.
    bird.until_routes(&Routes::new(), WAIT_SECONDS_MAX * 3 / 4)
        .await
        .unwrap();
    bird.stop().await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
