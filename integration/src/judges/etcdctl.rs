//! `etcdctl` itself, against etcd and against ours: what it prints and how it ends must be the same.

mod cases;
mod shown;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

pub use cases::all;
use shown::Shown;

use super::group::{Group, Kind, Member, Settings};
use super::programs::Programs;

/// Longest run of one command.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(20);
/// Longest wait for lines of a command that runs on.
const LINES_TIME_MAX: Duration = Duration::from_secs(10);
/// Most attempts of a poll.
const POLLS_MAX: u32 = 100;
/// Pause between two attempts.
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// One command of a case.
#[derive(Clone, Debug)]
pub enum Step {
    /// Runs to its end; output and exit code are compared.
    Run {
        /// Arguments of `etcdctl`.
        arguments: String,
        /// Standard input.
        input: &'static str,
        /// Whether only the form is compared; numbers are replaced.
        form_only: bool,
    },
    /// Runs until it has printed this many lines, which are compared. Then it is ended.
    Lines {
        /// Arguments.
        arguments: String,
        /// Standard input.
        input: &'static str,
        /// Number of lines.
        lines: usize,
    },
    /// Runs while the following steps do.
    Background {
        /// Arguments.
        arguments: String,
    },
    /// Repeats until it prints this many lines, then compares them.
    Poll {
        /// Arguments.
        arguments: String,
        /// Number of lines.
        lines: usize,
    },
    /// Repeats until it succeeds, then compares what it prints.
    Succeed {
        /// Arguments.
        arguments: String,
    },
    /// Puts the id of a follower in place of `{id}`.
    Follower,
    /// From here on `{joining}` is the address of a further replica.
    ExpectMember,
    /// Starts that replica, which the group has added.
    StartMember,
    /// `etcdutl` on a file of the case; only the form counts.
    Util {
        /// Arguments.
        arguments: String,
    },
}

/// Commands that belong together. Earlier cases have left none of their keys on the servers.
#[derive(Clone, Debug)]
pub struct Case {
    /// Replicas of each group.
    pub replicas: u8,
    /// Name in the table: the command.
    pub name: &'static str,
    /// Steps of the case.
    pub steps: Vec<Step>,
}

/// Result of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The same output and exit codes.
    Equal,
    /// Other output or exit codes.
    Differs,
    /// Ours has no such call.
    Missing,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Equal => "equal",
            Self::Differs => "differs",
            Self::Missing => "missing",
        })
    }
}

/// The verdicts of all cases. For those that are not equal, also what was printed.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// By name.
    pub verdicts: BTreeMap<&'static str, Verdict>,
    /// The output that differs, for people.
    pub details: String,
}

impl Outcome {
    /// The table as it is checked in.
    #[must_use]
    pub fn table(&self) -> String {
        self.verdicts
            .iter()
            .map(|(name, verdict)| format!("{verdict:<8}{name}\n"))
            .collect()
    }
}

/// Runs all cases on etcd and on ours.
///
/// # Errors
/// When a server or `etcdctl` cannot be run; differences are verdicts.
pub async fn run(programs: &Programs, folder: &Path) -> Result<Outcome> {
    let mut outcome = Outcome::default();
    let mut pair: Option<Pair> = None;
    for (number, case) in all().into_iter().enumerate() {
        let kept = pair.take().filter(|pair| pair.replicas == case.replicas);
        let mut sides = match kept {
            Some(pair) => pair,
            None => Pair::start(programs, case.replicas, &folder.join(number.to_string())).await?,
        };
        let (etcd, ours) = tokio::join!(sides.etcd.run(&case), sides.ours.run(&case));
        let (etcd, ours) = (
            etcd.with_context(|| format!("{} on etcd", case.name))?,
            ours.with_context(|| format!("{} on ours", case.name))?,
        );
        let verdict = if etcd == ours {
            Verdict::Equal
        } else if ours.iter().any(|(_, shown)| shown.is_unimplemented()) {
            Verdict::Missing
        } else {
            Verdict::Differs
        };
        if verdict == Verdict::Equal {
            // Both are still in the same state.
            pair = Some(sides);
        } else {
            for ((step, etcd), (_, ours)) in etcd.iter().zip(&ours) {
                if etcd != ours {
                    outcome.details.push_str(&format!(
                        "{} ({verdict}), {:?}:\n--- etcd\n{etcd}--- ours\n{ours}\n",
                        case.name, case.steps[*step]
                    ));
                }
            }
        }
        outcome.verdicts.insert(case.name, verdict);
    }
    Ok(outcome)
}

struct Pair {
    replicas: u8,
    etcd: Ctl,
    ours: Ctl,
}

impl Pair {
    async fn start(programs: &Programs, replicas: u8, folder: &Path) -> Result<Self> {
        let settings = Settings {
            replicas,
            durable: false,
            snapshot_log_bytes: None,
        };
        let (etcd_folder, our_folder) = (folder.join("etcd"), folder.join("ours"));
        let (etcd, ours) = tokio::try_join!(
            Group::start(Kind::Etcd, settings, programs, &etcd_folder),
            Group::start(Kind::Ours, settings, programs, &our_folder),
        )?;
        Ok(Self {
            replicas,
            etcd: Ctl::new(etcd, programs, etcd_folder),
            ours: Ctl::new(ours, programs, our_folder),
        })
    }
}

/// `etcdctl` for one group.
struct Ctl {
    group: Group,
    programs: Programs,
    folder: std::path::PathBuf,
    /// First id that the last command printed.
    id: String,
}

impl Ctl {
    fn new(group: Group, programs: &Programs, folder: std::path::PathBuf) -> Self {
        Self {
            group,
            programs: programs.clone(),
            folder,
            id: String::new(),
        }
    }

    /// Words of a command line; `{id}`, `{endpoint}`, `{file}` and the names of certificates are filled in.
    fn words(&self, arguments: &str) -> Vec<String> {
        let (cert, key) = self.group.pki().operator();
        let members = self.group.members();
        let running = members.iter().filter(|member| member.process().is_ok());
        let endpoints: Vec<_> = running.map(Member::endpoint).collect();
        let joining = members.last().map(Member::peer_url).unwrap_or_default();
        let filled = [
            ("{id}", self.id.clone()),
            ("{endpoint}", members[0].endpoint()),
            ("{endpoints}", endpoints.join(",")),
            ("{joining}", joining),
            ("{file}", self.folder.join("file").display().to_string()),
            ("{ca}", self.group.pki().authority().display().to_string()),
            ("{cert}", cert.display().to_string()),
            ("{key}", key.display().to_string()),
        ];
        arguments
            .split_whitespace()
            .map(|word| {
                filled.iter().fold(word.to_owned(), |word, (name, text)| {
                    word.replace(name, text)
                })
            })
            // An empty argument is written as two quotes.
            .map(|word| if word == "''" { String::new() } else { word })
            .collect()
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(self.programs.etcdctl());
        command
            .args(self.words(
                "--endpoints={endpoints} --cacert={ca} --cert={cert} --key={key} --dial-timeout=10s --command-timeout=10s",
            ))
            .args(self.words(arguments))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    /// Runs a case. Returns the output of each step that has any, with the step's place.
    async fn run(&mut self, case: &Case) -> Result<Vec<(usize, Shown)>> {
        let mut all = Vec::new();
        let mut background = Vec::new();
        for (place, step) in case.steps.iter().enumerate() {
            let shown = match step {
                Step::Run {
                    arguments,
                    input,
                    form_only,
                } => {
                    let shown = self.finish(self.command(arguments), input).await?;
                    if *form_only { shown.form() } else { shown }
                }
                Step::Lines {
                    arguments,
                    input,
                    lines,
                } => self.lines(arguments, input, *lines).await?,
                Step::Background { arguments } => {
                    let child = self
                        .command(arguments)
                        .stdout(Stdio::null())
                        .stderr(Stdio::null())
                        .spawn()?;
                    background.push(child);
                    continue;
                }
                Step::Poll { arguments, lines } => {
                    self.poll(arguments, |shown| shown.lines() >= *lines)
                        .await?
                }
                Step::Succeed { arguments } => self.poll(arguments, Shown::is_success).await?,
                Step::Follower => {
                    let follower = (self.group.leader().await? + 1) % self.group.members().len();
                    self.id = format!("{:x}", self.group.ids(follower).await?.0);
                    continue;
                }
                Step::ExpectMember => {
                    self.group.expect_member()?;
                    continue;
                }
                Step::StartMember => {
                    self.group.launch_all().await?;
                    continue;
                }
                Step::Util { arguments } => {
                    let mut command = Command::new(self.programs.etcdutl());
                    command
                        .args(self.words(arguments))
                        .stdin(Stdio::piped())
                        .stdout(Stdio::piped())
                        .stderr(Stdio::piped())
                        .kill_on_drop(true);
                    self.finish(command, "").await?.form()
                }
            };
            if let Some(id) = shown.first_id() {
                self.id = id.to_owned();
            }
            all.push((place, shown));
        }
        for mut child in background {
            child.kill().await?;
        }
        Ok(all)
    }

    async fn finish(&self, mut command: Command, input: &str) -> Result<Shown> {
        let mut child = command.spawn().context("etcdctl")?;
        let mut stdin = child.stdin.take().context("stdin")?;
        // A command that does not read its input may be gone already.
        let _ = stdin.write_all(input.as_bytes()).await;
        drop(stdin);
        Ok(
            match timeout(COMMAND_TIME_MAX, child.wait_with_output()).await {
                Ok(output) => {
                    let output = output?;
                    Shown::new(
                        &self.group,
                        &String::from_utf8_lossy(&output.stdout)
                            .replace(&self.folder.display().to_string(), "FOLDER"),
                        &String::from_utf8_lossy(&output.stderr),
                        output.status.code(),
                    )
                }
                Err(_) => Shown::new(&self.group, "", "Error: does not end", None),
            },
        )
    }

    async fn lines(&self, arguments: &str, input: &str, lines: usize) -> Result<Shown> {
        let mut child = self.command(arguments).spawn().context("etcdctl")?;
        let mut stdin = child.stdin.take().context("stdin")?;
        let _ = stdin.write_all(input.as_bytes()).await;
        let mut reader = BufReader::new(child.stdout.take().context("stdout")?).lines();
        let mut printed = String::new();
        let reading = async {
            for _ in 0..lines {
                match reader.next_line().await? {
                    Some(line) => {
                        printed.push_str(&line);
                        printed.push('\n');
                    }
                    None => break,
                }
            }
            anyhow::Ok(())
        };
        // Missing lines are missing in the comparison, too.
        if let Ok(read) = timeout(LINES_TIME_MAX, reading).await {
            read?;
        }
        child.start_kill()?;
        let output = child.wait_with_output().await?;
        let errors = String::from_utf8_lossy(&output.stderr);
        Ok(Shown::new(&self.group, &printed, &errors, None))
    }

    async fn poll(&self, arguments: &str, is_it: impl Fn(&Shown) -> bool) -> Result<Shown> {
        let mut shown = self.finish(self.command(arguments), "").await?;
        for _ in 0..POLLS_MAX {
            if is_it(&shown) {
                break;
            }
            tokio::time::sleep(POLL_PAUSE).await;
            shown = self.finish(self.command(arguments), "").await?;
        }
        Ok(shown)
    }
}
