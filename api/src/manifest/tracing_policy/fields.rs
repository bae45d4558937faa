//! Takes the known fields from one level of a policy, and refuses the rest.

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Other;
use crate::manifest::Fault;

pub(super) type Read<T> = Result<T, (String, Fault)>;

pub(super) fn refused<T>(field: impl Into<String>, reason: impl Into<String>) -> Read<T> {
    Err((field.into(), Fault::Tracing(reason.into())))
}

pub(super) struct Fields<'a> {
    at: &'a str,
    left: Other,
}

impl<'a> Fields<'a> {
    pub fn new(at: &'a str, other: &Other) -> Self {
        Self {
            at,
            left: other.clone(),
        }
    }

    pub fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Read<T> {
        match self.left.remove(name) {
            None | Some(Value::Null) => Ok(T::default()),
            Some(value) => T::deserialize(value)
                .or_else(|error| refused(format!("{}.{name}", self.at), error.to_string())),
        }
    }

    /// Returns the position of a field's value among these names. An empty field has the first one.
    pub fn choose(&mut self, name: &str, names: &[&str]) -> Read<u8> {
        let value: String = self.take(name)?;
        match (0..)
            .zip(names)
            .find(|(_, known)| value.is_empty() || known.eq_ignore_ascii_case(&value))
        {
            Some((position, _)) => Ok(position),
            None => refused(
                format!("{}.{name}", self.at),
                format!("{value:?} is not supported; use {}", names.join(", ")),
            ),
        }
    }

    pub fn finish(self) -> Read<()> {
        let is_empty = |value: &Value| match value {
            Value::Null | Value::Bool(false) => true,
            Value::Number(number) => number.as_u64() == Some(0),
            Value::String(text) => text.is_empty(),
            Value::Array(list) => list.is_empty(),
            // An empty `hostSelector` selects all processes of the host.
            Value::Object(_) | Value::Bool(true) => false,
        };
        let Some((name, _)) = self.left.iter().find(|(_, value)| !is_empty(value)) else {
            return Ok(());
        };
        let reason = match name.as_str() {
            "uprobes" | "usdts" | "loader" => {
                "not supported; only kprobes, fentries, lsmhooks and tracepoints are"
            }
            "hostSelector" => "not supported; policies apply only to pods",
            _ => "unknown or unsupported field; remove it",
        };
        refused(format!("{}.{}", self.at, printable(name)), reason)
    }
}

/// Escapes control characters, so that an author's text cannot steer the terminal of somebody who reads errors or events.
pub(super) fn printable(text: &str) -> String {
    let mut shown = String::new();
    for character in text.trim_end().chars() {
        let reorders = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        match character.is_control() || reorders {
            true => shown.extend(character.escape_default()),
            false => shown.push(character),
        }
    }
    shown
}
