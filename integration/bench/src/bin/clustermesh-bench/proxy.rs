//! `make bench-proxy`: the node's proxy against others, printed and written as JSON.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use clustermesh_bench::{measure, paired, proxy};
use clustermesh_integration::lab::requirements;

#[derive(Parser)]
#[command(about = "The node's proxy against others; a missed goal is printed and is no failure")]
pub struct Arguments {
    #[command(flatten)]
    programs: proxy::Programs,
    /// Rounds of the rows that can be repeated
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
    let mut missing = requirements::missing();
    for (program, package) in [
        ("curl", "curl"),
        ("h2load", "nghttp2-client"),
        ("taskset", "util-linux"),
        ("wrk", "wrk"),
    ] {
        missing.extend(requirements::program(program, package));
    }
    if let Some(code) = requirements::refusal("Nothing can be measured", &missing) {
        return Ok(code);
    }
    let progress = |what: &str| eprintln!("bench: {what}");
    let rounds = arguments.rounds.into();
    let figures = proxy::run_all(&arguments.programs, rounds, &arguments.only, &progress);
    measure(&arguments.results, "proxy", figures).await?;
    Ok(ExitCode::SUCCESS)
}
