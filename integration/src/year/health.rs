//! Compares what the operator sees with the oracle.

use anyhow::{Context as _, Result, ensure};

use super::facts::{NODES, Name, Pair, VMS};
use super::mesh::Mesh;
use super::oracle::{Cause, causes};
use crate::scenario::NAMESPACE;
use crate::traffic::resident::{GUARDED_PORT, OPEN_PORT};
use crate::views::{Answer, Condition};

/// The policy drops datagrams to the guarded port all year, and the views rightly say so.
const DENIED: &str = "calls-denied";
/// All clocks jump together, so none ever differs.
const CLOCK: &str = "clock-differs";

fn is_intended(condition: &Condition) -> bool {
    condition.code == DENIED
        && condition
            .cause
            .contains(&format!("port {GUARDED_PORT}/UDP, at"))
}

/// Checks that all views of the cluster are green.
pub async fn is_green(mesh: &Mesh<'_>, cluster: Name) -> Result<()> {
    let operator = mesh.operator(cluster);
    operator.status().await?.is_green(is_intended)?;
    let views = operator.views().await?;
    let false_alarm = views
        .ever_raised
        .iter()
        .find(|name| name.starts_with(CLOCK));
    ensure!(false_alarm.is_none(), "the history has {false_alarm:?}");
    views.are_green(&[DENIED])
}

/// Checks that all views of the cluster show a fault.
pub async fn shows_fault(mesh: &Mesh<'_>, cluster: Name) -> Result<()> {
    let operator = mesh.operator(cluster);
    let status = operator.status().await?;
    // The new records of this very check raise `node-behind` for a moment.
    let counts = |condition: &&Condition| {
        !condition.pending && !["node-behind", DENIED].contains(&&*condition.code)
    };
    let worst = status
        .conditions
        .iter()
        .find(counts)
        .filter(|_| status.verdict != "ok");
    let worst = worst.with_context(|| status.to_string())?;
    operator.views().await?.show(worst)
}

/// Checks that the cluster's status has a fitting condition for each cause, on the right member or peer.
pub async fn names_causes(mesh: &Mesh<'_>, cluster: Name) -> Result<()> {
    let status = mesh.operator(cluster).status().await?;
    for Cause { subject, codes } in causes(&mesh.facts, cluster) {
        let subject = match subject {
            node if NODES.contains(&node) => mesh.host(node).name().to_owned(),
            vm if VMS.contains(&vm) => vm.to_owned(),
            peer => format!("peer {peer}"),
        };
        let fits = |condition: &Condition| {
            condition.is_about(&subject) && codes.contains(&&*condition.code)
        };
        ensure!(
            status.conditions.iter().any(fits),
            "{subject} has none of {codes:?}; {status}"
        );
    }
    Ok(())
}

/// Checks the exit code of `troubleshoot FROM TO`.
pub async fn traces(mesh: &Mesh<'_>, (from, to): Pair, talks: bool) -> Result<()> {
    let line = format!("troubleshoot {NAMESPACE}/{from} {NAMESPACE}/to-{to}:{OPEN_PORT} -o json");
    let answer = mesh.operator(from).ask(&line).await?;
    ensure!(
        answer.code == Some(i32::from(!talks)),
        "{}",
        answer.findings()
    );
    Ok(())
}

/// Checks the exit code of `doctor`.
pub async fn doctor(mesh: &Mesh<'_>, vm: Name, is_well: bool) -> Result<()> {
    let answer = Answer::of(mesh.vm_command(vm).arg("doctor")).await?;
    ensure!(
        answer.passes() == is_well,
        "doctor exits with {:?}: {}",
        answer.code,
        answer.findings()
    );
    Ok(())
}
