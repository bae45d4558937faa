//! Lays the cluster's [shared settings](clustermesh_node_core::shared_settings) over a machine's configuration file.

use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::Context as _;
use clustermesh_node_core::endpoints::locations::DEFAULT_STATE_DIR;
use clustermesh_node_core::shared_settings::{Followed, KEYS, Values, Written};
use clustermesh_process::files::{PRIVATE, install};
use toml::de::DeTable;
use toml::{Table, Value};

/// In the state directory.
pub const FILE: &str = "shared-settings.json";

/// Finds the shared keys in a TOML text.
///
/// # Errors
/// It is no TOML.
pub fn written(text: &str) -> Result<Written, toml::de::Error> {
    let (table, spans): (Table, _) = (text.parse()?, DeTable::parse(text)?);
    let find = |key: &str| match key.split_once('.') {
        Some((section, name)) => {
            let span = spans.get_ref().get(section)?.get_ref().get(name)?.span();
            Some((table.get(section)?.get(name)?, span))
        }
        None => Some((table.get(key)?, spans.get_ref().get(key)?.span())),
    };
    let mut found = Written::default();
    for key in KEYS {
        let Some((value, span)) = find(key) else {
            continue;
        };
        found.values.insert(key.to_owned(), value.to_string());
        let rest = text.get(span.end..).unwrap_or_default();
        if rest.trim_start_matches([' ', '\t']).starts_with('#') {
            found.commented.insert(key);
        }
    }
    Ok(found)
}

/// Returns the text with these values for the shared keys.
pub(crate) fn with_values(text: &str, values: &Values) -> anyhow::Result<String> {
    let mut file: Table = text.parse()?;
    for key in KEYS {
        let (table, name) = match key.split_once('.') {
            Some((section, name)) => {
                let table = file.entry(section).or_insert_with(|| Table::new().into());
                (
                    table
                        .as_table_mut()
                        .with_context(|| format!("{section} is not a table"))?,
                    name,
                )
            }
            None => (&mut file, key),
        };
        match values.get(key) {
            Some(value) => table.insert(name.to_owned(), value.parse().context(key)?),
            None => table.remove(name),
        };
    }
    Ok(toml::to_string(&file)?)
}

/// Returns the text in force, if the shared settings change it.
pub(super) fn merged(text: &str) -> anyhow::Result<Option<String>> {
    let table: Table = text.parse()?;
    if !table.contains_key("machine") {
        return Ok(None);
    }
    let state_dir = table.get("state_dir").and_then(Value::as_str);
    let Some(state) = load(Path::new(state_dir.unwrap_or(DEFAULT_STATE_DIR)))? else {
        return Ok(None);
    };
    let file = written(text)?;
    let values = state.merge(&file);
    (values != file.values)
        .then(|| with_values(text, &values))
        .transpose()
}

/// A damaged file is an error, because the configuration file alone may allow clear text.
pub(crate) fn load(state_dir: &Path) -> anyhow::Result<Option<Followed>> {
    let path = state_dir.join(FILE);
    let state = match std::fs::read(&path) {
        // Other users than root run no agent.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::PermissionDenied
            ) =>
        {
            return Ok(None);
        }
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    state.map(Some).with_context(|| {
        format!("cannot read {}. Delete it to start with the configuration file alone, until a server answers", path.display())
    })
}

pub(crate) fn store(state_dir: &Path, state: &Followed) -> io::Result<()> {
    install(&state_dir.join(FILE), &serde_json::to_vec(state)?, PRIVATE)
}

/// Notes the `text` that `join` writes, so that later edits can be told from it.
///
/// # Errors
/// It is no TOML, or the state directory cannot be written.
pub fn store_joined(state_dir: &Path, text: &str) -> anyhow::Result<()> {
    store(state_dir, &Followed::joined(written(text)?.values))
        .with_context(|| format!("cannot write to {}", state_dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_pins_a_value_and_a_server_sets_no_program() {
        let text = "mtu = 1400\n# A remark.\n[encryption]\nmode = 'all' # pinned\n";
        let offered = "[encryption]\nprogram = 'other'\n[encryption.clusters]\nwest = 'on'\n[machine.check]\ncommand = ['other']";
        let file = written(text).unwrap();
        let state = Followed {
            taken: written(offered).unwrap().values,
            ..Followed::joined(file.values.clone())
        };
        let merged: Table = with_values(text, &state.merge(&file))
            .unwrap()
            .parse()
            .unwrap();
        let expected = "[encryption]\nmode = 'all'\nclusters.west = 'on'\n[dns]\n[relay]";
        assert_eq!(merged, expected.parse::<Table>().unwrap());
    }
}
