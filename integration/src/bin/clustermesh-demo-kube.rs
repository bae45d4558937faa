//! `make demo-kube`: two real Kubernetes clusters on one machine, joined, row by row.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Result;
use clap::Parser;
use clustermesh_integration::demo::{Row, report};
use clustermesh_integration::kube::conformance::{self, Group, Table};
use clustermesh_integration::kube::{Scene, Tools, mcs, row_ids};
use clustermesh_integration::lab::{binaries_folder, requirements, teardown};
use tokio::signal::unix::{Signal, SignalKind, signal};

#[derive(Parser)]
#[command(
    about = "Two Kubernetes clusters on one machine, joined: every row checked and measured",
    after_help = "Example:\n  clustermesh-demo-kube --scripts integration/kube --programs $(integration/kube/build.sh)"
)]
struct Arguments {
    /// Folder of the lab's scripts
    #[arg(long, default_value = "integration/kube")]
    scripts: PathBuf,
    /// Folder of Kubernetes' programs, as build.sh prints it
    #[arg(long)]
    programs: PathBuf,
    /// Folder of Kubernetes' own tests, as conformance/build.sh prints it: a few of them run at the end, on cluster A
    #[arg(long, conflicts_with = "until")]
    tests: Option<PathBuf>,
    /// Folder of CoreDNS, as conformance/build.sh prints it: mcs.py runs at the end
    #[arg(long, value_name = "FOLDER", conflicts_with = "until")]
    mcs: Option<PathBuf>,
    /// Leave the clusters running and say how to enter them; they get CoreDNS, and no node loses its power
    #[arg(long)]
    keep: bool,
    /// Check no rows beyond this one
    #[arg(long, value_name = "ROW", value_parser = clap::builder::PossibleValuesParser::new(row_ids()))]
    until: Option<String>,
    /// Check only these rows, after those that set the clusters up
    #[arg(long, value_name = "ROW,...", value_delimiter = ',', value_parser = clap::builder::PossibleValuesParser::new(row_ids()))]
    only: Vec<String>,
    /// Folder for the results
    #[arg(long, default_value = "bench-results")]
    results: PathBuf,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    let mut missing = requirements::missing();
    for (program, package) in [
        ("containerd", "containerd"),
        ("runc", "runc"),
        ("iptables", "iptables"),
        ("nft", "nftables"),
    ] {
        missing.extend(requirements::program(program, package));
    }
    if let Some(code) = requirements::refusal("The demo cannot run", &missing) {
        return Ok(code);
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let code = tokio::select! {
        ended = run(&arguments) => match ended {
            Ok((scene, code)) => {
                if arguments.keep {
                    print!("\n{}", scene.how_to_enter());
                    println!("Ctrl-C removes it.");
                    // Ctrl-C is the announced way to end here, not an interruption.
                    _ = ended_by(&mut interrupt, &mut terminate).await;
                }
                for failure in scene.remove().await {
                    eprintln!("clean-up: {failure}");
                }
                Ok(code)
            }
            Err(error) => Err(error),
        },
        code = ended_by(&mut interrupt, &mut terminate) => Ok(code),
    };
    // An interrupted run may have left something behind: its lab was dropped with it.
    for failure in teardown::remove_own().await {
        eprintln!("clean-up: {failure}");
    }
    code
}

async fn ended_by(interrupt: &mut Signal, terminate: &mut Signal) -> ExitCode {
    tokio::select! {
        _ = interrupt.recv() => ExitCode::from(130),
        _ = terminate.recv() => ExitCode::from(143),
    }
}

/// Checks the rows, prints and writes them; the code tells whether all passed.
async fn run(arguments: &Arguments) -> Result<(Scene, ExitCode)> {
    let begun = Instant::now();
    let scripts = arguments.scripts.canonicalize()?;
    let tests = arguments.tests.as_deref().map(Path::canonicalize);
    let tools = Tools {
        scripts: scripts.clone(),
        programs: arguments.programs.canonicalize()?,
        binaries: binaries_folder()?,
        tests: tests.transpose()?,
        dns: None,
    };
    let mut scene = Scene::build(tools, &arguments.only).await?;
    scene.is_kept = arguments.keep;
    let progress = |what: &str| eprintln!("[{:5.1} s] {what} …", begun.elapsed().as_secs_f64());
    let mut rows = scene
        .check(arguments.until.as_deref(), &arguments.only, progress)
        .await;
    if arguments.tests.is_some() && rows.iter().all(|row| row.passed) {
        progress("a few of Kubernetes' own tests on cluster A");
        let tell = |what: &str| eprintln!("[{:5.1} s] {what}", begun.elapsed().as_secs_f64());
        rows.extend(few_tests(&scene, &scripts, &arguments.results, tell).await);
    }
    if let Some(coredns) = &arguments.mcs
        && rows.iter().all(|row| row.passed)
    {
        let text = "all checks of the Multi-Cluster Services API pass, with CoreDNS";
        progress(text);
        rows.push(Row::new("mcs", text, mcs::all(&scene, coredns).await));
    }
    let passed = report::print_table(&rows);
    if !passed {
        eprintln!("\n{}", scene.report().await);
    }
    println!("took {:.0} s", begun.elapsed().as_secs_f64());
    report::write_json(&arguments.results, "demo-kube", &rows)?;
    let code = if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    };
    Ok((scene, code))
}

/// Runs the tests that the tables name for CI. Another cluster need not be started for them.
async fn few_tests(scene: &Scene, scripts: &Path, results: &Path, tell: impl Fn(&str)) -> Vec<Row> {
    let ended = async {
        let tables = Group::ALL.map(|group| Table::read(scripts, group));
        let tables = tables.into_iter().collect::<Result<Vec<Table>>>()?;
        let few: Vec<&str> = tables.iter().flat_map(Table::few).collect();
        let logs = results.join("kube-tests");
        conformance::run(scene, &tables, &few, false, &logs, tell).await
    };
    ended.await.unwrap_or_else(|error| {
        let statement = "a few of Kubernetes' own tests run";
        vec![Row::new("conformance", statement, Err(error))]
    })
}
