//! `make bench-vm`: figures of machines outside Kubernetes against their goals, printed and written as JSON.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use clustermesh_bench::{measure, vm};
use clustermesh_integration::lab::requirements;

/// Files that the server and the clients of 1,000 machines need open, each.
const OPEN_FILES_MIN: u64 = 4_096;

#[derive(Parser)]
#[command(
    about = "Machines outside Kubernetes against their goals; a missed goal is printed and is no failure"
)]
pub struct Arguments {
    /// Rounds of the rows that can be repeated; each machine joins and leaves once a round
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Only these rows (default: all)
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Folder for the results; rows that are not measured now keep their earlier results
    #[arg(long, default_value = "bench-results")]
    results: PathBuf,
}

/// The soft limit of open files, which the programs of the lab inherit; `None` if there is none.
fn open_files_max() -> Option<u64> {
    let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
    let line = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?;
    line.split_whitespace().next()?.parse().ok()
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: Arguments) -> Result<ExitCode> {
    let mut missing = requirements::missing();
    missing.extend(requirements::program("curl", "curl"));
    missing.extend(requirements::program("nft", "nftables"));
    if open_files_max().is_some_and(|most| most < OPEN_FILES_MIN) {
        missing.push(format!(
            "a higher limit of open files: ulimit -n {OPEN_FILES_MIN}"
        ));
    }
    if let Some(code) = requirements::refusal("Nothing can be measured", &missing) {
        return Ok(code);
    }
    let progress = |what: &str| eprintln!("bench: {what}");
    let figures = vm::run_all(arguments.rounds.into(), &arguments.only, &progress);
    measure(&arguments.results, "vm", figures).await?;
    Ok(ExitCode::SUCCESS)
}
