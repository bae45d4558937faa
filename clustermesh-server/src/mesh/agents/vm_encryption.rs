//! Adds encryption to the own cluster to the settings that VMs get when they join, and follow afterwards.
//!
//! It becomes an ordinary setting, which the operator can override. A node encrypts to each VM that encrypts to it.

use toml::Table;

/// The operator's `settings`, with encryption to the own `cluster` unless they decide about that themselves.
#[must_use]
pub fn added_to(settings: &str, cluster: &str) -> String {
    // The VM reports settings of another shape.
    completed(settings, cluster).unwrap_or_else(|| settings.to_owned())
}

fn completed(settings: &str, cluster: &str) -> Option<String> {
    let mut all: Table = settings.parse().ok()?;
    let encryption = section(&mut all, "encryption")?;
    let mode = encryption.entry("mode").or_insert("inter-cluster".into());
    if mode.as_str() != Some("inter-cluster") {
        return None;
    }
    let clusters = section(encryption, "clusters")?;
    clusters.entry(cluster).or_insert("on".into());
    toml::to_string(&all).ok()
}

fn section<'a>(table: &'a mut Table, key: &str) -> Option<&'a mut Table> {
    let value = table.entry(key).or_insert_with(|| Table::new().into());
    value.as_table_mut()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_operators_own_word_leaves_the_cluster_out() {
        let on = "encryption = { mode = 'inter-cluster', clusters.east = 'on' }";
        let exempt = "encryption = { mode = 'inter-cluster', clusters.east = 'off' }";
        for (given, expected) in [
            ("", on),
            ("[encryption]\nmode = 'inter-cluster'", on),
            (
                "mtu = 1400\nencryption.clusters.west = 'off'",
                "mtu = 1400\nencryption = { mode = 'inter-cluster', clusters = { east = 'on', west = 'off' } }",
            ),
            (exempt, exempt),
            ("encryption.mode = 'off'", "encryption.mode = 'off'"),
            ("encryption.mode = 'all'", "encryption.mode = 'all'"),
            ("encryption = 1", "encryption = 1"),
        ] {
            let found: Table = added_to(given, "east").parse().unwrap();
            assert_eq!(found, expected.parse::<Table>().unwrap(), "{given}");
        }
    }
}
