//! The command line of `clustermesh-node`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use clustermesh_client::Client;
use clustermesh_encryption::program as device;
use clustermesh_process::{LogFormat, inspect, logging};

use crate::base::config::{Config, DEFAULT_CONFIG};
use crate::control::{command, uninstall};
use crate::{agent, dns};

pub use crate::encryption::paths::forward;
pub use clustermesh_relay::forwarder::Arguments as ForwarderArguments;

/// The Clustermesh node agent: keeps the kernel's state equal to the mesh's records.
#[derive(Parser)]
#[command(name = "clustermesh-node", version = clustermesh_process::release::description(), after_help = agent::config_help())]
struct Arguments {
    /// Configuration file.
    #[arg(long, global = true, default_value = DEFAULT_CONFIG, env = "CLUSTERMESH_NODE_CONFIG")]
    config: PathBuf,
    /// Check the configuration and its certificates, print what was found, and exit.
    #[arg(long)]
    check_config: bool,
    /// With --check-config: do not read the files that the configuration names.
    #[arg(long, requires = "check_config")]
    without_files: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    OfAgent(OfAgent),
    /// Choose paths to the nodes of peers with `relay`, and carry relayed traffic. The agent configures it, and starts it by default.
    Forwarder(ForwarderArguments),
    /// Answer the pods' DNS queries while the agent is down, within their policies. It reads no configuration: the agent supplies it.
    Resolver {
        /// The agent's `state_dir`.
        #[arg(long, value_name = "DIR", default_value = "/var/lib/clustermesh/node")]
        state_dir: PathBuf,
        /// Answer `clustermesh-kubernetes check-ready` on this Unix socket.
        #[arg(long, value_name = "PATH")]
        ready_socket: Option<PathBuf>,
    },
}

/// Commands that need the agent's configuration.
#[derive(Clone, Copy, Subcommand)]
enum OfAgent {
    /// Run the agent (the default).
    Run,
    /// Print the running agent's status.
    Status {
        /// How to print it.
        #[arg(short, long, value_enum, default_value_t)]
        output: command::Output,
    },
    /// Print what the eBPF programs see, one JSON object per packet and line.
    Flows,
    /// Make new connections leave by other egress gateways than this node; established ones continue.
    #[command(after_help = "\
Example, before this machine is switched off:
  clustermesh-node egress-drain --wait-seconds 600")]
    EgressDrain(command::DrainArgs),
    /// Restore the kill switch and the host policies of the last run. clustermesh-node-guard.service does so at each boot.
    Guard,
    /// Detach the eBPF programs and remove their maps; pods lose the network.
    Uninstall,
    /// Uninstall, and remove pods' interfaces and all state of this node.
    Cleanup,
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    if device::is_called() {
        return device::main();
    }
    let arguments = Arguments::parse();
    let command = match arguments.command {
        Some(Command::Resolver {
            state_dir,
            ready_socket,
        }) => return exit_code(stand_by(&state_dir, ready_socket)),
        Some(Command::Forwarder(arguments)) => return exit_code(forward(arguments)),
        Some(Command::OfAgent(command)) => command,
        None => OfAgent::Run,
    };
    let config = match agent::load_config(&arguments.config) {
        Ok(config) => config,
        Err(error) => {
            eprintln!("clustermesh-node: {error:#}");
            return ExitCode::from(clustermesh_process::EXIT_BAD_CONFIGURATION);
        }
    };
    if arguments.check_config {
        let path = arguments.config.display();
        if let Err(error) = check(&config, arguments.without_files) {
            eprintln!("clustermesh-node: {path}: {error:#}");
            return ExitCode::from(clustermesh_process::EXIT_BAD_CONFIGURATION);
        }
        println!("{path}: the configuration is good");
        return ExitCode::SUCCESS;
    }
    exit_code(start(config, command))
}

#[tokio::main(flavor = "current_thread")]
async fn stand_by(state_dir: &Path, ready_socket: Option<PathBuf>) -> anyhow::Result<()> {
    logging::init(LogFormat::Text)?;
    let _inspection = inspect::serve(state_dir, "resolver", inspect::flags::<Arguments>());
    dns::standby::run(state_dir, ready_socket).await
}

fn exit_code(outcome: anyhow::Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clustermesh-node: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Reads the files that the configuration names, as the agent does before it connects.
fn check(config: &Config, without_files: bool) -> anyhow::Result<()> {
    let _: LogFormat = config.log_format.parse()?;
    if without_files {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async { Client::new(&config.client()).map(drop) })?;
    Ok(())
}

fn start(config: Config, command: OfAgent) -> anyhow::Result<()> {
    clustermesh_process::memory::keep_little();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        match command {
            OfAgent::Run => {
                logging::init(config.log_format.parse()?)?;
                agent::run(config).await
            }
            OfAgent::Status { output } => command::status(&config, output).await,
            OfAgent::Flows => command::flows(&config).await,
            OfAgent::EgressDrain(args) => command::egress_drain(&config, args).await,
            OfAgent::Guard => agent::boot::guard(&config.state_dir, false),
            OfAgent::Uninstall => uninstall::uninstall(&config, agent::FEATURES).await,
            OfAgent::Cleanup => uninstall::cleanup(&config, agent::FEATURES).await,
        }
    })
}
