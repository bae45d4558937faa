//! `make bench-scale`: one real agent in meshes of three sizes, against the goals, printed and written as JSON.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use clustermesh_bench::{measure, scale};
use clustermesh_integration::lab::requirements;

#[derive(Parser)]
#[command(
    about = "One real agent among synthetic nodes; a missed goal is printed and is no failure"
)]
struct Arguments {
    /// Nodes of each mesh; ratios compare with the first
    #[arg(long, value_delimiter = ',', default_value = "330,3300,33000", value_parser = clap::value_parser!(u32).range(165..=33_000))]
    nodes: Vec<u32>,
    /// Leave WireGuard off
    #[arg(long)]
    clear: bool,
    /// Duration of each measurement of processor time
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=300))]
    seconds: u32,
    /// Folder for the results
    #[arg(long, default_value = "bench-results")]
    results: PathBuf,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    if let Some(code) = requirements::refusal("Nothing can be measured", &requirements::missing()) {
        return Ok(code);
    }
    let figures = scale::run_all(&arguments.nodes, !arguments.clear, arguments.seconds);
    measure(
        &arguments.results,
        if arguments.clear {
            "scale-clear"
        } else {
            "scale"
        },
        figures,
    )
    .await?;
    Ok(ExitCode::SUCCESS)
}
