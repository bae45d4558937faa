//! `connectivity test`: its flags, and its report as a table or as JSON.

mod junit;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand, ValueEnum as _};
use clustermesh_api::names::{NameError, check_dns_label};
use clustermesh_kubernetes_admin::access::Installation;
use clustermesh_kubernetes_admin::connectivity::{self, Kind, Report, Request, Verdict};
use serde_json::json;

use crate::global::{GlobalArgs, Output, parse_duration};
use crate::output::{self, Table};
use crate::pair::other_target;

#[derive(Debug, Args)]
pub struct ConnectivityArgs {
    #[command(subcommand)]
    command: ConnectivityCommand,
}

#[derive(Debug, Subcommand)]
enum ConnectivityCommand {
    /// Start probe pods in a new namespace, run the checks, and delete the namespace; exits with 1 if a check fails
    Test(TestArgs),
}

#[derive(Debug, Args)]
struct TestArgs {
    /// Context of a second cluster; --context names the first one
    #[arg(long, value_name = "NAME", visible_alias = "multi-cluster")]
    to_context: Option<String>,
    /// kubeconfig of the second cluster [default: the same]
    #[arg(long, value_name = "FILE")]
    to_kubeconfig: Option<PathBuf>,
    /// Run only these checks, separated by commas [default: all]
    #[arg(long, value_name = "CHECK", value_delimiter = ',')]
    test: Vec<Kind>,
    /// Leave these checks out
    #[arg(
        long,
        value_name = "CHECK",
        value_delimiter = ',',
        hide_possible_values = true
    )]
    skip: Vec<Kind>,
    /// Label selector for the nodes, as for kubectl; two of them are used in each cluster
    #[arg(long, value_name = "SELECTOR")]
    node_selector: Option<String>,
    /// Namespace to create; it must not exist [default: clustermesh-test- and a random suffix]
    #[arg(long, value_name = "NAME", value_parser = parse_namespace)]
    test_namespace: Option<String>,
    /// Image of the probe pods [default: the one that the agents run]
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Also write the results to this file, as JUnit XML
    #[arg(long, value_name = "FILE")]
    junit_file: Option<PathBuf>,
    /// Keep the namespace, to look into a failure. Its pods run for at least 15 more minutes
    #[arg(long)]
    keep: bool,
    /// Longest wait for the probe pods: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,
    /// A check is retried for this long before it fails
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    check_timeout: Duration,
}

fn parse_namespace(name: &str) -> Result<String, NameError> {
    check_dns_label(name).map(|()| name.to_owned())
}

impl TestArgs {
    fn request(&self) -> Result<Request> {
        let mut kinds = Kind::value_variants().to_vec();
        let is_named = |kind| self.test.is_empty() || self.test.contains(&kind);
        // Only the denial proves that the policy is in force, so its control never runs alone.
        kinds.retain(|&kind| match kind {
            _ if self.skip.contains(&kind) => false,
            Kind::PolicyDeny => is_named(kind) || is_named(Kind::PolicyAllow),
            Kind::PolicyAllow => is_named(kind) && !self.skip.contains(&Kind::PolicyDeny),
            _ => is_named(kind),
        });
        ensure!(!kinds.is_empty(), "--skip leaves no check to run");
        Ok(Request {
            kinds,
            namespace: self.test_namespace.clone(),
            image: self.image.clone(),
            node_selector: self.node_selector.clone(),
            start_timeout: self.timeout,
            check_timeout: self.check_timeout,
            keeps: self.keep,
        })
    }

    fn write_junit(&self, xml: &str) -> Result<()> {
        let Some(path) = &self.junit_file else {
            return Ok(());
        };
        fs::write(path, xml)
            .with_context(|| format!("cannot write --junit-file {}", path.display()))
    }
}

pub async fn run(global: &GlobalArgs, args: &ConnectivityArgs) -> Result<()> {
    let ConnectivityCommand::Test(args) = &args.command;
    ensure!(
        global.access.is_some(),
        "the test starts pods, so it needs a Kubernetes cluster: name it with --context, not with --endpoint or a certificate"
    );
    let request = args.request()?;
    // A wrong path fails now, and no earlier run's results stay.
    args.write_junit("")?;
    let target = global.target();
    let mut clusters = vec![Installation::find(&target).await?];
    if args.to_context.is_some() || args.to_kubeconfig.is_some() {
        let other = other_target(
            &target,
            args.to_kubeconfig.as_ref(),
            args.to_context.as_ref(),
        );
        clusters.push(Installation::find(&other).await?);
    }
    let mut report = connectivity::test(&clusters, &request, &output::note).await?;
    let [ok, failed, skipped] = counts(&report);
    if ok + failed == 0 && report.errors.is_empty() {
        report
            .errors
            .push("no check applies, so nothing was tested".to_owned());
    }
    match global.output {
        Output::Table => output::print(&to_text(&report))?,
        Output::Json => output::json(&json!({
            "passed": failed == 0 && report.errors.is_empty(),
            "ok": ok, "failed": failed, "skipped": skipped,
            "namespace": report.namespace, "checks": report.checks, "errors": report.errors,
        }))?,
    }
    args.write_junit(&junit::render(&report))?;
    ensure!(report.errors.is_empty(), report.errors.join("\n"));
    ensure!(failed == 0, "{failed} of {} checks failed", ok + failed);
    Ok(())
}

/// Counts the checks that are ok, failed and skipped.
fn counts(report: &Report) -> [usize; 3] {
    [Verdict::Ok, Verdict::Failed, Verdict::Skipped].map(|verdict| {
        report
            .checks
            .iter()
            .filter(|check| check.result == verdict)
            .count()
    })
}

fn to_text(report: &Report) -> String {
    if report.checks.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["RESULT", "CHECK", "FROM", "TO", "FAMILY", "DETAIL"]);
    let mut remedies = Vec::new();
    for check in &report.checks {
        let result = match check.result {
            Verdict::Ok => "ok",
            Verdict::Failed => "FAILED",
            Verdict::Skipped => "skipped",
        };
        let name = check.name.to_string();
        let cells = [
            result,
            &name,
            &check.from,
            &check.to,
            check.family.name(),
            &check.detail,
        ];
        table.row(cells.map(str::to_owned).into());
        remedies.extend(check.remedy.map(|remedy| format!("{name}: {remedy}\n")));
    }
    remedies.dedup();
    let [ok, failed, skipped] = counts(report);
    format!(
        "{}\n{}{ok} ok, {failed} failed, {skipped} skipped\n",
        table.render(),
        remedies.concat()
    )
}
