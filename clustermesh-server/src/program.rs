//! `clustermesh-server`: the control plane of one cluster.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use clustermesh_process::{
    EXIT_BAD_CONFIGURATION, LogFormat, logging, notify_ready, notify_starting, notify_stopping,
    said_once, shutdown_signal,
};
use tracing::{error, warn};

use crate::check_data::{self, Form};
use crate::config::Config;
use crate::generation;
use crate::history::survey;
use crate::server::Server;

/// How often the service manager hears that the start goes on.
const STARTING_INTERVAL: Duration = Duration::from_secs(30);
/// Exit code of a server that could not go on.
const EXIT_FAILED: i32 = 1;

const EXAMPLES: &str = "\
Examples:
  clustermesh-server --config /etc/clustermesh/server.toml
  clustermesh-server --config server.toml --check-config
  clustermesh-server check-data --config /etc/clustermesh/server.toml

A small configuration:
  data_dir = \"/var/lib/clustermesh/server\"
  listen_client = \"0.0.0.0:2379\"

  [cluster]
  name = \"c1\"
  id = 1
  pod_cidr_v4 = \"10.1.0.0/16\"
  service_cidr_v4 = \"10.101.0.0/16\"

  [tls]
  ca = \"ca.crt\"
  cert = \"c1-server.crt\"
  key = \"c1-server.key\"

  [[peers]]
  name = \"c2\"
  endpoints = [\"https://c2.example.net:2379\"]
  cert = \"remote.crt\"
  key = \"remote.key\"

One of three replicas (the same list everywhere; the server's certificate, O = clustermesh:server,
is also shown to the other replicas, so its SANs name the host in the list):
  [replica]
  name = \"r1\"
  initial_cluster = [\"r1=https://s1:2380\", \"r2=https://s2:2380\", \"r3=https://s3:2380\"]

A replica that joins a running group, as learner first:
  [replica]
  name = \"r4\"
  peer_url = \"https://s4:2380\"
  join = [\"https://s1:2380\", \"https://s2:2380\"]

Environment:
  CLUSTERMESH_LOG   log filter, for example \"info\" or \"clustermesh_server=debug\"

docs/reference/server.md lists all keys.

Exit codes: 0 success, 1 failed or check-data found errors, 2 wrong usage, 64 bad configuration.";

/// Control plane of one cluster: replicated store with etcd's API, node sessions, peering.
#[derive(Debug, Parser)]
#[command(
    name = "clustermesh-server",
    version = clustermesh_process::release::description(),
    about,
    after_help = EXAMPLES,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: Option<RunArguments>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check the data directory of a server that is not running: log, vote, snapshots, identity. Nothing in it is
    /// changed; the log is copied to TMPDIR, and the state is read into memory once.
    CheckData(CheckDataArguments),
    #[command(name = survey::COMMAND, hide = true)]
    Survey { segment: PathBuf },
}

#[derive(Debug, Args)]
struct CheckDataArguments {
    /// Configuration file of the server: the directory must also be of its cluster.
    #[arg(long, value_name = "FILE", required_unless_present = "data_dir")]
    config: Option<PathBuf>,
    /// The data directory.
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    data_dir: Option<PathBuf>,
    /// Form of the report.
    #[arg(short, long, value_enum, default_value_t = Form::Text)]
    output: Form,
}

#[derive(Debug, Args)]
struct RunArguments {
    /// Configuration file (TOML).
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Check the configuration and the certificates, print what was found, and exit.
    #[arg(long)]
    check_config: bool,
    /// With --check-config: do not read the files that the configuration names.
    #[arg(long, requires = "check_config")]
    without_files: bool,
    /// Begin a new group from this replica's data: only when the majority of the old one is lost for good.
    /// Group and replica get new ids, the revision grows by 1000000000, what lies below is compacted.
    /// Start the others with empty directories and `join` afterwards, never with their old data.
    #[arg(long, conflicts_with = "check_config")]
    force_new_cluster: bool,
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    match Arguments::parse() {
        Arguments {
            command: Some(Command::CheckData(arguments)),
            ..
        } => check(&arguments),
        Arguments {
            command: Some(Command::Survey { segment }),
            ..
        } => {
            survey::run(segment);
            ExitCode::SUCCESS
        }
        Arguments {
            run: Some(arguments),
            ..
        } => serve(&arguments),
        // clap asks for one of them.
        _ => ExitCode::from(EXIT_BAD_CONFIGURATION),
    }
}

fn check(arguments: &CheckDataArguments) -> ExitCode {
    let failed = |code: u8, reason: &dyn std::fmt::Display| {
        eprintln!("clustermesh-server: {reason:#}");
        ExitCode::from(code)
    };
    let mut cluster_name = None;
    let data_dir = match (&arguments.config, &arguments.data_dir) {
        (Some(path), _) => match Config::load(path) {
            Ok(config) => {
                cluster_name = Some(
                    config
                        .cluster
                        .map_or_else(String::new, |cluster| cluster.name),
                );
                config.data_dir
            }
            Err(error) => return failed(EXIT_BAD_CONFIGURATION, &error),
        },
        (None, Some(data_dir)) => data_dir.clone(),
        (None, None) => return failed(EXIT_BAD_CONFIGURATION, &"give --config or --data-dir"),
    };
    let report = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| runtime.block_on(check_data::run(&data_dir, cluster_name.as_deref())));
    let report = match report {
        Ok(report) => report,
        Err(error) => return failed(1, &said_once(error.as_ref())),
    };
    match arguments.output {
        Form::Text => print!("{}", check_data::to_text(&data_dir, &report)),
        Form::Json => println!("{:#}", check_data::to_json(&data_dir, &report)),
    }
    if report.is_good() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn serve(arguments: &RunArguments) -> ExitCode {
    survey::use_child_processes();
    let config = match load(arguments) {
        Ok(config) => config,
        Err(reason) => {
            eprintln!("clustermesh-server: {reason}");
            return ExitCode::from(EXIT_BAD_CONFIGURATION);
        }
    };
    let declined = config
        .cluster
        .iter()
        .flat_map(|own| own.declined_defaults());
    if arguments.check_config {
        if !arguments.without_files
            && let Err(reason) = crate::certificates::check_valid_now(&config)
        {
            eprintln!(
                "clustermesh-server: {}: {reason}",
                arguments.config.display()
            );
            return ExitCode::from(EXIT_BAD_CONFIGURATION);
        }
        let warnings = config.unknown_meeting_points().chain(config.taken_ranges());
        for warning in warnings.chain(declined) {
            eprintln!("{}: warning: {warning}", arguments.config.display());
        }
        println!("{}: the configuration is good", arguments.config.display());
        return ExitCode::SUCCESS;
    }
    for warning in declined {
        warn!("{warning}");
    }
    #[cfg(target_env = "gnu")]
    crate::mallopt::limit_arenas();
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(reason) => {
            eprintln!("clustermesh-server: no runtime: {reason}");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(run(&config, arguments.force_new_cluster)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            error!("{}", said_once(reason.as_ref()));
            ExitCode::FAILURE
        }
    }
}

fn load(arguments: &RunArguments) -> Result<Config, String> {
    let config = Config::load(&arguments.config).map_err(|error| error.to_string())?;
    let format: LogFormat = config
        .log
        .format
        .parse()
        .map_err(|error| format!("{error}"))?;
    logging::init(format).map_err(|error| error.to_string())?;
    if arguments.without_files {
        return Ok(config);
    }
    if !arguments.check_config {
        // The server's certificate may have expired while it was off. This renews it.
        drop(crate::trust::Files::open(&config));
        // Each agent has a connection, and some container runtimes allow only 1,024 open files.
        if let Err(error) = clustermesh_process::raise_file_limit() {
            tracing::warn!(%error, "cannot raise the limit of open files; a large cluster may run out of connections");
        }
    }
    crate::certificates::check(&config)
        .map_err(|reason| format!("{}: {reason}", arguments.config.display()))?;
    Ok(config)
}

/// Tells the service manager that the start goes on. A replica that joins takes over all of the group's data first, and
/// gives up by itself when nothing comes.
async fn ask_for_time() -> ! {
    loop {
        tokio::time::sleep(STARTING_INTERVAL).await;
        if let Err(error) = notify_starting(STARTING_INTERVAL * 4) {
            warn!(%error, "cannot ask the service manager (systemd) for more time; it may end the server before it is ready");
        }
    }
}

/// Does not unwind: a log whose disk has failed cannot be closed, and sled panics when it tries.
fn exit_with(failure: &anyhow::Error) -> ! {
    error!("{failure}");
    std::process::exit(EXIT_FAILED)
}

async fn run(config: &Config, force_new_cluster: bool) -> anyhow::Result<()> {
    if force_new_cluster {
        crate::server::force_new_cluster(config).await?;
    }
    let own = generation::enter(config).await?;
    // Before the start, so that a signal during it is not lost.
    let mut signal = tokio::spawn(shutdown_signal());
    let mut server = tokio::select! {
        server = Server::start(config) => server?,
        reason = generation::ended(config, own.as_ref()) => exit_with(&reason),
        never = ask_for_time() => never,
        _ = &mut signal => return Ok(()),
    };
    if let Err(error) = notify_ready() {
        warn!(%error, "cannot notify the service manager (systemd) that the server is ready");
    }
    let failed = tokio::select! {
        signal = &mut signal => {
            signal??;
            None
        }
        failure = server.failed() => Some(failure),
        // Without a drain, during which the old group would take further writes.
        reason = generation::ended(config, own.as_ref()) => exit_with(&reason),
    };
    if let Err(error) = notify_stopping() {
        warn!(%error, "cannot notify the service manager (systemd) that the server is stopping");
    }
    server.drain().await;
    if let Some(failure) = failed {
        exit_with(&failure);
    }
    server.shutdown().await;
    Ok(())
}
