//! A list of conditions as one message.

use crate::v1::{Condition, Conditions};

impl From<Vec<Condition>> for Conditions {
    fn from(entries: Vec<Condition>) -> Self {
        Self {
            entries,
            omitted: 0,
        }
    }
}
