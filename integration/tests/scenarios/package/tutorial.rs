//! Runs the commands of docs/tutorial.md on a kept demo, as they are written.
//!
//! Each `sh` block is a step, and must succeed. A `text` block after it is its whole output, in which `…` stands for anything.
//! A reader is slower than the mesh and a script is not, so a step is repeated until it prints its `text eventually` block.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::binaries_folder;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::scenario::WAIT;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

struct Step<'a> {
    commands: &'a str,
    output: Option<&'a str>,
    may_repeat: bool,
}

fn steps(page: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step> = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", commands) => steps.push(Step {
                commands,
                output: None,
                may_repeat: false,
            }),
            (language @ ("text" | "text eventually"), output) => {
                let step = steps.last_mut().unwrap();
                (step.output, step.may_repeat) = (Some(output), language != "text");
            }
            (language, _) => panic!("a block of `{language}` would not be checked"),
        }
    }
    steps
}

/// Ignores the widths of columns.
fn matches(pattern: &str, output: &str) -> bool {
    let [pattern, output] =
        [pattern, output].map(|text| Vec::from_iter(text.split_whitespace()).join(" "));
    let Some((first, middle)) = pattern.split_once('…') else {
        return pattern == output;
    };
    let (middle, last) = middle.rsplit_once('…').unwrap_or(("", middle));
    let inner = output.strip_prefix(first);
    let inner = inner.and_then(|rest| rest.strip_suffix(last));
    let after = |rest: &str, part| Some(rest.split_once(part)?.1.to_owned());
    inner.is_some_and(|inner| {
        let mut parts = middle.split('…');
        let rest = parts.try_fold(inner.to_owned(), |rest, part| after(&rest, part));
        rest.is_some()
    })
}

async fn follow(step: &Step<'_>, export: &str, directory: &Path) -> Result<()> {
    // Functions outlive their step, as in the reader's shell.
    let script = format!(
        "exec 2>&1\n{export}\ntouch functions\n. ./functions\n{}declare -f >functions",
        step.commands
    );
    let begun = Instant::now();
    loop {
        let mut shell = Command::new("bash");
        shell.args(["-e", "-o", "pipefail", "-c", &script]);
        let output = run(shell.current_dir(directory)).await?.stdout;
        let output = String::from_utf8_lossy(&output);
        if step.output.is_none_or(|shown| matches(shown, &output)) {
            return Ok(());
        }
        ensure!(
            step.may_repeat && begun.elapsed() < WAIT,
            "it prints instead:\n{output}"
        );
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[test]
fn only_an_ellipsis_lets_output_differ() {
    assert!(matches("20 web-a\n", "     20  web-a\r\n"));
    assert!(matches("… web-a\n… web-b", "9 web-a\n11 web-b"));
    assert!(!matches("20 web-a", "20 web-a\n1 web-b"));
    assert!(!matches("… web-a\n… web-b", "20 web-b"));
    assert!(!matches("… web-a", "9 web-a\n11 web-b"));
}

#[tokio::test(flavor = "multi_thread")]
async fn its_commands_work_as_they_are_written() -> Result<()> {
    let page = std::fs::read_to_string("../docs/tutorial.md")?;
    let steps = steps(&page);
    ensure!(steps.len() >= 10, "only {} steps were found", steps.len());

    let directory = tempfile::tempdir()?;
    let mut demo = Command::new(binaries_folder()?.join("clustermesh-demo"))
        .arg("--keep")
        .current_dir(directory.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(demo.stdout.take().context("no output")?).lines();
    let mut export = None;
    while let Some(line) = lines.next_line().await? {
        println!("{line}");
        if line.contains("Ctrl-C") {
            break;
        } else if line.trim_start().starts_with("export PATH=") {
            export = Some(line);
        }
    }
    let followed = async {
        let export = export.context("the demo has printed no `export` line")?;
        for step in &steps {
            let outcome = follow(step, &export, directory.path()).await;
            outcome.with_context(|| format!("the step\n{}", step.commands))?;
        }
        Ok(())
    }
    .await;
    // The demo's exit code is the verdict on its rows, which `make demo` reports.
    let pid = i32::try_from(demo.id().context("the demo has ended")?)?;
    kill(Pid::from_raw(pid), Signal::SIGINT)?;
    demo.wait().await?;
    followed
}
