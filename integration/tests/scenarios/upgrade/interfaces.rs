//! Commands, flags, configuration keys and protobuf fields of the last release must still exist, and the configuration files of all must load.
//!
//! The releases' side is read from recordings, so these tests build no old program.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::read_to_string;
use std::path::Path;

use anyhow::Result;
use clustermesh_integration::lab::binaries_folder;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::older;
use tokio::process::Command;

const PROGRAMS: [&str; 7] = [
    "clustermesh",
    "clustermesh-server",
    "clustermesh-node",
    "clustermesh-vm",
    "clustermesh-proxy",
    "clustermesh-bgp",
    "clustermesh-runtime",
];
/// Width at which no line of a help text is wrapped.
const COLUMNS: &str = "1000";
/// Items of `earlier` that are missing in `today`.
pub fn missing(earlier: &BTreeSet<String>, today: &BTreeSet<String>) -> Vec<String> {
    earlier.difference(today).cloned().collect()
}

/// The lines of the last release's recording.
fn recorded(file: &str) -> BTreeSet<String> {
    let text = read_to_string(older::recorded(older::LAST).join(file)).unwrap();
    text.lines().map(str::to_owned).collect()
}

fn top() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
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

/// The words of all programs in a directory, each behind its program's name.
async fn commands(programs: &Path) -> BTreeSet<String> {
    let mut commands = BTreeSet::new();
    for program in PROGRAMS.iter().filter(|name| programs.join(name).exists()) {
        let words = words(&programs.join(program)).await;
        let line = |word: &String| format!("{program} {}", word.trim()).trim().to_owned();
        commands.extend(words.iter().map(line));
    }
    commands
}

#[tokio::test]
async fn every_command_and_flag_is_still_there() {
    let today = commands(&binaries_folder().unwrap()).await;
    let before = recorded("commands.txt");
    assert!(before.contains("clustermesh dev-ca issue --san"));
    assert_eq!(missing(&before, &today), Vec::<String>::new());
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

/// The calls and the sent and stored fields, according to the protobuf files of a source tree.
fn messages(tree: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for folder in ["api", "clustermesh-server"] {
        wire(&tree.join(folder), &mut found);
    }
    found
}

#[test]
fn every_call_and_stored_field_is_still_there() {
    let today = messages(top());
    let before = recorded("messages.txt");
    for known in [
        "etcdserverpb / service KV: rpc Range(RangeRequest) returns (RangeResponse)",
        "clustermesh.v1 / message Hello: string node = 1",
    ] {
        assert!(before.contains(known), "{known}");
    }
    let mut gone = missing(&before, &today);
    gone.retain(|field| is_stored(field) || !is_reserved(field, &today));
    assert_eq!(gone, Vec::<String>::new());
}

/// Whether a field is in the Raft log, the snapshots, the history or a ledger.
fn is_stored(field: &str) -> bool {
    [
        "clustermesh.core.",
        "clustermesh.store.",
        "clustermesh.raft.",
        "message History",
        "message Ledger",
    ]
    .iter()
    .any(|part| field.contains(part))
}

/// Whether a field's message reserves its number, so that no later field can be mistaken for it.
fn is_reserved(field: &str, today: &BTreeSet<String>) -> bool {
    let Some(((place, _), (_, number))) = field.split_once(": ").zip(field.rsplit_once(" = "))
    else {
        return false;
    };
    let message = place.split(" / oneof ").next().unwrap_or(place);
    let start = format!("{message}: reserved ");
    let mut lists = today.iter().filter_map(|line| line.strip_prefix(&start));
    lists.any(|list| list.split(", ").any(|reserved| reserved == number))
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

/// Key and default of each setting in the reference documentation.
fn reference(text: &str) -> BTreeSet<String> {
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `"));
    rows.filter_map(|row| row.split('|').next().zip(row.split('|').nth(1)))
        .map(|(key, default)| format!("`{} = {}", key.trim(), default.trim()))
        .collect()
}

fn page(release: &Path, directory: &str, name: &str) -> String {
    read_to_string(release.join("tree/docs").join(directory).join(name)).unwrap()
}

fn toml_blocks(page: &str) -> Vec<&str> {
    let blocks = page.split("```toml\n").skip(1);
    blocks.filter_map(|b| b.split("```").next()).collect()
}

/// A configuration that sets each key of a reference page to its default.
fn defaults(page: &str) -> String {
    let lines = page
        .lines()
        .filter_map(|line| match Vec::from_iter(line.split('`'))[..] {
            ["## ", table, ""] => Some(format!("{table}\n")),
            ["| ", key, " | ", default, ..] => Some(format!("{key} = {default}\n")),
            _ => None,
        });
    lines.collect()
}

/// The number of configurations that a release showed. It proves that none was missed in its pages.
fn configuration_count(version: &str) -> usize {
    match version {
        older::V0_2_0 | older::V0_3_0 => 5,
        _ => 7,
    }
}

/// The configurations that a release's docs showed, by file name. It begins with the program's name.
fn configurations(release: &Path) -> BTreeMap<String, String> {
    let store = page(release, "operations", "store.md");
    let blocks = toml_blocks(&store);
    let mut server = vec![blocks[0].to_owned()];
    server.extend(blocks[1..].iter().map(|more| joined(blocks[0], more)));

    let keys = page(release, "reference", "agent.md");
    let dns = page(release, "guides", "dns.md");
    let least = toml_blocks(&keys)[0];
    let mut node = vec![joined(least, ""), joined(least, &defaults(&keys))];
    node.extend(toml_blocks(&dns).first().map(|more| joined(least, more)));
    let mut files = BTreeMap::new();
    for (program, texts) in [("clustermesh-server", server), ("clustermesh-node", node)] {
        let name = |number| format!("{program}.{number}.toml");
        files.extend((1..).map(name).zip(texts));
    }
    assert_eq!(files.len(), configuration_count(older::LAST), "{files:#?}");
    files
}

#[tokio::test]
async fn configurations_that_the_documents_showed_are_taken() {
    let today = binaries_folder().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    // The commands in the documents of that time. Recorded certificates would expire.
    for arguments in [
        "init --dir .",
        "issue server server --cluster c1 --san s1 --san 127.0.0.1 --dir .",
        "issue node w1 --cluster c1 --dir .",
    ] {
        let mut command = Command::new(today.join("clustermesh"));
        command.arg("dev-ca").args(arguments.split(' '));
        run(command.current_dir(folder)).await.unwrap();
    }
    let mut keys = reference(&read_to_string(top().join("docs/reference/server.md")).unwrap());
    // The check before an upgrade names these three changed defaults.
    assert!(keys.contains("`enrolment.return_seconds` = none"));
    keys.insert("`enrolment.return_seconds` = `604800`".to_owned());
    assert!(keys.remove("`only_listed_peers` = `true`"));
    keys.insert("`only_listed_peers` = `false`".to_owned());
    assert!(keys.remove("`cluster.policy_default_local_cluster` = `true`"));
    keys.insert("`cluster.policy_default_local_cluster` = `false`".to_owned());
    for version in older::RELEASES {
        let files = std::fs::read_dir(older::recorded(version).join("configurations"));
        let files: Vec<_> = files.unwrap().map(Result::unwrap).collect();
        assert_eq!(files.len(), configuration_count(version), "{version}");
        for file in files {
            let name = file.file_name().into_string().unwrap();
            // Paths in it are relative to the file.
            std::fs::copy(file.path(), folder.join(&name)).unwrap();
            let mut command = Command::new(today.join(name.split('.').next().unwrap()));
            command.arg("--config").arg(folder.join(&name));
            let checked = run(command.arg("--check-config").current_dir(folder)).await;
            checked.unwrap_or_else(|error| panic!("{version}: {error:#}"));
        }
    }
    let before = recorded("server-keys.txt");
    assert!(before.len() > 40, "{before:#?}");
    assert_eq!(missing(&before, &keys), Vec::<String>::new());
}

/// `UPDATE=1` writes the recordings.
#[tokio::test(flavor = "multi_thread")]
async fn the_recordings_are_what_the_released_programs_show() -> Result<()> {
    let release = older::programs().await.unwrap();
    let keys = page(&release, "reference", "server.md");
    let lists = [
        ("commands.txt", commands(&release).await),
        ("messages.txt", messages(&release.join("tree"))),
        ("server-keys.txt", reference(&keys)),
    ];
    let text = |lines: BTreeSet<String>| lines.into_iter().map(|line| line + "\n").collect();
    let lists = lists.map(|(name, lines)| (name.to_owned(), text(lines)));
    let configurations = configurations(&release).into_iter();
    let configurations =
        configurations.map(|(name, text)| (format!("configurations/{name}"), text));
    for (name, text) in configurations.chain(lists) {
        let path = older::recorded(older::LAST).join(name);
        if std::env::var_os("UPDATE").is_some() {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, &text).unwrap();
        }
        assert_eq!(read_to_string(&path).unwrap(), text, "{}", path.display());
    }
    Ok(())
}
