//! Conditions as text. The crate `clustermesh-conditions` has their catalogue.

use std::fmt;

use crate::facts::Condition;
use crate::facts::condition::Severity;

impl Severity {
    /// Its name in JSON and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
            Self::Critical => "critical",
        }
    }
}

impl Condition {
    /// Replaces the catalogue's remedy by a more exact one.
    #[must_use]
    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        let remedy = remedy.into();
        Self { remedy, ..self }
    }

    /// Whether something does not work now.
    #[must_use]
    pub fn is_fault(&self) -> bool {
        self.severity() != Severity::Warning
    }
}

/// Such as `a1, a2 and 7 more: service shop/cart: the map is full`.
impl fmt::Display for Condition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.nodes.is_empty() {
            let named = self.nodes.join(", ");
            match self.nodes_total.saturating_sub(self.nodes.len() as u64) {
                0 => write!(formatter, "{named}: ")?,
                more => write!(formatter, "{named} and {more} more: ")?,
            }
        }
        if !self.object.is_empty() {
            write!(formatter, "{}: ", self.object)?;
        }
        formatter.write_str(&self.cause)
    }
}
