//! Runs one round, and compares the views with real calls.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::promise;
use clustermesh_integration::scenario::{NAMESPACE, WAIT_MS, until};
use clustermesh_integration::views::{Answer, Condition, Status, Views};
use futures_util::{StreamExt as _, stream};
use serde_json::Value;
use tokio::sync::OnceCell;

use super::scene::Scene;
use super::table::{Calls, Kind, Row};

/// `troubleshoot FROM TO` answers within this time.
const TRACE_MS_MAX: u64 = 10_000;
const PAUSE: Duration = Duration::from_secs(2);
/// So many rows are examined at a time.
const ROWS_AT_ONCE: usize = 4;

/// Returns the names of the rows that failed. An error means that the lab cannot go on.
pub async fn round(scene: &mut Scene<'_>, rows: &[Row]) -> Result<BTreeSet<String>> {
    let begun = Instant::now();
    let mut applications = Vec::new();
    for row in rows {
        scene.deploy(row).await.with_context(|| row.name.clone())?;
    }
    for row in rows {
        let pass = || async { control(scene, row, false).await.map(Some) };
        until(
            &format!("calls of {} pass before the fault", row.name),
            pass,
        )
        .await?;
        applications.push(application(scene, row)?);
    }
    let mut verdicts = vec![until_green(scene).await.context("before the faults")];
    let earlier = scene.raised()?;
    println!("== deployed in {:.0?}", begun.elapsed());

    for row in rows {
        scene
            .act(&row.name, &row.inject)
            .await
            .with_context(|| row.name.clone())?;
        if row.kind == Kind::Heals {
            verdicts.push(
                control(scene, row, true)
                    .await
                    .with_context(|| row.name.clone()),
            );
        }
    }
    let mut failed = observe(scene, rows, true).await;
    for row in rows.iter().rev() {
        scene
            .act(&row.name, &row.repair)
            .await
            .with_context(|| row.name.clone())?;
    }
    let repaired = Instant::now();
    verdicts.push(until_green(scene).await.context("after the repairs"));
    println!("== waited {:.0?} for green", repaired.elapsed());
    failed.extend(observe(scene, rows, false).await);

    let mut raised = scene.raised()?;
    raised.retain(|line| !earlier.contains(line));
    for (row, application) in rows.iter().zip(applications) {
        verdicts.push(check_whole_round(row, application, &raised).await);
    }
    for error in verdicts.into_iter().filter_map(Result::err) {
        println!("FAILED {error:#}");
        failed.extend(rows.iter().map(|row| row.name.clone()));
    }
    scene.clear(rows).await?;
    println!("== the round took {:.0?}", begun.elapsed());
    Ok(failed)
}

/// Keeps calling. Some faults, such as a policy's drops, exist only while somebody does.
fn application(scene: &Scene<'_>, row: &Row) -> Result<Process> {
    let log = scene.lab.folder().join(format!("{}.calls", row.name));
    if let Some(call) = &row.call {
        let mut calls = scene.in_client(row, false, "calls")?;
        return Process::start(&row.name, calls.env("CALL", call), &log);
    }
    let timeout = if row.kind == Kind::Harmless {
        WAIT_MS
    } else {
        "5000"
    };
    let line = format!(
        "probe --every-ms 500 --timeout-ms {timeout} --to {}",
        row.target(false)
    );
    Process::start(&row.name, &mut scene.traffic(&row.caller(), &line), &log)
}

async fn check_whole_round(row: &Row, application: Process, raised: &[String]) -> Result<()> {
    if row.kind == Kind::Harmless {
        let calls = application.finish().await?;
        let is_quiet = calls["failed"] == 0 && calls["ok"] != 0 && raised.is_empty();
        ensure!(is_quiet, "{}: {calls}\n{}", row.name, raised.join("\n"));
    }
    // This is the control of the check above.
    ensure!(
        row.kind != Kind::Fault || !raised.is_empty(),
        "no daemon has logged a condition"
    );
    Ok(())
}

async fn until_green(scene: &Scene<'_>) -> Result<()> {
    let (operator, begun) = (scene.operator(), Instant::now());
    loop {
        let look = async {
            operator.status().await?.is_green(|_| false)?;
            operator.views().await?.are_green(&[])
        };
        match look.await {
            Err(_) if begun.elapsed() < scene.patience => tokio::time::sleep(PAUSE / 2).await,
            result => return result,
        }
    }
}

/// Looks until each row has been right once. Prints each result, and returns the rows that never were.
async fn observe(scene: &Scene<'_>, rows: &[Row], is_broken: bool) -> BTreeSet<String> {
    let (begun, mut open, mut failed) = (Instant::now(), Vec::from_iter(rows), BTreeSet::new());
    loop {
        let look = Look {
            scene,
            status: scene.operator().status().await,
            views: OnceCell::new(),
        };
        let (look, time) = (&look, begun.elapsed());
        let examined = stream::iter(std::mem::take(&mut open)).map(|row| async move {
            match is_broken {
                true => (row, look.during_fault(row).await),
                false => (row, after_repair(scene, row).await),
            }
        });
        let results: Vec<_> = examined.buffer_unordered(ROWS_AT_ONCE).collect().await;
        for (row, result) in results {
            match result {
                Ok(Outcome::Right(_)) if !is_broken => {}
                Ok(Outcome::Right(said)) => {
                    println!("ok     {} after {time:.0?}\n{}", row.name, indented(&said))
                }
                Err(_) if time < scene.patience => open.push(row),
                Ok(Outcome::Wrong(error)) | Err(error) => {
                    let when = if is_broken {
                        "during the fault"
                    } else {
                        "after the repair"
                    };
                    println!(
                        "FAILED {} {when}\n{}",
                        row.name,
                        indented(&format!("{error:#}"))
                    );
                    failed.insert(row.name.clone());
                    if time >= scene.patience {
                        println!("    control: {:?}", control(scene, row, is_broken).await);
                        let traced = trace(scene, row, is_broken).await;
                        println!(
                            "{}",
                            indented(
                                &traced
                                    .map_or_else(|error| error.to_string(), |answer| answer.text)
                            )
                        );
                    }
                }
            }
        }
        if open.is_empty() {
            if let (false, Ok(status)) = (failed.is_empty(), &look.status) {
                println!("{status}");
            }
            return failed;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn indented(text: &str) -> String {
    format!("    {}", text.trim().replace('\n', "\n    "))
}

/// A final result. Conditions take time, so an error only means "not yet".
enum Outcome {
    /// With the words that the operator reads.
    Right(String),
    Wrong(anyhow::Error),
}

/// The views at one moment.
struct Look<'scene, 'lab> {
    scene: &'scene Scene<'lab>,
    status: Result<Status>,
    /// They are read only once `status` is right about a row.
    views: OnceCell<Result<Views>>,
}

impl Look<'_, '_> {
    async fn during_fault(&self, row: &Row) -> Result<Outcome> {
        let scene = self.scene;
        let mut said = match row.kind {
            Kind::Heals if control(scene, row, false).await.is_ok() => {
                return Ok(Outcome::Right("it has healed".to_owned()));
            }
            Kind::Fault | Kind::Warning | Kind::Heals => self.conditions(row).await?,
            Kind::NoServer => {
                let operator = scene.operator();
                let (status, checks) =
                    tokio::try_join!(operator.ask("status"), operator.ask("troubleshoot"))?;
                ensure!(
                    !status.passes() && !checks.passes(),
                    "GREEN: {}{}",
                    status.text,
                    checks.text
                );
                names_cause(row, &row.cause, checks.findings())?
            }
            Kind::WrongCall | Kind::Harmless => String::new(),
        };
        control(scene, row, true).await?;
        if !row.doctor.is_empty() {
            let doctor = doctor(scene, row.client()).await?;
            ensure!(!doctor.passes(), "GREEN: doctor\n{}", doctor.text);
            said += &names_cause(row, &row.doctor, doctor.findings())?;
        }
        if row.untraced {
            return Ok(Outcome::Right(said));
        }
        let answer = trace(scene, row, true).await?;
        Ok(match judge_trace(row, &answer) {
            Ok(findings) => Outcome::Right(said + &findings),
            // It may have healed meanwhile.
            Err(error) if row.kind == Kind::Heals => return Err(error),
            // A busy machine can lose the command's packets. Otherwise its first answer counts.
            Err(error) if promise::is_untimed() && !answer.passes() => return Err(error),
            Err(error) => Outcome::Wrong(error.context(said)),
        })
    }

    /// Checks that all views have the conditions of this row, and that these name the cause.
    async fn conditions(&self, row: &Row) -> Result<String> {
        let status = self.status.as_ref().map_err(|error| anyhow!("{error:#}"))?;
        let service = format!("service {NAMESPACE}/{}", row.name);
        let is_own = |condition: &&Condition| {
            !condition.pending
                && row
                    .about
                    .iter()
                    .chain([&service])
                    .any(|subject| condition.is_about(subject))
        };
        let own = Vec::from_iter(status.conditions.iter().filter(is_own));
        ensure!(
            !own.is_empty() && status.verdict != "ok",
            "GREEN: status has no condition about it"
        );
        let said = Vec::from_iter(own.iter().map(ToString::to_string)).join("\n");
        let fails = status.verdict == "failing" && own.iter().any(|condition| condition.is_fault());
        ensure!(
            fails || row.kind == Kind::Warning,
            "status only warns:\n{said}"
        );
        let said = names_cause(row, &row.cause, said)?;
        let views = self
            .views
            .get_or_init(|| async { self.scene.operator().views().await })
            .await;
        let views = views.as_ref().map_err(|error| anyhow!("{error:#}"))?;
        own.iter().try_for_each(|condition| views.show(condition))?;
        Ok(said)
    }
}

fn names_cause(row: &Row, phrases: &[String], said: String) -> Result<String> {
    match (row.missing(phrases, &said), &row.misdiagnosed) {
        (None, _) => Ok(said + "\n"),
        (Some(_), Some(reason)) => Ok(format!("{said}\nMISDIAGNOSED: {reason}\n")),
        (Some(phrase), None) => bail!("WRONG CAUSE: {phrase:?} is not in\n{said}"),
    }
}

fn judge_trace(row: &Row, answer: &Answer) -> Result<String> {
    let is_right = match row.calls {
        Calls::Fail => answer.code == Some(1),
        _ if row.trace.is_empty() => answer.passes(),
        _ => !answer.findings().starts_with("ok"),
    };
    ensure!(
        is_right,
        "troubleshoot FROM TO exits with {:?}:\n{}",
        answer.code,
        answer.text
    );
    names_cause(row, &row.trace, answer.findings())
}

async fn after_repair(scene: &Scene<'_>, row: &Row) -> Result<Outcome> {
    control(scene, row, false).await?;
    if row.untraced {
        return Ok(Outcome::Right(String::new()));
    }
    let answer = trace(scene, row, false).await?;
    ensure!(answer.passes(), "troubleshoot FROM TO still fails");
    if scene.machines.contains_key(row.client()) {
        let doctor = doctor(scene, row.client()).await?;
        ensure!(doctor.passes(), "{}", doctor.text);
    }
    Ok(Outcome::Right(answer.text))
}

async fn trace(scene: &Scene<'_>, row: &Row, is_broken: bool) -> Result<Answer> {
    let line = format!(
        "troubleshoot {NAMESPACE}/{} {} -o json",
        row.caller(),
        row.target(is_broken)
    );
    let begun = Instant::now();
    let answer = scene.operator().ask(&line).await?;
    if !promise::is_untimed() {
        let ms = promise::ms(begun.elapsed());
        promise::enforce("troubleshoot FROM TO", ms, TRACE_MS_MAX)
            .with_context(|| answer.text.clone())?;
    }
    Ok(answer)
}

async fn doctor(scene: &Scene<'_>, vm: &str) -> Result<Answer> {
    Answer::of(scene.machines[vm].command("clustermesh-vm").arg("doctor")).await
}

/// Makes real calls, and checks that they end as the row says.
async fn control(scene: &Scene<'_>, row: &Row, is_broken: bool) -> Result<()> {
    let expected = if is_broken { row.calls } else { Calls::Pass };
    let (attempts, timeout) = match expected {
        Calls::Fail => (1, " --timeout-ms 2000"),
        // A call fails if it loses a packet of its handshake.
        Calls::SomeFail => (15, ""),
        Calls::Pass => (2, " --timeout-ms 2000"),
    };
    let mut probe = if let Some(call) = &row.call {
        let mut calls = scene.in_client(row, is_broken, &format!("calls {attempts}"))?;
        calls.env("CALL", call);
        calls
    } else {
        let to = row.target(is_broken);
        scene.traffic(
            &row.caller(),
            &format!("probe --attempts {attempts}{timeout} --to {to}"),
        )
    };
    // The tool ends only after its lookup, which takes a minute with a silent resolver.
    let output = run(probe.env("RES_OPTIONS", "timeout:2 attempts:1")).await?;
    let calls: Value = serde_json::from_slice(&output.stdout)?;
    let seen = match (calls["ok"] == 0, calls["failed"] == 0) {
        (true, _) => Calls::Fail,
        (false, false) => Calls::SomeFail,
        (false, true) => Calls::Pass,
    };
    ensure!(
        seen == expected,
        "the control expects {expected:?}: {calls}"
    );
    Ok(())
}
