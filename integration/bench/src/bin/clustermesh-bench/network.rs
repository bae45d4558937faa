//! `make bench`: figures against references, as ratios, printed and written as JSON.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use clustermesh_bench::{Suite, Wanted, paired, update, write};
use clustermesh_integration::compare::print_table;
use clustermesh_integration::lab::{requirements, teardown};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Parser)]
#[command(about = "Figures against other products; a missed target is printed and is no failure")]
pub struct Arguments {
    /// Rounds of every row; rows whose turns take seconds get a twelfth of them
    #[arg(long, default_value_t = paired::ROUNDS, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Only these rows or suites (default: all)
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Folder for the results
    #[arg(long, default_value = "bench-results")]
    results: PathBuf,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: Arguments) -> Result<ExitCode> {
    let wanted = Wanted::of(&arguments.only)?;
    let suites: Vec<Suite> = Suite::ALL
        .into_iter()
        .filter(|suite| wanted.has_any_of(*suite))
        .collect();
    let mut missing = requirements::missing();
    for (program, package) in suites.iter().flat_map(|suite| suite.tools()) {
        missing.extend(requirements::program(program, package));
    }
    if let Some(code) = requirements::refusal("Nothing can be measured", &missing) {
        return Ok(code);
    }
    for prefix in teardown::abandoned() {
        for failure in teardown::remove_lab(&prefix).await {
            eprintln!("clean-up: {failure}");
        }
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let code = tokio::select! {
        code = run_suites(&arguments, &wanted, &suites) => code,
        _ = interrupt.recv() => Ok(ExitCode::from(130)),
        _ = terminate.recv() => Ok(ExitCode::from(143)),
    };
    // An interrupted run may have left something behind.
    for failure in teardown::remove_own().await {
        eprintln!("clean-up: {failure}");
    }
    code
}

async fn run_suites(arguments: &Arguments, wanted: &Wanted, suites: &[Suite]) -> Result<ExitCode> {
    let progress = |what: &str| eprintln!("bench: {what}");
    let mut all = Vec::new();
    let mut failed = Vec::new();
    for suite in suites {
        match suite.run(arguments.rounds.into(), wanted, &progress).await {
            Ok(figures) => {
                if arguments.only.is_empty() {
                    write(&arguments.results, suite.name(), &figures)?;
                } else {
                    update(&arguments.results, suite.name(), &figures)?;
                }
                all.extend(figures);
            }
            // The other suites are still measured.
            Err(error) => failed.push((suite.name(), error)),
        }
    }
    print_table(&all);
    for (suite, error) in &failed {
        eprintln!("{suite} was not measured: {error:#}");
    }
    Ok(if failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
