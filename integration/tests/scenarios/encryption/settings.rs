//! Routing, encryption, strict mode and the relay change one member at a time, under traffic and with captures of the wire.

mod machines;

use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_api::stand_in::tunnel_address;
use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::behind_nat::{self, nft, until_path};
use clustermesh_integration::scenario::encrypted::{
    Streams, all_reach_all, nodes_in_clear, nothing_in_clear, pods, pods_reach_nodes, until_traffic,
};
use clustermesh_integration::scenario::{WAIT_SECONDS, until};
use nix::sys::signal::Signal;

/// Pods' clear text between the two clusters, in the tunnel or outside it.
const CLEAR_BETWEEN_CLUSTERS: &str = "(udp port 8472 and net 172.30.1.0/24 and net 172.30.2.0/24) or \
    (net 10.1.0.0/16 and net 10.2.0.0/16) or (net fd0c:1::/48 and net fd0c:2::/48)";
const ALL: &str = "mode = \"all\"";
const ALL_STRICT: &str = "mode = \"all\"\nstrict = true";
const BETWEEN: &str = "mode = \"inter-cluster\"";
const BETWEEN_STRICT: &str = "mode = \"inter-cluster\"\nstrict = true";

/// Restarts an agent with another configuration, and waits until that is in force.
async fn change(node: &mut Node, edit: impl FnOnce(&mut Node)) -> Result<()> {
    node.stop_agent(Signal::SIGTERM).await?;
    edit(node);
    node.start_agent().await?;
    until("the agent has applied its records", || async {
        let status = node.agent_status().await?;
        ensure!(
            status["applied"].to_string().contains("revision"),
            "{status}"
        );
        Ok(Some(()))
    })
    .await
}

async fn encrypt(lab: &mut Lab, place: usize, settings: &str) -> Result<()> {
    change(lab.cluster_mut(0).node_mut(place), |node| {
        node.set_encryption(settings)
    })
    .await
}

/// Waits until the cluster has a condition that names `member`. For `None`, it waits until there is no such condition.
async fn until_named(cluster: &Cluster, code: &str, member: Option<&str>) -> Result<()> {
    until(&format!("{code} names {member:?}"), || async {
        let status = cluster.status().await?;
        let all = status["conditions"].as_array().into_iter().flatten();
        let found: String = all
            .flat_map(|entry| {
                entry["related"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .chain([entry])
            })
            .filter(|entry| entry["code"] == code)
            .map(ToString::to_string)
            .collect();
        ensure!(
            member.map_or(found.is_empty(), |member| found.contains(member)),
            "{}",
            status["conditions"]
        );
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn routing_changes_node_by_node_also_towards_a_cluster_without_its_server() -> Result<()> {
    let config = LabConfig {
        encryption: BETWEEN_STRICT,
        ..LabConfig::two_by_two()?
    };
    Lab::within(config, async |lab| {
        lab.start().await?;
        let (pods, _servers) = pods(lab).await?;
        all_reach_all(&pods).await?;
        let taps = Capture::everywhere(lab, CLEAR_BETWEEN_CLUSTERS).await?;
        let streams = Streams::begin(&pods).await?;
        let route = async |lab: &mut Lab, (cluster, place), [from, to]: [&str; 2]| {
            let edit = |node: &mut Node| {
                node.edit_config(|text| {
                    text.replace(&format!("routing = {from:?}"), &format!("routing = {to:?}"))
                })
            };
            change(lab.cluster_mut(cluster).node_mut(place), edit).await?;
            all_reach_all(&pods).await
        };
        let is_native = async |lab: &Lab| {
            let a = lab.cluster(0);
            let tap = Capture::open(lab, a, a.node(0), "net 10.1.0.0/16").await?;
            all_reach_all(&pods[..2]).await?;
            anyhow::Ok(!tap.close().await?.is_empty())
        };
        route(lab, (0, 0), ["tunnel", "direct"]).await?;
        pods_reach_nodes(lab, &pods).await?;
        ensure!(!is_native(lab).await?, "a mixed pair has left the tunnel");
        for node in [(1, 0), (0, 1), (1, 1)] {
            route(lab, node, ["tunnel", "direct"]).await?;
        }
        until_named(lab.cluster(0), "routing-pending", None).await?;
        ensure!(is_native(lab).await?, "two direct nodes use the tunnel");
        // The nodes of b never hear of the way back.
        lab.cluster_mut(1).stop_server(Signal::SIGTERM).await?;
        for node in [(0, 0), (0, 1)] {
            route(lab, node, ["direct", "tunnel"]).await?;
        }
        streams.finish_without_outage().await?;
        nothing_in_clear(taps).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_routing_waits_in_the_tunnel_until_the_network_has_routes() -> Result<()> {
    let config = LabConfig {
        encryption: "",
        ..behind_nat::config(1)?
    };
    Lab::within(config, async |lab| {
        lab.start().await?;
        let (pods, _servers) = pods(lab).await?;
        // Only one direction has its route.
        lab.cluster(0).route_to_pods().await?;
        let streams = Streams::begin(&pods).await?;
        for cluster in [0, 1, 0] {
            let edit = |node: &mut Node| node.edit_config(|text| text.replace("\"tunnel\"", "\"direct\""));
            change(lab.cluster_mut(cluster).node_mut(0), edit).await?;
        }
        let (a, b) = (lab.cluster(0), lab.cluster(1));
        until_named(a, "routing-pending", Some("b/n1")).await?;
        until_named(b, "routing-pending", Some("a/n1")).await?;
        all_reach_all(&pods).await?;
        b.route_to_pods().await?;
        for cluster in [a, b] {
            until_named(cluster, "routing-pending", None).await?;
        }
        streams.finish_without_outage().await?;
        nft(a, "table inet closed { chain pass { type filter hook forward priority 0; udp dport 8472 drop; }; }").await?;
        pods[0].ping(pods[1].address(false)?).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn encryption_waits_for_a_node_behind_a_firewall_and_names_it() -> Result<()> {
    Lab::within(LabConfig::one_cluster(2)?, async |lab| {
        lab.start().await?;
        let (pods, _servers) = pods(lab).await?;
        let firewall = async |lab: &Lab, rules: &str| {
            run(lab.cluster(0).node(1).command(Path::new("nft")).arg(rules)).await
        };
        let closed = "table inet closed { chain input { type filter hook input priority 0; udp dport 51871 drop; }; }";
        firewall(lab, closed).await?;
        let streams = Streams::begin(&pods).await?;
        for place in [0, 1] {
            encrypt(lab, place, ALL).await?;
        }
        until_named(lab.cluster(0), "encryption-pending", Some("a/n2")).await?;
        all_reach_all(&pods).await?;
        firewall(lab, "delete table inet closed").await?;
        for node in lab.cluster(0).nodes() {
            until_traffic(node, "encrypted", 1).await?;
        }
        until_named(lab.cluster(0), "encryption-pending", None).await?;
        let taps = Capture::everywhere(lab, PODS_IN_CLEAR).await?;
        all_reach_all(&pods).await?;
        streams.finish_without_outage().await?;

        // From now on a closed port means no traffic.
        firewall(lab, closed).await?;
        encrypt(lab, 0, ALL).await?;
        ensure!(pods[0].ping(pods[1].address(false)?).await.is_err());
        nothing_in_clear(taps).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn strict_mode_waits_for_a_node_without_a_key_but_never_twice() -> Result<()> {
    Lab::within(LabConfig::one_cluster(2)?, async |lab| {
        lab.start().await?;
        let (pods, _servers) = pods(lab).await?;
        let streams = Streams::begin(&pods).await?;
        encrypt(lab, 0, ALL_STRICT).await?;
        until_named(lab.cluster(0), "encryption-pending", Some("a/n2")).await?;
        all_reach_all(&pods).await?;
        streams.finish_without_outage().await?;

        let streams = Streams::begin(&pods).await?;
        encrypt(lab, 1, ALL).await?;
        until_named(lab.cluster(0), "encryption-pending", None).await?;
        all_reach_all(&pods).await?;
        streams.finish().await?;

        let (strict, _) = lab.cluster(0).node(0).underlay_addresses();
        let taps =
            Capture::everywhere(lab, &format!("src host {strict} and udp port 8472")).await?;
        encrypt(lab, 1, "mode = \"off\"").await?;
        until_named(lab.cluster(0), "strict-cuts-off", Some("a/n2")).await?;
        ensure!(
            pods[0]
                .ping_within(pods[1].address(false)?, 1)
                .await
                .is_err()
        );
        nothing_in_clear(taps).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_alone_cannot_end_encryption() -> Result<()> {
    Lab::within(behind_nat::config(1)?, async |lab| {
        lab.start().await?;
        let (pods, _servers) = pods(lab).await?;
        all_reach_all(&pods).await?;
        let set_peer = async |lab: &mut Lab, settings: &str| {
            change(lab.cluster_mut(1).node_mut(0), |node| {
                node.set_encryption(settings)
            })
            .await
        };
        let taps = Capture::everywhere(lab, PODS_IN_CLEAR).await?;
        set_peer(lab, "clusters = { a = \"off\" }").await?;
        all_reach_all(&pods).await?;
        nothing_in_clear(taps).await?;

        let (own, _) = lab.cluster(0).node(0).underlay_addresses();
        let taps = Capture::everywhere(lab, &format!("src host {own} and udp port 8472")).await?;
        set_peer(lab, "mode = \"off\"").await?;
        until_named(lab.cluster(0), "strict-cuts-off", Some("b/n1")).await?;
        for (from, to) in [(0, 1), (1, 0)] {
            ensure!(
                pods[from]
                    .ping_within(pods[to].address(false)?, 1)
                    .await
                    .is_err()
            );
        }
        nothing_in_clear(taps).await?;

        encrypt(lab, 0, "clusters = { b = \"off\" }").await?;
        until_named(lab.cluster(0), "strict-cuts-off", None).await?;
        all_reach_all(&pods).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_strict_cluster_encrypts_more_and_then_less_node_by_node() -> Result<()> {
    let config = LabConfig {
        encryption: BETWEEN_STRICT,
        ..LabConfig::one_cluster(2)?
    };
    Lab::within(config, async |lab| {
        lab.start().await?;
        let (pods, _servers) = pods(lab).await?;
        let streams = Streams::begin(&pods).await?;
        let hosts_talk = async |lab: &Lab| {
            let (to, _) = lab.cluster(0).node(1).underlay_addresses();
            let mut ping = lab.cluster(0).node(0).command(Path::new("ping"));
            run(ping.args(["-n", "-c", "1", "-W", WAIT_SECONDS, &to])).await
        };
        encrypt(lab, 0, ALL_STRICT).await?;
        until_named(lab.cluster(0), "strict-pending", Some("a/n2")).await?;
        until_traffic(lab.cluster(0).node(1), "encrypted", 1).await?;
        let taps = Capture::everywhere(lab, PODS_IN_CLEAR).await?;
        // A restart ends the wait.
        encrypt(lab, 0, ALL_STRICT).await?;
        lab.cluster(0).wait_converged().await?;
        until_named(lab.cluster(0), "strict-pending", None).await?;
        encrypt(lab, 1, ALL_STRICT).await?;
        for (place, awaited) in [(0, Some("a/n2")), (1, None)] {
            encrypt(lab, place, &format!("{ALL_STRICT}\nnodes = true")).await?;
            until_named(lab.cluster(0), "strict-pending", awaited).await?;
            hosts_talk(lab).await?;
        }
        let of_hosts = Capture::everywhere(lab, &nodes_in_clear(lab)).await?;
        // The second node still demands encryption.
        let narrow = format!("{BETWEEN_STRICT}\nnodes = true");
        encrypt(lab, 0, &narrow).await?;
        hosts_talk(lab).await?;
        nothing_in_clear(of_hosts).await?;
        nothing_in_clear(taps).await?;
        encrypt(lab, 1, &narrow).await?;
        until_traffic(lab.cluster(0).node(0), "clear", 1).await?;
        streams.finish_without_outage().await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_node_does_not_keep_a_former_wireguard_device_in_use() -> Result<()> {
    let config = LabConfig {
        encryption: BETWEEN,
        ..LabConfig::one_cluster(2)?
    };
    Lab::within(config, async |lab| {
        lab.start().await?;
        let (pods, _servers) = pods(lab).await?;
        let _streams = Streams::begin(&pods).await?;
        // The first node accepts clear text until the second one has this mode too. Without its agent, it goes on encrypting.
        encrypt(lab, 0, ALL).await?;
        until_traffic(lab.cluster(0).node(0), "encrypted", 1).await?;
        lab.cluster_mut(0)
            .node_mut(0)
            .stop_agent(Signal::SIGTERM)
            .await?;
        encrypt(lab, 1, "mode = \"off\"").await?;
        all_reach_all(&pods).await?;
        let a = lab.cluster(0);
        until("its session has ended", || async {
            a.run_cli(&["delete", "node", "n1"]).await.map(Some)
        })
        .await?;
        until("the device is removed", || async {
            let links = run(a.node(1).command(Path::new("ip")).arg("link")).await?;
            Ok((!String::from_utf8_lossy(&links.stdout).contains("cm_wg")).then_some(()))
        })
        .await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn routed_clusters_add_and_remove_the_relay_one_at_a_time() -> Result<()> {
    add_and_remove_the_relay("[]").await
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_in_one_network_add_and_remove_the_relay_one_at_a_time() -> Result<()> {
    add_and_remove_the_relay("[\"172.30.0.0/16\"]").await
}

async fn add_and_remove_the_relay(node_networks: &str) -> Result<()> {
    Lab::within(behind_nat::config(1)?, async |lab| {
        for cluster in [0, 1] {
            let node = lab.cluster_mut(cluster).node_mut(0);
            node.edit_config(|text| format!("node_networks = {node_networks}\n{text}"));
        }
        lab.start().await?;
        let (pods, _servers) = pods(lab).await?;
        all_reach_all(&pods).await?;
        let taps = Capture::everywhere(lab, PODS_IN_CLEAR).await?;
        let (a, b) = (lab.cluster(0), lab.cluster(1));
        for cluster in [a, b] {
            until_named(cluster, "local-address-conflict", None).await?;
        }
        let edit_both = async |from: &str, to: &str| {
            let streams = Streams::begin(&pods).await?;
            for (cluster, named) in [(a, Some("peer")), (b, None)] {
                cluster.edit_server_config(|text| text.replace(from, to))?;
                for cluster in [a, b] {
                    until_named(cluster, "relay-one-sided", named).await?;
                    cluster.wait_converged().await?;
                    let status = cluster.status().await?.to_string();
                    ensure!(!status.contains("allow_overlap"), "{status}");
                }
                all_reach_all(&pods).await?;
            }
            streams.finish_without_outage().await
        };
        edit_both("[[peers]]\n", "[[peers]]\nrelay = true\n").await?;
        let nodes = a.run_cli(&["get", "nodes"]).await?;
        let hidden = tunnel_address("b", b.node(0).underlay_addresses().0.parse()?);
        ensure!(!nodes.contains(&hidden.to_string()), "{nodes}");

        let closed = "table inet closed { chain pass { type filter hook forward priority 0; iifname wan0 meta l4proto udp drop; }; }";
        let streams = Streams::begin(&pods).await?;
        nft(a, closed).await?;
        until_path(lab, "relay-tcp").await?;
        all_reach_all(&pods).await?;
        nft(a, "delete table inet closed").await?;
        until_path(lab, "direct").await?;
        streams.finish().await?;

        edit_both("relay = true\n", "").await?;
        nothing_in_clear(taps).await
    })
    .await
}
