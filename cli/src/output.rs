//! Tables, JSON, YAML and messages.

use std::io::{self, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use serde::Serialize;
use serde_json::Value;

/// Fills table cells that have no value.
pub const NONE: &str = "-";

/// Commands only choose between text for people and a document. The notation is that of standard output, which all share.
static IS_YAML: AtomicBool = AtomicBool::new(false);

/// Rows under a heading, columns two spaces apart.
#[derive(Debug)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub fn new(heading: &[&str]) -> Self {
        Self {
            rows: vec![heading.iter().map(|cell| (*cell).to_owned()).collect()],
        }
    }

    pub fn row(&mut self, cells: Vec<String>) {
        let or_none = |cell: String| {
            if cell.is_empty() {
                NONE.to_owned()
            } else {
                printable(&cell)
            }
        };
        self.rows.push(cells.into_iter().map(or_none).collect());
    }

    pub fn render(&self) -> String {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();
        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                line.push_str(&format!("{cell:<width$}  "));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Replaces control characters: text from other clusters must not control the terminal.
pub fn printable(text: &str) -> String {
    text.chars()
        .map(|character| {
            if character.is_control() {
                '\u{fffd}'
            } else {
                character
            }
        })
        .collect()
}

/// Prints to standard output. A reader that has gone away (`| head`) is no failure.
pub fn print(text: &str) -> Result<()> {
    let mut stdout = io::stdout().lock();
    match stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush())
    {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => other.context("cannot write to standard output"),
    }
}

/// Makes [`json`] and [`json_line`] print YAML.
pub fn use_yaml() {
    IS_YAML.store(true, Ordering::Relaxed);
}

pub fn is_yaml() -> bool {
    IS_YAML.load(Ordering::Relaxed)
}

/// Prints a value as JSON, or the same document as YAML.
pub fn json(value: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(value)?;
    match is_yaml() {
        true => print(&yaml(&text)?),
        false => print(&format!("{text}\n")),
    }
}

/// Prints one item of a stream: this line of JSON, or a YAML document.
pub fn json_line(text: &str) -> Result<()> {
    match is_yaml() {
        true => print(&format!("---\n{}", yaml(text)?)),
        false => print(&format!("{text}\n")),
    }
}

fn yaml(json: &str) -> Result<String> {
    Ok(serde_saphyr::to_string(&serde_json::from_str::<Value>(
        json,
    )?)?)
}

/// Prints what is going on to standard error.
pub fn note(text: &str) {
    // There is nobody to tell when standard error is closed.
    let lines: Vec<String> = text.lines().map(printable).collect();
    let _ = writeln!(io::stderr(), "{}", lines.join("\n"));
}

/// Prints why the command failed to standard error.
pub fn error(text: &str) {
    note(&format!("clustermesh: {text}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_empty_cells_are_marked() {
        let mut table = Table::new(&["NAME", "ID"]);
        table.row(vec!["a-long-name".to_owned(), "1".to_owned()]);
        table.row(vec!["é".to_owned(), String::new()]);
        assert_eq!(
            table.render(),
            "NAME         ID\na-long-name  1\né            -\n"
        );
    }

    #[test]
    fn control_characters_do_not_reach_the_terminal() {
        let mut table = Table::new(&["NAME"]);
        table.row(vec!["a\u{1b}[31mb\n".to_owned()]);
        assert_eq!(table.render(), "NAME\na\u{fffd}[31mb\u{fffd}\n");
    }

    #[test]
    fn yaml_is_the_same_document_as_json() {
        let texts = [
            "no",
            "on",
            "80",
            "1e3",
            "null",
            "",
            "a: b",
            "a\nb ",
            "\u{1b}[31m",
        ];
        let document =
            serde_json::json!({"texts": texts, "none": null, "empty": [], "most": u64::MAX});
        let text = yaml(&document.to_string()).unwrap();
        assert_eq!(serde_saphyr::from_str::<Value>(&text).unwrap(), document);
        assert!(!text.contains('\u{1b}'), "{text}");
    }
}
