//! Commands, flags, configuration, JSON, metrics and calls of the earlier release must still exist.

use std::collections::BTreeSet;
use std::fs::read_to_string;
use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::binaries_folder;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::older;
use clustermesh_integration::scenario::until;
use serde_json::Value;
use tokio::process::Command;

const PROGRAMS: [&str; 3] = ["clustermesh", "clustermesh-server", "clustermesh-node"];
/// Width at which no line of a help text is wrapped.
const COLUMNS: &str = "1000";
/// Commands whose JSON operators read.
const READ: [&[&str]; 7] = [
    &["status"],
    &["get", "nodes"],
    &["get", "endpoints"],
    &["get", "services"],
    &["get", "identities"],
    &["member", "list"],
    &["alarm", "list"],
];

/// Items of `earlier` that are missing in `today`.
fn missing(earlier: &BTreeSet<String>, today: &BTreeSet<String>) -> Vec<String> {
    earlier.difference(today).cloned().collect()
}

/// Names of metrics and of JSON fields that a running cluster reports.
#[derive(Debug)]
pub struct Reports(BTreeSet<String>);

impl Reports {
    pub async fn of(cluster: &Cluster) -> Self {
        Self(told(cluster).await.unwrap())
    }

    /// Waits until all are reported, because some metrics appear only after something has happened.
    pub async fn are_still_told_by(&self, cluster: &Cluster) {
        let all = until("everything that was told before", || async {
            let missing = missing(&self.0, &told(cluster).await?);
            ensure!(missing.is_empty(), "not told any more: {missing:#?}");
            Ok(Some(()))
        });
        all.await.unwrap();
    }
}

async fn told(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let mut told = BTreeSet::new();
    for arguments in READ {
        let text = cluster
            .run_cli(&[arguments, &["-o", "json"]].concat())
            .await?;
        add_fields(
            &arguments.join(" "),
            &serde_json::from_str(&text)?,
            &mut told,
        );
    }
    let node = cluster.node(0);
    add_fields("agent", &node.agent_status().await?, &mut told);
    add_fields("encryption", &node.encryption_status().await?, &mut told);
    for (netns, port) in [(cluster.server_netns(), 9_962), (node.netns(), 9_964)] {
        let mut command = command_in(netns, None, Path::new("curl"));
        let page = format!("http://127.0.0.1:{port}/metrics");
        let page = run(command.args(["-sf", &page])).await?;
        let page = String::from_utf8(page.stdout)?;
        let samples = page.lines().filter(|line| !line.starts_with('#'));
        told.extend(samples.filter_map(|line| line.split(['{', ' ']).next().map(str::to_owned)));
    }
    Ok(told)
}

/// Adds the paths of all fields. The members of a list have the same paths.
fn add_fields(path: &str, value: &Value, fields: &mut BTreeSet<String>) {
    match value {
        Value::Object(object) => {
            for (name, value) in object {
                let path = format!("{path}.{name}");
                add_fields(&path, value, fields);
                fields.insert(path);
            }
        }
        Value::Array(list) => {
            for member in list {
                add_fields(path, member, fields);
            }
        }
        _ => {}
    }
}

async fn help(program: &Path, command: &[String]) -> String {
    let mut asked = Command::new(program);
    asked.args(command).arg("--help").env("COLUMNS", COLUMNS);
    String::from_utf8(run(&mut asked).await.unwrap().stdout).unwrap()
}

/// Commands, arguments and flags with their possible values, as the help of a program lists them.
async fn words(program: &Path) -> BTreeSet<String> {
    let mut words = BTreeSet::new();
    let mut open = vec![Vec::new()];
    while let Some(command) = open.pop() {
        let mut section = String::new();
        let mut argument = String::new();
        for line in help(program, &command).await.lines() {
            let text = line.trim_start();
            let indent = line.len() - text.len();
            let first = text.split([' ', ',']).next().unwrap_or_default();
            if indent == 0 && !text.is_empty() {
                section = text.to_owned();
            } else if section == "Commands:" && indent == 2 && first != "help" {
                open.push([&command[..], &[first.to_owned()]].concat());
            } else if section == "Arguments:" && indent == 2 {
                argument = first.to_owned();
            } else if text.starts_with('-') && [2, 6].contains(&indent) {
                for flag in text.split(", ").filter(|flag| flag.starts_with('-')) {
                    argument = flag.split([' ', '=', '[']).next().unwrap().to_owned();
                    words.insert(format!("{} {argument}", command.join(" ")));
                }
            }
            // Values are listed in one line, or one per line with their meaning.
            let values = text.split_once("[possible values: ");
            let values = values.map_or("", |(_, values)| values.trim_end_matches(']'));
            let listed = text.strip_prefix("- ").filter(|_| indent > 6);
            let listed = listed.and_then(|value| value.split(':').next());
            for value in values.split(", ").chain(listed).filter(|v| !v.is_empty()) {
                words.insert(format!("{} {argument} {value}", command.join(" ")));
            }
        }
        words.insert(command.join(" "));
    }
    words
}

#[tokio::test]
async fn every_command_and_flag_is_still_there() {
    let earlier = older::programs(older::LEVEL_3).await.unwrap();
    let today = binaries_folder().unwrap();
    for program in PROGRAMS {
        let before = words(&earlier.join(program)).await;
        assert!(
            before.iter().any(|word| word.ends_with("--config"))
                || before.contains("dev-ca issue --san"),
            "{before:?}"
        );
        let missing = missing(&before, &words(&today.join(program)).await);
        assert_eq!(missing, Vec::<String>::new(), "{program}");
    }
}

/// Fields, calls and numbers of all protobuf files below a folder, each with its message, service or enumeration.
fn wire(folder: &Path, found: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            wire(&path, found);
        } else if path.extension().is_some_and(|kind| kind == "proto") {
            add_statements(&read_to_string(&path).unwrap(), found);
        }
    }
}

fn add_statements(text: &str, found: &mut BTreeSet<String>) {
    let mut blocks = Vec::new();
    for line in text.lines() {
        let line = line.split("//").next().unwrap_or_default().trim();
        let package = line.strip_prefix("package ");
        if let Some(package) = package {
            blocks = vec![package.trim_end_matches(';').to_owned()];
            continue;
        }
        // Options in brackets do not change the encoding.
        let statement = line.split(['{', '[', ';']).next().unwrap_or_default();
        let statement: Vec<&str> = statement.split_whitespace().collect();
        let statement = statement.join(" ");
        if blocks.is_empty() {
            continue;
        }
        if !["", "}"].contains(&statement.as_str()) {
            found.insert(format!("{}: {statement}", blocks.join(" / ")));
        }
        for sign in line.chars() {
            match sign {
                '{' => blocks.push(statement.clone()),
                '}' => drop(blocks.pop()),
                _ => {}
            }
        }
    }
}

#[tokio::test]
async fn every_call_and_stored_field_is_still_there() {
    let earlier = older::programs(older::LEVEL_3).await.unwrap();
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let (mut before, mut today) = (BTreeSet::new(), BTreeSet::new());
    for folder in ["api", "clustermesh-server"] {
        wire(&earlier.join("tree").join(folder), &mut before);
        wire(&top.join(folder), &mut today);
    }
    for known in [
        "etcdserverpb / service KV: rpc Range(RangeRequest) returns (RangeResponse)",
        "clustermesh.v1 / message Hello: string node = 1",
    ] {
        assert!(before.contains(known), "{known}: {before:#?}");
    }
    assert_eq!(missing(&before, &today), Vec::<String>::new());
}

/// Splits a configuration into the lines above the first section, and the rest.
fn parts(config: &str) -> (&str, &str) {
    let first = config
        .match_indices('[')
        .map(|(place, _)| place)
        .find(|place| *place == 0 || config[..*place].ends_with('\n'));
    config.split_at(first.unwrap_or(config.len()))
}

/// Joins two configurations into one file.
fn joined(one: &str, other: &str) -> String {
    let ((above, sections), (more, others)) = (parts(one), parts(other));
    format!("{above}\n{more}\n{sections}\n{others}")
}

/// Removes the indentation of an example.
fn dedented(text: &str, by: usize) -> String {
    let lines = text.lines().map(|line| line.get(by..).unwrap_or_default());
    lines.collect::<Vec<_>>().join("\n")
}

/// Checks that today's program accepts a configuration, which lies beside its certificates.
async fn taken(program: &str, config: &str, folder: &Path) {
    let path = folder.join(format!("{program}.toml"));
    std::fs::write(&path, config).unwrap();
    let mut command = Command::new(binaries_folder().unwrap().join(program));
    command.arg("--config").arg(&path).arg("--check-config");
    let checked = run(command.current_dir(folder)).await;
    checked.unwrap_or_else(|error| panic!("{error:#}\n{config}"));
}

/// Key and default of each setting in the reference documentation.
fn reference(text: &str) -> BTreeSet<String> {
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `"));
    rows.filter_map(|row| row.split('|').next().zip(row.split('|').nth(1)))
        .map(|(key, default)| format!("`{} = {}", key.trim(), default.trim()))
        .collect()
}

#[tokio::test]
async fn configurations_that_the_documents_showed_are_taken() {
    let earlier = older::programs(older::LEVEL_3).await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    // The commands in the documents of that time, with the programs of that time.
    for arguments in [
        "init --dir .",
        "issue server server --cluster c1 --san s1 --san 127.0.0.1 --dir .",
        "issue node w1 --cluster c1 --dir .",
    ] {
        let mut command = Command::new(earlier.join("clustermesh"));
        command.arg("dev-ca").args(arguments.split(' '));
        run(command.current_dir(folder)).await.unwrap();
    }

    let store = read_to_string(earlier.join("tree/docs/store.md")).unwrap();
    let blocks = store.split("```toml\n").skip(1);
    let blocks: Vec<&str> = blocks.filter_map(|b| b.split("```").next()).collect();
    assert_eq!(blocks.len(), 4, "{blocks:#?}");
    taken("clustermesh-server", blocks[0], folder).await;
    for more in &blocks[1..] {
        taken("clustermesh-server", &joined(blocks[0], more), folder).await;
    }

    let help = help(&earlier.join("clustermesh-node"), &[]).await;
    let (_, shown) = help.split_once("A small configuration:\n").unwrap();
    let (shown, _) = shown.split_once("\nExit codes").unwrap();
    let (least, defaults) = shown.split_once("\nSettings that").unwrap();
    let least = dedented(least, 2);
    let (_, defaults) = defaults.split_once('\n').unwrap();
    taken("clustermesh-node", &least, folder).await;
    taken(
        "clustermesh-node",
        &joined(&least, &dedented(defaults, 2)),
        folder,
    )
    .await;
    let encryption = read_to_string(earlier.join("tree/docs/encryption.md")).unwrap();
    let (_, section) = encryption.split_once("\n    [encryption]\n").unwrap();
    let section = section
        .lines()
        .take_while(|line| line.is_empty() || line.starts_with("    "));
    let section = dedented(&section.collect::<Vec<_>>().join("\n"), 4);
    let encrypted = joined(&least, &format!("[encryption]\n{section}"));
    taken("clustermesh-node", &encrypted, folder).await;

    let today = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/server.md");
    let before = reference(&read_to_string(earlier.join("tree/docs/server.md")).unwrap());
    assert!(before.len() > 40, "{before:#?}");
    let missing = missing(&before, &reference(&read_to_string(today).unwrap()));
    assert_eq!(missing, Vec::<String>::new(), "keys or defaults changed");
}
