//! Keeps the owner's edits of the configuration when a machine joins again.
//!
//! It is a three-way merge, whose base is the text that the last `join` made.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clustermesh_process::files::{PRIVATE, install};
use toml::{Table, Value};

use crate::settings::STATE_DIR;

fn base_file() -> PathBuf {
    Path::new(STATE_DIR).join("joined.toml")
}

/// Returns the text for the configuration file: `fresh`, with the edits that the present file has.
///
/// # Errors
/// The present file is no TOML.
pub fn kept(config_path: &Path, fresh: &str) -> anyhow::Result<String> {
    let Ok(present) = fs::read_to_string(config_path) else {
        return Ok(fresh.to_owned());
    };
    let base = fs::read_to_string(base_file()).ok();
    let path = config_path.display();
    let text = merged(base.as_deref(), &present, fresh)
        .with_context(|| format!("cannot keep the settings in {path}; repair or delete it"))?;
    if text != present && present.contains('#') {
        println!(
            "{path} keeps its settings, but loses its comments; write those that pin a value again"
        );
    }
    Ok(text)
}

/// Notes the base for the next merge.
///
/// # Errors
/// It cannot be written.
pub fn note(fresh: &str) -> anyhow::Result<()> {
    let path = base_file();
    install(&path, fresh.as_bytes(), PRIVATE)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Releases up to 0.2.0 left no `base`. Then only keys that `fresh` lacks count as edits.
fn merged(base: Option<&str>, present: &str, fresh: &str) -> anyhow::Result<String> {
    let (file, new): (Table, Table) = (present.parse()?, fresh.parse()?);
    let base = base.and_then(|text| text.parse::<Table>().ok());
    let mut all = merge(base.as_ref(), &file, &new);
    // These belong to the certificate.
    take(&mut all, &new, &["node", "cluster"]);
    if let (Some(Value::Table(all)), Some(Value::Table(new))) =
        (all.get_mut("machine"), new.get("machine"))
    {
        take(all, new, &["namespace", "name", "tunnel_address"]);
    }
    Ok(if all == file {
        present.to_owned()
    } else if all == new {
        fresh.to_owned()
    } else {
        toml::to_string(&all)?
    })
}

fn take(all: &mut Table, new: &Table, keys: &[&str]) {
    for key in keys {
        match new.get(*key) {
            Some(value) => all.insert((*key).to_owned(), value.clone()),
            None => all.remove(*key),
        };
    }
}

fn merge(base: Option<&Table>, file: &Table, new: &Table) -> Table {
    let empty = Table::new();
    let chosen = |key: &String| match (file.get(key), new.get(key), base) {
        (Some(Value::Table(file)), Some(Value::Table(new)), _) => {
            let base = base.map(|base| base.get(key).and_then(Value::as_table).unwrap_or(&empty));
            Some(Value::Table(merge(base, file, new)))
        }
        (file, _, Some(base)) if base.get(key) != file => file.cloned(),
        (_, new, Some(_)) => new.cloned(),
        (file, new, None) => new.or(file).cloned(),
    };
    let keys = file.keys().chain(new.keys());
    keys.filter_map(|key| Some((key.clone(), chosen(key)?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: &str = "node = 'a'\nmtu = 1\nrouting = 'x'\n[machine]\ntunnel_address = 't'\n";
    const CHECK: &str = "[machine.check]\ncommand = ['true'] # mine\n";

    #[test]
    fn edits_stay_and_all_else_follows_the_server() {
        let file = BASE.replace("mtu = 1", "mtu = 2").replace("'a'", "'own'") + CHECK;
        let fresh = "node = 'b'\nmtu = 3\nrouting = 'y'\n[machine]\n";
        for (base, mtu) in [(Some(BASE), "mtu = 2"), (None, "mtu = 3")] {
            let found: Table = merged(base, &file, fresh).unwrap().parse().unwrap();
            let expected = fresh.replace("mtu = 3", mtu) + CHECK;
            assert_eq!(found, expected.parse::<Table>().unwrap(), "{base:?}");
        }
        assert_eq!(merged(Some(BASE), BASE, fresh).unwrap(), fresh);
    }

    #[test]
    fn a_file_that_needs_no_change_keeps_its_comments() {
        let file = BASE.replace("mtu = 1\n", "") + CHECK;
        assert_eq!(merged(Some(BASE), &file, BASE).unwrap(), file);
    }
}
