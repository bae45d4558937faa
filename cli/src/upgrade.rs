//! `upgrade`: checks what the new release changes, then replaces the Helm chart.

mod affected;
mod check;

use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Args;
use clap::builder::PossibleValuesParser;
use clustermesh_kubernetes_admin::access::Installation;
use clustermesh_kubernetes_admin::install;
use clustermesh_process::release::VERSION;
use serde_json::json;
use tokio::time::timeout;

use crate::connect::connect;
use crate::global::{GlobalArgs, Output};
use crate::install::{ChartArgs, interruptible, target};
use crate::output;
use check::Finding;

/// Longest wait for the servers' first answer. An upgrade may be the remedy for servers that give none.
const ASK_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Only list the objects whose meaning this release changes, and fail if there are any. This also works without Kubernetes
    #[arg(long)]
    check: bool,
    /// Go on despite these changes, as the check names them; several are separated by commas
    #[arg(long, value_name = "NAME", value_delimiter = ',', hide_possible_values = true, value_parser = PossibleValuesParser::new(check::names()))]
    accept: Vec<String>,
    #[command(flatten)]
    chart: ChartArgs,
}

pub async fn run(global: &GlobalArgs, args: &UpgradeArgs) -> Result<()> {
    if args.check {
        return only_check(global, args).await;
    }
    let applied = interruptible(upgrade(global, args)).await?;
    args.chart.report(global, &applied, "upgraded", None)
}

async fn only_check(global: &GlobalArgs, args: &UpgradeArgs) -> Result<()> {
    let mut global = global.clone();
    global.chart_namespace = args.chart.namespace.clone().or(global.chart_namespace);
    let found = check::find(&global).await;
    let mut findings = found.unwrap_or_else(|error| vec![Finding::unchecked(&error)]);
    check::accept(&mut findings, &args.accept);
    match global.output {
        Output::Json => output::json(&json!({"version": VERSION, "changes": findings}))?,
        Output::Table if findings.is_empty() => output::print(&format!(
            "Clustermesh {VERSION} changes the meaning of no object\n"
        ))?,
        Output::Table => output::print(&check::to_text(&findings))?,
    }
    check::verdict(&findings)
}

async fn upgrade(global: &GlobalArgs, args: &UpgradeArgs) -> Result<install::Applied> {
    let request = args.chart.request(global, &[]);
    let cluster = Installation::find(&target(global, args.chart.namespace.as_ref())).await?;
    let mut own = global.of_context(cluster.context_name());
    own.chart_namespace = Some(cluster.namespace().to_owned());
    let notes = timeout(ASK_WITHIN, pauses(&own)).await;
    let notes = notes.unwrap_or_else(|_| Err(anyhow!("the servers do not answer")));
    let (notes, findings) = match notes {
        Ok(notes) => (notes, check::find(&own).await),
        Err(error) => (Vec::new(), Err(error)),
    };
    let mut findings = findings.unwrap_or_else(|error| {
        // A change of values alone changes no behaviour.
        let is_new_release = cluster.setting("version") != Some(VERSION);
        Vec::from_iter(is_new_release.then(|| Finding::unchecked(&error)))
    });
    check::accept(&mut findings, &args.accept);
    check::to_text(&findings).lines().for_each(output::note);
    check::verdict(&findings)?;
    for note in &notes {
        output::note(&format!("note: {note}"));
    }
    let mut applied = install::upgrade(&request, output::note).await?;
    applied.notes.extend(notes);
    Ok(applied)
}

/// Notes about the traffic that the upgrade interrupts.
async fn pauses(global: &GlobalArgs) -> Result<Vec<String>> {
    let client = connect(global).await?;
    let relays = client
        .mesh_status()
        .await?
        .peers
        .iter()
        .any(|peer| peer.relay);
    let pauses = relays && client.known_members().await?.len() == 1;
    let note = "relayed traffic pauses while the only server restarts. With server.replicas=3, another server takes it over";
    Ok(Vec::from_iter(pauses.then(|| note.to_owned())))
}
