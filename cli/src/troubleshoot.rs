//! `troubleshoot`: checks the path from this machine to the server and on to its peers, and names faults and remedies.
//! It contacts only addresses that flags and configuration name. With a source and a destination, it checks that connection instead.

mod certificate;
pub mod connection;
pub mod judge;
mod mesh;
mod page;
pub mod probe;
mod server_config;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail};
use clap::Args;
use clustermesh_api::RecordKey;
use clustermesh_api::records::ClusterConfig;
use clustermesh_client::{Client, ClientConfig, ClientError, local};
use clustermesh_conditions::Kind;
use clustermesh_conditions::catalogue::commands;
use clustermesh_process::clock::unix_seconds;
use clustermesh_rpc::v1::agent_client::AgentClient;
use clustermesh_rpc::v1::{AgentStatusRequest, AgentStatusResponse};
use serde_json::json;
use tokio::time::timeout;

use crate::conditions;
use crate::connect::{Way, config, explain};
use crate::global::{GlobalArgs, Output};
use crate::output;
use crate::overview::Overview;
use certificate::{Certificate, authorities};
use judge::{Check, OF_FLAGS, OF_PEERS, Words};
use probe::Target;
use server_config::{Peer, ServerConfig};

/// Name of this machine in the report.
const HERE: &str = "this machine";
/// Longest wait for a call, connecting included.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct TroubleshootArgs {
    /// With TO: the source, NAMESPACE/POD or a VM. Alone: NAMESPACE/SERVICE, or one of the other clusters [default: all clusters]
    #[arg(value_name = "FROM")]
    pub peer: Option<String>,
    #[command(flatten)]
    pub connection: connection::ConnectionArgs,
    /// On a server's machine: check the paths to its `[[peers]]` too, with the certificates that it shows them
    #[arg(long, value_name = "FILE", conflicts_with = "to")]
    pub server_config: Option<PathBuf>,
    /// Socket of the node agent; asked if it is there
    #[arg(
        long,
        value_name = "FILE",
        env = "CLUSTERMESH_AGENT_SOCKET",
        default_value = "/run/clustermesh/agent.sock"
    )]
    pub socket: PathBuf,
}

pub async fn run(global: &GlobalArgs, args: &TroubleshootArgs) -> Result<()> {
    if let Some(first) = &args.peer
        && (first.contains('/') || args.connection.to.is_some())
    {
        return connection::run(global, first, &args.connection).await;
    }
    let checks = checks(global, args).await?;
    let wrong = checks.iter().filter(|check| !check.ok).count();
    match global.output {
        Output::Json => output::json(&json!({ "ok": wrong == 0, "checks": checks }))?,
        Output::Table => output::print(&judge::table(&checks).render())?,
    }
    if wrong > 0 {
        bail!("{wrong} of {} checks found something wrong", checks.len());
    }
    Ok(())
}

/// All checks, in the order of the path.
pub async fn checks(global: &GlobalArgs, args: &TroubleshootArgs) -> Result<Vec<Check>> {
    // Wrong flags are an error, not a finding.
    config(global)?;
    let file = args.server_config.as_deref().map(ServerConfig::load);
    let file = file.transpose()?;
    let peer = args.peer.as_deref();
    let mut checks = match Way::of(global).await {
        Ok(way) => to_servers(global, &way, peer).await,
        // The text has its remedy.
        Err(error) => vec![Check::wrong(
            HERE,
            &commands::KUBECONFIG,
            explain(global, &error),
            "",
        )],
    };
    checks.extend(from_agent(args).await);
    if let Some(file) = &file {
        let is_wanted = |known: &&Peer| peer.is_none_or(|peer| known.name == peer);
        let wanted: Vec<&Peer> = file.peers.iter().filter(is_wanted).collect();
        if let Some(peer) = peer
            && wanted.is_empty()
        {
            checks.push(mesh::no_such_peer("--server-config", peer));
        }
        // Only the server can reach a peer that dials in.
        for peer in wanted.into_iter().filter(|of| !of.endpoints.is_empty()) {
            checks.extend(to_peer(file, peer).await);
        }
    }
    Ok(checks)
}

/// From this machine to its cluster's servers, and what they say of the mesh.
async fn to_servers(global: &GlobalArgs, way: &Way, peer: Option<&str>) -> Vec<Check> {
    let client = match way.client() {
        Ok(client) => client,
        Err(error) => {
            let remedy =
                "correct --endpoint, --ca, --cert and --key, or CLUSTERMESH_ENDPOINT and its like";
            return vec![Check::wrong(
                HERE,
                &commands::FLAGS,
                error.to_string(),
                remedy,
            )];
        }
    };
    let mut checks = ways("server", &way.config, targets(way), &OF_FLAGS).await;
    if let Some(access) = &way.access {
        let installation = access.installation();
        let role = match access.missing_permission() {
            None => "an operator",
            Some(_) if access.is_responder() => "a responder",
            Some(_) => "a reader",
        };
        let text = format!(
            "{installation} has the chart in namespace {}; you are {role}",
            installation.namespace()
        );
        // The certificate was issued a moment ago, and is short-lived on purpose.
        checks.retain(|check| check.check != "own certificate");
        checks.insert(0, Check::ok(HERE, "kubeconfig", text));
    }
    // If no server answers even this page, the checks above have the reason.
    if !checks
        .iter()
        .any(|check| check.check == "version" && check.ok)
    {
        return checks;
    }
    let asked = timeout(CALL_TIMEOUT, client.known_mesh_status()).await;
    let place = format!("server {}", client.endpoint());
    match asked {
        Ok(Ok(status)) => {
            let text = "this certificate may ask for the status of the mesh";
            checks.push(Check::ok(&place, "rights", text));
            // An etcd user may have the right to the status, and not to the list of replicas.
            let seen = timeout(CALL_TIMEOUT, Overview::ask(global, &client)).await;
            let mut list = conditions::of_server(&status);
            match seen {
                Ok(Ok(seen)) => list = seen.conditions(),
                _ => list.entries.push(
                    clustermesh_conditions::catalogue::mesh::REPLICA_UNREACHABLE
                        .raise("replicas", "not checked: `clustermesh status` says why"),
                ),
            }
            checks.extend(mesh::judge(&status, &list.entries, peer));
        }
        Ok(Err(error)) if error.is_unimplemented() => {
            checks.push(Check::ok(&place, "rights", "a plain store, without a mesh"));
        }
        Ok(Err(error)) => {
            let check = if error.is_denied() {
                &commands::RIGHTS
            } else {
                &commands::STATUS
            };
            // The text has its remedy.
            checks.push(Check::wrong(
                &place,
                check,
                explain(global, &error.into()),
                "",
            ));
        }
        Err(_) => checks.push(no_answer(&place, &commands::STATUS)),
    }
    checks
}

/// The configured servers. The large request asks for a large answer, which operators get.
pub fn targets(way: &Way) -> Vec<Target> {
    let servers = &way.config;
    let target = |url: &String| Target {
        url: url.clone(),
        tls: servers.tls.clone(),
        server_name: servers.server_name.clone(),
        large_page: "/metrics",
        route: way.route(),
    };
    servers.endpoints.iter().map(target).collect()
}

async fn ways(
    kind: &str,
    config: &ClientConfig,
    targets: Vec<Target>,
    words: &Words,
) -> Vec<Check> {
    let mut checks = Vec::new();
    let mut known = String::new();
    if let Some(files) = &config.tls {
        known = authorities(files.ca.place());
        let shown = files.cert.to_string();
        checks.push(match Certificate::from_file(files.cert.place()) {
            Ok(own) => judge::own_certificate(&shown, &own, unix_seconds(SystemTime::now())),
            Err(reason) => {
                let remedy = format!("correct {}", words.cert);
                Check::wrong(&shown, &commands::OWN_CERTIFICATE, reason, remedy)
            }
        });
    }
    let found = probe::all(targets.clone()).await;
    for (target, found) in targets.iter().zip(&found) {
        let place = format!("{kind} {}", target.url);
        checks.extend(judge::way(&place, target, found, words, &known));
    }
    checks
}

/// Checks the path from this machine to a peer's servers, with the settings that this cluster's server uses.
async fn to_peer(file: &ServerConfig, peer: &Peer) -> Vec<Check> {
    let kind = format!("peer {}", peer.name);
    let config = ClientConfig {
        endpoints: peer.urls(),
        tls: Some(file.files(peer)),
        server_name: peer.server_name.clone(),
    };
    let client = match Client::new(&config) {
        Ok(client) => client,
        Err(error) => {
            let remedy = "correct its [[peers]] in the server's configuration";
            return vec![Check::wrong(
                &kind,
                &commands::CONFIGURATION,
                error.to_string(),
                remedy,
            )];
        }
    };
    let mut checks = ways(&kind, &config, file.targets(peer), &OF_PEERS).await;
    if !checks
        .iter()
        .any(|check| check.check == "version" && check.ok)
    {
        return checks;
    }
    match timeout(CALL_TIMEOUT, own_record(&client, &peer.name)).await {
        Ok(Ok(Some(config))) => checks.push(mesh::features(&kind, &config, file.own())),
        Ok(Ok(None)) => checks.push(Check::wrong(
            &kind,
            &commands::RIGHTS,
            format!("its store has no readable record of a cluster {}", peer.name),
            "`name` in [[peers]] must be the peer's own `cluster.name`",
        )),
        Ok(Err(error)) => checks.push(Check::wrong(
            &kind,
            &commands::RIGHTS,
            error.to_string(),
            "the certificate for the peer needs O = clustermesh:peer and this cluster's name as OU; `name` in [[peers]] must \
             be the peer's own `cluster.name`",
        )),
        Err(_) => checks.push(no_answer(&kind, &commands::RIGHTS)),
    }
    checks
}

/// The record by which a cluster describes itself to others. A peer reads it first.
async fn own_record(client: &Client, cluster: &str) -> Result<Option<ClusterConfig>, ClientError> {
    let key = RecordKey::ClusterConfig {
        cluster: cluster.to_owned(),
    };
    let found = client.get(key.to_bytes()).await?;
    Ok(found.and_then(|kv| ClusterConfig::decode(&kv.value).ok()))
}

fn no_answer(place: &str, check: &Kind) -> Check {
    let text = format!("no answer within {} s", CALL_TIMEOUT.as_secs());
    Check::wrong(place, check, text, "the server's log says more")
}

/// Paths between nodes, if this machine is one.
async fn from_agent(args: &TroubleshootArgs) -> Vec<Check> {
    match agent_status(&args.socket).await {
        Some(Ok(status)) => mesh::paths(&status, args.peer.as_deref()),
        Some(Err(reason)) => vec![Check::wrong("this node", &commands::AGENT, reason, "")],
        None => Vec::new(),
    }
}

/// The status of the node agent at `socket`; `None` if there is no agent.
pub async fn agent_status(socket: &Path) -> Option<Result<AgentStatusResponse, String>> {
    if !socket.exists() {
        return None;
    }
    let channel = match local::connect(socket).await {
        Ok(channel) => channel,
        Err(reason) => return Some(Err(reason)),
    };
    let mut agent = AgentClient::new(channel);
    Some(local::answer(socket, agent.status(AgentStatusRequest {})).await)
}

#[cfg(test)]
mod tests;
