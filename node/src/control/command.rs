//! The subcommands that ask the running agent.

use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use clustermesh_client::local::{answer, connect};
use clustermesh_conditions::{Severity, list, node_state};
use clustermesh_rpc::v1::agent_client::AgentClient;
use clustermesh_rpc::v1::egress_drain_request::Order;
use clustermesh_rpc::v1::{
    AgentStatusRequest, AgentStatusResponse, EgressDrainRequest, FlowsRequest,
};
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::base::config::Config;

/// Interval at which remaining connections are counted.
const DRAIN_POLL_EVERY: Duration = Duration::from_secs(1);

/// How the status is printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    /// For people.
    #[default]
    Text,
    /// One JSON object; fields are named as in `local.proto`.
    Json,
}

/// Arguments of `egress-drain`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct DrainArgs {
    /// Take new connections again.
    #[arg(long, conflicts_with = "wait_seconds")]
    undo: bool,
    /// Return when no connection is left, or fail after this many seconds.
    #[arg(long, value_name = "SECONDS")]
    wait_seconds: Option<u32>,
}

async fn agent(config: &Config) -> anyhow::Result<AgentClient<Channel>> {
    let channel = connect(&config.socket()).await.map_err(|e| anyhow!(e))?;
    Ok(AgentClient::new(channel))
}

/// Returns the status of the running agent.
///
/// # Errors
/// No agent runs, or it cannot read its maps.
pub async fn ask_status(config: &Config) -> anyhow::Result<AgentStatusResponse> {
    let (socket, mut agent) = (config.socket(), agent(config).await?);
    let asked = agent.status(AgentStatusRequest {});
    answer(&socket, asked).await.map_err(|e| anyhow!(e))
}

/// Prints the agent's status.
///
/// # Errors
/// As [`ask_status`].
pub async fn status(config: &Config, output: Output) -> anyhow::Result<()> {
    let status = ask_status(config).await?;
    match output {
        Output::Json => println!("{}", serde_json::to_string_pretty(&status_json(&status))?),
        Output::Text => print!("{}", status_text(&status)),
    }
    Ok(())
}

/// Formats the status for people, one fact a line.
#[must_use]
pub fn status_text(status: &AgentStatusResponse) -> String {
    use std::fmt::Write as _;

    let mut text = String::new();
    let connected = match node_state::session_failure(status) {
        _ if status.server_connected => "connected".to_owned(),
        None => "not connected, the kernel keeps what it has".to_owned(),
        Some(failure) => format!("not connected, the kernel keeps what it has: {failure}"),
    };
    let mut line = |name: &str, value: String| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{name:<18}{value}");
    };
    line(
        "Node:",
        format!("{} (cluster {})", status.node, status.cluster),
    );
    line("Server:", connected);
    line("Pod CIDRs:", status.pod_cidrs.join(", "));
    line("Underlay:", status.underlay_addresses.join(", "));
    line(
        "Data path:",
        format!(
            "{}, {}, map layout {}",
            status.routing_mode, status.attach_mode, status.map_layout_version
        ),
    );
    if let Some(of) = &status.srv6 {
        let (dt4, dt6) = (&of.end_dt4, &of.end_dt6);
        line(
            "SRv6 locator:",
            format!("{}, End.DT4 {dt4}, End.DT6 {dt6}", of.locator),
        );
        let (nodes, others) = (of.nodes.len(), of.tunnel_nodes.len());
        line(
            "SRv6 paths:",
            format!(
                "{nodes} nodes by SRv6, {others} through the tunnel, {} foreign routes",
                of.routes
            ),
        );
    }
    for source in &status.applied {
        line(
            "Applied:",
            format!("revision {} of {}", source.revision, source.cluster),
        );
    }
    if !status.lagging_features.is_empty() {
        line("Lagging:", status.lagging_features.join(", "));
    }
    if !status.l2_addresses.is_empty() {
        line("L2 addresses:", status.l2_addresses.join(", "));
    }
    for session in &status.bgp_sessions {
        let (state, routes) = (&session.state, session.routes);
        let text = format!(
            "{} {state}, {routes} routes. {}",
            session.neighbor, session.problem
        );
        line("BGP:", text.trim_end().to_owned());
    }
    for endpoint in &status.endpoints {
        let ports: Vec<String> = endpoint
            .ports
            .iter()
            .map(|p| {
                let state = if p.ready { "ready" } else { "not ready" };
                let why = match p.problem.as_str() {
                    "" => String::new(),
                    problem => format!(" ({problem})"),
                };
                format!("{}/{} {state}{why}", p.port, p.protocol)
            })
            .collect();
        line(
            "Endpoint:",
            format!(
                "{}/{} {} identity {}{} {}",
                endpoint.namespace,
                endpoint.name,
                endpoint.addresses.join(" "),
                endpoint.identity,
                if endpoint.registered {
                    ""
                } else {
                    " (not registered yet)"
                },
                ports.join(", ")
            ),
        );
    }
    if !status.reduced.is_empty() {
        let mode = format!("reduced, without eBPF programs: {}", status.reduced);
        line("Mode:", mode);
    }
    for missing in &status.missing {
        line("Missing:", missing.clone());
    }
    for condition in node_state::of_agent(status) {
        let label = match condition.severity() {
            _ if condition.pending => "Pending:",
            Severity::Warning => "Warning:",
            Severity::Error => "Error:",
            Severity::Critical => "Critical:",
        };
        line(label, format!("{condition} ({})", condition.code));
        line("  Remedy:", condition.remedy.clone());
    }
    for path in status.paths.iter().filter(|path| path.black_hole) {
        line(
            "Black hole:",
            format!(
                "{}/{} to {}/{}: packets over {} bytes vanish, the devices take {}",
                status.cluster,
                status.node,
                path.cluster,
                path.node,
                path.mtu_bytes,
                path.device_mtu_bytes
            ),
        );
    }
    for (reason, count) in status.drops.iter().filter(|(_, count)| **count > 0) {
        line("Dropped:", format!("{count} packets: {reason}"));
    }
    for (reason, count) in &status.refused_records {
        line("Refused records:", format!("{count}: {reason}"));
    }
    text
}

/// Formats the status for programs.
#[must_use]
pub fn status_json(status: &AgentStatusResponse) -> Value {
    let applied: Vec<Value> = status
        .applied
        .iter()
        .map(|s| json!({"cluster": s.cluster, "store_id": format!("{:x}", s.store_id), "revision": s.revision}))
        .collect();
    let endpoints: Vec<Value> = status
        .endpoints
        .iter()
        .map(|e| {
            let ports: Vec<Value> = e
                .ports
                .iter()
                .map(|p| {
                    json!({
                        "port": p.port, "protocol": p.protocol, "ready": p.ready,
                        "problem": p.problem,
                    })
                })
                .collect();
            json!({
                "namespace": e.namespace, "name": e.name, "addresses": e.addresses,
                "identity": e.identity, "interface": e.interface, "container_id": e.container_id,
                "ports": ports, "registered": e.registered,
            })
        })
        .collect();
    let traffic: serde_json::Map<String, Value> = status
        .traffic
        .iter()
        .map(|(path, t)| {
            (
                path.clone(),
                json!({"packets": t.packets, "bytes": t.bytes}),
            )
        })
        .collect();
    let paths: Vec<Value> = status
        .paths
        .iter()
        .map(|path| {
            json!({
                "cluster": path.cluster, "node": path.node, "address": path.address, "mtu_bytes": path.mtu_bytes,
                "device_mtu_bytes": path.device_mtu_bytes, "black_hole": path.black_hole, "answers": path.answers,
            })
        })
        .collect();
    let bgp_sessions: Vec<Value> = status
        .bgp_sessions
        .iter()
        .map(|of| json!({"neighbor": of.neighbor, "state": of.state, "problem": of.problem, "routes": of.routes}))
        .collect();
    let srv6 = status.srv6.as_ref().map(|of| {
        json!({
            "locator": of.locator, "end_dt4": of.end_dt4, "end_dt6": of.end_dt6,
            "nodes": of.nodes, "tunnel_nodes": of.tunnel_nodes, "routes": of.routes,
        })
    });
    json!({
        "node": status.node,
        "cluster": status.cluster,
        "server_connected": status.server_connected,
        "applied": applied,
        "lagging_features": status.lagging_features,
        "l2_addresses": status.l2_addresses,
        "bgp_sessions": bgp_sessions,
        "attach_mode": status.attach_mode,
        "routing_mode": status.routing_mode,
        "srv6": srv6,
        "map_layout_version": status.map_layout_version,
        "endpoints": endpoints,
        "drops": status.drops,
        "traffic": traffic,
        "map_entries": status.map_entries,
        "refused_records": status.refused_records,
        "pod_cidrs": status.pod_cidrs,
        "underlay_addresses": status.underlay_addresses,
        "paths": paths,
        "conditions": list::to_json(node_state::of_agent(status)),
        "reduced": status.reduced,
        "missing": status.missing,
    })
}

/// Tells new connections to leave by other gateways than this one, or with `undo` by this one again. With
/// `wait_seconds` it returns when no connection is left.
///
/// # Errors
/// No agent runs, or connections are left after `wait_seconds`.
pub async fn egress_drain(config: &Config, args: DrainArgs) -> anyhow::Result<()> {
    let DrainArgs { undo, wait_seconds } = args;
    let (socket, mut agent) = (config.socket(), agent(config).await?);
    let wait = Duration::from_secs(wait_seconds.unwrap_or_default().into());
    let started = Instant::now();
    let mut order = if undo { Order::Undo } else { Order::Drain };
    loop {
        let request = EgressDrainRequest {
            order: order.into(),
        };
        let asked = agent.egress_drain(request);
        let state = answer(&socket, asked).await.map_err(|e| anyhow!(e))?;
        order = Order::None;
        let left = state.connections;
        ensure!(
            undo || state.problem.is_empty(),
            "new connections leave by other egress gateways; cannot count those that this one still has: {}",
            state.problem
        );
        if undo {
            println!("new connections leave by this egress gateway again");
            return Ok(());
        }
        if wait_seconds.is_none() || left == 0 {
            println!("new connections leave by other egress gateways; {left} of this one are left");
            return Ok(());
        }
        ensure!(
            started.elapsed() < wait,
            "{left} connections are left; new ones leave by other egress gateways: wait longer, or end these"
        );
        tokio::time::sleep(DRAIN_POLL_EVERY).await;
    }
}

/// Prints flow records as lines of JSON until the agent ends or the reader of the output does.
///
/// # Errors
/// No agent runs, or the stream broke.
pub async fn flows(config: &Config) -> anyhow::Result<()> {
    use std::io::Write as _;

    let mut agent = agent(config).await?;
    let mut stream = agent.flows(FlowsRequest {}).await?.into_inner();
    let mut out = std::io::stdout();
    while let Some(flow) = stream.message().await? {
        let line = json!({
            "time_ns": flow.time_ns, "hook": flow.hook, "source": flow.source, "destination": flow.destination,
            "source_port": flow.source_port, "destination_port": flow.destination_port, "protocol": flow.protocol,
            "source_identity": flow.source_identity, "verdict": flow.verdict, "length": flow.length, "lost": flow.lost,
            "destination_identity": flow.destination_identity, "policies": flow.policies, "missing": flow.missing,
        });
        match writeln!(out, "{line}").and_then(|()| out.flush()) {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(()),
            other => other?,
        }
    }
    Ok(())
}
