//! `vm upgrade`: drives a rollout of the server's agent, and shows its progress.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use clap::Args;
use clustermesh_client::Client;
use clustermesh_process::clock::since_epoch;
use clustermesh_rpc::v1::{Machine, UpgradeMachinesRequest, UpgradeMachinesResponse};
use serde_json::json;

use crate::global::Output;
use crate::output;

const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// The servers may elect a leader or restart meanwhile.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Names of the machines [default: all]
    pub names: Vec<String>,
    /// Most machines at once; the first batch has one
    #[arg(long, value_name = "NUMBER", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=500))]
    pub batch_size: u32,
}

pub async fn run(client: &Client, args: &UpgradeArgs, form: Output) -> Result<()> {
    let request = UpgradeMachinesRequest {
        rollout: u64::try_from(since_epoch(SystemTime::now()).as_micros())?,
        batch_size: args.batch_size,
        names: args.names.clone(),
    };
    let (mut shown, mut answered) = (Vec::new(), None::<Instant>);
    let last = loop {
        match client.upgrade_machines(request.clone()).await {
            Ok(step) if step.batch.is_empty() || !step.failures.is_empty() => break step,
            Ok(step) => {
                answered = Some(Instant::now());
                if step.batch.iter().any(|name| !shown.contains(name)) {
                    let (names, current, waiting) =
                        (step.batch.join(" "), step.current, step.waiting);
                    output::note(&format!(
                        "upgrading {names}; {current} done, {waiting} waiting"
                    ));
                    shown = step.batch;
                }
            }
            Err(error)
                if error.is_transient()
                    && answered.is_some_and(|last| last.elapsed() < OUTAGE_MAX) => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(STEP_INTERVAL).await;
    };
    print(&last, form)?;
    ensure!(
        last.failures.is_empty(),
        "the rollout has stopped, with {} machines waiting; remove the cause, and run the command again",
        last.waiting
    );
    ensure!(
        args.names.is_empty() || last.skipped.is_empty(),
        "a machine that you have named was skipped; remove the cause, and run the command again"
    );
    Ok(())
}

fn print(last: &UpgradeMachinesResponse, form: Output) -> Result<()> {
    if form == Output::Json {
        return output::json(&json!({
            "current": last.current,
            "upgrading": last.batch,
            "waiting": last.waiting,
            "skipped": last.skipped,
            "failed": last.failures,
        }));
    }
    let mut lines = Vec::new();
    for (outcome, reasons) in [("skipped", &last.skipped), ("failed", &last.failures)] {
        let line = |(name, reason)| format!("{name} {outcome}: {reason}\n");
        lines.extend(reasons.iter().map(line));
    }
    lines.extend(
        last.batch
            .iter()
            .map(|name| format!("{name} goes on upgrading\n")),
    );
    lines.push(format!(
        "machines with the server's agent: {}\n",
        last.current
    ));
    output::print(&lines.concat())
}

/// The cell of `vm list`.
pub fn agent_text(machine: &Machine) -> String {
    let state = match machine.upgrade.as_str() {
        "failed" => "upgrade failed",
        "refused" => "takes no upgrades",
        other => other,
    };
    let text = format!("{} {state}", machine.agent_version);
    text.trim().to_owned()
}
