//! `make bench-runtime`: runtime security on against off, printed and written as JSON.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use clustermesh_bench::{measure, runtime};
use clustermesh_integration::lab::requirements;

#[derive(Parser)]
#[command(about = "Runtime security on against off; a missed goal is printed and is no failure")]
pub struct Arguments {
    /// The clustermesh-runtime to measure
    #[arg(long)]
    runtime: PathBuf,
    /// Rounds of the rows that can be repeated
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Execs after which the memory is measured
    #[arg(long, default_value_t = 1_000_000)]
    execs: u32,
    /// Directory for the results
    #[arg(long, default_value = "bench-results")]
    results: PathBuf,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: Arguments) -> Result<ExitCode> {
    let mut missing = requirements::missing();
    missing.extend(requirements::program("cc", "gcc"));
    if let Some(code) = requirements::refusal("Nothing can be measured", &missing) {
        return Ok(code);
    }
    let figures = runtime::run_all(&arguments.runtime, arguments.rounds, arguments.execs);
    measure(&arguments.results, "runtime", figures).await?;
    Ok(ExitCode::SUCCESS)
}
