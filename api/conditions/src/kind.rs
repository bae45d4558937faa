//! An entry of the catalogue.

use crate::{Condition, Severity};

/// How `status --wait` treats a condition, also a pending one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// It does not wait for the condition's end.
    No,
    /// An object is refused. Related records arrive one by one, so it waits briefly before it fails.
    Briefly,
    /// The condition ends when a process has started, so it waits until its timeout.
    UntilTimeout,
    /// The mesh passes no traffic between some nodes. It waits until its timeout, unless the operator has evacuated that peer.
    Always,
}

/// A kind of condition.
#[derive(Debug, PartialEq, Eq)]
pub struct Kind {
    /// Its name in JSON, metrics and the runbook. This is an interface.
    pub code: &'static str,
    /// How bad it is.
    pub severity: Severity,
    /// The line of `troubleshoot` or `doctor` that shows it. This is an interface.
    pub check: &'static str,
    /// It stays pending this long, because ordinary changes cause it briefly.
    pub grace_seconds: u64,
    /// How `status --wait` treats it.
    pub wait: Wait,
    /// For the runbook and the alert: what it means for traffic.
    pub meaning: &'static str,
    /// Applies unless the finder knows a more exact one.
    pub remedy: &'static str,
}

impl Kind {
    /// `object` is a kind and a name, such as `service shop/cart` or `peer west`. An agent leaves it empty for its own node.
    ///
    /// Neither text names the reporting node, so that one cause on many nodes merges into one entry.
    #[must_use]
    pub fn raise(&self, object: impl Into<String>, cause: impl Into<String>) -> Condition {
        Condition {
            code: self.code.to_owned(),
            severity: self.severity.into(),
            object: object.into(),
            cause: cause.into(),
            remedy: self.remedy.to_owned(),
            ..Condition::default()
        }
    }

    /// Whether `condition` is of this kind.
    #[must_use]
    pub fn matches(&self, condition: &Condition) -> bool {
        condition.code == self.code
    }
}
