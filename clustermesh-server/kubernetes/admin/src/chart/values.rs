//! Merges a user's values into the chart's, and checks them as Helm does.

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_api::document::Document;
use serde_json::Value;

/// The rules by which Helm checks values.
pub(super) const SCHEMA: &str =
    include_str!("../../../../../deploy/kubernetes/chart/values.schema.json");

/// `defaults` and `given` are YAML, and `set` has `KEY=VALUE`. Later ones take precedence.
pub(super) fn merged(defaults: &str, given: &str, set: &[String]) -> Result<Value> {
    let mut values: Value = serde_saphyr::from_str(defaults).context("values.yaml")?;
    let schema: Value = serde_json::from_str(SCHEMA)?;
    if !given.trim().is_empty() {
        let Document(given) = serde_saphyr::from_str(given).context("the file of values")?;
        merge(&mut values, given, &schema, "")?;
    }
    for pair in set {
        let (key, value) = pair
            .split_once('=')
            .with_context(|| format!("--set {pair}: expected KEY=VALUE"))?;
        let old = values
            .pointer(&format!("/{}", key.replace('.', "/")))
            .or(key.starts_with("gateway.config.").then_some(&Value::Null))
            .with_context(|| format!("--set {pair}: the chart has no value {key}"))?;
        let value = match old {
            Value::Number(_) => value
                .parse::<u64>()
                .map(Value::from)
                .with_context(|| format!("--set {pair}: a number is expected"))?,
            Value::Bool(_) => value
                .parse::<bool>()
                .map(Value::from)
                .with_context(|| format!("--set {pair}: true or false is expected"))?,
            Value::Array(_) | Value::Object(_) => serde_saphyr::from_str(value)
                .map(|Document(value)| value)
                .with_context(|| format!("--set {pair}: YAML is expected"))?,
            _ => Value::from(value),
        };
        let nested = key.rsplit('.').fold(value, |value, part| {
            Value::Object([(part.to_owned(), value)].into_iter().collect())
        });
        merge(&mut values, nested, &schema, "")?;
    }
    check(&schema, &values, "")?;
    Ok(values)
}

/// Checks required values, choices and the least numbers, so that no pod fails by them later. Texts are left to the programs that
/// read them.
fn check(schema: &Value, value: &Value, path: &str) -> Result<()> {
    for (key, value) in value.as_object().into_iter().flatten() {
        let of_key = schema.get("properties").and_then(|all| all.get(key));
        check(
            of_key.unwrap_or(&Value::Null),
            value,
            &format!("{path}.{key}"),
        )?;
    }
    let path = path.trim_start_matches('.');
    let required = schema["required"].as_array().into_iter().flatten();
    for key in required.filter_map(Value::as_str) {
        ensure!(
            !value[key].is_null() && value[key] != "",
            "{path}.{key} is empty: give it a value"
        );
    }
    if let Some(choices) = schema.get("enum").and_then(Value::as_array) {
        let named: Vec<String> = choices.iter().map(Value::to_string).collect();
        ensure!(
            choices.contains(value),
            "{path} is {value}: the chart knows {}",
            named.join(", ")
        );
    }
    if let Some(own) = schema["propertyNames"]["not"]["const"].as_str() {
        ensure!(
            value.get(own).is_none(),
            "{path} has {own}, which the chart sets itself"
        );
    }
    let least = schema.get("minimum").and_then(Value::as_i64);
    if let (Some(number), Some(least)) = (value.as_i64(), least) {
        ensure!(
            number >= least,
            "{path} is {number}: it must be {least} at least"
        );
    }
    Ok(())
}

/// Replaces values by those of `new`. An unknown key is an error, unless the schema leaves the keys open.
fn merge(into: &mut Value, new: Value, schema: &Value, path: &str) -> Result<()> {
    match (into, new) {
        (Value::Object(into), Value::Object(new)) => {
            let known = schema.get("properties");
            for (key, value) in new {
                let path = format!("{path}{key}");
                let of_key = known.and_then(|known| known.get(&key));
                match into.get_mut(&key) {
                    // As in Helm, null removes a default.
                    _ if known.is_none() && value.is_null() => _ = into.remove(&key),
                    Some(old) => {
                        let of_key = of_key.unwrap_or(&Value::Null);
                        merge(old, value, of_key, &format!("{path}."))?;
                    }
                    None if known.is_none() => _ = into.insert(key, value),
                    None => bail!("the chart has no value {path}"),
                }
            }
        }
        (Value::Object(_), _) => bail!("{path} has values below it"),
        (Value::Array(_), new) if !new.is_array() => {
            bail!("{} is a list", path.trim_end_matches('.'));
        }
        // Some values reach their program as JSON, where a quoted number would not do.
        (into @ Value::Number(_), Value::String(text)) => {
            *into = text.parse::<u64>().map_or(Value::String(text), Value::from);
        }
        // Kubernetes takes a percentage only as a text, and a count only as a number.
        (into, Value::String(text)) if schema["type"][0] == "integer" => {
            *into = text.parse::<u64>().map_or(Value::String(text), Value::from);
        }
        // `--set` takes a switch whose default is empty for a text.
        (into, Value::String(text))
            if schema["enum"]
                .as_array()
                .is_some_and(|all| all.iter().any(Value::is_boolean)) =>
        {
            *into = text
                .parse::<bool>()
                .map_or(Value::String(text), Value::from);
        }
        (into, new) => *into = new,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::chart::render;

    #[test]
    fn an_empty_cluster_name_is_refused() {
        let set = ["cluster.name=".to_owned()];
        for rendered in [
            render("mesh", "cluster:\n  name:\n", &[]),
            render("mesh", "", &set),
        ] {
            let error = rendered.unwrap_err().to_string();
            assert_eq!(error, "cluster.name is empty: give it a value");
        }
    }
}
