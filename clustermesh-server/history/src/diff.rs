//! The fields in which two JSON documents differ, without the values of secrets.

use std::collections::{BTreeSet, HashSet};

use clustermesh_process::redact::{self, LEFT_OUT};
use clustermesh_rpc::v1::FieldChange;
use serde_json::Value;

const DIFF_BYTES_MAX: usize = 16 << 10;
const TEXT_CHARACTERS_MAX: usize = 512;
/// Beginnings of the annotations that the mesh reads. Other tools keep credentials and copies of the manifest in theirs.
const OPEN_ANNOTATIONS: [&str; 12] = [
    "clustermesh.io/",
    "port.clustermesh.io/",
    "service.cilium.io/",
    "lbipam.cilium.io/",
    "policy.cilium.io/",
    "io.cilium",
    "metallb.",
    "service.kubernetes.io/",
    "topology.kubernetes.io/",
    "kubernetes.io/ingress-bandwidth",
    "kubernetes.io/egress-bandwidth",
    "kubernetes.io/change-cause",
];

/// How much of a value is shown. Its fields inherit that.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Secrecy {
    Open,
    /// A header of any name can carry a credential, so only names are shown.
    Headers,
    /// An item of a list of them: `NAME: VALUE`, or an object with a `name`.
    Header,
    Annotations,
    Secret,
}

impl Secrecy {
    fn of_field(self, name: &str, is_text: bool) -> Self {
        let lower = name.to_ascii_lowercase();
        match self {
            // A reference to a Secret.
            Self::Open if name == "passwordSecret" && !is_text => Self::Open,
            _ if redact::is_secret_name(name) || name == "secretSha256" => Self::Secret,
            Self::Header if name == "name" => Self::Open,
            Self::Headers | Self::Header if is_text => Self::Secret,
            Self::Annotations if !OPEN_ANNOTATIONS.iter().any(|of| name.starts_with(of)) => {
                Self::Secret
            }
            Self::Open if name == "annotations" => Self::Annotations,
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

    fn of_item(self) -> Self {
        if self == Self::Headers {
            Self::Header
        } else {
            self
        }
    }

    /// The text without what may be a credential in this place.
    fn hide(self, text: &str) -> String {
        match (self, text.split_once([':', ' ', '='])) {
            (Self::Secret, _) => LEFT_OUT.to_owned(),
            (Self::Headers | Self::Header, Some((name, _))) => format!("{name}: {LEFT_OUT}"),
            _ => Vec::from_iter(text.split(' ').map(without_query_values)).join(" "),
        }
    }

    fn show(self, value: Option<&Value>) -> String {
        let text = match (self, value) {
            (_, None) => return String::new(),
            (Self::Secret, Some(value)) if !value.is_boolean() => LEFT_OUT.to_owned(),
            (_, Some(Value::String(text))) => clean(&self.hide(text)),
            (_, Some(other)) => return other.to_string(),
        };
        Value::from(text).to_string()
    }

    fn hide_all(self, value: &mut Value) {
        match value {
            Value::Object(fields) => {
                for (name, field) in fields {
                    self.of_field(name, field.is_string()).hide_all(field);
                }
            }
            Value::Array(items) => items
                .iter_mut()
                .for_each(|item| self.of_item().hide_all(item)),
            Value::String(text) => *text = self.hide(text),
            _ => {}
        }
    }
}

/// Replaces the values of headers, query parameters and other tools' annotations in manifests.
pub fn hide_credentials(manifests: &mut Value) {
    Secrecy::Open.hide_all(manifests);
}

fn without_query_values(word: &str) -> String {
    let Some((path, query)) = word.split_once('?') else {
        return word.to_owned();
    };
    let hidden = query.split('&').map(|pair| match pair.split_once('=') {
        Some((name, _)) => format!("{name}={LEFT_OUT}"),
        None => pair.to_owned(),
    });
    format!("{path}?{}", Vec::from_iter(hidden).join("&"))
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
        self.add_items(path, sides.map(items), secrecy.of_item());
    }

    /// An inserted or removed item does not make the later ones count as changed.
    fn add_items(&mut self, path: &str, [old, new]: [&[Value]; 2], secrecy: Secrecy) {
        let [had, has] = [old, new].map(HashSet::<&Value>::from_iter);
        let (mut from, mut to) = (0, 0);
        loop {
            let (index, pair) = match [old.get(from), new.get(to)] {
                [None, None] => return,
                [Some(gone), next]
                    if next.is_none_or(|next| had.contains(next) && !has.contains(gone)) =>
                {
                    (from, [Some(gone), None])
                }
                [Some(next), Some(added)] if has.contains(next) && !had.contains(added) => {
                    (to, [None, Some(added)])
                }
                pair => (to, pair),
            };
            self.add(&format!("{path}[{index}]"), pair, secrecy);
            from += usize::from(pair[0].is_some());
            to += usize::from(pair[1].is_some());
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
    fn items_between_two_edits_of_a_list_are_not_listed() {
        assert_eq!(
            lines(&json!([1, 2, 3, 4, 5]), &json!([2, 3, 7, 5, 6])),
            ["[0] 1>", "[2] 4>7", "[4] >6"]
        );
    }

    #[test]
    fn a_changed_secret_is_named_but_not_shown() {
        let with = |secret: &str| {
            json!({
                "annotations": { "db-password": secret, "qbec.io/last-applied": secret },
                "url": format!("https://u:{secret}@db"),
                "path": format!("/health?key={secret}&token={secret}"),
                "query": { "name": secret },
                "headers": [format!("X-Door: {secret}")],
                "headerMatches": [{ "name": "X-Door", "value": secret }],
                "requestHeaders": { "set": { "x-door": secret } },
                "secretSha256": secret,
            })
        };
        let found = lines(&with("hunter1"), &with("hunter2"));
        assert_eq!(found.len(), 9, "{found:?}");
        assert!(!found.concat().contains("hunter"), "{found:?}");
        let mut whole = with("hunter1");
        hide_credentials(&mut whole);
        redact::value(&mut whole);
        assert!(!whole.to_string().contains("hunter"), "{whole}");
    }

    #[test]
    fn names_and_the_mesh_s_annotations_are_shown() {
        let new = json!({
            "annotations": { "service.cilium.io/affinity": "local" },
            "headerMatches": [{ "name": "X-Door" }],
            "passwordSecret": { "name": "tor" },
            "path": "/orders?",
        });
        assert!(!lines(&json!({}), &new).concat().contains(LEFT_OUT));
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
