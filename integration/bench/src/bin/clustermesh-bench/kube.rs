//! `make bench-kube`: figures of Kubernetes on the product against their goals, printed and written as JSON.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use clustermesh_bench::kube::{Options, run_all};
use clustermesh_bench::measure;
use clustermesh_integration::lab::requirements;

#[derive(Parser)]
#[command(
    about = "Kubernetes on Clustermesh against its goals; a missed goal is printed and is no failure",
    after_help = "Example:\n  clustermesh-bench kube --kubernetes $(integration/kube/build.sh) --only cni-add,pod-reached"
)]
pub struct Arguments {
    /// Rounds of every row
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Objects that the API server creates, lists and watches in one round
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(16..=1_000_000))]
    objects: u32,
    /// Only these rows (default: all)
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Folder of Kubernetes' programs, as integration/kube/build.sh prints it
    #[arg(long)]
    kubernetes: PathBuf,
    /// Traefik; without it, the rows route-applied and routes-change are left out
    #[arg(long)]
    traefik: Option<PathBuf>,
    /// HTTPRoutes that exist when a new one is applied
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u16).range(1..))]
    routes: u16,
    /// Folder for the results; rows that are not measured now keep their earlier results
    #[arg(long, default_value = "bench-results")]
    results: PathBuf,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: Arguments) -> Result<ExitCode> {
    let mut missing = requirements::missing();
    missing.extend(requirements::program("curl", "curl"));
    if let Some(code) = requirements::refusal("Nothing can be measured", &missing) {
        return Ok(code);
    }
    let options = Options {
        rounds: arguments.rounds.into(),
        objects: arguments.objects,
        traefik: arguments.traefik,
        routes: arguments.routes.into(),
        only: arguments.only,
        kubernetes: arguments.kubernetes.canonicalize()?,
    };
    let progress = |what: &str| eprintln!("bench: {what}");
    measure(&arguments.results, "kube", run_all(&options, &progress)).await?;
    Ok(ExitCode::SUCCESS)
}
