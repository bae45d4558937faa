//! `runtime`: the processes that the nodes have seen of one workload.

mod learn;
pub mod tree;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use clustermesh_api::runtime::process_events_client::ProcessEventsClient;
use clustermesh_api::runtime::{InspectRequest, Observed};
use clustermesh_api::tetragon::Timestamp;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::connect::connect;
use crate::flows::{self, AGENT_PORT, Others, Question};
use crate::global::{GlobalArgs, Output};
use crate::output;

/// Limit of answers. Each node has one at most.
pub const ANSWERS_MAX: usize = 65_536;

#[derive(Debug, Args)]
pub struct RuntimeArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the running processes of a workload, each below its parent
    #[command(after_help = "Examples:\n  clustermesh runtime tree shop/web")]
    Tree(Target),
    /// Print a TracingPolicy that reports every binary that the workload has not run so far
    #[command(after_help = "Examples:\n  clustermesh runtime learn shop/web | kubectl apply -f -")]
    Learn {
        #[command(flatten)]
        target: Target,
        /// The policy kills those binaries
        #[arg(long)]
        enforce: bool,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// The value of the label app.kubernetes.io/name, app or k8s-app; without those, the name of the pod or VM
    #[arg(value_name = "NAMESPACE/WORKLOAD", value_parser = parse_workload)]
    workload: InspectRequest,
    /// Port on which the agents listen: `hubble.port` in their configuration
    #[arg(long, value_name = "PORT", default_value_t = AGENT_PORT)]
    agent_port: u16,
    #[command(flatten)]
    others: Others,
}

pub fn parse_workload(text: &str) -> Result<InspectRequest, &'static str> {
    let parts = text
        .split_once('/')
        .filter(|(namespace, name)| !namespace.is_empty() && !name.is_empty());
    let (namespace, workload) = parts.ok_or("expected NAMESPACE/WORKLOAD")?;
    Ok(InspectRequest {
        namespace: namespace.to_owned(),
        workload: workload.to_owned(),
    })
}

impl Question for InspectRequest {
    type Answer = Observed;

    fn follows(&self) -> bool {
        false
    }

    fn resume_at(&mut self, _: Timestamp) {}

    fn time_of(_: &Observed) -> Option<Timestamp> {
        None
    }

    async fn send(self, to: Channel) -> Result<Response<Streaming<Observed>>, Status> {
        ProcessEventsClient::new(to).inspect(self).await
    }
}

pub async fn run(global: &GlobalArgs, args: &RuntimeArgs) -> Result<()> {
    let (Command::Tree(target) | Command::Learn { target, .. }) = &args.command;
    let server = connect(global).await?;
    let nodes = target
        .others
        .nodes(global, &server, target.agent_port)
        .await?;
    let answers = flows::latest_of(nodes, &target.workload, ANSWERS_MAX).await;
    for (node, reason) in &answers.silent {
        output::note(&format!("clustermesh: node {node}: {reason}"));
    }
    let (
        observed,
        InspectRequest {
            namespace,
            workload,
        },
    ) = (answers.flows, &target.workload);
    ensure!(
        !observed.is_empty(),
        "no node has seen a process of {namespace}/{workload}; `clustermesh events -o json` shows each pod's workload"
    );
    for of in observed.iter().filter(|of| of.is_incomplete) {
        output::note(&format!(
            "clustermesh: node {}: the workload has too many processes or binaries, so some are missing",
            of.node
        ));
    }
    match (&args.command, global.output) {
        (Command::Tree(_), Output::Json) => output::json(&tree::rows(&observed)),
        (Command::Tree(_), Output::Table) => output::print(&tree::table(tree::rows(&observed))),
        (Command::Learn { enforce, .. }, form) => {
            let policy = learn::policy(&target.workload, &observed, *enforce)?;
            match form {
                Output::Json => output::json(&policy),
                Output::Table => output::print(&serde_saphyr::to_string(&policy)?),
            }
        }
    }
}
