//! The relay between two clusters behind NAT: the loss of a replica, and idle streams.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_client::{Client, ClientConfig, TlsPaths};
use clustermesh_integration::compare::{Figure, Named, Series, Target, alone};
use clustermesh_integration::lab::host::{ip_batch, netns_path};
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::behind_nat::{config, freeze_each_relay, start};
use clustermesh_integration::scenario::encrypted::{PORT, pods};
use clustermesh_process::budget::Budget;
use clustermesh_relay::stream::{open, receive};
use clustermesh_rpc::v1::RelayMessage;
use nix::unistd::Pid;
use tokio::task::JoinSet;

use crate::cpu::resident_mib;

/// Rows of this module.
pub const IDS: [&str; 2] = ["relay-killed", "relay-idle"];
const IDLE_NODES: usize = 2_000;
const IDLE_FOR: Duration = Duration::from_secs(15);

/// Measures the wanted rows.
pub async fn rows(
    rounds: usize,
    is_wanted: &dyn Fn(&str) -> bool,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let [killed, idle] = IDS;
    let named = |id, row, unit| Named { id, row, unit };
    if is_wanted(killed) {
        progress(killed);
        let three = LabConfig {
            replicas: 3,
            ..config(1)?
        };
        let ms = Lab::within(three, async |lab| silences(lab, rounds).await).await?;
        let row = "each relay in turn stops without a reset: longest echo on a connection";
        figures.push(alone(
            named(killed, row, "ms"),
            &ms,
            Target::AtMost(1_500.0),
        ));
    }
    if is_wanted(idle) {
        progress(idle);
        let mib = Lab::within(config(1)?, async |lab| memory(lab).await).await?;
        let row = "memory that the relay streams of 2,000 idle nodes add to a server";
        figures.push(alone(
            named(idle, row, "MiB"),
            &[mib],
            Target::AtMost(100.0),
        ));
    }
    Ok(figures)
}

/// Replaces the lab's WAN by a veth pair. Its thread would limit all paths alike, and hide the relay's cost.
pub(super) async fn join_routers(lab: &Lab) -> Result<()> {
    let [one, other] = [0, 1].map(|place| lab.cluster(place).router_netns());
    for router in [one, other] {
        let retire = "link set wan0 down\naddr flush dev wan0\nlink set wan0 name slow0\n";
        ip_batch(Some(router), retire).await?;
    }
    ip_batch(
        Some(one),
        &format!("link add wan0 type veth peer name wan0 netns {other}\n"),
    )
    .await?;
    for (router, own, far) in [(one, 1, 2), (other, 2, 1)] {
        let lines = format!(
            "addr add 172.30.0.{own}/24 dev wan0\nlink set wan0 up\nroute add 172.30.{far}.0/24 via 172.30.0.{far}\n"
        );
        ip_batch(Some(router), &lines).await?;
    }
    Ok(())
}

async fn silences(lab: &mut Lab, rounds: usize) -> Result<Series> {
    start(lab).await?;
    let (pods, _servers) = pods(lab).await?;
    let (to, mut all) = (format!("{}:{PORT}", pods[1].address(false)?), Series::new());
    for round in 0..rounds {
        let arguments = ["stream", "--to", &to, "--every-ms", "5"];
        let watched = pods[0]
            .start(&format!("stream-{round}"), &arguments)
            .await?;
        freeze_each_relay(lab, &pods).await?;
        let report = watched.finish().await?;
        ensure!(report["broken"] != true, "{report}");
        all.push(report["echo_ms_max"].as_f64().context("echo_ms_max")?);
    }
    Ok(all)
}

async fn memory(lab: &mut Lab) -> Result<f64> {
    start(lab).await?;
    let (cluster, mut nodes) = (lab.cluster(0), Vec::new());
    let pki = cluster.authority()?;
    for number in 0..IDLE_NODES {
        let name = format!("idle-{number}");
        cluster
            .issue(&pki.to_string_lossy(), "node", &name, &[])
            .await?;
        let [cert, key] =
            ["crt", "key"].map(|end| pki.join(format!("{}/{name}.{end}", cluster.name())));
        let ca = pki.join("ca.crt");
        nodes.push(ClientConfig {
            endpoints: cluster.endpoints(),
            tls: Some(TlsPaths { ca, cert, key }.into()),
            server_name: None,
        });
    }
    let server = cluster.server()?.pid();
    in_netns(&netns_path(cluster.router_netns()), move || {
        hold(nodes, server)
    })
}

#[tokio::main(flavor = "current_thread")]
async fn hold(nodes: Vec<ClientConfig>, server: Pid) -> Result<f64> {
    clustermesh_process::raise_file_limit()?;
    let (before, budget) = (resident_mib(server)?, Budget::new(64 << 20));
    let mut streams = JoinSet::new();
    for node in nodes {
        let client = Client::new(&node)?;
        let (queue, incoming) = open(&client, &budget).await?;
        streams.spawn(async move {
            let heartbeat = || {
                queue.tell(RelayMessage::default());
                Ok(())
            };
            (receive(incoming, drop, heartbeat).await, client)
        });
    }
    tokio::time::sleep(IDLE_FOR).await;
    ensure!(streams.try_join_next().is_none(), "a stream has ended");
    Ok(resident_mib(server)? - before)
}
