//! The HTTP rules of Cilium's policies.

use super::{Checked, Fault, at_most};
use crate::limits::MAX_POLICY_TERMS;
use crate::manifest::{CiliumHttpRule, CiliumPolicyManifest};
use crate::pattern::{Pattern, PatternError};

/// Limit of HTTP rules in one policy. It bounds the time for compiling their patterns.
const HTTP_RULES_MAX: usize = 1_024;

/// Refuses what exceeds a limit. `invalid` gets the rules that allow nothing.
pub(in crate::manifest) fn check(
    policy: &CiliumPolicyManifest,
    invalid: &mut Vec<String>,
) -> Checked {
    let mut count = 0;
    for (place, rule) in policy.rules() {
        for side in rule.sides() {
            for (index, ports) in side.ports.iter().enumerate() {
                let Some(rules) = ports.http() else { continue };
                let field = format!("{place}.{}.toPorts[{index}].rules.http", side.place);
                let rules = rules.unwrap_or_else(|error| {
                    invalid.push(format!("{field} ({error})"));
                    Vec::new()
                });
                count += rules.len();
                at_most(
                    &format!("{field} (with those before)"),
                    count,
                    HTTP_RULES_MAX,
                )?;
                for (index, rule) in rules.iter().enumerate() {
                    check_rule(&format!("{field}[{index}]"), rule, invalid)?;
                }
            }
        }
    }
    Ok(())
}

fn check_rule(place: &str, rule: &CiliumHttpRule, invalid: &mut Vec<String>) -> Checked {
    for (field, text) in [
        ("method", &rule.method),
        ("path", &rule.path),
        ("host", &rule.host),
    ] {
        match Pattern::new(text) {
            Ok(_) => {}
            Err(error @ PatternError::TooLarge) => {
                return Err((format!("{place}.{field}"), Fault::Http(error.to_string())));
            }
            Err(error) => invalid.push(format!("{place}.{field} ({error})")),
        }
    }
    let field = format!("{place}.headers");
    at_most(&field, rule.required_headers().count(), MAX_POLICY_TERMS)?;
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let mut names = rule.required_headers().map(|(name, _)| name);
    if let Some(name) = names.find(|name| name.is_empty() || !name.bytes().all(is_token)) {
        invalid.push(format!("{field} ({name:?} is no name of a header)"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::manifest::Manifest;

    /// The fields that are invalid or not enforced, or the refusal.
    fn read(port: &Value, http: &Value) -> Result<Vec<String>, String> {
        let ingress = json!([{"toPorts": [{"ports": [port], "rules": {"http": http}}]}]);
        let policy = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": {"name": "api"},
            "spec": {"endpointSelector": {}, "ingress": ingress}});
        match Manifest::from_json(policy.to_string().as_bytes())
            .map_err(|error| error.to_string())?
        {
            Manifest::CiliumPolicy(policy) => {
                Ok([policy.invalid_rules(), policy.dropped()].concat())
            }
            _ => Err("another kind".to_owned()),
        }
    }

    #[test]
    fn a_field_for_tls_is_named_in_place_of_the_rules_beside_it() {
        for field in ["terminatingTLS", "originatingTLS", "listener"] {
            let ports = json!([{"ports": [{"port": "443", "protocol": "TCP"}], "rules": {"http": [{"method": "GET"}]},
                "serverNames": ["example.org"], field: {"secret": {"name": "tls"}}}]);
            let policy = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": {"name": "api"},
                "spec": {"endpointSelector": {}, "egress": [{"toPorts": ports}]}});
            let read = Manifest::from_json(policy.to_string().as_bytes());
            let Ok(Manifest::CiliumPolicy(policy)) = read else {
                panic!("{read:?}")
            };
            let expected = format!("spec.egress[0].toPorts[0].{field}");
            assert_eq!(policy.dropped(), [expected]);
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
            // Go reads these braces as text, so Cilium takes it.
            (
                json!([{"path": "/a/{id}"}]),
                "http[0].path (is no regular expression: ",
            ),
            (json!([{"headers": [": x"]}]), "http[0].headers ("),
            (
                json!([{"methods": "GET"}]),
                "rules.http (unknown field `methods`",
            ),
        ] {
            let named = read(&port, &http).unwrap();
            assert!(named[0].contains(words), "{named:?}");
        }
        let refusal = read(&port, &json!([{"path": "(a{999}){999}"}])).unwrap_err();
        let words = "http[0].path: the regular expression is too large";
        assert!(refusal.contains(words), "{refusal}");
    }
}
