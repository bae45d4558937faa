//! `make bench-encryption`: our WireGuard device against others, as ratios, printed and written as JSON.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use clustermesh_bench::{encryption, measure, paired};
use clustermesh_integration::lab::requirements;

#[derive(Parser)]
#[command(
    about = "Our WireGuard device against others; a missed target is printed and is no failure"
)]
pub struct Arguments {
    /// Rounds of every row; rows whose turns take seconds get a twelfth of them
    #[arg(long, default_value_t = paired::ROUNDS, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Only these rows (default: all)
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Folder for the results; rows that are not measured now keep their earlier results
    #[arg(long, default_value = "bench-results")]
    results: PathBuf,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: Arguments) -> Result<ExitCode> {
    let mut missing = requirements::missing();
    missing.extend(requirements::program("iperf3", "iperf3"));
    missing.extend(requirements::program("wg", "wireguard-tools"));
    if let Some(code) = requirements::refusal("Nothing can be measured", &missing) {
        return Ok(code);
    }
    let progress = |what: &str| eprintln!("bench: {what}");
    let figures = encryption::run_all(arguments.rounds.into(), &arguments.only, &progress);
    measure(&arguments.results, "encryption", figures).await?;
    Ok(ExitCode::SUCCESS)
}
