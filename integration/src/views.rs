//! Reads a cluster's health as an operator does, and compares the views. The table of faults and `make year` share this.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;

use crate::lab::host::{command_in, run, run_unchecked};

/// The result of a command.
#[derive(Debug)]
pub struct Answer {
    /// Its exit code.
    pub code: Option<i32>,
    /// Its output, then its error output.
    pub text: String,
    json: Value,
}

impl Answer {
    /// Runs the command.
    ///
    /// # Errors
    /// When it cannot be started, or hangs.
    pub async fn of(command: &mut Command) -> Result<Self> {
        let output = run_unchecked(command).await?;
        Ok(Self {
            code: output.status.code(),
            json: serde_json::from_slice(&output.stdout).unwrap_or_default(),
            text: String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        })
    }

    /// Whether the command exited with 0.
    #[must_use]
    pub fn passes(&self) -> bool {
        self.code == Some(0)
    }

    /// The conclusion in the JSON of `troubleshoot FROM TO`. Of other commands, the text without the checks that passed.
    #[must_use]
    pub fn findings(&self) -> String {
        if self.json["steps"].is_array() {
            let [verdict, step, cause, remedy] = ["verdict", "step", "cause", "remedy"]
                .map(|key| self.json[key].as_str().unwrap_or_default());
            return format!("{verdict} step={step}: {cause}. Remedy: {remedy}");
        }
        let is_finding = |line: &&str| !line.split_whitespace().any(|word| word == "ok");
        Vec::from_iter(self.text.lines().filter(is_finding)).join("\n")
    }
}

/// An entry of `status -o json`.
#[derive(Debug, Deserialize)]
pub struct Condition {
    /// Its kind.
    pub code: String,
    /// Such as `peer b`; empty for the nodes themselves.
    pub object: String,
    /// The nodes that have it.
    pub nodes: Vec<String>,
    /// The finding.
    pub cause: String,
    /// Whether its grace period still runs.
    pub pending: bool,
    severity: String,
    remedy: String,
    #[serde(default)]
    related: Vec<Self>,
}

impl Condition {
    /// Whether it is more than a warning.
    #[must_use]
    pub fn is_fault(&self) -> bool {
        self.severity != "warning"
    }

    /// Whether it is about this object, or about the node with this name.
    #[must_use]
    pub fn is_about(&self, subject: &str) -> bool {
        let is_of_node = self.object.is_empty() && self.nodes.iter().any(|node| node == subject);
        is_of_node || self.object == subject
    }

    fn name_in_history(&self) -> String {
        format!("{} {}", self.code, self.object)
            .trim_end()
            .replace(' ', "/")
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            code,
            object,
            nodes,
            cause,
            remedy,
            ..
        } = self;
        let state = if self.pending {
            "pending"
        } else {
            self.severity.as_str()
        };
        write!(
            formatter,
            "{state} {code} {object} {nodes:?}: {cause}. Remedy: {remedy}"
        )
    }
}

/// The health that `status -o json` shows.
#[derive(Debug, Deserialize)]
pub struct Status {
    /// `ok`, `warning`, `unknown` or `failing`.
    pub verdict: String,
    /// The reasons for it, followed by their related conditions.
    pub conditions: Vec<Condition>,
}

impl Status {
    /// Checks that there is no condition, apart from the intended ones.
    ///
    /// # Errors
    /// When there is one.
    pub fn is_green(&self, is_intended: impl Fn(&Condition) -> bool) -> Result<()> {
        let fits =
            self.verdict != "failing" && (self.verdict == "ok") == self.conditions.is_empty();
        ensure!(fits && self.conditions.iter().all(is_intended), "{self}");
        Ok(())
    }
}

impl fmt::Display for Status {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "status says {}", self.verdict)?;
        self.conditions
            .iter()
            .try_for_each(|condition| write!(formatter, "\n    {condition}"))
    }
}

type Cli<'lab> = Box<dyn Fn(&str) -> Result<Command> + 'lab>;

/// The operator of one cluster.
pub struct Operator<'lab> {
    /// Makes a `clustermesh` command from its arguments, which spaces separate.
    pub cli: Cli<'lab>,
    /// The network namespace of those commands.
    pub netns: &'lab str,
    /// The network namespace of the server.
    pub server_netns: &'lab str,
}

impl Operator<'_> {
    /// Runs `clustermesh`.
    ///
    /// # Errors
    /// As [`Answer::of`].
    pub async fn ask(&self, line: &str) -> Result<Answer> {
        Answer::of(&mut (self.cli)(line)?).await
    }

    /// Runs `status`.
    ///
    /// # Errors
    /// When it prints no verdict.
    pub async fn status(&self) -> Result<Status> {
        let answer = self.ask("status -o json").await?;
        let mut status: Status = serde_json::from_value(answer.json).context(answer.text)?;
        let related = Vec::from_iter(
            status
                .conditions
                .iter_mut()
                .flat_map(|entry| std::mem::take(&mut entry.related)),
        );
        status.conditions.extend(related);
        Ok(status)
    }

    /// Reads the other views.
    ///
    /// # Errors
    /// When one does not answer.
    pub async fn views(&self) -> Result<Views> {
        let mut ui = (self.cli)("ui --no-token")?;
        let mut ui = ui.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let answers = tokio::try_join!(
            self.ask("troubleshoot -o json"),
            self.ask("history condition --last 100000 -o json"),
            page(self.server_netns, "9962/metrics"),
        );
        let mesh = page(self.netns, "9968/api/mesh").await;
        ui.kill().await?;
        let (troubleshoot, history, metrics) = answers?;
        let mesh: Value = serde_json::from_str(&mesh?)?;

        let checks = troubleshoot.json["checks"]
            .as_array()
            .with_context(|| troubleshoot.text.clone())?;
        let checks = checks
            .iter()
            .filter(|check| check["ok"] != true || check["code"].is_string());
        let problems = mesh["problems"]
            .as_array()
            .context("the UI has no list of problems")?;
        let gauges = metrics.lines().filter(|line| {
            line.starts_with("clustermesh_server_conditions{") && !line.ends_with(" 0")
        });
        let mut views = Views {
            is_ui_green: mesh["status"]["verdict"] == "ok",
            troubleshoot_passes: troubleshoot.passes(),
            checks: checks.map(Value::to_string).collect(),
            problems: problems.iter().map(Value::to_string).collect(),
            gauges: gauges.map(str::to_owned).collect(),
            open: BTreeSet::new(),
            ever_raised: BTreeSet::new(),
        };
        for entry in history.json["entries"]
            .as_array()
            .with_context(|| history.text.clone())?
        {
            let name = entry["name"].as_str().context("an entry without a name")?;
            if entry["action"] == "cleared" {
                views.open.remove(name);
            } else {
                views.open.insert(name.to_owned());
                views.ever_raised.insert(name.to_owned());
            }
        }
        Ok(views)
    }
}

async fn page(netns: &str, port_and_path: &str) -> Result<String> {
    let mut curl = command_in(netns, None, Path::new("curl"));
    // The UI may still be starting.
    curl.args(["-sS", "--fail", "--retry", "3", "--retry-connrefused"]);
    let output = run(curl.arg(format!("http://127.0.0.1:{port_and_path}"))).await?;
    Ok(String::from_utf8(output.stdout)?)
}

/// All that is not green in `troubleshoot`, the UI, the server's metrics and the history.
#[derive(Debug)]
pub struct Views {
    /// The names of all conditions in the history. Each begins with its code.
    pub ever_raised: BTreeSet<String>,
    /// Those that are not cleared.
    open: BTreeSet<String>,
    troubleshoot_passes: bool,
    is_ui_green: bool,
    checks: BTreeSet<String>,
    problems: BTreeSet<String>,
    gauges: BTreeSet<String>,
}

impl Views {
    /// Checks that each view has this very condition, so that another fault cannot stand in for it.
    ///
    /// # Errors
    /// When one lacks it.
    pub fn show(&self, condition: &Condition) -> Result<()> {
        let Condition { code, object, .. } = condition;
        let name = condition.name_in_history();
        ensure!(!self.is_ui_green, "the UI's verdict is ok despite {name}");
        let field = format!("\"object\":{object:?}");
        for (view, entries, object) in [
            ("troubleshoot", &self.checks, object),
            ("the UI", &self.problems, &field),
        ] {
            let has_it = entries
                .iter()
                .any(|entry| entry.contains(code) && entry.contains(object));
            ensure!(has_it, "{view} lacks {name}: {entries:?}");
        }
        ensure!(
            !condition.is_fault() || !self.troubleshoot_passes,
            "troubleshoot exits with 0 despite {name}"
        );
        let label = format!("code=\"{code}\"");
        ensure!(
            self.gauges.iter().any(|gauge| gauge.contains(&label)),
            "the metrics lack {code}"
        );
        ensure!(
            self.open.contains(&name),
            "the history lacks {name}: {:?}",
            self.open
        );
        Ok(())
    }

    /// Checks that no view shows anything, apart from warnings with the intended codes.
    ///
    /// # Errors
    /// When one does.
    pub fn are_green(&self, intended: &[&str]) -> Result<()> {
        for (view, entries) in [
            ("troubleshoot", &self.checks),
            ("the UI", &self.problems),
            ("a gauge", &self.gauges),
            ("the history", &self.open),
        ] {
            for entry in entries {
                ensure!(
                    intended.iter().any(|code| entry.contains(code)),
                    "{view} shows {entry}"
                );
            }
        }
        ensure!(
            self.troubleshoot_passes,
            "troubleshoot fails: {:?}",
            self.checks
        );
        Ok(())
    }
}
