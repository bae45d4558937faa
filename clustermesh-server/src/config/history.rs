//! `[history]`.

use clustermesh_history::Limits;
use serde::{Deserialize, Serialize};

use super::fault;

const DAYS_MAX: u32 = 3_650;
/// Below this, sled's own overhead fills a segment.
const BYTES_MIN: u64 = 16 << 20;

/// The change history of this replica.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct HistoryConfig {
    /// Whether changes are recorded.
    pub enabled: bool,
    /// How long entries are kept.
    pub days: u32,
    /// Limit of its files.
    pub max_bytes: u64,
}

impl Default for HistoryConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            days: 30,
            max_bytes: 256 << 20,
        }
    }
}

impl HistoryConfig {
    pub(super) fn check(&self) -> Result<(), (String, String)> {
        if !(1..=DAYS_MAX).contains(&self.days) {
            return Err(fault(
                "history.days",
                format!("{} is outside 1 to {DAYS_MAX}", self.days),
            ));
        }
        if self.max_bytes < BYTES_MIN {
            return Err(fault(
                "history.max_bytes",
                format!("{} is less than {BYTES_MIN}", self.max_bytes),
            ));
        }
        Ok(())
    }

    pub(crate) fn limits(&self) -> Limits {
        Limits {
            age_ms: i64::from(self.days) * 86_400_000,
            bytes: self.max_bytes,
        }
    }
}
