//! Kubernetes' own tests of the network, on one cluster of the lab.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::future::try_join_all;
use serde_json::Value;
use tokio::time::timeout;

use super::cluster::KubeCluster;
use super::rows::PRODUCT_NAMESPACE;
use super::{Scene, Tools};
use crate::demo::{Measured, Row};
use crate::lab::process::Process;

/// Minutes that a program has for each of its tests. Most take less than one.
const MINUTES_PER_TEST: usize = 6;
/// Least minutes that a program has. A test of session affinity waits up to ten times for a timeout of two minutes.
const MINUTES_MIN: usize = 25;
/// Beginning of the full names of all tests of the network.
const NETWORK: &str = "[sig-network] ";
/// Last lines of a test program's log that are shown if it gives no report.
const LINES_SHOWN: usize = 30;
/// Pause between two rollouts of the agents.
const ROLLOUT_PAUSE: Duration = Duration::from_secs(5);
/// Pause between looks for tests that have ended.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Beginning of the line with which a test program says how a test has ended.
const ENDED: &str = "• ";

/// Tests that have a table of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Conformance tests.
    Conformance,
    /// Tests of network policies. None of them is a conformance test.
    Policy,
    /// Tests of Services, conntrack and traffic distribution that are no conformance tests.
    Services,
}

impl Group {
    /// All groups.
    pub const ALL: [Self; 3] = [Self::Conformance, Self::Policy, Self::Services];

    /// File of its table.
    const fn file(self) -> &'static str {
        match self {
            Self::Conformance => "tests.md",
            Self::Policy => "policy.md",
            Self::Services => "services.md",
        }
    }

    /// Nodes of its cluster. Each one is a zone, and the tests of traffic distribution need three.
    #[must_use]
    pub const fn nodes(self) -> usize {
        match self {
            Self::Conformance | Self::Policy => 2,
            Self::Services => 3,
        }
    }

    /// Test programs that run at the same time. Each spends most of its time waiting, those of Services for minutes.
    const fn lanes(self) -> usize {
        match self {
            Self::Conformance | Self::Policy => 4,
            Self::Services => 8,
        }
    }

    /// Whether a test belongs to it. `test` has its labels, but not [`NETWORK`].
    fn has(self, test: &str) -> bool {
        match self {
            Self::Conformance => test.contains("[Conformance]"),
            Self::Policy => test.starts_with("Netpol"),
            Self::Services => {
                let subjects = [
                    "Conntrack ",
                    "Networking Granular Checks: Services ",
                    "Services ",
                    "Traffic Distribution ",
                ];
                !Self::Conformance.has(test)
                    && subjects.iter().any(|subject| test.starts_with(subject))
            }
        }
    }
}

/// The checked-in table of a group.
#[derive(Clone, Debug)]
pub struct Table {
    group: Group,
    /// Every test of the group. A test that is left out has a reason.
    tests: BTreeMap<String, Option<String>>,
    /// Tests that CI runs.
    few: Vec<String>,
}

impl Table {
    /// Reads the lines `| test | reason |` and `* test` of the table in `scripts`, the folder `integration/kube`.
    ///
    /// # Errors
    /// When there is no such file, it has no test, or CI would run one that is left out.
    pub fn read(scripts: &Path, group: Group) -> Result<Self> {
        let path = scripts.join("conformance").join(group.file());
        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let tests = text.lines().filter_map(|line| {
            let (test, reason) = line
                .strip_prefix("| ")?
                .strip_suffix('|')?
                .split_once(" |")?;
            let reason = Some(reason.trim().to_owned()).filter(|reason| !reason.is_empty());
            (test != "test").then(|| (test.to_owned(), reason))
        });
        let few = text.lines().filter_map(|line| line.strip_prefix("* "));
        let table = Self {
            group,
            tests: tests.collect(),
            few: few.map(str::to_owned).collect(),
        };
        ensure!(!table.tests.is_empty(), "{} has no test", path.display());
        for test in &table.few {
            let is_run = table.tests.get(test).is_some_and(Option::is_none);
            ensure!(is_run, "{}: the table does not run {test}", path.display());
        }
        Ok(table)
    }

    /// Tests that are not left out and contain `only`.
    #[must_use]
    pub fn wanted(&self, only: &str) -> Vec<&str> {
        let tests = self.tests.iter();
        tests
            .filter(|(test, reason)| reason.is_none() && test.contains(only))
            .map(|(test, _)| test.as_str())
            .collect()
    }

    /// Tests that CI runs. Together they take at most three minutes on an idle machine.
    pub fn few(&self) -> impl Iterator<Item = &str> {
        self.few.iter().map(String::as_str)
    }

    /// Compares the table with all tests that a test program has.
    fn is_complete(&self, all: &BTreeSet<String>) -> Result<Measured> {
        let named: BTreeSet<&str> = self.tests.keys().map(String::as_str).collect();
        let of_group = all.iter().filter(|test| self.group.has(test));
        let known: BTreeSet<&str> = of_group.map(|test| name(test)).collect();
        let difference: Vec<_> = named.symmetric_difference(&known).collect();
        if !difference.is_empty() {
            bail!("only one of both has: {difference:?}");
        }
        let left_out = self.tests.values().flatten().count();
        let all = self.tests.len();
        Ok(Measured::statement(format!(
            "{all} tests, {left_out} left out"
        )))
    }
}

/// Runs the tests `wanted` on the first cluster. Returns a row for each, and one for each table. `logs` is the folder for
/// all that the test programs print; `tell` gets a line for each test that has ended. With `restarts` all agents are
/// replaced meanwhile, again and again.
///
/// # Errors
/// When the tests cannot run, or an agent does not come back.
pub async fn run(
    scene: &Scene,
    tables: &[Table],
    wanted: &[&str],
    restarts: bool,
    logs: &Path,
    tell: impl Fn(&str),
) -> Result<Vec<Row>> {
    // Those of an earlier run would be taken for this one's.
    let _ = std::fs::remove_dir_all(logs);
    std::fs::create_dir_all(logs).with_context(|| logs.display().to_string())?;
    let logs = logs.canonicalize()?;
    let cluster = scene.clusters.first().context("no cluster")?;
    tell(&format!("what they print is in {}/*/log", logs.display()));
    let ended = AtomicUsize::new(0);
    let tell_end = |end: &str| {
        let ended = ended.fetch_add(1, Ordering::Relaxed) + 1;
        tell(&format!("{ended} of {}: {end}", wanted.len()));
    };
    let count = tables.iter().map(|table| table.group.lanes()).min();
    let count = count.context("no table")?;
    let lanes = (0..count).map(|lane| {
        let tests_of_lane = wanted.iter().copied().skip(lane).step_by(count).collect();
        let folder = logs.join(lane.to_string());
        run_lane(cluster, &scene.tools, folder, tests_of_lane, &tell_end)
    });
    let rollouts = AtomicU32::new(0);
    let reports = tokio::select! {
        reports = try_join_all(lanes) => reports?,
        error = replace_agents(cluster, &rollouts), if restarts => {
            return Err(error.context("the agents were not replaced"));
        }
    };

    let mut outcomes = BTreeMap::new();
    let mut all = BTreeSet::new();
    for spec in reports.iter().flat_map(specs) {
        let Some(test) = full_name(spec) else {
            continue;
        };
        if spec["State"] != "skipped" {
            outcomes.insert(name(&test).to_owned(), outcome(spec));
        }
        all.insert(test);
    }
    let mut rows = Vec::new();
    for test in wanted {
        let missing = || Err(anyhow!("there is no such test, or it did not run"));
        let outcome = outcomes.remove(*test).unwrap_or_else(missing);
        rows.push(Row::new(test, test, outcome));
    }
    for table in tables {
        let file = table.group.file();
        let statement = format!("{file} names every test of its group");
        rows.push(Row::new(file, &statement, table.is_complete(&all)));
    }
    if restarts {
        let outcome = match rollouts.into_inner() {
            0 => Err(anyhow!("the tests ended before all agents were replaced")),
            times => Ok(Measured::new(
                times.into(),
                "rollouts",
                format!("{times} times"),
            )),
        };
        let statement = "meanwhile all agents were replaced, one node after the other";
        rows.push(Row::new("restarts", statement, outcome));
    }
    Ok(rows)
}

/// Replaces all agents again and again, one node after the other. Returns only when that fails.
async fn replace_agents(cluster: &KubeCluster, rollouts: &AtomicU32) -> anyhow::Error {
    let agents = format!("daemonset/clustermesh-node --namespace={PRODUCT_NAMESPACE}");
    loop {
        if let Err(error) = cluster.kubectl(&format!("rollout restart {agents}")).await {
            return error;
        }
        if let Err(error) = cluster.wait(&format!("rollout status {agents}")).await {
            return error;
        }
        rollouts.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(ROLLOUT_PAUSE).await;
    }
}

/// Follows the log of a test program.
struct Ends {
    log: BufReader<File>,
    /// The last line, perhaps not all of it yet.
    line: Vec<u8>,
    /// The test that runs.
    test: String,
}

impl Ends {
    fn of(log: &Path) -> Result<Self> {
        let file = File::open(log).with_context(|| log.display().to_string())?;
        Ok(Self {
            log: BufReader::new(file),
            line: Vec::new(),
            test: String::new(),
        })
    }

    /// Returns the next test that has ended, and how; `None` until the program says more.
    fn next_end(&mut self) -> Result<Option<String>> {
        while self.log.read_until(b'\n', &mut self.line)? > 0 {
            if !self.line.ends_with(b"\n") {
                break;
            }
            let line = std::mem::take(&mut self.line);
            let line = String::from_utf8_lossy(&line);
            let line = line.trim_end();
            if let Some(test) = line.strip_prefix(NETWORK) {
                name(test).clone_into(&mut self.test);
            } else if let Some(end) = line.strip_prefix(ENDED) {
                return Ok(Some(format!("{} {end}", self.test)));
            }
        }
        Ok(None)
    }
}

/// Runs some tests one after the other, by a program of their own. Returns its report.
async fn run_lane(
    cluster: &KubeCluster,
    tools: &Tools,
    folder: PathBuf,
    names: Vec<&str>,
    tell_end: &impl Fn(&str),
) -> Result<Value> {
    if names.is_empty() {
        return Ok(Value::Null);
    }
    let tests = tools.tests.as_deref().context("no tests")?;
    std::fs::create_dir(&folder)?;
    let report = folder.join("report.json");
    let kubectl = tools.programs.join("kubectl");
    let mut command = cluster.outside_command(&tests.join("e2e.test"));
    command
        .current_dir(&folder)
        .args(["--provider=skeleton", "--disable-log-dump"])
        // Otherwise it prints nothing about a test that passes.
        .args(["--ginkgo.v", "--ginkgo.no-color", "--ginkgo.silence-skips"])
        .arg(format!("--kubeconfig={}", cluster.kubeconfig().display()))
        .arg(format!("--kubectl-path={}", kubectl.display()))
        .arg(format!(
            "--ginkgo.timeout={}m",
            MINUTES_MIN.max(MINUTES_PER_TEST * names.len())
        ))
        .arg(format!("--ginkgo.json-report={}", report.display()))
        // One for a certain cloud has the name of a conformance test.
        .arg("--ginkgo.skip=\\[Provider:");
    for name in names {
        command.arg(format!("--ginkgo.focus={}", focus(name)));
    }
    let log = folder.join("log");
    let running = Process::start("e2e.test", &mut command, &log)?.wait();
    tokio::pin!(running);
    let mut ends = Ends::of(&log)?;
    loop {
        let looked = timeout(LOOK_INTERVAL, &mut running).await;
        while let Some(end) = ends.next_end()? {
            tell_end(&end);
        }
        if let Ok(status) = looked {
            // Tests that fail are in the report, too.
            status?;
            break;
        }
    }
    let Ok(text) = std::fs::read(&report) else {
        let said = std::fs::read_to_string(&log)?;
        let lines: Vec<&str> = said.lines().collect();
        let last = &lines[lines.len().saturating_sub(LINES_SHOWN)..];
        bail!("the tests gave no report:\n{}", last.join("\n"));
    };
    Ok(serde_json::from_slice(&text)?)
}

/// All tests in the report of a test program, with those that it did not run.
fn specs(report: &Value) -> impl Iterator<Item = &Value> {
    let suites = report.as_array().into_iter().flatten();
    suites.flat_map(|suite| suite["SpecReports"].as_array().into_iter().flatten())
}

/// The name of a test of the network, with its labels.
fn full_name(spec: &Value) -> Option<String> {
    let containers = spec["ContainerHierarchyTexts"].as_array()?;
    let mut parts: Vec<&str> = containers.iter().filter_map(Value::as_str).collect();
    parts.push(spec["LeafNodeText"].as_str()?);
    Some(parts.join(" ").strip_prefix(NETWORK)?.to_owned())
}

/// A full name without the labels at its end.
fn name(full: &str) -> &str {
    let mut name = full;
    while name.ends_with(']')
        && let Some((before, _)) = name.rsplit_once(" [")
    {
        name = before;
    }
    name
}

fn outcome(spec: &Value) -> Result<Measured> {
    if spec["State"] != "passed" {
        let failure = spec["Failure"]["Message"].as_str().unwrap_or_default();
        let first = failure.lines().next().unwrap_or_default();
        bail!("{}: {first}", spec["State"].as_str().unwrap_or("no state"));
    }
    let seconds = spec["RunTime"].as_f64().unwrap_or_default() / 1e9;
    Ok(Measured::new(seconds, "s", format!("{seconds:.0} s")))
}

/// A regular expression that finds just the test of this name, whatever its labels.
fn focus(name: &str) -> String {
    format!("{}( \\[|$)", escaped(&format!("{NETWORK}{name}")))
}

/// A regular expression that finds just this.
fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if !character.is_alphanumeric() && character != ' ' {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use serde_json::json;

    use super::*;

    #[test]
    fn the_checked_in_tables_can_be_read() {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("kube");
        // Nothing is left out of the conformance tests.
        for (group, expected) in [
            (Group::Conformance, 0),
            (Group::Policy, 3),
            (Group::Services, 8),
        ] {
            let table = Table::read(&scripts, group).unwrap();
            let left_out = table.tests.values().flatten().count();
            assert_eq!(left_out, expected);
            assert_eq!(table.wanted("").len(), table.tests.len() - left_out);
            assert!(table.few().count() <= 4);
        }
    }

    #[test]
    fn the_log_tells_of_each_test_that_has_ended() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let mut log = File::create(&path).unwrap();
        let mut ends = Ends::of(&path).unwrap();
        let rule = "------------------------------";
        write!(
            log,
            "{rule}\n[sig-network] DNS should a [Conformance] [sig-network, Conformance]\nk8s.io/dns.go:1\n  \
             STEP: x\n• [12.345 sec"
        )
        .unwrap();
        let mut next = || ends.next_end().unwrap();
        assert_eq!(next(), None);
        writeln!(
            log,
            "onds]\n{rule}\n[sig-network] DNS should b [sig-network]\n• [FAILED] [1.000 seconds]"
        )
        .unwrap();
        assert_eq!(next().unwrap(), "DNS should a [12.345 seconds]");
        assert_eq!(next().unwrap(), "DNS should b [FAILED] [1.000 seconds]");
        assert_eq!(next(), None);
    }

    #[test]
    fn a_test_has_its_name_without_labels() {
        let spec = json!({"ContainerHierarchyTexts": ["[sig-network] Services"],
            "LeafNodeText": "should serve a basic endpoint from pods [Conformance]", "State": "failed",
            "Failure": {"Message": "timed out\nmore"}});
        let full = full_name(&spec).unwrap();
        assert_eq!(
            name(&full),
            "Services should serve a basic endpoint from pods"
        );
        assert!(Group::Conformance.has(&full) && !Group::Policy.has(&full));
        assert_eq!(outcome(&spec).unwrap_err().to_string(), "failed: timed out");
        let labels = "Netpol [LinuxOnly] using UDP should work [Feature:NetworkPolicy] [Slow]";
        assert_eq!(name(labels), "Netpol [LinuxOnly] using UDP should work");
        assert_eq!(focus("a/c"), "\\[sig\\-network\\] a\\/c( \\[|$)");
    }

    fn all(tests: &[&str]) -> BTreeSet<String> {
        tests.iter().map(|test| (*test).to_owned()).collect()
    }

    #[test]
    fn a_table_lacks_no_test_and_has_no_other() {
        let table = Table {
            group: Group::Policy,
            tests: BTreeMap::from([("Netpol a".to_owned(), None)]),
            few: Vec::new(),
        };
        let others = "Services b [Conformance]";
        assert!(
            table
                .is_complete(&all(&["Netpol a [Slow]", others]))
                .is_ok()
        );
        assert!(table.is_complete(&all(&[others])).is_err());
        assert!(table.is_complete(&all(&["Netpol a", "Netpol b"])).is_err());
    }
}
