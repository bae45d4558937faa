//! `make year`; see `clustermesh_integration::year`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::{Parser, ValueEnum as _, value_parser};
use clustermesh_integration::lab::{requirements, teardown};
use clustermesh_integration::year::{Kind, Schedule, YEAR_DAYS, Year};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Parser)]
#[command(
    about = "Three clusters and two VMs live through a year of events, and nobody repairs them"
)]
struct Arguments {
    /// Draws the events
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Length of the run
    #[arg(long, default_value_t = YEAR_DAYS, value_parser = value_parser!(u32).range(..=2_000))]
    days: u32,
    /// Draw only these kinds of events
    #[arg(long, value_delimiter = ',', value_name = "KINDS")]
    only: Vec<Kind>,
    /// These events instead of drawn ones, such as "server-down:b@2d+3d node-off:a2@3d+20m"
    #[arg(long, conflicts_with_all = ["seed", "only"])]
    events: Option<String>,
    /// Directory of the programs under test [default: that of this program]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// End after so many failed steps
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    failures: u16,
    /// Seconds that a check waits [default: the promised minute]
    #[arg(long)]
    patience: Option<u64>,
    /// Directory for the logs
    #[arg(long, default_value = "bench-results/year", value_name = "DIR")]
    results: PathBuf,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    let (seed, days) = (arguments.seed, arguments.days);
    let kinds = if arguments.only.is_empty() {
        Kind::value_variants()
    } else {
        &arguments.only
    };
    let (origin, schedule) = match &arguments.events {
        Some(events) => ("given events".to_owned(), Schedule::parse(events, days)?),
        None => (format!("seed {seed}"), Schedule::draw(seed, days, kinds)),
    };
    if let Some(code) = requirements::refusal("The year cannot run", &requirements::missing()) {
        return Ok(code);
    }
    let title = format!("{origin}: DAYS={days} EVENTS=\"{schedule}\"");
    println!("{title}");
    let mut year = Year::new(schedule, arguments.results)?;
    year.failures_max = arguments.failures.into();
    year.patience = arguments
        .patience
        .map_or(year.patience, Duration::from_secs);
    if let Some(programs) = arguments.programs {
        year.programs = std::path::absolute(programs)?;
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let ended = tokio::select! {
        ended = year.run() => ended,
        _ = interrupt.recv() => Err(anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow!("terminated")),
    };
    for failure in teardown::remove_own().await {
        eprintln!("clean-up: {failure}");
    }
    match ended {
        Ok(failed) if failed.is_empty() => {
            println!("passed, with {origin}");
            return Ok(ExitCode::SUCCESS);
        }
        Ok(failed) => println!("failed: {failed:?}"),
        Err(error) => println!("failed: {error:#}"),
    }
    println!("{title}\nThe logs are in {}", year.results.display());
    Ok(ExitCode::FAILURE)
}
