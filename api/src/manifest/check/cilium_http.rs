//! The HTTP rules of Cilium's policies.

use super::{Checked, Fault, at_most};
use crate::limits::MAX_POLICY_TERMS;
use crate::manifest::{CiliumHttpRule, CiliumPolicyManifest};
use crate::pattern::Pattern;

/// Limit of HTTP rules in one policy. It bounds the time for compiling their patterns.
const HTTP_RULES_MAX: usize = 1_024;

pub(in crate::manifest) fn check(policy: &CiliumPolicyManifest) -> Checked {
    let mut count = 0;
    for (place, rule) in policy.rules() {
        for side in rule.sides() {
            for (index, ports) in side.ports.iter().enumerate() {
                let Some(rules) = ports.http() else { continue };
                let field = format!("{place}.{}.toPorts[{index}].rules.http", side.place);
                let rules =
                    rules.map_err(|error| (field.clone(), Fault::Http(error.to_string())))?;
                count += rules.len();
                at_most(
                    &format!("{field} (with those before)"),
                    count,
                    HTTP_RULES_MAX,
                )?;
                for (index, rule) in rules.iter().enumerate() {
                    check_rule(&format!("{field}[{index}]"), rule)?;
                }
            }
        }
    }
    Ok(())
}

fn check_rule(place: &str, rule: &CiliumHttpRule) -> Checked {
    for (field, text) in [
        ("method", &rule.method),
        ("path", &rule.path),
        ("host", &rule.host),
    ] {
        Pattern::new(text)
            .map_err(|error| (format!("{place}.{field}"), Fault::Http(error.to_string())))?;
    }
    let field = format!("{place}.headers");
    at_most(&field, rule.required_headers().count(), MAX_POLICY_TERMS)?;
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let mut names = rule.required_headers().map(|(name, _)| name);
    match names.find(|name| name.is_empty() || !name.bytes().all(is_token)) {
        Some(name) => Err((
            field,
            Fault::Http(format!("{name:?} is no name of a header")),
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::manifest::Manifest;

    /// The fields that are not enforced, or the refusal.
    fn read(port: &Value, http: &Value) -> Result<Vec<String>, String> {
        let ingress = json!([{"toPorts": [{"ports": [port], "rules": {"http": http}}]}]);
        let policy = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": {"name": "api"},
            "spec": {"endpointSelector": {}, "ingress": ingress}});
        match Manifest::from_json(policy.to_string().as_bytes())
            .map_err(|error| error.to_string())?
        {
            Manifest::CiliumPolicy(policy) => Ok(policy.dropped()),
            _ => Err("another kind".to_owned()),
        }
    }

    #[test]
    fn http_rules_are_enforced_named_as_dropped_or_refused() {
        let port = json!({"port": "80", "protocol": "TCP"});
        let usual = json!([{"method": "PUT", "path": "/v1/exhaust-port$", "headers": ["X-Has-Force: true"]},
            {"host": "api\\..*", "headerMatches": [{"name": "x-tenant", "value": "7"}]}, {}]);
        assert_eq!(read(&port, &usual), Ok(Vec::new()));
        for (port, http) in [
            (
                &port,
                &json!([{"headerMatches": [{"name": "a", "secret": {"name": "s"}}]}]),
            ),
            (
                &port,
                &json!([{"headerMatches": [{"name": "a", "mismatch": "ADD"}]}]),
            ),
            (&json!({"port": "80", "protocol": "UDP"}), &usual),
            (&json!({"port": "80", "endPort": 8080}), &usual),
        ] {
            assert_eq!(
                read(port, http).unwrap(),
                ["spec.ingress[0].toPorts[0].rules"]
            );
        }
        for (http, words) in [
            (
                json!([{"path": "/a("}]),
                "http[0].path: is no regular expression: unclosed group",
            ),
            (
                json!([{"path": "(a{999}){999}"}]),
                "http[0].path: the regular expression is too large",
            ),
            (json!([{"headers": [": x"]}]), "http[0].headers: "),
            (
                json!([{"methods": "GET"}]),
                "rules.http: unknown field `methods`",
            ),
        ] {
            let refusal = read(&port, &http).unwrap_err();
            assert!(refusal.contains(words), "{refusal}");
        }
    }
}
