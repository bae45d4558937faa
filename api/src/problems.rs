//! The objects that the model of a node refuses or retains.

use crate::facts::Problem;

impl Problem {
    /// `detail` gives the consequence and the remedy.
    pub fn new(reason: &str, object: impl Into<String>, detail: impl Into<String>) -> Self {
        Self {
            reason: reason.to_owned(),
            object: object.into(),
            detail: detail.into(),
        }
    }
}
