//! `make year`: three clusters and two VMs live through outages, replacements and rotations, and nobody repairs them.
//!
//! A [`Schedule`] is a list of steps: the clocks jump, or an event begins or ends. After each step the run waits until it
//! has seen all that the oracle promises. So a slow machine takes longer, but comes to the same result.

mod actions;
mod checks;
mod events;
mod facts;
mod files;
mod health;
mod mesh;
mod oracle;
mod schedule;
mod usage;
mod wires;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

pub use checks::Check;
use checks::Checker;
pub use events::Kind;
use facts::{CLUSTERS, Fact, Facts, MEMBERS};
use mesh::Mesh;
pub use schedule::{Schedule, YEAR_DAYS};
use schedule::{Step, Time};
pub use usage::Resource;

use crate::lab::{Lab, LabConfig, binaries_folder};
use crate::{older, promise};

/// After an event, all pairs return within this time.
const RETURN_MAX: Duration = Duration::from_secs(60);
/// In an untimed run, this only ends a hang.
const HANG: Duration = Duration::from_secs(180);

/// One run.
pub struct Year {
    /// Its events.
    pub schedule: Schedule,
    /// Directory of the programs under test.
    pub programs: PathBuf,
    /// How long a check waits.
    pub patience: Duration,
    /// The run ends after so many steps with findings.
    pub failures_max: usize,
    /// This directory gets the daemons' logs, and their status at each failure.
    pub results: PathBuf,
}

impl Year {
    /// A run of this build that ends at its first failure.
    ///
    /// # Errors
    /// When the running program's path is not known.
    pub fn new(schedule: Schedule, results: PathBuf) -> Result<Self> {
        let patience = if promise::is_untimed() {
            HANG
        } else {
            RETURN_MAX
        };
        Ok(Self {
            schedule,
            programs: binaries_folder()?,
            patience,
            failures_max: 1,
            results,
        })
    }

    /// Prints each step and each finding. Returns the checks that have failed.
    ///
    /// # Errors
    /// When the lab fails, a daemon does not start, or an operator's command is refused.
    pub async fn run(&self) -> Result<BTreeSet<Check>> {
        std::fs::create_dir_all(&self.results)?;
        let mut programs = BTreeMap::from(CLUSTERS.map(|cluster| (cluster, self.programs.clone())));
        for cluster in self.schedule.upgraded() {
            programs.insert(cluster, older::programs().await?);
        }
        let tools = tempfile::tempdir()?;
        let config = LabConfig {
            clusters: CLUSTERS.map(String::from).into(),
            binaries: tools.path().to_owned(),
            ..LabConfig::one_cluster(0)?
        };
        Lab::within(config, async |lab| {
            let mut mesh = Mesh::new(lab, self.programs.clone()).await?;
            for (cluster, source) in &programs {
                mesh.install_programs(cluster, source)?;
            }
            let failed = self.live(&mut mesh).await;
            mesh.save_logs(&self.results);
            failed
        })
        .await
    }

    async fn live(&self, mesh: &mut Mesh<'_>) -> Result<BTreeSet<Check>> {
        let begun = Instant::now();
        mesh.install().await.context("installation")?;
        let mut checker = Checker::new(mesh, oracle::Oracle::default(), self.patience).await?;
        let (mut failed, mut failures, mut now) = (BTreeSet::new(), 0, 0);
        let steps = [
            vec![(Step::Jump(0), Facts::default())],
            self.schedule.steps(),
        ]
        .concat();
        let last = steps.len() - 1;
        for (number, (step, facts)) in steps.into_iter().enumerate() {
            if let Step::Begin(event) | Step::End(event) = step
                && event.kind.restarts_server()
            {
                let mut meanwhile = mesh.facts.clone();
                meanwhile.0.insert((Fact::ServerDown, event.target));
                checker.announce(mesh, meanwhile).await?;
            }
            checker.announce(mesh, facts).await?;
            let (title, acted) = match step {
                Step::Begin(event) => (
                    format!("{event} begins"),
                    mesh.begin(event.kind, event.target).await,
                ),
                Step::End(event) => (
                    format!("{event} ends"),
                    mesh.end(event.kind, event.target).await,
                ),
                Step::Jump(time) => {
                    now = time;
                    (
                        format!("keys {}", epochs(mesh)),
                        checker.jump(mesh, time).await,
                    )
                }
            };
            let acted_at = Instant::now();
            let with_status = number == last || !matches!(step, Step::Jump(_));
            let checked = match acted {
                Ok(()) => checker.check(mesh, with_status).await,
                Err(error) => Err(error),
            };
            let slowest = checker
                .slowest
                .take()
                .map(|(check, (from, to))| format!(", last {check:?} {from} {to}"));
            let (seconds, took) = (begun.elapsed().as_secs(), acted_at.elapsed().as_secs_f32());
            println!(
                "{seconds:4} s  {:10}  {title}; checked in {took:.1} s{}",
                Time(now),
                slowest.unwrap_or_default()
            );
            if report(&mut checker, &mut failed) || checked.is_err() {
                failures += 1;
                self.save_status(mesh, now).await?;
            }
            checked.context(title)?;
            if failures >= self.failures_max {
                return Ok(failed);
            }
            mesh.grow(number).await?;
        }
        checker.finish(mesh).await?;
        print!("{}", checker.usage.table());
        println!(
            "longest silence of a covered pair: {:.1?}",
            checker.longest_silence
        );
        report(&mut checker, &mut failed);
        Ok(failed)
    }

    async fn save_status(&self, mesh: &Mesh<'_>, now: u32) -> Result<()> {
        let mut text = Vec::new();
        for name in mesh.daemons.keys() {
            text.extend(mesh.describe(name).await?);
        }
        mesh.save_logs(&self.results);
        Ok(std::fs::write(
            self.results.join(format!("status-{}.txt", Time(now))),
            text,
        )?)
    }
}

/// Prints the new findings, and returns whether there were any.
fn report(checker: &mut Checker, failed: &mut BTreeSet<Check>) -> bool {
    let findings = std::mem::take(&mut checker.findings);
    for same in findings.chunk_by(|one, next| one.0 == next.0) {
        let texts: Vec<&str> = same.iter().map(|(_, text)| text.as_str()).collect();
        println!("FAILED {:?}: {}", same[0].0, texts.join("; "));
        failed.insert(same[0].0);
    }
    !findings.is_empty()
}

/// The epochs of each member's WireGuard keys, such as `a1:3+4`.
fn epochs(mesh: &Mesh<'_>) -> String {
    let of_member = |member| {
        let epochs = ["wireguard.key", "wireguard-next.key"]
            .into_iter()
            .filter_map(|file| {
                let text = std::fs::read_to_string(mesh.state_folder(member).join(file)).ok()?;
                Some(
                    text.split_once("epoch ")?
                        .1
                        .split_whitespace()
                        .next()?
                        .to_owned(),
                )
            });
        format!("{member}:{}", epochs.collect::<Vec<_>>().join("+"))
    };
    MEMBERS.map(of_member).join(" ")
}
