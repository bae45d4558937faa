//! `drill`: makes some nodes treat a cluster as dead for a while, and reports how their services fail over.

mod findings;
mod nodes;

use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use clustermesh_api::{
    limits::MAX_DRILL_SECONDS,
    manifest::{API_VERSION, DEFAULT_NAMESPACE, DrillManifest, DrillSpec, KIND_DRILL, Metadata},
};
use clustermesh_client::Client;
use clustermesh_explain::stranded_without;
use clustermesh_process::{LastFault, shutdown_signal};
use clustermesh_rpc::v1::{DrillStatus, ObjectRef};
use tokio::time::{sleep, timeout};

use crate::{
    connect::connect,
    drill_notice::{reports, some_of},
    explain,
    global::{GlobalArgs, parse_duration},
    output,
};
pub use findings::DrillFailed;
use findings::Findings;

/// Pause between two readings of the nodes' reports. The nodes measure the times themselves.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// Longest wait for the server and the nodes to confirm the end.
const END_WITHIN: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub struct DrillArgs {
    /// Name of the peer that counts as dead
    pub cluster: String,
    #[command(flatten)]
    nodes: nodes::NodeArgs,
    /// How long the drill lasts: a number with s or m, at most 30m
    #[arg(long = "duration", value_name = "DURATION", default_value = "30s", value_parser = parse_seconds)]
    seconds: u32,
    /// Change nothing; list the services that would have nowhere to go
    #[arg(long)]
    dry_run: bool,
}

fn parse_seconds(text: &str) -> Result<u32, String> {
    let duration = parse_duration(text)
        .ok()
        .filter(|of| of.subsec_nanos() == 0);
    let seconds = duration.and_then(|of| u32::try_from(of.as_secs()).ok());
    seconds
        .filter(|seconds| *seconds <= MAX_DRILL_SECONDS)
        .ok_or_else(|| {
            format!(
                "a drill lasts 1s to {}m, in whole seconds",
                MAX_DRILL_SECONDS / 60
            )
        })
}

pub async fn run(global: &GlobalArgs, args: &DrillArgs) -> Result<()> {
    let client = connect(global).await?;
    let (status, cluster) = (client.mesh_status().await?, args.cluster.as_str());
    ensure!(
        cluster != status.cluster,
        "{cluster} is this cluster; run the drill in a peer, or move its own clients with `clustermesh evacuate {cluster}`"
    );
    ensure!(
        status.peers.iter().any(|peer| peer.cluster == cluster),
        "cluster {} has no peer {cluster}; `clustermesh status` lists its peers",
        status.cluster
    );
    let nodes = args.nodes.choose(&client, &status).await?;
    if args.dry_run {
        let world = explain::world(&client).await?;
        let stranded = stranded_without(&world, &cluster.into(), &nodes);
        let stranded = stranded.iter().map(ToString::to_string).collect();
        let behind = findings::reached_only_through(&status, cluster);
        return findings::print_prediction(global.output, cluster, &nodes, &stranded, &behind);
    }
    let spec = DrillSpec {
        nodes,
        duration_seconds: args.seconds,
    };
    // No node starts before the request, so none ends before this. The last second allows for clocks that run faster.
    let earliest_end = Instant::now() + Duration::from_secs(args.seconds.saturating_sub(1).into());
    // A signal must not cancel the request: the drill might start all the same, and nobody would end it.
    let (mut signal, mut starting) = (pin!(shutdown_signal()), pin!(start(&client, cluster, spec)));
    let (drill, is_interrupted) = tokio::select! {
        biased;
        _ = &mut signal => (starting.await?, true),
        drill = &mut starting => (drill?, false),
    };
    let mut findings = Findings::new(&drill);
    if !is_interrupted {
        output::note(&format!(
            "cluster {cluster} counts as dead on {} for {} s; Ctrl-C ends the drill",
            some_of(&drill.nodes),
            args.seconds
        ));
        tokio::select! {
            _ = signal => output::note("interrupted; ending the drill"),
            () = sleep(Duration::from_secs(args.seconds.into())) => {}
            () = watch(&client, &drill, earliest_end, &mut findings) => output::note("the drill was deleted"),
        }
    }
    let has_ended = tokio::select! {
        ended = timeout(END_WITHIN, end(&client, &drill, &mut findings)) => ended.is_ok(),
        _ = shutdown_signal() => false,
    };
    findings.print(global.output)?;
    ensure!(
        has_ended,
        "cannot confirm the end of the drill; each node ends it by itself {} s after its start",
        args.seconds
    );
    findings.verdict()
}

async fn start(client: &Client, cluster: &str, spec: DrillSpec) -> Result<DrillStatus> {
    let manifest = DrillManifest {
        api_version: API_VERSION.to_owned(),
        kind: KIND_DRILL.to_owned(),
        metadata: Metadata {
            name: cluster.to_owned(),
            namespace: DEFAULT_NAMESPACE.to_owned(),
            ..Metadata::default()
        },
        spec,
    };
    client.apply(vec![manifest.encode()], false).await?;
    let status = client.mesh_status().await;
    let status = status.context("cannot follow the drill; it has started, and ends by itself")?;
    status
        .drill
        .context("the drill was deleted right after its start")
}

/// Collects the nodes' reports. Returns if the drill is no longer on record.
async fn watch(
    client: &Client,
    drill: &DrillStatus,
    earliest_end: Instant,
    findings: &mut Findings<'_>,
) {
    let mut last = String::new();
    loop {
        sleep(LOOK_INTERVAL).await;
        let progress = match client.mesh_status().await {
            Ok(status) if status.drill.as_ref() != Some(drill) => return,
            Ok(status) => {
                findings.add(&status);
                if Instant::now() < earliest_end {
                    findings.add_departures(&status);
                }
                findings.progress()
            }
            Err(error) => format!("cannot read the nodes' reports, retrying: {error}"),
        };
        if progress != last {
            output::note(&progress);
            last = progress;
        }
    }
}

/// Deletes the drill, and waits until no connected node is in it. It outlasts an election of the servers.
async fn end(client: &Client, drill: &DrillStatus, findings: &mut Findings<'_>) {
    let mut fault = LastFault::default();
    loop {
        match try_end(client, drill, findings).await {
            Ok(true) => return,
            Err(error) if fault.raise(&error) => {
                output::note(&format!("cannot delete the drill, retrying: {error}"))
            }
            _ => {}
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// True if the drill has ended.
async fn try_end(
    client: &Client,
    drill: &DrillStatus,
    findings: &mut Findings<'_>,
) -> Result<bool> {
    let status = client.mesh_status().await?;
    findings.add(&status);
    if status.drill.as_ref() != Some(drill) {
        return Ok(reports(&status, drill).count() == 0);
    }
    let object = ObjectRef {
        kind: KIND_DRILL.to_owned(),
        namespace: String::new(),
        name: drill.cluster.clone(),
    };
    client.delete(vec![object]).await?;
    Ok(false)
}
