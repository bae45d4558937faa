//! Removes text that looks like a secret. Dumps and the history ask for none, but somebody may have written one in a
//! place where none belongs.

use serde_json::Value;

/// Replaces a secret.
pub const LEFT_OUT: &str = "[left out]";
/// Endings of field names whose values are secrets, without `_` and `-`, in small letters.
const SECRET_NAMES: &[&str] = &[
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
    "privatekey",
    "presharedkey",
    "secretkey",
    "apikey",
    "accesskey",
    "authorization",
    "credential",
    "credentials",
];
const KEY_BEGIN: &str = "-----BEGIN ";
const KEY_END: &str = "-----END ";
const DASHES: &str = "-----";
/// Shorter words are no tokens.
const TOKEN_BYTES_MIN: usize = 40;

/// Removes the values of fields whose names say that they are secret, then secrets in all texts, as [`text`] does.
pub fn value(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                if is_secret_name(name) && !field.is_null() {
                    *field = Value::from(LEFT_OUT);
                } else {
                    self::value(field);
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(self::value),
        Value::String(found) => *found = text(found),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Whether a field with this name holds a secret.
#[must_use]
pub fn is_secret_name(name: &str) -> bool {
    // Keys of labels have a domain before the name.
    let name = name.rsplit('/').next().unwrap_or(name);
    let plain: String = name
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .map(|character| character.to_ascii_lowercase())
        .collect();
    SECRET_NAMES.iter().any(|ending| plain.ends_with(ending))
}

/// Removes private keys, tokens, user names with passwords in URLs, and values such as that of `?token=`.
#[must_use]
pub fn text(text: &str) -> String {
    words(&parameters(&urls(&keys(text))))
}

fn parameters(text: &str) -> String {
    let mut clean = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('=') {
        clean.extend([before, "="]);
        let end = after.find(['&', '"', ' ', '\n']).unwrap_or(after.len());
        rest = after;
        if end > 0 && is_secret_name(before) && !after.starts_with(LEFT_OUT) {
            clean.push_str(LEFT_OUT);
            rest = after.split_at(end).1;
        }
    }
    clean + rest
}

/// Removes PEM blocks with a private key, to their end, or to the end of the text.
fn keys(text: &str) -> String {
    let mut clean = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once(KEY_BEGIN) {
        clean.push_str(before);
        let (label, _) = after.split_once(DASHES).unwrap_or((after, ""));
        if !label.contains("PRIVATE KEY") {
            clean.push_str(KEY_BEGIN);
            rest = after;
            continue;
        }
        clean.push_str(LEFT_OUT);
        let (_, end) = after.split_once(KEY_END).unwrap_or_default();
        rest = end.split_once(DASHES).unwrap_or_default().1;
    }
    clean + rest
}

/// Removes the user and password from `scheme://user:password@host`.
fn urls(text: &str) -> String {
    let mut clean = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        clean.push_str(before);
        clean.push_str("://");
        let is_end = |character: char| {
            character.is_whitespace() || ['/', '?', '#', '"', '\'', ',', ';'].contains(&character)
        };
        let authority = after.split(is_end).next().unwrap_or_default();
        rest = match authority.rfind('@') {
            Some(at) => {
                clean.push_str(LEFT_OUT);
                after.get(at..).unwrap_or_default()
            }
            None => after,
        };
    }
    clean + rest
}

/// Removes tokens of machines that join, and those of Kubernetes and others (JWT).
fn words(text: &str) -> String {
    let is_part =
        |character: char| character.is_ascii_alphanumeric() || ['.', '_', '-'].contains(&character);
    let mut clean = String::with_capacity(text.len());
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest
            .find(|character: char| !is_part(character))
            .unwrap_or(rest.len());
        let (word, after) = rest.split_at(end);
        clean.push_str(if is_token(word) { LEFT_OUT } else { word });
        let next = after.find(is_part).unwrap_or(after.len());
        let (between, after) = after.split_at(next);
        clean.push_str(between);
        rest = after;
    }
    clean
}

fn is_token(word: &str) -> bool {
    // A full stop at the end of a sentence belongs to no token.
    let word = word.trim_matches('.');
    let is_jwt = word.starts_with("eyJ") && word.split('.').count() == 3;
    // CLUSTER.ID.SECRET.AUTHORITY, where the last part is a SHA-256 in base64.
    let is_join_token = word.split('.').skip(3).map(str::len).eq([43]);
    word.len() >= TOKEN_BYTES_MIN && (is_jwt || is_join_token)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn private_keys_go_and_certificates_stay() {
        let key = "a -----BEGIN EC PRIVATE KEY-----\\nMHc\\n-----END EC PRIVATE KEY----- b";
        assert_eq!(text(key), "a [left out] b");
        assert_eq!(text("a -----BEGIN PRIVATE KEY-----\nMHc"), "a [left out]");
        let certificate = "-----BEGIN CERTIFICATE-----\nMII\n-----END CERTIFICATE-----\n";
        assert_eq!(text(certificate), certificate);
        assert_eq!(
            text(&format!("{certificate}{key}")),
            format!("{certificate}a [left out] b")
        );
    }

    #[test]
    fn tokens_and_passwords_in_urls_go() {
        assert_eq!(
            text(&text("/a?b=1&api_key=k&c=2")),
            "/a?b=1&api_key=[left out]&c=2"
        );
        let token = format!("east.k3v9.s3cr3t.{}", "B".repeat(43));
        assert_eq!(text(&format!("refused: {token}.")), "refused: [left out]");
        let jwt = format!("eyJhbGciOi.{}.c2ln", "x".repeat(40));
        assert_eq!(text(&format!("Bearer {jwt}\n")), "Bearer [left out]\n");
        assert_eq!(
            text("https://u:p@s1:2379/x, http://s2:1 a@b"),
            "https://[left out]@s1:2379/x, http://s2:1 a@b"
        );
    }

    #[test]
    fn ordinary_text_stays_as_it_is() {
        for ordinary in [
            "",
            "clustermesh_nodes{cluster=\"east\"} 3\n",
            "w1.east.example.net: Grüße…",
            "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
        ] {
            assert_eq!(text(ordinary), ordinary);
        }
    }

    #[test]
    fn fields_are_judged_by_their_names() {
        let mut found = json!({
            "labels": { "app": "db", "example.com/db-password": "p", "tokens_left": 3 },
            "items": [{ "API_KEY": ["k"], "secretName": "x", "token": null }],
        });
        value(&mut found);
        assert_eq!(
            found,
            json!({
                "labels": { "app": "db", "example.com/db-password": LEFT_OUT, "tokens_left": 3 },
                "items": [{ "API_KEY": LEFT_OUT, "secretName": "x", "token": null }],
            })
        );
    }
}
