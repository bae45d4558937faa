//! Reads the TOML settings of the chart's programs.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use toml::{Table, Value};

/// In the agents' settings, the keys of the chart's own values stand before this line, and `node.config` after it. Both may have
/// the same key or table, which one TOML document must not. They share a file because images of earlier releases read only that.
pub const NODE_CONFIG: &str = "# Settings of the chart's node.config\n";

/// Settings that an operator wrote beside ours; a file that is not there has none.
///
/// # Errors
/// The file cannot be read, or is not TOML.
pub fn settings(path: &Path) -> Result<Table> {
    Ok(read(path)?.0)
}

/// The keys of `node.config` that another value of the chart sets differently. That value holds.
///
/// # Errors
/// The file cannot be read, or is not TOML.
pub fn overridden(path: &Path) -> Result<Vec<String>> {
    Ok(read(path)?.1)
}

fn read(path: &Path) -> Result<(Table, Vec<String>)> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error).with_context(|| path.display().to_string()),
    };
    parse(&text, path)
}

/// Returns the settings in `text`, which is from `path`, and the overridden keys.
///
/// # Errors
/// The text is not TOML.
pub fn parse(text: &str, path: &Path) -> Result<(Table, Vec<String>)> {
    let (values, config) = text.split_once(NODE_CONFIG).unwrap_or((text, ""));
    let values = values.parse::<Table>();
    let mut values: Table = values.with_context(|| format!("{} is not TOML", path.display()))?;
    let mut table: Table = config
        .parse()
        .context("the chart's value node.config is not TOML")?;
    // The chart's value must not weaken the operator's mode.
    if table
        .get("encryption")
        .is_some_and(|of| of.get("mode").is_some())
        && let Some(Value::Table(of_chart)) = values.get_mut("encryption")
        && of_chart.get("mode").and_then(Value::as_str) != Some("all")
    {
        of_chart.remove("mode");
    }
    let overridden = merge(&mut table, values);
    Ok((table, overridden))
}

/// Refuses new settings of the agents that protect less than the running ones only because they omit a key.
/// A weaker value that the operator has written down passes.
///
/// # Errors
/// Names the omitted settings.
pub fn check_protection_kept(running: &Table, new: &Table) -> Result<()> {
    fn get<'a>(table: &'a Table, key: &str) -> Option<&'a Value> {
        match key.split_once('.') {
            Some((section, key)) => table.get(section)?.get(key),
            None => table.get(key),
        }
    }
    let mut omitted = Vec::new();
    for (key, strong, value) in [
        ("encryption.mode", "all".into(), "encryption.withinCluster"),
        ("encryption.strict", true.into(), "encryption.strict"),
        ("encryption.nodes", true.into(), "encryption.nodes"),
    ] {
        if get(running, key) == Some(&strong) && get(new, key).is_none() {
            omitted.push(format!(
                "{key} = {strong} (set the value {value} to true, or to false to give it up)"
            ));
        }
    }
    for (key, defaults) in [
        ("identity_check", &["node".into(), "cluster".into()][..]),
        ("encryption.strict_cidrs", &[Value::Array(Vec::new())]),
    ] {
        if let Some(held) = get(running, key).filter(|held| !defaults.contains(held))
            && get(new, key).is_none()
        {
            omitted.push(format!(
                "{key} = {held} (copy it into node.config, or write {key} = {} there to give it up)",
                defaults[0]
            ));
        }
    }
    let clusters = get(running, "encryption.clusters").and_then(Value::as_table);
    let is_off = get(new, "encryption.mode").and_then(Value::as_str) == Some("off");
    for (name, choice) in clusters.into_iter().flatten() {
        let kept = get(new, "encryption.clusters").and_then(|clusters| clusters.get(name));
        if is_off && choice.as_str() == Some("on") && kept.is_none() {
            omitted.push(format!(
                "encryption.clusters.{name} = {choice} (copy it into node.config, or write \"off\" there to give it up)"
            ));
        }
    }
    ensure!(
        omitted.is_empty(),
        "the agents would lose these settings: {}",
        omitted.join("; ")
    );
    Ok(())
}

/// Returns the dotted keys whose values it has changed.
fn merge(into: &mut Table, new: Table) -> Vec<String> {
    let mut changed = Vec::new();
    for (key, value) in new {
        match (into.get_mut(&key), value) {
            (Some(Value::Table(held)), Value::Table(new)) => {
                let below = merge(held, new).into_iter();
                changed.extend(below.map(|below| format!("{key}.{below}")));
            }
            (held, value) => {
                if held.is_some_and(|held| *held != value) {
                    changed.push(key.clone());
                }
                into.insert(key, value);
            }
        }
    }
    changed
}

/// The table below `key`, made if it is not there.
///
/// # Errors
/// The key has another value than a table.
pub fn section<'a>(table: &'a mut Table, key: &str) -> Result<&'a mut Table> {
    table
        .entry(key)
        .or_insert_with(|| Value::Table(Table::new()))
        .as_table_mut()
        .with_context(|| format!("{key} is not a table"))
}

/// Writes the default mode of encryption down. VMs get these settings too, and those of 0.3.0 have another default.
///
/// # Errors
/// `encryption` is not a table.
pub fn apply_defaults(agent: &mut Table) -> Result<()> {
    section(agent, "encryption")?
        .entry("mode")
        .or_insert("inter-cluster".into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_operators_encryption_mode_takes_precedence() {
        for (config, expected) in [("strict = true", "inter-cluster"), ("mode = 'all'", "all")] {
            let text = format!(
                "encryption.mode = 'inter-cluster'\nencryption.start_forwarder = false\n{NODE_CONFIG}[encryption]\n{config}"
            );
            let (table, overridden) = parse(&text, Path::new("x")).unwrap();
            assert_eq!(table["encryption"]["mode"].as_str(), Some(expected));
            assert_eq!(
                table["encryption"]["start_forwarder"].as_bool(),
                Some(false)
            );
            assert!(overridden.is_empty());
        }
    }

    #[test]
    fn a_protection_ends_only_if_the_new_values_say_so() {
        let of_values = |given: &str| {
            let map = crate::chart::render("mesh", given, &[]).unwrap();
            let map = map.split("\n---\n").find(|of| of.contains("node.toml: |"));
            let map: serde_json::Value = serde_saphyr::from_str(map.unwrap()).unwrap();
            let text = map["data"]["node.toml"].as_str().unwrap();
            parse(text, Path::new("x")).unwrap().0
        };
        let config = |text: &str| format!("node: {{config: \"{text}\"}}");
        let value = |text: &str| format!("encryption: {{{text}}}");
        let (all, on) = (
            config("encryption.mode = 'all'"),
            "encryption = {mode = 'off', clusters.b = 'on'}",
        );
        for (running, new, omitted) in [
            (all.clone(), config("mtu = 1400"), "encryption.mode"),
            (all.clone(), value("interCluster: true"), "withinCluster"),
            (all.clone(), value("withinCluster: true"), ""),
            (all.clone(), value("withinCluster: false"), ""),
            (all, config("encryption.mode = 'off'"), ""),
            (value("strict: true"), String::new(), "encryption.strict"),
            (value("strict: true"), value("strict: false"), ""),
            (
                value("nodes: true"),
                value("strict: true"),
                "encryption.nodes",
            ),
            (value("nodes: false"), String::new(), ""),
            (
                config("identity_check = 'strict'"),
                String::new(),
                "identity_check",
            ),
            (config("identity_check = 'cluster'"), String::new(), ""),
            (
                config("encryption.strict_cidrs = ['10.0.0.0/8']"),
                String::new(),
                "strict_cidrs",
            ),
            (config(on), value("interCluster: false"), "clusters.b"),
            (config(on), String::new(), ""),
        ] {
            match check_protection_kept(&of_values(&running), &of_values(&new)) {
                Ok(()) => assert_eq!(omitted, "", "{running} to {new}"),
                Err(error) => assert!(
                    !omitted.is_empty() && error.to_string().contains(omitted),
                    "{error}"
                ),
            }
        }
        let both = value("withinCluster: true") + "\n" + &config("encryption.mode = 'off'");
        assert_eq!(of_values(&both)["encryption"]["mode"].as_str(), Some("all"));
    }

    #[test]
    fn settings_may_be_missing_but_not_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.toml");
        assert!(settings(&path).unwrap().is_empty());
        for (text, expected) in [
            ("a = ".to_owned(), "x.toml is not TOML"),
            (format!("{NODE_CONFIG}a = "), "node.config is not TOML"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = format!("{:#}", settings(&path).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn node_config_may_have_the_keys_and_tables_of_other_values() {
        let given = r#"
kubeProxyReplacement: true
loadBalancer: {mode: dsr}
nat46x64Gateway: {enabled: true}
node:
  routing: direct
  config: |
    routing = "tunnel"
    kube_proxy_replacement = true
    load_balancer = {mode = "snat"}
    [nat64]
    dns64 = true
"#;
        let chart = crate::chart::render("mesh", given, &[]).unwrap();
        let map = chart
            .split("\n---\n")
            .find(|of| of.contains("node.toml: |"));
        let map: serde_json::Value = serde_saphyr::from_str(map.unwrap()).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, map["data"]["node.toml"].as_str().unwrap()).unwrap();
        let expected = "routing = 'direct'\nkube_proxy_replacement = true\nload_balancer.mode = 'dsr'\n\
                        nat64 = {enabled = true, dns64 = true}\nencryption.start_forwarder = false";
        assert_eq!(settings(file.path()).unwrap(), expected.parse().unwrap());
        assert_eq!(
            overridden(file.path()).unwrap(),
            ["load_balancer.mode", "routing"]
        );
    }
}
