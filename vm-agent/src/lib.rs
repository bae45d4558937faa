//! `clustermesh-vm`: makes a machine outside Kubernetes a member of a cluster, and keeps it one.
//!
//! The agent itself is the node's library, with the machine as its one endpoint.

mod boot;
mod clock;
mod connector;
mod doctor;
mod inspect;
mod join;
mod leave;
mod place;
mod proxy;
mod resolver;
mod routes;
mod service;
mod settings;
mod status;
mod upgrade;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use clustermesh_client::enrolment;
use clustermesh_encryption::program as device;
use clustermesh_node::agent;
use clustermesh_node::base::config::Config;
use clustermesh_node::control::{command, servers};
use clustermesh_node::egress::CONTROL_MARK;
use clustermesh_process::{dial, drain, logging, notify};
use nix::sys::stat::{Mode, umask};

use settings::CONFIG_FILE;

const EXAMPLES: &str = "\
Examples:
  clustermesh vm token create --labels app=db     (as operator: prints the join command to paste here)
  clustermesh-vm join https://s1.example.net:2381 --request --authority SHA256
  clustermesh-vm status
  clustermesh-vm doctor

Exit codes: 0 success, 1 failed, 2 wrong usage, 64 bad configuration.";

/// The agent of a machine outside Kubernetes: the machine itself is a workload of the mesh.
#[derive(Debug, Parser)]
#[command(name = "clustermesh-vm", version = clustermesh_process::release::description(), after_help = EXAMPLES)]
struct Arguments {
    /// Configuration file; `join` writes it
    #[arg(long, global = true, value_name = "FILE", default_value = CONFIG_FILE)]
    config: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make this machine a member, and start its agent
    Join(Box<join::JoinArgs>),
    /// Exit with 0 if this machine is a healthy member; the script of a group's line asks
    #[command(hide = true)]
    IsMember,
    /// Print the hash of this machine's key, for `clustermesh vm approve NAME --machine-key` before it joins
    Key,
    /// Restore the kill switch and the host policies until the agent runs; a unit does at each boot
    #[command(hide = true)]
    Guard,
    /// Run the agent in the foreground; the service does
    Run,
    /// Carry the exported and imported Services of a cluster whose nodes have no agent; the chart's pods do
    Connector(Box<connector::ConnectorArgs>),
    /// Check a file for `connector --settings`; the chart does before an upgrade
    #[command(hide = true)]
    CheckConnector {
        /// The file
        settings: PathBuf,
    },
    /// Carry relayed traffic to other clusters; the agent starts it
    #[command(hide = true)]
    Forwarder(agent::program::ForwarderArguments),
    /// Roll an upgrade back unless the new agent comes up; the previous agent starts it
    #[command(hide = true)]
    WatchUpgrade,
    /// Leave the cluster: remove this machine's records, its agent, and all that it made here
    Leave,
    /// Show what the running agent knows
    Status {
        /// How to print it
        #[arg(short, long, value_enum, default_value_t)]
        output: command::Output,
    },
    /// Make new connections leave by other egress gateways than this machine; established ones continue
    #[command(after_help = "\
Example, before this machine is switched off:
  clustermesh-vm egress-drain --wait-seconds 600")]
    EgressDrain(command::DrainArgs),
    /// Change the log filter of the running daemons for a while
    LogLevel(inspect::LogLevelArgs),
    /// Print the settings in force of each running daemon as JSON, without secrets
    Config,
    /// Find out why this machine cannot reach its cluster, and what helps
    Doctor {
        /// How to print it
        #[arg(short, long, value_enum, default_value_t)]
        output: command::Output,
    },
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    // The configuration can name a command that runs as root, so nobody else may write to it or to its directories.
    umask(umask(Mode::all()) | Mode::S_IWGRP | Mode::S_IWOTH);
    if device::is_called() {
        return device::main();
    }
    let arguments = Arguments::parse();
    if matches!(arguments.command, Command::Run)
        && let Err(error) = upgrade::become_chosen()
    {
        return failed(&error);
    }
    if let Command::Join(join) = &arguments.command
        && let Err(error) = join::hide_token(join)
    {
        return failed(&error);
    }
    notify::store::claim();
    if matches!(arguments.command, Command::Guard) {
        // The file may have keys that only an upgraded agent knows.
        let config = agent::load_config(&arguments.config);
        let state_dir = config.map_or_else(|_| settings::STATE_DIR.into(), |read| read.state_dir);
        return agent::boot::guard(&state_dir, true)
            .map_or_else(|error| failed(&error), |()| ExitCode::SUCCESS);
    }
    if let Command::Forwarder(arguments) = arguments.command {
        let ended = agent::program::forward(arguments);
        return ended.map_or_else(|error| failed(&error), |()| ExitCode::SUCCESS);
    }
    if let Command::CheckConnector { settings } = &arguments.command {
        let checked = connector::check(settings);
        return checked.map_or_else(|error| failed(&error), |()| ExitCode::SUCCESS);
    }
    clustermesh_process::memory::keep_little();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return failed(&error.into()),
    };
    // Also `leave` and `doctor` must reach the server while all egress gateways are dead.
    dial::mark_connections(CONTROL_MARK);
    if let Command::Join(join) = &arguments.command {
        return match runtime.block_on(join::run(join, &arguments.config)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => failed(&error),
        };
    }
    if let Command::Connector(args) = &arguments.command {
        return match runtime.block_on(connector::run(args, &arguments.config)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => failed(&error),
        };
    }
    if matches!(arguments.command, Command::Key) {
        return match join::show_key() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => failed(&error),
        };
    }
    if let Command::Doctor { output } = &arguments.command {
        return match runtime.block_on(doctor::run(&arguments.config, *output)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => failed(&error),
        };
    }
    let config = match agent::load_config(&arguments.config) {
        Ok(config) => config,
        Err(_) if matches!(arguments.command, Command::Leave) && !arguments.config.exists() => {
            return match leave::without_configuration(&arguments.config) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => failed(&error),
            };
        }
        Err(error) => {
            _ = failed(&error.context("this machine has not joined a cluster"));
            return ExitCode::from(clustermesh_process::EXIT_BAD_CONFIGURATION);
        }
    };
    dial::use_proxy(config.server.proxy());
    let ended = match arguments.command {
        Command::IsMember if runtime.block_on(join::is_healthy(&config)) => Ok(()),
        Command::IsMember => Err(anyhow::anyhow!("this machine is no healthy member")),
        Command::WatchUpgrade => runtime.block_on(upgrade::watch(&config)),
        Command::Status { output } => runtime.block_on(status::run(&config, output)),
        Command::LogLevel(args) => runtime.block_on(inspect::run(&config, Some(args))),
        Command::Config => runtime.block_on(inspect::run(&config, None)),
        Command::Leave => runtime.block_on(leave::run(&config, &arguments.config)),
        Command::EgressDrain(args) => runtime.block_on(command::egress_drain(&config, args)),
        _ => runtime.block_on(async {
            logging::init(config.log_format.parse()?)?;
            serve(config).await
        }),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failed(&error),
    }
}

fn failed(error: &anyhow::Error) -> ExitCode {
    eprintln!("clustermesh-vm: {error:#}");
    ExitCode::FAILURE
}

/// The agent, and beside it the renewal of its certificate, which has a connection of its own.
async fn serve(config: Config) -> anyhow::Result<()> {
    let (trigger, tasks) = drain();
    if let Some(files) = config.tls_files() {
        let (member, of_resolver) = (config.clone(), config.clone());
        tasks.spawn("certificate", async move {
            enrolment::keep_renewed(&member.node, &files, || servers::find(&member)).await
        });
        tasks.spawn("resolved", async move {
            resolver::upkeep::run(&of_resolver).await
        });
    }
    tokio::select! {
        ended = agent::run(config) => ended,
        failure = trigger.failed() => Err(failure.into()),
    }
}
