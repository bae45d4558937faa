//! Clusters with the same pod range reach each other's global services.

use std::collections::BTreeMap;
use std::path::Path;

use clustermesh_api::stand_in::{SPARE_TUNNEL_ADDRESSES, tunnel_address};
use clustermesh_integration::lab::host::{command_in, ip_batch, run};
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{
    PORT, all_backends_answer, pods, serve, until_traffic,
};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;

use crate::policy::defaults::NODES_ANSWER_PINGS;

fn from_one_template(mut config: String) -> String {
    for id in 1..=3 {
        config = config.replace(&format!("\nid = {id}\n"), "\nid = 113\n");
    }
    config
        .replace("10.50.0.0/16", "10.48.0.0/12")
        .replace("allow_overlap", "relay = true\nallow_overlap")
}

#[tokio::test(flavor = "multi_thread")]
async fn three_clusters_from_one_template_connect_and_policies_tell_them_apart() {
    let config = LabConfig {
        clusters: ["a", "b", "c"].map(str::to_owned).into(),
        encryption: "mode = \"inter-cluster\"\nstrict = true",
        same_pod_range: true,
        ..LabConfig::one_cluster(1).unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    for place in 0..3 {
        lab.cluster_mut(place).set_server_edit(from_one_template);
    }
    lab.start().await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();
    let (a, remote) = (lab.cluster(0), lab.cluster(1).node(0));
    lab.cluster(1).apply(NODES_ANSWER_PINGS).await.unwrap();
    let (private, _) = remote.underlay_addresses();
    let hidden = tunnel_address("b", private.parse().unwrap()).to_string();
    until(
        "a pod and a host reach the node at its tunnel address",
        || async {
            run(a
                .node(0)
                .command(Path::new("ping"))
                .args(["-c1", "-W1", &hidden]))
            .await?;
            pods[0].ping(&hidden).await.map(Some)
        },
    )
    .await
    .unwrap();

    let accepted = "[[peers]]\naccepted_pod_cidrs = [\"10.48.0.0/12\"]";
    a.edit_server_config(|text| text.replace("[[peers]]", accepted))
        .unwrap();
    until("status says that the accepted range is taken", || async {
        Ok(a.status()
            .await?
            .to_string()
            .contains("pod-cidr-taken")
            .then_some(()))
    })
    .await
    .unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();

    // All three pods have the same identity on the wire.
    let only_b = format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{namespace: {NAMESPACE}, name: only-b}}, spec: \
         {{podSelector: {{}}, ingress: [{{from: [{{podSelector: {{matchLabels: {{io.cilium.k8s.policy.cluster: b}}}}}}]}}]}}}}"
    );
    a.apply(&only_b).await.unwrap();
    let target = pods[0].address(true).unwrap();
    until("the policy drops c's pod", || async {
        let is_silent = pods[2].ping_within(target, 1).await.is_err();
        Ok((is_silent && a.node(0).drops("policy-denied").await? > 0).then_some(()))
    })
    .await
    .unwrap();
    until("it admits b's", || async {
        pods[1].ping(target).await.map(Some)
    })
    .await
    .unwrap();

    // A host beside a has the address of b's node, which itself no longer answers there.
    let mute = format!(
        "table ip mute {{ chain in {{ type filter hook input priority 0; ip daddr {private} icmp type echo-request drop; }}; }}"
    );
    run(remote.command(Path::new("nft")).arg(mute))
        .await
        .unwrap();
    ip_batch(
        Some(a.router_netns()),
        &format!("addr add {private}/32 dev br0\n"),
    )
    .await
    .unwrap();
    until("that host answers", || async {
        pods[0].ping(&private).await.map(Some)
    })
    .await
    .unwrap();
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// All clusters have Cilium's default range, and each node fills a block of it.
fn with_a_slash_8(config: String) -> String {
    from_one_template(config)
        .replace("\"10.48.0.0/12\"", "\"10.0.0.0/8\"\nnode_mask_size_v4 = 16")
        .replace("service_cidr_v4 = \"10.", "service_cidr_v4 = \"100.")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_gets_a_block_and_a_spare_tunnel_address_while_connections_go_on()
-> anyhow::Result<()> {
    // The first node of the second cluster has the derived tunnel address of the third cluster's second node.
    let config = LabConfig {
        clusters: ["a", "b65359", "c250"].map(str::to_owned).into(),
        encryption: "mode = \"inter-cluster\"",
        same_pod_range: true,
        ..LabConfig::one_cluster(1)?
    };
    Lab::within(config, async |lab| {
        for place in 0..3 {
            lab.cluster_mut(place).set_server_edit(with_a_slash_8);
        }
        lab.start().await?;
        let (mut pods, _servers) = pods(lab).await?;
        all_backends_answer(lab, &pods).await?;
        let blocks = async |lab: &Lab, peer: usize| {
            let status = lab.cluster(0).status().await?;
            let mapped = status["peers"][peer]["mappedPodCIDRs"].clone();
            anyhow::Ok(serde_json::from_value::<BTreeMap<String, String>>(mapped)?)
        };
        let mut streams = Vec::new();
        for peer in 0..2 {
            let first = blocks(lab, peer).await?;
            anyhow::ensure!(first.keys().eq(["10.0.0.0/16"]), "{first:?}");
            let prefix = first["10.0.0.0/16"].replace("0.0/16", "");
            let host = pods[peer + 1].address(false)?.replacen("10.0.", &prefix, 1);
            let to = format!("{host}:{PORT}");
            let arguments = ["stream", "--to", &to, "--every-ms", "50"];
            streams.push(pods[0].start(&format!("stream-{peer}"), &arguments).await?);
        }
        let before = blocks(lab, 1).await?;

        let place = lab.add_bare_node(2).await?;
        let third = lab.cluster(2);
        let authority = third.authority()?.display().to_string();
        third
            .issue(&authority, "node", third.node(place).name(), &[])
            .await?;
        lab.cluster_mut(2).node_mut(place).start_agent().await?;
        let (late, first) = (lab.cluster(2).node(place), lab.cluster(1).node(0));
        let derived = tunnel_address(late.cluster(), late.underlay_addresses().0.parse()?);
        let taken = tunnel_address(first.cluster(), first.underlay_addresses().0.parse()?);
        anyhow::ensure!(derived == taken, "the names no longer collide");
        lab.cluster(2).apply(&workload("late", "web")).await?;
        let pod = late.add_pod(NAMESPACE, "late").await?;
        let _server = serve(&pod, "serve").await?;
        pods.push(pod);
        all_backends_answer(lab, &pods).await?;
        // The new pod is the client too.
        pods.swap(2, 3);
        all_backends_answer(lab, &pods).await?;
        let spare = SPARE_TUNNEL_ADDRESSES.network();
        for peer in &lab.clusters()[1..] {
            peer.apply(NODES_ANSWER_PINGS).await?;
            peer.wait_converged().await?;
        }
        for address in [taken, spare] {
            pods[0].ping(&address.to_string()).await?;
        }

        let after = blocks(lab, 1).await?;
        anyhow::ensure!(
            after.len() == 2 && after["10.0.0.0/16"] == before["10.0.0.0/16"],
            "{before:?} became {after:?}"
        );
        for stream in streams {
            let report = stream.finish().await?;
            let has_held = report["echoed"].as_u64() > Some(0) && report["broken"] != true;
            anyhow::ensure!(has_held, "{report}");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_in_another_network_have_their_real_addresses_while_those_are_accepted()
-> anyhow::Result<()> {
    const ALL: &str = "accepted_pod_cidrs = [\"10.0.0.0/8\"]";
    let config = clustermesh_integration::scenario::behind_nat::config(1)?;
    Lab::within(config, async |lab| {
        for place in 0..2 {
            lab.cluster_mut(place).set_server_edit(|text| {
                text.replace("[[peers]]", "[[peers]]\nrelay = true\n#unset")
            });
        }
        lab.start().await?;
        let (pods, _servers) = pods(lab).await?;
        for (place, from, to, real) in [
            (0, "#unset", "#unset", [false, false]),
            (0, "#unset", ALL, [true, false]),
            (1, "#unset", ALL, [true, true]),
            (0, ALL, "accepted_pod_cidrs = []", [false, true]),
        ] {
            lab.cluster(place)
                .edit_server_config(|text| text.replace(from, to))?;
            for (own, is_real) in real.into_iter().enumerate() {
                until(&format!("cluster {own} follows {real:?}"), || async {
                    let status = lab.cluster(own).status().await?;
                    let is_mapped = status["peers"][0]["mappedPodCIDRs"]
                        .to_string()
                        .contains("244.");
                    let answers = pods[own]
                        .ping_within(pods[1 - own].address(false)?, 1)
                        .await
                        .is_ok();
                    Ok((is_mapped != is_real && answers == is_real).then_some(()))
                })
                .await?;
            }
            all_backends_answer(lab, &pods).await?;
        }
        Ok(())
    })
    .await
}

/// A's node has a second network with the numbers of B's, and a host there has the address of B's node.
async fn a_local_host_keeps_its_address(encryption: &'static str) -> anyhow::Result<()> {
    let config = LabConfig {
        encryption,
        ..clustermesh_integration::scenario::behind_nat::config(1)?
    };
    Lab::within(config, async |lab| {
        let (own, host) = (lab.cluster(0).node(0).netns().to_owned(), format!("{}-host", lab.prefix()));
        let (address, _) = lab.cluster(1).node(0).underlay_addresses();
        ip_batch(None, &format!("netns add {host}")).await?;
        ip_batch(Some(&own), &format!("link add lan up type veth peer name eth0 netns {host}\naddr add 172.30.2.99/24 dev lan")).await?;
        ip_batch(Some(&host), &format!("link set eth0 up\naddr add {address}/24 dev eth0")).await?;
        let is_strict = encryption.contains("strict");
        let nft = async |rules: &str| run(command_in(&host, None, Path::new("nft")).arg(rules)).await;
        if is_strict {
            // So the host looks like a node behind a firewall.
            nft("table ip quiet { chain in { type filter hook input priority 0; meta l4proto udp drop; }; }").await?;
        }
        lab.start().await?;
        let node = lab.cluster(0).node(0);
        lab.cluster(0).apply(&workload("client", "client")).await?;
        lab.cluster(1).apply(NODES_ANSWER_PINGS).await?;
        let pod = node.add_pod(NAMESPACE, "client").await?;
        let is_named = async || anyhow::Ok(lab.cluster(0).status().await?.to_string().contains(&format!("address {address} of node b/")));
        until("status names the address", || async { Ok(is_named().await?.then_some(())) }).await?;
        if is_strict {
            anyhow::ensure!(pod.ping_within(&address, 1).await.is_err(), "a ping went to a silent host in plaintext");
            nft("delete table ip quiet").await?;
        }
        until("the host answers", || async { pod.ping(&address).await.map(Some) }).await?;

        ip_batch(Some(&own), &format!("route add {address} via 172.30.1.1")).await?;
        until("B's node answers", || async { Ok((!is_named().await?).then_some(())) }).await?;
        until("the pod reaches it", || async { pod.ping(&address).await.map(Some) }).await?;

        // The node is dead now, and keeps its address.
        ip_batch(Some(&own), &format!("route del {address}")).await?;
        let node = lab.cluster_mut(0).node_mut(0);
        node.stop_agent(Signal::SIGTERM).await?;
        node.start_agent().await?;
        until_traffic(node, "encrypted", 1).await?;
        anyhow::ensure!(pod.ping_within(&address, 1).await.is_err(), "the host answers");
        Ok(())
    }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_without_a_relay_gets_a_local_address_only_once_it_has_answered_there()
-> anyhow::Result<()> {
    a_local_host_keeps_its_address("mode = \"inter-cluster\"").await
}

#[tokio::test(flavor = "multi_thread")]
async fn strict_mode_leaves_a_local_address_to_a_host_that_is_no_node() -> anyhow::Result<()> {
    a_local_host_keeps_its_address("mode = \"all\"\nstrict = true\nnodes = true").await
}
