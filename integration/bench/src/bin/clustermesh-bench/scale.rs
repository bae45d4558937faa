//! `make bench-scale`: agent, servers and controller in large meshes, against the goals, printed and written as JSON.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use clustermesh_bench::mesh::{controller, lag};
use clustermesh_bench::{measure, scale};
use clustermesh_integration::judges::programs::cache_folder;
use clustermesh_integration::lab::{binaries_folder, requirements};

#[derive(Clone, Copy, clap::ValueEnum)]
enum Part {
    Agent,
    Server,
    Controller,
}

#[derive(Parser)]
#[command(
    about = "Real programs among synthetic nodes; a missed goal is printed and is no failure"
)]
pub struct Arguments {
    /// Nodes of each mesh; ratios compare with the first
    #[arg(long, value_delimiter = ',', default_value = "330,3300,33000", value_parser = clap::value_parser!(u32).range(165..=33_000))]
    nodes: Vec<u32>,
    /// Programs to measure; the servers only in the last mesh
    #[arg(long, value_delimiter = ',', default_value = "agent,server,controller")]
    only: Vec<Part>,
    /// Leave WireGuard off
    #[arg(long)]
    clear: bool,
    /// Also turn on strict encryption, NAT64 and a host policy, with `map_scale = 8`
    #[arg(long, conflicts_with = "clear")]
    full: bool,
    /// Duration of each measurement of processor time
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=300))]
    seconds: u32,
    /// Folder for the results
    #[arg(long, default_value = "bench-results")]
    results: PathBuf,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: Arguments) -> Result<ExitCode> {
    if let Some(code) = requirements::refusal("Nothing can be measured", &requirements::missing()) {
        return Ok(code);
    }
    let (setup, name) = match (arguments.clear, arguments.full) {
        (true, _) => (scale::Setup::Clear, "scale-clear"),
        (_, true) => (scale::Setup::Full, "scale-full"),
        _ => (scale::Setup::Encrypted, "scale"),
    };
    let figures = async {
        let (sizes, seconds, programs) = (&arguments.nodes, arguments.seconds, binaries_folder()?);
        let own = Vec::from_iter(sizes.iter().map(|nodes| nodes / 33 * 4));
        std::fs::create_dir_all(cache_folder()?)?;
        let mut figures = Vec::new();
        for part in &arguments.only {
            let folder = tempfile::tempdir_in(cache_folder()?)?;
            figures.extend(match part {
                Part::Agent => scale::run_all(sizes, setup, seconds).await?,
                Part::Server => {
                    lag::run_all(sizes[sizes.len() - 1], seconds, &programs, folder.path()).await?
                }
                Part::Controller => {
                    controller::run_all(&own, 2 * seconds, &programs, folder.path()).await?
                }
            });
        }
        Ok(figures)
    };
    measure(&arguments.results, name, figures).await?;
    Ok(ExitCode::SUCCESS)
}
