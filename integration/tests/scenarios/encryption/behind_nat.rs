//! Clusters whose nodes reach each other only through the servers' relay.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::host::{command_in, ip_batch, run};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::behind_nat::{
    ENTRY, add_paths, balance, config, freeze_each_relay, lose, move_to, nft, start, until_path,
    until_two_links, use_cubic, wan_hides_pings,
};
use clustermesh_integration::scenario::encrypted::{
    PORT, Streams, all_backends_answer, all_reach_all, kill_device, pods, serve, until_epoch,
    until_first_reaches_all,
};
use clustermesh_integration::scenario::{NAMESPACE, WAIT_SECONDS, until, workload};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::verdict::Drops;

const POLICY: &str = "apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {namespace: shop, name: web}
spec:
  endpointSelector: {matchLabels: {app: web}}
  ingress: [{fromEndpoints: [{matchLabels: {app: web, io.cilium.k8s.policy.cluster: a}}]}]
";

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
        ensure!(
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
async fn nodes_move_up_and_down_under_traffic_and_all_features_hold_on_every_path() -> Result<()> {
    Lab::within(config(1)?, async |lab| {
        start(lab).await?;
        add_paths(lab).await?;
        let (a, b) = (lab.cluster(0), lab.cluster(1));
        a.apply(&workload("stranger", "other")).await?;
        b.apply(&workload("spare", "web")).await?;
        b.apply(POLICY).await?;
        let stranger = a.node(0).add_pod(NAMESPACE, "stranger").await?;
        let spare = b.node(0).add_pod(NAMESPACE, "spare").await?;
        let (pods, _servers) = pods(lab).await?;
        let streams = Streams::begin(&pods).await?;
        for path in ["relay-tcp", "relay-udp", "public", "direct"] {
            move_to(lab, path).await?;
            features_hold(lab, &pods, &stranger, &spare)
                .await
                .context(path)?;
            until("path and round trip in the cluster's status", || async {
                let status = a.status().await?;
                let shown = &status["nodes"][0]["encryption"]["paths"][0];
                Ok((shown["path"] == path && shown["roundTripMicros"] != 0).then_some(()))
            })
            .await?;
        }
        for path in ["public", "relay-udp", "relay-tcp"] {
            move_to(lab, path).await?;
            until_first_reaches_all(&pods).await?;
        }
        streams.finish().await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_forwarder_and_a_new_device_take_over_without_the_agent() -> Result<()> {
    let config = LabConfig {
        encryption: "backend = \"userspace\"\nmode = \"inter-cluster\"",
        ..config(1)?
    };
    Lab::within(config, async |lab| {
        start(lab).await?;
        let (pods, _servers) = pods(lab).await?;
        let streams = Streams::begin(&pods).await?;
        let node = lab.cluster_mut(0).node_mut(0);
        let (old, run_dir) = (node.forwarder_pid()?, node.folder().join("run"));
        let ready = run_dir.join("ready.sock");
        let mut command = node.command(&node.binaries().join("clustermesh-node"));
        command
            .args(["forwarder", "--run-dir"])
            .arg(&run_dir)
            .arg("--ready-socket")
            .arg(&ready);
        let _forwarder = Process::start(
            "forwarder",
            &mut command,
            &node.folder().join("forwarder.log"),
        )?;
        until("the new forwarder is ready", || async {
            let pending = clustermesh_process::readiness::pending(&ready).await?;
            Ok(pending.is_empty().then_some(()))
        })
        .await?;
        node.stop_agent(Signal::SIGTERM).await?;
        nix::sys::signal::kill(old, Signal::SIGTERM)?;
        until_first_reaches_all(&pods).await?;

        let old = node.wireguard_pids()?;
        let mut command = node.command(&node.binaries().join("clustermesh-wireguard"));
        command
            .args(["--launcher", "--socket-dir"])
            .arg(run_dir.join("wireguard"));
        let _launcher = Process::start(
            "launcher",
            &mut command,
            &node.folder().join("launcher.log"),
        )?;
        until("the old device has ended", || async {
            Ok(node
                .wireguard_pids()?
                .iter()
                .all(|pid| !old.contains(pid))
                .then_some(()))
        })
        .await?;
        until_first_reaches_all(&pods).await?;
        streams.finish().await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_successor_of_a_killed_device_greets_through_the_relay() -> Result<()> {
    let config = LabConfig {
        encryption: "backend = \"userspace\"\nmode = \"inter-cluster\"",
        ..config(1)?
    };
    Lab::within(config, async |lab| {
        start(lab).await?;
        let (pods, _servers) = pods(lab).await?;
        until_first_reaches_all(&pods).await?;
        let begun = Instant::now();
        kill_device(lab.cluster(1).node(0)).await?;
        until_first_reaches_all(&pods).await?;
        // WireGuard repeats a lost handshake after five seconds.
        promise::check("pause of the pair", promise::ms(begun.elapsed()), 4_500)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_of_replicas_and_agents_loses_no_relayed_packet() -> Result<()> {
    let config = LabConfig {
        replicas: 3,
        ..config(1)?
    };
    Lab::within(config, async |lab| {
        start(lab).await?;
        let (pods, _servers) = pods(lab).await?;
        all_reach_all(&pods).await?;
        let (mut command, log) = (pods[0].ping_command(), lab.folder().join("ping.log"));
        command.args(["-n", "-i", "0.05", pods[1].address(false)?]);
        let _ping = Process::start("ping", &mut command, &log)?;
        for place in [0, 1] {
            lab.cluster_mut(place)
                .node_mut(0)
                .stop_agent(Signal::SIGTERM)
                .await?;
            for number in 0..3 {
                until_two_links(lab).await?;
                let replica = lab.cluster_mut(place).replica_mut(number);
                replica.stop(Signal::SIGTERM).await?;
                replica.start().await?;
            }
            lab.cluster_mut(place).node_mut(0).start_agent().await?;
            until_path(lab, "relay-tcp").await?;
        }
        let last = answered_pings(&log)?.pop_last().context("no answer")? + 20;
        let answered = until("later pings are answered", || async {
            let answered = answered_pings(&log)?;
            Ok((answered.last() > Some(&(last + 20))).then_some(answered))
        })
        .await?;
        let lost = Vec::from_iter((1..last).filter(|number| !answered.contains(number)));
        ensure!(
            lost.is_empty(),
            "of {last} pings, these were lost: {lost:?}"
        );
        Ok(())
    })
    .await
}

fn answered_pings(log: &Path) -> Result<BTreeSet<u32>> {
    let number = |line: &str| -> Option<u32> {
        line.split_once("icmp_seq=")?
            .1
            .split_once(" ttl=")?
            .0
            .parse()
            .ok()
    };
    Ok(std::fs::read_to_string(log)?
        .lines()
        .filter_map(number)
        .collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_forwarder_is_named_and_replaced_also_by_the_next_agent() -> Result<()> {
    Lab::within(config(1)?, async |lab| {
        start(lab).await?;
        let (pods, _servers) = pods(lab).await?;
        for restarts_agent in [false, true] {
            let node = lab.cluster_mut(0).node_mut(0);
            let hung = node.forwarder_pid()?;
            nix::sys::signal::kill(hung, Signal::SIGSTOP)?;
            if restarts_agent {
                node.stop_agent(Signal::SIGKILL).await?;
                node.start_agent().await?;
            }
            let node = lab.cluster(0).node(0);
            for is_down in [true, false] {
                until("the condition follows the forwarder", || async {
                    let conditions = node.agent_status().await?["conditions"].to_string();
                    ensure!(
                        conditions.contains("forwarder-down") == is_down,
                        "{conditions}"
                    );
                    Ok(Some(()))
                })
                .await?;
            }
            ensure!(
                node.forwarder_pid()? != hung,
                "the hung forwarder still runs"
            );
            until_first_reaches_all(&pods).await?;
        }
        Ok(())
    })
    .await
}

async fn features_hold(lab: &Lab, pods: &[Pod], stranger: &Pod, spare: &Pod) -> Result<()> {
    let (client, far) = (&pods[0], pods[1].address(false)?);
    all_reach_all(pods).await?;
    Drops::of(lab)
        .check_pod(stranger, &format!("{far}:{PORT}"), false)
        .await?;

    let mut ping = client.ping_command();
    let largest = "MTU=$(ip route get $0 | grep -o 'mtu [0-9]*' || ip link show eth0 | grep -o 'mtu [0-9]*'); echo $((${MTU#mtu } - 28))";
    let bytes = run(client.command("sh".as_ref()).args(["-c", largest, far]))
        .await?
        .stdout;
    ping.args(["-c", "1", "-M", "do", "-w", WAIT_SECONDS, "-s"]);
    run(ping.args([String::from_utf8(bytes)?.trim(), far])).await?;

    let identity = lab
        .cluster(0)
        .workload_identity(NAMESPACE, client.name())
        .await?;
    let is_ours = |flow: &Value| flow["source_identity"] == identity;
    let traffic = async || client.ping(far).await.map(drop);
    lab.cluster(1).node(0).flow_record(is_ours, traffic).await?;

    let backend = serve(spare, "serve").await?;
    let name = format!("web.{NAMESPACE}.svc.clusterset.local:80");
    let probe = [
        "probe",
        "--to",
        &name,
        "--attempts",
        "30",
        "--timeout-ms",
        "60000",
    ];
    until("the spare backend answers", || async {
        Ok(client.traffic(&probe).await?["by_name"]["spare"].as_u64())
    })
    .await?;
    backend.stop(Signal::SIGKILL).await?;
    let report = client.traffic(&probe).await?;
    ensure!(report["failed"] == 0, "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_outlast_relays_agents_nat_mappings_addresses_and_keys() -> Result<()> {
    let config = LabConfig {
        replicas: 3,
        encryption: "mode = \"all\"\nstrict = true\nnodes = true",
        ..config(1)?
    };
    Lab::within(config, async |lab| {
        start(lab).await?;
        balance(lab, ENTRY, "udp").await?;
        let (pods, _servers) = pods(lab).await?;
        until_path(lab, "relay-udp").await?;
        let streams = Streams::begin(&pods).await?;
        lab.cluster_mut(0).node_mut(0).stop_agent(Signal::SIGKILL).await?;
        freeze_each_relay(lab, &pods).await?;
        lab.cluster_mut(0).node_mut(0).start_agent().await?;
        until_path(lab, "relay-udp").await?;
        streams.finish_within(1_500).await?;

        let streams = Streams::begin(&pods).await?;
        for number in 0..3 {
            let replica = lab.cluster_mut(0).replica_mut(number);
            replica.stop(Signal::SIGKILL).await?;
            until_first_reaches_all(&pods).await?;
            replica.start().await?;
        }
        let (a, b) = (lab.cluster(0), lab.cluster(1));
        // In a new conntrack zone, the NAT knows none of its mappings.
        let forget = "table inet forget { chain early { type filter hook prerouting priority -300; ct zone set 1; }; }";
        nft(b, forget).await?;
        until_first_reaches_all(&pods).await?;

        let moved = "172.30.0.9";
        ip_batch(Some(a.router_netns()), &format!("addr add {moved}/24 dev wan0\n")).await?;
        balance(lab, moved, "tcp").await?;
        nft(b, &format!("add rule inet forget early ip daddr {ENTRY} drop")).await?;
        b.edit_server_config(|text| text.replace(ENTRY, moved))?;
        until_path(lab, "relay-tcp").await?;
        until_first_reaches_all(&pods).await?;

        for cluster in [a, b] {
            cluster.node(0).rotate_keys().await?;
        }
        for cluster in [a, b] {
            until_epoch(cluster.node(0), 1).await?;
        }
        all_reach_all(&pods).await?;
        streams.finish_within(30_000).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_of_two_clusters_that_only_dial_out_talk_through_a_third() -> Result<()> {
    let clusters = ["a", "b", "c"].map(String::from).into();
    Lab::within(
        LabConfig {
            clusters,
            ..config(1)?
        },
        async |lab| {
            start(lab).await?;
            let (pods, _servers) = pods(lab).await?;
            all_reach_all(&pods).await?;
            wan_hides_pings(lab, &pods[1..], false).await.map(drop)
        },
    )
    .await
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

#[tokio::test(flavor = "multi_thread")]
async fn paths_that_lose_large_datagrams_are_used_with_a_lower_mtu() -> Result<()> {
    Lab::within(config(1)?, async |lab| {
        start(lab).await?;
        let (pods, _servers) = pods(lab).await?;
        let narrow = "table inet narrow { chain early { type filter hook prerouting priority -320; iifname wan0 udp length > 1400 drop; }; }";
        for cluster in lab.clusters() {
            nft(cluster, narrow).await?;
        }
        add_paths(lab).await?;
        for (path, mtu) in [("direct", 1_290), ("relay-udp", 1_290), ("relay-tcp", 1_390)] {
            move_to(lab, path).await?;
            for cluster in lab.clusters() {
                until("the path's MTU", || async {
                    let metrics = cluster.node(0).metrics().await?;
                    let is_it = |line: &str| line.contains("path_mtu_bytes{") && line.ends_with(&format!(" {mtu}"));
                    Ok(metrics.lines().any(is_it).then_some(()))
                })
                .await?;
            }
            let mut ping = pods[0].ping_command();
            ping.args(["-c", "1", "-M", "dont", "-s", "3000", "-w", WAIT_SECONDS]);
            run(ping.arg(pods[1].address(false)?)).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_that_drops_only_wireguard_is_left_and_returns_after_the_repair() -> Result<()> {
    Lab::within(config(1)?, async |lab| {
        start(lab).await?;
        add_paths(lab).await?;
        let (pods, _servers) = pods(lab).await?;
        move_to(lab, "direct").await?;
        let a = lab.cluster(0);
        let until_warning = async |is_wanted: bool| {
            until("the warning follows the filter", || async {
                let text = a.run_cli(&["status"]).await?;
                ensure!(text.contains("wireguard-blocked") == is_wanted, "{text}");
                Ok(Some(()))
            })
            .await
        };
        let wireguard = "add rule inet edge gate iifname wan0 meta l4proto udp @th,64,32 { 0x01000000, 0x02000000, 0x04000000 }";
        // The second filter spares the probes' marker, so only real traffic shows it.
        for (exception, warns) in [("", true), ("@th,96,32 != 0xd1c35e7b", false)] {
            nft(a, &format!("{wireguard} {exception} drop")).await?;
            until_path(lab, "relay-udp").await?;
            until_first_reaches_all(&pods).await?;
            until_warning(warns).await?;
            move_to(lab, "direct").await?;
            until_first_reaches_all(&pods).await?;
            until_warning(false).await?;
        }
        Ok(())
    })
    .await
}

async fn lanes_of_first_server(lab: &Lab) -> Result<u32> {
    let replica = &lab.cluster(0).replicas()[0];
    let mut curl = command_in(replica.netns(), None, Path::new("curl"));
    let page = run(curl.args(["-s", "http://127.0.0.1:9962/metrics"])).await?;
    let page = String::from_utf8(page.stdout)?;
    let mut lines = page.lines();
    let found = lines.find_map(|line| line.strip_prefix("clustermesh_server_relay_lanes "));
    Ok(found.context("no metric of lanes")?.parse()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn without_bbr_a_lossy_link_has_lanes_while_it_has_load() -> Result<()> {
    Lab::within(config(1)?, async |lab| {
        use_cubic(lab, true).await?;
        start(lab).await?;
        add_paths(lab).await?;
        move_to(lab, "relay-tcp").await?;
        let (pods, _servers) = pods(lab).await?;
        lose(lab, Duration::from_millis(40), 10).await?;
        let lab: &Lab = lab;
        let iperf3 = |pod: &Pod, arguments: &[&str], log: &str| {
            let mut command = pod.command(Path::new("iperf3"));
            Process::start("iperf3", command.args(arguments), &lab.folder().join(log))
        };
        // Only the second cluster can dial, so the first must ask it for lanes.
        for (from, to) in [(0, 1), (1, 0)] {
            ensure!(lanes_of_first_server(lab).await? == 0);
            let sink = iperf3(&pods[to], &["-s", "--forceflush"], &format!("sink-{to}"))?;
            until("iperf3 listens", || async {
                Ok(sink.log_tail().contains("listening").then_some(()))
            })
            .await?;
            let arguments = ["-c", pods[to].address(false)?, "-P", "8", "-t", "0"];
            let load = iperf3(&pods[from], &arguments, &format!("load-{from}"))?;
            until("lanes", || async {
                Ok((lanes_of_first_server(lab).await? > 1).then_some(()))
            })
            .await?;
            until_first_reaches_all(&pods).await?;
            load.stop(Signal::SIGKILL).await?;
            sink.stop(Signal::SIGKILL).await?;
            until("the end of the lanes", || async {
                Ok((lanes_of_first_server(lab).await? == 0).then_some(()))
            })
            .await?;
        }
        Ok(())
    })
    .await
}
