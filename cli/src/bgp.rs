//! `bgp`: the nodes' sessions with routers, and their routes.

use anyhow::{Result, anyhow};
use clap::{Args, Subcommand};
use clustermesh_api::bgp::ESTABLISHED;
use clustermesh_client::local;
use clustermesh_process::clock::unix_ms;
use clustermesh_rpc::v1::agent_client::AgentClient;
use clustermesh_rpc::v1::{BgpRoute, BgpRoutesRequest, BgpSession, NodeStatus, node_status};
use serde_json::{Value, json};

use crate::agent::{self, AgentArgs};
use crate::connect::connect;
use crate::global::{GlobalArgs, Output};
use crate::output::{self, Table};

#[derive(Debug, Args)]
pub struct BgpArgs {
    #[command(subcommand)]
    command: BgpCommand,
}

#[derive(Debug, Subcommand)]
enum BgpCommand {
    /// The sessions of all nodes, with BFD, counts of routes, and problems
    Status,
    /// The routes that one node announces and has learnt; asks its agent, not the server
    Routes(AgentArgs),
}

pub async fn run(global: &GlobalArgs, args: &BgpArgs) -> Result<()> {
    match &args.command {
        BgpCommand::Status => status(global).await,
        BgpCommand::Routes(args) => match agent::cluster(global, args).await? {
            Some(cluster) => agent::run(global, args, &cluster, "bgp routes".to_owned()).await,
            None => routes(global, args).await,
        },
    }
}

async fn status(global: &GlobalArgs) -> Result<()> {
    let nodes = connect(global).await?.known_mesh_status().await?.nodes;
    let stale = nodes
        .iter()
        .filter(|node| node.state() == node_status::State::Stale);
    let stale = Vec::from_iter(stale.map(|node| node.node.as_str()));
    if global.output == Output::Json {
        let sessions = Vec::from_iter(nodes.iter().flat_map(to_json));
        return output::json(&json!({"sessions": sessions, "staleNodes": stale}));
    }
    if !stale.is_empty() {
        output::note(&format!(
            "clustermesh: these nodes are not connected, so their sessions are unknown: {}",
            stale.join(", ")
        ));
    }
    output::print(&match summary(&nodes) {
        Some((heading, table)) => format!("{table}\n{heading}\n"),
        None => "No BGP sessions: no BGPNeighbor selects a connected node.\n".to_owned(),
    })
}

fn uptime(session: &BgpSession) -> String {
    match (unix_ms() / 1_000).saturating_sub(session.established_unix_seconds) {
        _ if session.established_unix_seconds == 0 => String::new(),
        seconds @ 86_400.. => format!("{}d", seconds / 86_400),
        seconds => format!(
            "{:02}:{:02}:{:02}",
            seconds / 3_600,
            seconds / 60 % 60,
            seconds % 60
        ),
    }
}

/// A line with counts, and a table of all sessions; `None` if there are none.
pub fn summary(nodes: &[NodeStatus]) -> Option<(String, String)> {
    let mut table = Table::new(&[
        "NODE",
        "NEIGHBOR",
        "STATE",
        "UPTIME",
        "BFD",
        "ANNOUNCED",
        "LEARNT",
        "PROBLEM",
    ]);
    let (mut count, mut established) = (0, 0);
    for node in nodes {
        for session in &node.bgp_sessions {
            count += 1;
            established += usize::from(session.state == ESTABLISHED);
            table.row(vec![
                node.node.clone(),
                session.neighbor.clone(),
                session.state.clone(),
                uptime(session),
                session.bfd.clone(),
                session.routes.to_string(),
                session.learnt_routes.to_string(),
                session.problem.clone(),
            ]);
        }
    }
    (count > 0).then(|| {
        (
            format!("BGP sessions: {established} of {count} established"),
            table.render(),
        )
    })
}

pub fn to_json(node: &NodeStatus) -> Vec<Value> {
    let session = |of: &BgpSession| {
        json!({
            "node": node.node, "neighbor": of.neighbor, "state": of.state, "bfd": of.bfd, "problem": of.problem,
            "routes": of.routes, "learntRoutes": of.learnt_routes, "establishedUnixSeconds": of.established_unix_seconds,
        })
    };
    node.bgp_sessions.iter().map(session).collect()
}

async fn routes(global: &GlobalArgs, args: &AgentArgs) -> Result<()> {
    let mut agent = AgentClient::new(
        local::connect(&args.socket)
            .await
            .map_err(|error| anyhow!(error))?,
    );
    let asked = local::answer(&args.socket, agent.bgp_routes(BgpRoutesRequest {})).await;
    let (mut stream, mut routes) = (asked.map_err(|error| anyhow!(error))?, Vec::new());
    while let Some(route) = stream.message().await? {
        routes.push(route);
    }
    if global.output == Output::Json {
        let route = |of: &BgpRoute| {
            json!({
                "neighbor": of.neighbor, "prefix": of.prefix, "state": of.state, "reason": of.reason,
                "nextHop": of.next_hop, "localPreference": of.local_preference, "communities": of.communities,
            })
        };
        return output::json(&json!({"routes": Vec::from_iter(routes.iter().map(route))}));
    }
    let mut table = Table::new(&[
        "NEIGHBOR",
        "PREFIX",
        "STATE",
        "NEXT HOP",
        "PREFERENCE",
        "COMMUNITIES",
        "REASON",
    ]);
    for of in routes {
        let preference = of.local_preference.map(|value| value.to_string());
        table.row(vec![
            of.neighbor,
            of.prefix,
            of.state,
            of.next_hop,
            preference.unwrap_or_default(),
            of.communities.join(","),
            of.reason,
        ]);
    }
    output::print(&table.render())
}
