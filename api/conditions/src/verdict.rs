//! The one word for a list of conditions.

use crate::Condition;

/// The best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// There is no condition.
    Ok,
    /// Everything works, with warnings.
    Warning,
    /// Pending conditions decide.
    Unknown,
    /// Something does not work.
    Failing,
}

impl Verdict {
    /// A pending condition proves no fault, but it forbids "ok".
    #[must_use]
    pub fn of(entries: &[Condition]) -> Self {
        let judged = entries
            .iter()
            .filter_map(|entry| match (entry.is_fault(), entry.pending) {
                (true, false) => Some(Self::Failing),
                (true, true) => Some(Self::Unknown),
                (false, false) => Some(Self::Warning),
                (false, true) => None,
            });
        match judged.max() {
            Some(worst) => worst,
            None if entries.is_empty() => Self::Ok,
            None => Self::Unknown,
        }
    }

    /// Its name in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Unknown => "unknown",
            Self::Failing => "failing",
        }
    }
}
