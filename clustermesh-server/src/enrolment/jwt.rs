//! Checks the claims of signed tokens (JWT) of clouds and CI systems. Pure: the time is an argument.

use clustermesh_jwt::{SHOWN_LETTERS_MAX, time};
use serde_json::Value;

use crate::config::IssuerSection;

/// A token that lives longer is no proof of who runs now, and would have to be remembered for too long.
const LIFE_SECONDS_MAX: i64 = 24 * 3600;

/// Whether the claim is this text, or a list that contains it. Numbers and truth values count as text.
fn says(claim: &Value, wanted: &str) -> bool {
    match claim {
        Value::String(text) => text == wanted,
        Value::Number(number) => number.to_string() == wanted,
        Value::Bool(value) => value.to_string() == wanted,
        Value::Array(values) => values
            .iter()
            .any(|value| !value.is_array() && says(value, wanted)),
        Value::Null | Value::Object(_) => false,
    }
}

fn shown(claim: Option<&Value>) -> String {
    let text = claim.map_or_else(|| "missing".to_owned(), ToString::to_string);
    text.chars().take(SHOWN_LETTERS_MAX).collect()
}

/// Checks verified claims for a machine that wants to be `node`. Returns the time from which the token no longer counts, ms
/// since 1970.
///
/// # Errors
/// The claim at fault, and what helps.
pub fn check(
    claims: &Value,
    issuer: &IssuerSection,
    node: &str,
    now_unix_ms: i64,
) -> Result<i64, String> {
    if claims["iss"].as_str() != Some(issuer.issuer.as_str()) {
        return Err(format!("the signed token is not of {}", issuer.issuer));
    }
    let now = now_unix_ms / 1_000;
    let skew = i64::from(issuer.clock_skew_seconds);
    let expires = time(claims, "exp")?.ok_or("the signed token has no expiry (exp)")?;
    let ends = expires.saturating_add(skew);
    if ends <= now {
        return Err(format!(
            "the signed token expired {} s ago: get a new one",
            now.saturating_sub(expires)
        ));
    }
    if ends > now + LIFE_SECONDS_MAX + 2 * skew {
        return Err(format!(
            "the signed token is valid for more than {} hours: get one with a shorter life",
            LIFE_SECONDS_MAX / 3600
        ));
    }
    for name in ["nbf", "iat"] {
        let from = time(claims, name)?;
        if from.is_some_and(|from| from.saturating_sub(skew) > now) {
            return Err(format!(
                "the signed token is not valid yet ({name}): a clock is wrong, the issuer's or the server's"
            ));
        }
    }
    if !says(&claims["aud"], &issuer.audience) {
        return Err(format!(
            "the signed token is for {}: get one for the audience {:?}",
            shown(claims.get("aud")),
            issuer.audience
        ));
    }
    let claim = |name: &str| {
        if name.starts_with('/') {
            claims.pointer(name)
        } else {
            claims.get(name)
        }
    };
    for (name, wanted) in &issuer.claims {
        let value = claim(name);
        if !value.is_some_and(|value| says(value, wanted)) {
            return Err(format!(
                "the cluster does not accept signed tokens whose claim {name} is {}",
                shown(value)
            ));
        }
    }
    match &issuer.name_claim {
        Some(name) => {
            let own = claim(name).and_then(Value::as_str);
            if own != Some(node) {
                return Err(format!(
                    "the signed token is for the machine {}, and not for {node}: join with that name (--name)",
                    shown(claim(name))
                ));
            }
        }
        None => {
            let rest = node.strip_prefix(issuer.name.as_str());
            if !rest.is_some_and(|rest| rest.starts_with('-')) {
                return Err(format!(
                    "machines with such a token have names that begin with {0}-: join with --name {0}-{node}",
                    issuer.name
                ));
            }
        }
    }
    Ok(ends.saturating_mul(1_000))
}

#[cfg(test)]
mod tests;
