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
use clustermesh_rpc::v1::{
    EvacuationStatus, MeshStatusResponse, NodeStatus, ObjectRef, node_status,
    object_outcome::Action,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    connect::connect,
    global::{GlobalArgs, Output, parse_duration},
    output::{self, printable},
};

/// Pause between two looks at what the nodes have applied.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// Services that keep their backends are named one by one up to this number.
const MAX_KEPT_SHOWN: usize = 5;

#[derive(Debug, Args)]
pub struct EvacuateArgs {
    /// Name of the cluster
    pub cluster: String,
    /// Let the cluster have new connections again
    #[arg(long, conflicts_with = "drain")]
    pub undo: bool,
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
        let drain = args.drain.filter(|_| args.reset);
        let seconds = drain.map(|drain| u32::try_from(drain.as_secs()).unwrap_or(u32::MAX));
        let order = order(&args.cluster, seconds).to_json();
        (client.apply(vec![order], false).await?.revision, true)
    };
    let status = followed(&client, revision, args.timeout).await?;
    let found = status
        .evacuations
        .iter()
        .find(|found| found.cluster == args.cluster);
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
    let warnings = Vec::from_iter(
        warnings.map(|entry| printable(&format!("{object}: {}; {}", entry.cause, entry.remedy))),
    );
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
                Some(found) => line(found),
                None => format!("cluster {} gets new connections", args.cluster),
            };
            output::print(&format!("{text}\n"))
        }
    }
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

fn order(cluster: &str, drain_seconds: Option<u32>) -> Manifest {
    Manifest::Evacuation(EvacuationManifest {
        api_version: API_VERSION.to_owned(),
        kind: KIND_EVACUATION.to_owned(),
        metadata: Metadata {
            name: cluster.to_owned(),
            namespace: DEFAULT_NAMESPACE.to_owned(),
            ..Metadata::default()
        },
        spec: EvacuationSpec { drain_seconds },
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
    let mut text = format!(
        "EVACUATED: cluster {} gets no new connections (ordered {})",
        printable(&found.cluster),
        origin(found)
    );
    if found.kept_services_total > 0 {
        let mut names: Vec<String> = found
            .kept_services
            .iter()
            .take(MAX_KEPT_SHOWN)
            .map(|name| printable(name))
            .collect();
        if found.kept_services_total > names.len() as u64 {
            names.push("…".to_owned());
        }
        text += &format!(
            ", except for {} services without a ready backend elsewhere: {}",
            found.kept_services_total,
            names.join(", ")
        );
    }
    text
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
        "orderedHere": found.ordered_here,
        "orderedBy": found.ordered_by,
        "sinceUnixMs": found.since_unix_ms,
        "keptServices": found.kept_services,
        "keptServicesTotal": found.kept_services_total,
    })
}

/// Says how an evacuation affects a cluster's service: `evacuated`, `kept`, or `None` without an evacuation.
pub fn of_service(
    evacuations: &[EvacuationStatus],
    cluster: &str,
    namespace: &str,
    name: &str,
    is_global: bool,
) -> Option<&'static str> {
    let found = evacuations.iter().find(|found| found.cluster == cluster)?;
    let name = format!("{namespace}/{name}");
    if !is_global || found.kept_services.contains(&name) {
        Some("kept")
    } else {
        Some("evacuated")
    }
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
            text.contains("2 services") && text.contains("shop/orders, …"),
            "{text}"
        );
        let of = |cluster, name, is_global| {
            of_service(
                std::slice::from_ref(&found),
                cluster,
                "shop",
                name,
                is_global,
            )
        };
        assert_eq!(of("b", "orders", true), Some("kept"));
        assert_eq!(of("b", "cart", true), Some("evacuated"));
        assert_eq!(of("b", "cart", false), Some("kept"));
        assert_eq!(of("a", "cart", true), None);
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
        let order = order("b", Some(60));
        assert_eq!(Manifest::from_json(&order.to_json()).unwrap(), order);
    }
}
