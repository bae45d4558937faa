//! The fields in which two JSON documents differ, without the values of secrets.

use std::collections::BTreeSet;

use clustermesh_api::v1::FieldChange;
use clustermesh_process::redact::{self, LEFT_OUT};
use serde_json::Value;

const DIFF_BYTES_MAX: usize = 16 << 10;
const TEXT_CHARACTERS_MAX: usize = 512;

/// How much of a value is shown. Its fields inherit that.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Secrecy {
    Open,
    /// A header of any name can carry a credential, so only names are shown.
    Headers,
    Secret,
}

impl Secrecy {
    fn of_field(self, name: &str, is_text: bool) -> Self {
        let lower = name.to_ascii_lowercase();
        // kubectl's annotation repeats the whole manifest.
        let is_secret = redact::is_secret_name(name)
            || name == "secretSha256"
            || name.ends_with("last-applied-configuration");
        match self {
            _ if is_secret => Self::Secret,
            Self::Headers if is_text && name != "name" => Self::Secret,
            Self::Open
                if lower.contains("header")
                    || lower.contains("query")
                    || lower.contains("cookie") =>
            {
                Self::Headers
            }
            inherited => inherited,
        }
    }

    fn show(self, value: Option<&Value>) -> String {
        let text = match (self, value) {
            (_, None) => return String::new(),
            (Self::Secret, Some(value)) if !value.is_boolean() => LEFT_OUT.to_owned(),
            (_, Some(Value::String(text))) => match text.split_once([':', ' ', '=']) {
                Some((name, _)) if self == Self::Headers => format!("{}: {LEFT_OUT}", clean(name)),
                _ => clean(text),
            },
            (_, Some(other)) => return other.to_string(),
        };
        Value::from(text).to_string()
    }
}

/// Redacts first, because a cut secret is no longer recognised.
pub(crate) fn clean(text: &str) -> String {
    let mut text = redact::text(text);
    if let Some((end, _)) = text.char_indices().nth(TEXT_CHARACTERS_MAX) {
        text.replace_range(end.., "…");
    }
    text
}

#[derive(Default)]
pub(crate) struct Diff {
    pub fields: Vec<FieldChange>,
    pub omitted: u32,
    bytes: usize,
}

fn items(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn is_leaf(value: &&Value) -> bool {
    match value {
        Value::Object(fields) => fields.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => true,
    }
}

impl Diff {
    /// Adds the leaves that differ. The JSON parser has limited the depth.
    pub fn add(&mut self, path: &str, sides: [Option<&Value>; 2], secrecy: Secrecy) {
        if sides[0] == sides[1] {
            return;
        }
        // The names of a secret's fields may be secret too.
        let is_whole = secrecy == Secrecy::Secret;
        let leaves = sides.map(|side| side.filter(|value| is_whole || is_leaf(value)));
        if leaves != [None, None] {
            self.push(path, leaves, secrecy);
        }
        if is_whole {
            return;
        }
        let objects = sides.into_iter().flatten().filter_map(Value::as_object);
        for name in objects
            .flat_map(|fields| fields.keys())
            .collect::<BTreeSet<_>>()
        {
            let fields = sides.map(|side| side?.get(name));
            let is_text = fields.into_iter().flatten().any(Value::is_string);
            let dot = if path.is_empty() { "" } else { "." };
            self.add(
                &format!("{path}{dot}{name}"),
                fields,
                secrecy.of_field(name, is_text),
            );
        }
        // Without their common end, an inserted item does not shift all later ones.
        let [old, new] = sides.map(items);
        let same = old
            .iter()
            .rev()
            .zip(new.iter().rev())
            .take_while(|(a, b)| a == b)
            .count();
        let lists = [old, new].map(|list| &list[..list.len() - same]);
        for index in 0..lists[0].len().max(lists[1].len()) {
            self.add(
                &format!("{path}[{index}]"),
                lists.map(|list| list.get(index)),
                secrecy,
            );
        }
    }

    fn push(&mut self, path: &str, sides: [Option<&Value>; 2], secrecy: Secrecy) {
        if self.bytes >= DIFF_BYTES_MAX {
            self.omitted = self.omitted.saturating_add(1);
            return;
        }
        let (path, [before, after]) = (clean(path), sides.map(|side| secrecy.show(side)));
        self.bytes += path.len() + before.len() + after.len();
        self.fields.push(FieldChange {
            path,
            before,
            after,
        });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn lines(old: &Value, new: &Value) -> Vec<String> {
        let mut diff = Diff::default();
        diff.add("", [Some(old), Some(new)], Secrecy::Open);
        let fields = diff.fields.iter();
        fields
            .map(|of| format!("{} {}>{}", of.path, of.before, of.after))
            .collect()
    }

    #[test]
    fn only_what_differs_is_listed() {
        let old =
            json!({ "a": { "b": 1, "c": 2 }, "list": [1, 2, 3], "selector": { "app": "db" } });
        let new = json!({ "a": { "b": 5, "c": 2 }, "list": [1, 9, 2, 3], "selector": {} });
        assert_eq!(
            lines(&old, &new),
            [
                "a.b 1>5",
                "list[1] >9",
                "selector >{}",
                "selector.app \"db\">"
            ]
        );
    }

    #[test]
    fn a_changed_secret_is_named_but_not_shown() {
        let with = |secret: &str| {
            json!({
                "annotations": { "db-password": secret, "url": format!("https://u:{secret}@db") },
                "headers": [format!("X-Door: {secret}")],
                "headerMatches": [{ "name": "X-Door", "value": secret }],
                "requestHeaders": { "set": { "x-door": secret } },
                "secretSha256": secret,
            })
        };
        let found = lines(&with("hunter1"), &with("hunter2"));
        assert_eq!(found.len(), 6, "{found:?}");
        assert!(!found.concat().contains("hunter"), "{found:?}");
    }

    #[test]
    fn a_large_diff_is_cut_and_says_so() {
        let mut diff = Diff::default();
        diff.add(
            "",
            [None, Some(&json!(vec!["é".repeat(600); 100]))],
            Secrecy::Open,
        );
        assert_eq!((diff.fields.len(), diff.omitted), (16, 84));
    }

    fn documents() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            (0..2).prop_map(|n: i32| json!(n)),
            "[é=: ]{0,2}".prop_map(Value::from)
        ];
        leaf.prop_recursive(3, 12, 3, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                prop::collection::btree_map("a|token|headers", inner, 0..3)
                    .prop_map(|map| json!(map)),
            ]
        })
    }

    proptest! {
        #[test]
        fn no_difference_goes_unnoticed(old in documents(), new in documents()) {
            prop_assert_eq!(lines(&old, &new).is_empty(), old == new);
        }
    }
}
