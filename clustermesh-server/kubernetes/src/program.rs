//! `clustermesh-kubernetes`: the controller, and what the chart's pods run before their programs.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Parser, Subcommand};
use clustermesh_kubernetes_admin::access::{HopArgs, serve_hop};
use clustermesh_kubernetes_admin::chart;
use clustermesh_kubernetes_admin::cluster::{NODE_METRICS_PORT, SERVER_METRICS_PORT};
use clustermesh_kubernetes_admin::connectivity::probe;
use clustermesh_process::{LogFormat, inspect, logging, shutdown_signal};
use kube::Client;

use crate::controller::{self, ControllerArgs};
use crate::crds;
use crate::setup::{self, NodeArgs, RemoveArgs, ServerArgs, UiArgs};
use crate::upkeep::{self, UpkeepArgs};

/// Clustermesh on Kubernetes.
#[derive(Debug, Parser)]
#[command(
    name = "clustermesh-kubernetes",
    version = clustermesh_process::release::description(),
    after_help = "\
Examples:
  clustermesh-kubernetes manifest --set cluster.name=east --set cluster.id=1 | kubectl apply -f -
  clustermesh-kubernetes controller --cluster east --namespace clustermesh

`controller`, `setup` and `renew` run in the pods of the chart. They ask the API server as the pod's service account, or as the
current context of a kubeconfig."
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// `controller` and `renew`: serve the pod's metrics at this address too
    #[arg(long, global = true, value_name = "ADDRESS", env = "METRICS_IP")]
    metrics_ip: Option<IpAddr>,
    /// `controller` and `renew node`: key prefixes of the labels that count for identities, separated by spaces; `!` leaves one out
    #[arg(long, global = true, value_name = "RULES", env = "IDENTITY_LABELS")]
    identity_labels: Option<String>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Keep the mesh's manifests equal to pods, namespaces and services
    Controller {
        #[command(flatten)]
        args: ControllerArgs,
        #[command(flatten)]
        upkeep: UpkeepArgs,
    },
    /// Make the files that a program of the chart needs
    #[command(subcommand)]
    Setup(Setup),
    /// Keep valid what `setup` has made, until SIGTERM: certificates, and the addresses of servers
    #[command(subcommand)]
    Renew(Setup),
    /// Connect the port-forwards of readers and responders to the servers
    Access(HopArgs),
    /// Store a single server's data for its next pod, if this one leaves a drained node
    HandOver(ServerArgs),
    /// Remove the CNI configuration from this pod's node
    RemoveCni(RemoveArgs),
    /// Remove the CNI configuration, eBPF programs and devices from this pod's node
    CleanNode(setup::CleanArgs),
    /// Wait for SIGTERM
    #[command(hide = true)]
    Pause,
    /// Check the values of an upgrade, before any pod is replaced
    CheckValues(setup::CheckArgs),
    /// Ask a program at its `--ready-socket` whether it is ready
    CheckReady {
        /// The socket
        socket: PathBuf,
        /// Succeed if the program answers at all
        #[arg(long)]
        live: bool,
    },
    /// Print the manifests of the chart, for kubectl
    Manifest(ManifestArgs),
    /// The program in the pods of `clustermesh connectivity test`
    #[command(subcommand, hide = true)]
    Probe(probe::Command),
}

#[derive(Debug, Subcommand)]
enum Setup {
    /// The server: CA, certificate, settings, peers
    Server(ServerArgs),
    /// The agent: certificate, settings, CNI plugin
    Node(NodeArgs),
    /// The page of `clustermesh ui`: certificate
    Ui(UiArgs),
}

#[derive(Debug, Args)]
struct ManifestArgs {
    /// Value of the chart
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// File of values, YAML
    #[arg(long, value_name = "FILE")]
    values: Option<PathBuf>,
    /// Namespace
    #[arg(short, long, value_name = "NAME", default_value = "clustermesh")]
    namespace: String,
    /// Print only the kinds that the chart brings, for `kubectl create`. It leaves them alone where they exist
    #[arg(long, conflicts_with_all = ["set", "values"])]
    crds: bool,
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    clustermesh_kubernetes_core::labels::configure(arguments.identity_labels.unwrap_or_default());
    match start(arguments.command, arguments.metrics_ip) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clustermesh-kubernetes: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn start(command: Command, metrics_ip: Option<IpAddr>) -> Result<()> {
    match &command {
        Command::Manifest(args) => return print(args),
        Command::RemoveCni(args) => return setup::remove_cni(args),
        Command::CleanNode(args) => return setup::clean_node(args).await,
        Command::Pause => return Ok(shutdown_signal().await?),
        Command::CheckReady { socket, live } => {
            let pending = clustermesh_process::readiness::pending(socket).await?;
            anyhow::ensure!(*live || pending.is_empty(), "waiting for: {pending}");
            return Ok(());
        }
        Command::CheckValues(args) => return setup::check(args),
        Command::Probe(command) => return probe::run(command).await,
        _ => {}
    }
    logging::init(LogFormat::Text)?;
    let client = Client::try_default()
        .await
        .context("neither in a pod nor with a kubeconfig")?;
    match command {
        Command::Access(args) => tokio::select! {
            served = serve_hop(client, args) => served,
            signal = shutdown_signal() => Ok(signal?),
        },
        Command::HandOver(args) => setup::hand_over(&client, &args).await,
        Command::Controller { args, upkeep } => {
            let _inspection =
                inspect::serve(&args.out, "controller", inspect::flags::<Arguments>());
            let (_trigger, drain) = clustermesh_process::drain();
            upkeep::start(&client, &upkeep, &args.fabric, &drain);
            drain.spawn(
                "metrics",
                upkeep::expose_metrics(metrics_ip, args.admin.port()),
            );
            controller::run(client, args, &drain).await
        }
        Command::Setup(Setup::Server(args)) => setup::server(&client, &args).await,
        Command::Setup(Setup::Node(args)) => setup::node(&client, &args).await,
        Command::Setup(Setup::Ui(args)) => setup::ui(&client, &args).await,
        Command::Renew(whose) => {
            let renewals = async {
                match &whose {
                    Setup::Server(args) => setup::renew_server(&client, args).await,
                    Setup::Node(args) => setup::renew_node(&client, args).await,
                    Setup::Ui(args) => setup::renew_ui(&client, args).await,
                }
            };
            let port = match whose {
                Setup::Server(_) => SERVER_METRICS_PORT,
                _ => NODE_METRICS_PORT,
            };
            tokio::select! {
                () = renewals => Ok(()),
                () = upkeep::expose_metrics(metrics_ip, port) => Ok(()),
                signal = shutdown_signal() => Ok(signal?),
            }
        }
        Command::CheckReady { .. }
        | Command::CheckValues(_)
        | Command::Manifest(_)
        | Command::RemoveCni(_)
        | Command::CleanNode(_)
        | Command::Pause
        | Command::Probe(_) => Ok(()),
    }
}

fn print(args: &ManifestArgs) -> Result<()> {
    use std::io::Write as _;
    if args.crds {
        std::io::stdout().write_all(crds::all()?.as_bytes())?;
        return Ok(());
    }
    let given = match &args.values {
        Some(path) => std::fs::read_to_string(path).with_context(|| path.display().to_string())?,
        None => String::new(),
    };
    let text = chart::render(&args.namespace, &given, &args.set)?;
    setup::check_manifest(&text)?;
    std::io::stdout().write_all(text.as_bytes())?;
    Ok(())
}
