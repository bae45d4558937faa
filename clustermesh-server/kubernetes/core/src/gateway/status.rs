//! Conditions, and merges of statuses that leave the entries of other controllers alone.

use serde_json::Value;

/// Limit of the problems that one message names.
const NAMED_MAX: usize = 4;

/// Why something does not work as it is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// One of Gateway API's reasons.
    pub reason: &'static str,
    pub message: String,
}

impl Problem {
    pub fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }

    /// One problem for several, with the reason of the first.
    pub fn of_all(all: &[Self]) -> Option<Self> {
        let named = all
            .iter()
            .take(NAMED_MAX)
            .map(|problem| problem.message.as_str());
        let more = (all.len() > NAMED_MAX).then_some("and more");
        Some(Self::new(
            all.first()?.reason,
            Vec::from_iter(named.chain(more)).join("; "),
        ))
    }
}

#[derive(Clone, Debug)]
pub struct Condition {
    pub kind: &'static str,
    pub is_true: bool,
    pub why: Problem,
}

impl Condition {
    /// True unless there is a problem.
    pub fn unless(kind: &'static str, problem: Option<Problem>) -> Self {
        Self {
            kind,
            is_true: problem.is_none(),
            why: problem.unwrap_or_else(|| Problem::new(kind, "")),
        }
    }

    /// A condition that is true, for this reason.
    pub const fn because(kind: &'static str, why: Problem) -> Self {
        Self {
            kind,
            is_true: true,
            why,
        }
    }
}

pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Replaces our entries of a list. Equal ones keep their places, or two controllers would reorder the list for ever.
pub fn merge(old: &Value, is_own: impl Fn(&Value) -> bool, new: Vec<Value>) -> Vec<Value> {
    let (own, others): (Vec<_>, Vec<_>) = list(old).iter().cloned().partition(is_own);
    if own == new {
        list(old).to_vec()
    } else {
        [others, new].concat()
    }
}

/// Whether a merge patch would change nothing. The API server may drop empty lists.
pub fn is_within(patch: &Value, old: &Value) -> bool {
    match patch {
        Value::Object(fields) => fields
            .iter()
            .all(|(key, value)| is_within(value, &old[key])),
        Value::Array(items) => items == list(old),
        other => other == old,
    }
}
