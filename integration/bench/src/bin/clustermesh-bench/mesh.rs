//! `make bench-mesh`: one server in a mesh of many clusters, against the goals, printed and written as JSON.

use std::path::PathBuf;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use clustermesh_bench::measure;
use clustermesh_bench::mesh::{Size, idle, roster, run_all};
use clustermesh_integration::judges::programs::cache_folder;
use clustermesh_integration::lab::binaries_folder;

#[derive(Parser)]
#[command(
    about = "One server in a mesh of many clusters; a missed goal is printed and is no failure"
)]
pub struct Arguments {
    /// Size of the mesh
    #[arg(long, value_enum, default_value_t = Named::Small)]
    size: Named,
    /// Duration of the changes, if not that of the size
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    seconds: Option<u32>,
    /// Number of other clusters, if not that of the size
    #[arg(long)]
    clusters: Option<u32>,
    /// Number of agents, if not that of the size
    #[arg(long)]
    agents: Option<u32>,
    /// Endpoints that change in a second, if not that of the size
    #[arg(long)]
    changes: Option<u32>,
    /// Measure ten idle clusters instead, against the optimised programs of the last release in this directory
    #[arg(long, value_name = "DIRECTORY")]
    idle_against: Option<PathBuf>,
    /// Measure instead how a cluster joins and leaves a mesh of so many real servers
    #[arg(long, value_name = "CLUSTERS", conflicts_with = "idle_against", value_parser = clap::value_parser!(u8).range(3..=31))]
    roster: Option<u8>,
    /// Folder for the results
    #[arg(long, default_value = "bench-results")]
    results: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Named {
    /// 20 clusters with 2,000 endpoints, 10 agents: about half a minute
    Small,
    /// 249 clusters with 25,000 nodes and 249,000 endpoints, 100 agents: about a quarter of an hour
    Full,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: Arguments) -> Result<()> {
    let progress = |what: &str| eprintln!("bench: {what}");
    if let Some(released) = &arguments.idle_against {
        let figures = idle::run_all(released, &progress);
        return measure(&arguments.results, "mesh-idle", figures).await;
    }
    if let Some(members) = arguments.roster {
        let figures = roster::run_all(members.into(), &progress);
        return measure(
            &arguments.results,
            &format!("mesh-roster-{members}"),
            figures,
        )
        .await;
    }
    let (name, mut size) = match arguments.size {
        Named::Small => ("mesh-small", Size::SMALL),
        Named::Full => ("mesh-full", Size::FULL),
    };
    for (part, wanted) in [
        (&mut size.seconds, arguments.seconds),
        (&mut size.clusters, arguments.clusters),
        (&mut size.agents, arguments.agents),
        (&mut size.changes_per_second, arguments.changes),
    ] {
        *part = wanted.unwrap_or(*part);
    }
    let folder = cache_folder()?.join(format!("bench-{}", std::process::id()));
    let programs = binaries_folder()?;
    let figures = run_all(&size, &programs, &folder, &progress);
    let measured = measure(&arguments.results, name, figures).await;
    let _ = std::fs::remove_dir_all(&folder);
    measured
}
