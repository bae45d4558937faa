//! `evacuate`: takes new connections away from a cluster, and gives them back.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Args;
use clustermesh_api::{
    manifest::{
        API_VERSION, DEFAULT_NAMESPACE, EvacuationManifest, EvacuationSpec, KIND_EVACUATION,
        Manifest, Metadata,
    },
    names::check_cluster_name,
};
use clustermesh_client::Client;
use clustermesh_conditions::catalogue::mesh::DRAIN_IGNORED;
use clustermesh_conditions::mesh::evacuation_effect;
use clustermesh_rpc::v1::{
    EvacuationStatus, MeshStatusResponse, NodeStatus, ObjectRef, node_status,
    object_outcome::Action,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    connect::connect,
    dependents::{Dependents, listed},
    evacuated::extent,
    global::{GlobalArgs, Output, parse_duration},
    output::{self, printable},
};

/// Pause between two looks at what the nodes have applied.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub struct EvacuateArgs {
    /// Name of the cluster
    pub cluster: String,
    /// Let the cluster have new connections again
    #[arg(long, conflicts_with_all = ["drain", "percent", "namespace", "dry_run"])]
    pub undo: bool,
    /// Move only this share of its new connections. A later order replaces this one
    #[arg(long, value_name = "1-100", value_parser = clap::value_parser!(u8).range(1..=100))]
    pub percent: Option<u8>,
    /// Move only the Services of these namespaces
    #[arg(short, long, value_name = "NAME", value_delimiter = ',')]
    pub namespace: Vec<String>,
    /// List what would move and what would stay, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Return this long after the last node has followed, so that established connections have time to end
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub drain: Option<Duration>,
    /// Reset the established TCP connections, spread over the time of --drain
    #[arg(long, requires = "drain", conflicts_with = "undo")]
    pub reset: bool,
    /// Longest wait for the nodes of this cluster: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub timeout: Duration,
}

pub async fn run(global: &GlobalArgs, args: &EvacuateArgs) -> Result<()> {
    check_cluster_name(&args.cluster)?;
    let client = connect(global).await?;
    if args.dry_run {
        return preview(global, &client, args).await;
    }
    let (revision, is_done) = if args.undo {
        let order = ObjectRef {
            kind: KIND_EVACUATION.to_owned(),
            namespace: String::new(),
            name: args.cluster.clone(),
        };
        let answer = client.delete(vec![order]).await?;
        let mut objects = answer.objects.iter();
        let is_done = objects.any(|object| object.action() == Action::Deleted);
        (answer.revision, is_done)
    } else {
        let order = order(args).to_json();
        (client.apply(vec![order], false).await?.revision, true)
    };
    let status = followed(&client, revision, args.timeout).await?;
    let all = status.evacuations.iter();
    let all = Vec::from_iter(all.filter(|found| found.cluster == args.cluster));
    let found = all.iter().copied().max_by_key(|found| found.ordered_here);
    if !is_done && !is_known(&status, &args.cluster) {
        bail!(
            "there is no cluster {}; `clustermesh status` lists this one and its peers",
            args.cluster
        );
    }
    if let Some(found) = found.filter(|_| args.undo) {
        output::note(&format!(
            "cluster {} stays evacuated by an order that was given {}; take it back there",
            args.cluster,
            origin(found)
        ));
    }
    if !args.undo && args.cluster != status.cluster {
        output::note(&format!(
            "this moves the clients of cluster {}, and of its group or other clusters that follow its orders; \
             to move those of all clusters, give the order in cluster {}",
            status.cluster, args.cluster
        ));
    }
    let object = format!("cluster {}", args.cluster);
    let conditions = status.conditions.iter().flat_map(|list| &list.entries);
    let warnings =
        conditions.filter(|entry| DRAIN_IGNORED.matches(entry) && entry.object == object);
    let mut warnings = Vec::from_iter(
        warnings.map(|entry| printable(&format!("{object}: {}; {}", entry.cause, entry.remedy))),
    );
    if !args.undo && args.cluster == status.cluster {
        // The order is in force, so a failure to ask is no failure of the command.
        warnings.extend(match dependents(&client, &status, args).await {
            Ok(found) => outside_users(&found),
            Err(error) => Some(format!(
                "cannot find the Services whose outside users stay: {error:#}"
            )),
        });
    }
    for warning in &warnings {
        output::note(warning);
    }
    if let Some(drain) = args.drain {
        output::note(&format!(
            "waiting {} s for established connections to end",
            drain.as_secs_f32()
        ));
        sleep(drain).await;
    }
    match global.output {
        Output::Json => output::json(&json!({
            "cluster": args.cluster,
            "evacuated": found.is_some(),
            "evacuation": found.map(to_json),
            "warnings": warnings,
        })),
        Output::Table => {
            let text = match found {
                Some(_) => Vec::from_iter(all.into_iter().map(line)).join("\n"),
                None => format!("cluster {} gets new connections", args.cluster),
            };
            output::print(&format!("{text}\n"))
        }
    }
}

async fn dependents(
    client: &Client,
    status: &MeshStatusResponse,
    args: &EvacuateArgs,
) -> Result<Dependents> {
    let mut found = Dependents::of(client, status, &args.cluster, false).await?;
    let extent = spec(args).extent();
    found.retain(|namespace| extent.percent_in(namespace) > 0);
    Ok(found)
}

fn outside_users(found: &Dependents) -> Option<String> {
    (!found.outside_users_stay.is_empty()).then(|| format!(
        "outside users of {} stay with this cluster's pods. To move them, give their load balancer the health check of \
         `failover.publishHealth`: docs/guides/services.md",
        listed(&found.outside_users_stay)
    ))
}

/// `--dry-run`. The server checks the order as usual.
async fn preview(global: &GlobalArgs, client: &Client, args: &EvacuateArgs) -> Result<()> {
    client.apply(vec![order(args).to_json()], true).await?;
    let status = client.mesh_status().await?;
    let found = dependents(client, &status, args).await?;
    if global.output == Output::Json {
        return output::json(&json!({"cluster": args.cluster, "dryRun": true, "services": found}));
    }
    let mut text = String::new();
    let moves = format!("{} % would move", spec(args).extent().percent);
    for (names, fate) in [
        (&found.served_elsewhere, moves.as_str()),
        (
            &found.served_only_there,
            "would stay: no other cluster has a ready backend",
        ),
    ] {
        text.extend(
            names
                .iter()
                .map(|name| format!("{}: {fate}\n", printable(name))),
        );
    }
    if text.is_empty() {
        text = format!(
            "cluster {} has no ready backend of such a global Service\n",
            args.cluster
        );
    }
    if args.cluster != status.cluster {
        output::note(&format!(
            "only cluster {} can tell which of its outside users would stay",
            args.cluster
        ));
    }
    outside_users(&found)
        .iter()
        .for_each(|note| output::note(note));
    output::print(&format!("{text}nothing was changed (dry run)\n"))
}

/// Waits until every connected node of this cluster has applied the revision. Peers are not asked: the evacuated
/// cluster may be out of reach.
pub async fn followed(
    client: &Client,
    revision: i64,
    limit: Duration,
) -> Result<MeshStatusResponse> {
    let end = Instant::now() + limit;
    loop {
        let status = client.mesh_status().await?;
        let late = names_of(&status, |node| {
            node.state() == node_status::State::Connected && !has_applied(&status, node, revision)
        });
        if late.is_empty() {
            let stale = names_of(&status, |node| node.state() == node_status::State::Stale);
            if !stale.is_empty() {
                output::note(&format!(
                    "not connected, these nodes follow when their agents are back: {}",
                    stale.join(", ")
                ));
            }
            return Ok(status);
        }
        ensure!(
            Instant::now() < end,
            "the order is stored, but after {} s these nodes have not followed: {}; see `clustermesh status`",
            limit.as_secs_f32(),
            late.join(", ")
        );
        sleep(LOOK_INTERVAL).await;
    }
}

fn names_of(status: &MeshStatusResponse, which: impl Fn(&NodeStatus) -> bool) -> Vec<String> {
    let nodes = status.nodes.iter().filter(|node| which(node));
    nodes.map(|node| printable(&node.node)).collect()
}

/// Whether the kernel of a node of this cluster holds the revision.
pub fn has_applied(status: &MeshStatusResponse, node: &NodeStatus, revision: i64) -> bool {
    node.applied.iter().any(|source| {
        source.cluster == status.cluster
            && source.store_id == status.store_id
            && source.revision >= revision
    })
}

fn spec(args: &EvacuateArgs) -> EvacuationSpec {
    let drain = args.drain.filter(|_| args.reset);
    EvacuationSpec {
        drain_seconds: drain.map(|drain| u32::try_from(drain.as_secs()).unwrap_or(u32::MAX)),
        percent: args.percent,
        namespaces: args.namespace.iter().cloned().collect(),
    }
}

fn order(args: &EvacuateArgs) -> Manifest {
    Manifest::Evacuation(EvacuationManifest {
        api_version: API_VERSION.to_owned(),
        kind: KIND_EVACUATION.to_owned(),
        metadata: Metadata {
            name: args.cluster.clone(),
            namespace: DEFAULT_NAMESPACE.to_owned(),
            ..Metadata::default()
        },
        spec: spec(args),
    })
}

fn is_known(status: &MeshStatusResponse, cluster: &str) -> bool {
    let peers = status.peers.iter().map(|peer| &peer.cluster);
    peers.chain([&status.cluster]).any(|known| known == cluster)
}

/// One line for each evacuated cluster, for `status`; empty if there is none.
pub fn to_text(status: &MeshStatusResponse) -> String {
    let lines = status.evacuations.iter().map(|found| line(found) + "\n");
    lines.collect()
}

fn line(found: &EvacuationStatus) -> String {
    let (cluster, effect) = (&found.cluster, evacuation_effect(found));
    printable(&format!(
        "EVACUATED: cluster {cluster} {effect} (ordered {})",
        origin(found)
    ))
}

/// Says in which cluster the order was given.
fn origin(found: &EvacuationStatus) -> String {
    if found.ordered_here {
        "here".to_owned()
    } else if found.ordered_by.is_empty() {
        "there".to_owned()
    } else {
        format!("in cluster {}", printable(&found.ordered_by.join(", ")))
    }
}

/// The JSON form of one evacuation.
pub fn to_json(found: &EvacuationStatus) -> Value {
    json!({
        "cluster": found.cluster,
        "percent": extent(found).percent,
        "namespaces": found.namespaces,
        "orderedHere": found.ordered_here,
        "orderedBy": found.ordered_by,
        "sinceUnixMs": found.since_unix_ms,
        "keptServices": found.kept_services,
        "keptServicesTotal": found.kept_services_total,
    })
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::PeerStatus;

    use super::*;

    #[test]
    fn what_keeps_its_backends_is_named() {
        let found = EvacuationStatus {
            cluster: "b".to_owned(),
            ordered_here: true,
            kept_services: vec!["shop/orders".to_owned()],
            kept_services_total: 2,
            ..EvacuationStatus::default()
        };
        let text = line(&found);
        assert!(
            text.contains("2 services") && text.contains("shop/orders"),
            "{text}"
        );
    }

    #[test]
    fn a_cluster_is_this_one_or_a_peer() {
        let status = MeshStatusResponse {
            cluster: "a".to_owned(),
            peers: vec![PeerStatus {
                cluster: "b".to_owned(),
                ..PeerStatus::default()
            }],
            ..MeshStatusResponse::default()
        };
        assert_eq!(
            ["a", "b", "c"].map(|name| is_known(&status, name)),
            [true, true, false]
        );
    }

    #[test]
    fn the_order_is_a_manifest_that_the_server_takes() {
        let read = |line: &str| {
            let args = crate::global::parse::<EvacuateArgs>(&Vec::from_iter(line.split(' ')));
            let order = order(&args.unwrap().1);
            Manifest::from_json(&order.to_json()).map(|read| assert_eq!(read, order))
        };
        read("b --drain 60s --reset -n shop,mail").unwrap();
        read("b --percent 10 --drain 60s").unwrap();
        assert!(read("b --percent 10 --drain 60s --reset").is_err());
        assert!(read("b -n Shop").is_err());
    }
}
