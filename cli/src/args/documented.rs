//! Parses each `clustermesh` command that the docs show, and runs none. `make lint` runs these tests.

use std::iter::Peekable;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::str::Chars;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory as _, Parser as _};

use super::Cli;

/// In their arguments, `clustermesh` is a namespace, a Helm release or a command of their own.
const OTHER_PROGRAMS: [&str; 3] = ["cilium", "helm", "kubectl"];

/// Adds the words of each simple command in a line of shell, also of those within `$(…)`. Variables stay as they are written.
fn split(line: &mut Peekable<Chars<'_>>, commands: &mut Vec<Vec<String>>) {
    let mut words: Vec<String> = Vec::new();
    let mut word: Option<String> = None;
    let mut quote: Option<char> = None;
    while let Some(next) = line.next() {
        match (quote, next) {
            (Some(open), _) if open == next => quote = None,
            (None | Some('"'), '\\') => word.get_or_insert_default().extend(line.next()),
            (None | Some('"'), '$') => {
                word.get_or_insert_default().push(next);
                if line.next_if_eq(&'(').is_some() {
                    split(line, commands);
                }
            }
            (None, '\'' | '"') => {
                quote = Some(next);
                word.get_or_insert_default();
            }
            (None, '(') => split(line, commands),
            (None, ')') => break,
            (None, '#') if word.is_none() => break,
            (None, '|' | '&' | ';' | '<' | '>') => {
                // The 2 of `2>` is no argument.
                words.extend(word.take().filter(|last| next != '>' || last != "2"));
                commands.push(take(&mut words));
            }
            (None, ' ' | '\n') => words.extend(word.take()),
            _ => word.get_or_insert_default().push(next),
        }
    }
    words.extend(word);
    commands.push(words);
}

/// The words from `clustermesh` on. They may follow a prompt, `ssh HOST` or `kubectl exec POD --`.
fn invocation(words: &[String]) -> Option<&[String]> {
    let mut is_foreign = false;
    let start = words.iter().position(|word| {
        is_foreign = word != "--" && (is_foreign || OTHER_PROGRAMS.contains(&word.as_str()));
        word == "clustermesh" && !is_foreign
    })?;
    let words = words[start..].split(|word| word == "…").next()?;
    let is_synopsis = words.iter().any(|word| word == "[OPTIONS]");
    (words.len() > 1 && !is_synopsis).then_some(words)
}

/// A variable, or a name in capitals such as `NAMESPACE/NAME`.
fn is_placeholder(value: &str) -> bool {
    let is_name = value.starts_with(char::is_uppercase) && !value.contains(char::is_lowercase);
    is_name || value.contains('$')
}

/// A sentence may name a command or a flag without its arguments, but a block must show them.
fn is_excused(error: &clap::Error, in_sentence: bool) -> bool {
    let value = match error.get(ContextKind::InvalidValue) {
        Some(ContextValue::String(value)) => Some(value.as_str()),
        _ => None,
    };
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::ValueValidation => value.is_some_and(is_placeholder),
        ErrorKind::InvalidValue => in_sentence && value == Some(""),
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => in_sentence,
        _ => false,
    }
}

/// The lines of shell in a page, and whether each stands in a sentence.
fn code(page: &str) -> Vec<(String, bool)> {
    let cli = Cli::command();
    let mut found = Vec::new();
    for (index, part) in page.replace("\\\n", " ").split("```").enumerate() {
        if !index.is_multiple_of(2) {
            if part.starts_with("sh\n") || part.starts_with("text") {
                found.extend(part.lines().map(|line| (line.to_owned(), false)));
            }
            continue;
        }
        let indented = part.lines().filter(|line| line.starts_with("    "));
        found.extend(indented.map(|line| (line.to_owned(), false)));
        for paragraph in part.split("\n\n") {
            for span in paragraph.split('`').skip(1).step_by(2) {
                // Sentences often leave the program out, as in `status --wait`.
                let first = span.split(' ').next().unwrap_or_default();
                let is_short = span.contains(" -") && cli.find_subcommand(first).is_some();
                let program = if is_short { "clustermesh " } else { "" };
                // Tables escape their pipes.
                found.push((format!("{program}{span}").replace("\\|", "|"), true));
            }
        }
    }
    found
}

/// One entry for each command of a page: why the CLI would refuse it, or `None`.
pub(super) fn refusals(page: &str) -> Vec<Option<String>> {
    let mut found = Vec::new();
    for (line, in_sentence) in code(page) {
        let mut commands = Vec::new();
        split(&mut line.chars().peekable(), &mut commands);
        for words in commands.iter().filter_map(|words| invocation(words)) {
            let error = Cli::try_parse_from(words).err();
            let error = error.filter(|error| !is_excused(error, in_sentence));
            found.push(error.map(|error| format!("{}\n{error}", words.join(" "))));
        }
    }
    found
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn the_cli_accepts_every_command_of_the_docs() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut directories = entries(&top.join("docs"));
    directories.retain(|path| path.is_dir());
    directories.extend([top.to_path_buf(), top.join("docs"), top.join("deploy")]);
    let (mut parsed, mut refused) = (0, Vec::new());
    for page in directories.iter().flat_map(|path| entries(path)) {
        if page.extension().is_some_and(|extension| extension == "md") {
            let found = refusals(&std::fs::read_to_string(&page).unwrap());
            parsed += found.len();
            let name = page.strip_prefix(top).unwrap().display();
            for refusal in found.into_iter().flatten() {
                refused.push(format!("{name}: {refusal}"));
            }
        }
    }
    assert!(refused.is_empty(), "{}", refused.join("\n"));
    assert!(parsed > 500, "only {parsed} commands were found");
}

#[test]
fn a_wrong_command_is_refused_wherever_it_stands() {
    for page in [
        "Run `clustermesh upgrade --timeout 1h`.",
        "Run `upgrade --timeout 1h`.",
        "Run `clustermesh delete activecluster\ndb -n shop`.",
        "    clustermesh delete activecluster",
        "    clustermesh status \\\n      --wrong",
        "    true | clustermesh wrong >file",
        "    kubectl -n clustermesh exec server -- clustermesh wrong",
        "```sh\ntoken=\"$(on a clustermesh wrong)\"\n```",
    ] {
        assert!(matches!(refusals(page)[..], [Some(_)]), "{page}");
    }
}

#[test]
fn shell_syntax_and_placeholders_are_no_faults() {
    for page in [
        "Run `clustermesh upgrade --timeout 60m`.",
        "Run `clustermesh delete activecluster shop/db`.",
        "See `clustermesh vm revoke`, but not `helm -n clustermesh list`.",
        "See `clustermesh upgrade --set`.",
        "    clustermesh upgrade --timeout DURATION",
        "    clustermesh upgrade --timeout \"$limit\" 2>&1  # a comment",
        "    clustermesh snapshot save backup-$(date +%F).db",
        "    $ clustermesh flows --http-header 'x-tenant: blue' | grep -c web",
    ] {
        assert_eq!(refusals(page), [None::<String>], "{page}");
    }
}
