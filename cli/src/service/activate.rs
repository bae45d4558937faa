//! `service activate`: switches the active cluster of a service.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use clustermesh_api::Kind;
use clustermesh_api::manifest::{ActiveClusterSpec, Decision, ManifestKind, StoredService};
use clustermesh_api::records::ClusterService;
use clustermesh_client::Client;
use clustermesh_rpc::v1::peer_status::State;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::checked_name;
use crate::connect::connect;
use crate::evacuate::followed;
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::output::{self, printable};

/// The old active cluster is often dead, so the wait for peers is short.
const PEERS_WAIT: Duration = Duration::from_secs(3);
const PEERS_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub struct ActivateArgs {
    /// NAMESPACE/NAME, or NAME in namespace default
    #[arg(value_name = "[NAMESPACE/]NAME")]
    pub service: String,
    /// The new active cluster
    pub cluster: String,
    /// Longest wait for the nodes of this cluster: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub timeout: Duration,
}

pub async fn run(global: &GlobalArgs, args: &ActivateArgs) -> Result<()> {
    let (namespace, name) = checked_name(&args.service)?;
    let client = connect(global).await?;
    let (shared_name, before) = in_force(&client, namespace, name).await?;
    // A script that repeats the command in a cut-off cluster must not outrun the survivor's decision.
    let is_new = before.cluster != args.cluster || before.overruled.is_some();
    let (cluster, generation) = (
        &args.cluster,
        before.generation.saturating_add(is_new.into()),
    );
    let command = ActiveClusterSpec {
        cluster: cluster.clone(),
        generation,
    }
    .for_service(namespace, &shared_name);
    let revision = client.apply(vec![command.encode()], false).await?.revision;
    let status = followed(&client, revision, args.timeout).await?;

    let mut unconfirmed = Vec::from_iter(status.peers.iter().map(|peer| peer.cluster.as_str()));
    let end = Instant::now() + PEERS_WAIT;
    while !unconfirmed.is_empty() && Instant::now() < end {
        sleep(PEERS_INTERVAL).await;
        for peer in std::mem::take(&mut unconfirmed) {
            let key = format!(
                "{}{namespace}/{shared_name}",
                Kind::Services.cache_prefix(peer)
            );
            let stored = client.get(key).await?;
            let record = stored
                .map(|kv| ClusterService::decode(&kv.value))
                .transpose()?;
            let has_followed = match record.filter(|record| !record.is_excluded()) {
                Some(record) => Decision::published(&record).is_some_and(|theirs| {
                    theirs.cluster == *cluster && theirs.generation >= generation
                }),
                // A peer that only calls the service publishes no decision.
                None => {
                    peer != before.cluster
                        && status
                            .peers
                            .iter()
                            .any(|known| known.cluster == peer && known.state() == State::Synced)
                }
            };
            unconfirmed.extend((!has_followed).then_some(peer));
        }
    }
    let (_, after) = in_force(&client, namespace, name).await?;
    ensure!(
        after.cluster == *cluster,
        "another decision has won: cluster {} is active at generation {}",
        printable(&after.cluster),
        after.generation
    );
    if !unconfirmed.is_empty() {
        output::note(&format!(
            "these clusters have not confirmed it, and their clients may still use the old one: {}",
            printable(&unconfirmed.join(", "))
        ));
    }
    match global.output {
        Output::Json => output::json(
            &json!({"active": cluster, "generation": generation, "unconfirmed": unconfirmed}),
        ),
        Output::Table => output::print(&format!(
            "service {namespace}/{name}: cluster {cluster} is active at generation {generation}\n"
        )),
    }
}

/// The name by which peers know the service, and its decision.
async fn in_force(client: &Client, namespace: &str, name: &str) -> Result<(String, Decision)> {
    let kv = client
        .get(ManifestKind::Service.key(namespace, name).to_bytes())
        .await?;
    let kv = kv.with_context(|| format!("this cluster has no service {namespace}/{name}"))?;
    let service = StoredService::decode(&kv.value)?;
    let decision = service.status.active.with_context(|| {
        format!("service {namespace}/{name} has no active cluster; set `clusters.active` and `clusters.passive` first")
    })?;
    Ok((service.object.shared_name(), *decision))
}
