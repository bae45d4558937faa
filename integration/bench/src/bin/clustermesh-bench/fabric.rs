//! `make bench-fabric`: LoadBalancer addresses and BGP against others, printed and written as JSON.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use clustermesh_bench::{fabric, measure, paired};
use clustermesh_integration::lab::requirements;

#[derive(Parser)]
#[command(
    about = "LoadBalancer addresses and BGP against others; a missed goal is printed and is no failure"
)]
pub struct Arguments {
    /// Rounds of every row; rows whose turns take seconds get a twelfth of them
    #[arg(long, default_value_t = paired::ROUNDS, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Only these rows (default: all)
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Directory for the results; rows that are not measured now keep their earlier results
    #[arg(long, default_value = "bench-results")]
    results: PathBuf,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: Arguments) -> Result<ExitCode> {
    let missing = requirements::missing();
    if let Some(code) = requirements::refusal("Nothing can be measured", &missing) {
        return Ok(code);
    }
    let progress = |what: &str| eprintln!("bench: {what}");
    let rounds = arguments.rounds.into();
    let figures = fabric::run_all(rounds, &arguments.only, &progress);
    measure(&arguments.results, "fabric", figures).await?;
    Ok(ExitCode::SUCCESS)
}
