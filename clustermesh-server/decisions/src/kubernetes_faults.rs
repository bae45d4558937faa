//! The failing work of the Kubernetes controller and of the servers' sidecars.
//!
//! Each program lists its causes under a key with a lease, so all replicas show them, and they end with their program. The controller
//! keeps its key while nothing fails, too. A missing key therefore shows that no controller can write.

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::mesh::{CONTROLLER_ABSENT, KUBERNETES_TASK_FAILS};

use crate::Reader;

/// A program's name follows it.
pub const PREFIX: &str = "clustermesh.io/alloc/faults/";
/// It exists once a controller has reported. That of 0.3.0 never does.
pub const EXPECTED_KEY: &str = "clustermesh.io/alloc/faults-expected";
/// The name of the leading controller.
pub const CONTROLLER: &str = "controller";
const CAUSES_MAX: usize = 8;
const CAUSE_LETTERS_MAX: usize = 500;

/// The value of a program's key: a line for each different cause.
#[must_use]
pub fn encode(causes: impl IntoIterator<Item = String>) -> String {
    let line = |cause: String| {
        format!("{cause:.CAUSE_LETTERS_MAX$}").replace(char::is_control, " ") + "\n"
    };
    let lines = std::collections::BTreeSet::from_iter(causes.into_iter().map(line));
    lines.into_iter().take(CAUSES_MAX).collect()
}

/// The conditions of a cluster on Kubernetes.
#[must_use]
pub fn conditions(reader: &dyn Reader) -> Vec<Condition> {
    let mut found = Vec::new();
    let mut lacks_controller = reader.get(EXPECTED_KEY.as_bytes()).is_some();
    for kv in reader.list(PREFIX.as_bytes()) {
        let key = String::from_utf8_lossy(&kv.key);
        let program = key.trim_prefix(PREFIX);
        lacks_controller &= program != CONTROLLER;
        let causes = String::from_utf8_lossy(&kv.value);
        let causes = causes.lines().take(CAUSES_MAX);
        found.extend(causes.map(|cause| KUBERNETES_TASK_FAILS.raise(program, cause)));
    }
    if lacks_controller {
        found.push(CONTROLLER_ABSENT.raise(CONTROLLER, "none has reached the store lately"));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MapReader;

    #[test]
    fn a_controller_is_missed_only_after_it_has_written() {
        let mut reader = MapReader::default();
        let codes = |reader: &MapReader| {
            Vec::from_iter(conditions(reader).into_iter().map(|found| found.code))
        };
        assert!(codes(&reader).is_empty());
        reader.put(EXPECTED_KEY, "1");
        assert_eq!(codes(&reader), [CONTROLLER_ABSENT.code]);
        let key = format!("{PREFIX}{CONTROLLER}");
        reader.put(key.clone(), encode([]));
        assert!(codes(&reader).is_empty());
        reader.put(key, encode(["one\ntwo", "one\ntwo"].map(str::to_owned)));
        assert_eq!(codes(&reader), [KUBERNETES_TASK_FAILS.code]);
    }
}
