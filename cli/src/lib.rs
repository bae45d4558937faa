//! `clustermesh`, the operator's command: status, records, manifests, development certificates.

mod agent;
mod alarm;
mod args;
mod authorship;
mod bgp;
mod ca;
mod check;
mod cloud;
mod conditions;
mod connect;
mod connectivity;
mod convert;
mod dependents;
mod dev_ca;
mod diagnosis;
mod drill;
mod drill_notice;
mod egress;
mod encryption;
mod evacuate;
mod evacuated;
mod events;
mod explain;
#[cfg(test)]
mod fixtures;
mod flows;
mod get;
mod global;
mod history;
mod inspect;
mod install;
mod kind_names;
mod manifests;
mod member;
mod mesh;
mod objects;
mod output;
mod overview;
mod pair;
mod policy;
mod replicas;
mod resume;
mod runtime;
mod selector;
mod service;
mod shell;
mod skew;
mod snapshot;
mod spiffe;
mod status;
mod sysdump;
mod troubleshoot;
mod ui;
mod unenforced;
mod upgrade;
mod version;
mod vm;

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _};

use args::{Cli, Command};
use global::GlobalArgs;
use service::ServiceCommand;

/// The command ran and failed, or what `status --wait` waited for did not come.
const EXIT_FAILED: u8 = 1;
/// A drill has found clients that would suffer from the loss of the cluster, or `check` objects that are not served in full.
const EXIT_FINDINGS: u8 = 3;

/// Runs the program with the arguments of this process.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> ExitCode {
    let matches = args::groups::grouped(Cli::command()).get_matches();
    let Cli {
        mut global,
        command,
    } = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    global.choose_way(|id| matches.value_source(id));
    if global::wants_yaml(&matches) {
        output::use_yaml();
    }
    clustermesh_client::on_warning(|text| output::note(&format!("warning: {text}")));
    match run(&global, command).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::error(&connect::explain(&global, &error));
            ExitCode::from(
                match error.is::<drill::DrillFailed>() || error.is::<check::NotInFull>() {
                    true => EXIT_FINDINGS,
                    false => EXIT_FAILED,
                },
            )
        }
    }
}

async fn run(global: &GlobalArgs, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Status(args) => status::run(global, &args).await,
        Command::Get(args) => get::run(global, &args).await,
        Command::Service(args) => match args.command {
            ServiceCommand::Activate(args) => service::activate::run(global, &args).await,
            ServiceCommand::Status(args) => service::status(global, &args).await,
        },
        Command::Apply(args) => objects::apply(global, &args).await,
        Command::Delete(args) => objects::delete(global, &args).await,
        Command::Check(args) => check::run(global, &args).await,
        Command::Convert(args) => convert::run(global, &args),
        Command::Evacuate(args) => evacuate::run(global, &args).await,
        Command::Drill(args) => drill::run(global, &args).await,
        Command::Member(args) => member::run(global, &args).await,
        Command::Snapshot(args) => snapshot::run(global, &args).await,
        Command::Alarm(args) => alarm::run(global, &args).await,
        Command::Encryption(args) => encryption::run(global, &args).await,
        Command::Ca(args) => ca::run(global, args).await,
        Command::Spiffe(args) => spiffe::run(global, &args).await,
        Command::Flows(args) => flows::run(global, &args).await,
        Command::Events(args) => events::run(global, &args).await,
        Command::Runtime(args) => runtime::run(global, &args).await,
        Command::Troubleshoot(args) => troubleshoot::run(global, &args).await,
        Command::Connectivity(args) => connectivity::run(global, &args).await,
        Command::History(args) => history::run(global, &args).await,
        Command::LogLevel(args) => inspect::log_level(global, &args).await,
        Command::Config(args) => inspect::config(global, &args).await,
        Command::Sysdump(args) => sysdump::run(global, &args).await,
        Command::Ui(args) => ui::run(global, &args).await,
        Command::Explain(args) => explain::run(global, &args).await,
        Command::Policy(args) => policy::run(global, &args).await,
        Command::Bgp(args) => bgp::run(global, &args).await,
        Command::Egress(args) => egress::run(global, &args).await,
        Command::Vm(args) => vm::run(global, &args).await,
        Command::Install(args) => install::install(global, &args).await,
        Command::Upgrade(args) => upgrade::run(global, &args).await,
        Command::Uninstall(args) => install::uninstall(global, &args).await,
        Command::Mesh(args) => mesh::run(global, args).await,
        Command::Connect(args) => install::interruptible(pair::run(global, &args)).await,
        Command::Disconnect(args) => install::interruptible(pair::disconnect(global, &args)).await,
        Command::Version(args) => version::run(global, &args).await,
        Command::DevCa(args) => dev_ca::run(&args, global.output),
        Command::Completion { shell } => shell::completion(shell),
        Command::Man { directory } => shell::man_pages(&directory),
    }
}
