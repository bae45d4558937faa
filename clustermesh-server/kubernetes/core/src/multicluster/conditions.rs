//! Conditions of exports and imports.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::api::{Condition, ImportPort};

/// Types of the conditions that the controller sets. Others are left alone.
pub const VALID: &str = "Valid";
/// See [`VALID`].
pub const READY: &str = "Ready";
/// See [`VALID`].
pub const CONFLICT: &str = "Conflict";

/// A condition without time and generation.
#[must_use]
pub fn condition(kind: &str, is_true: bool, reason: &str, message: &str) -> Condition {
    Condition {
        kind: kind.to_owned(),
        status: if is_true { "True" } else { "False" }.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        ..Condition::default()
    }
}

/// The condition `Ready`. Its message names ports that the API lists and the mesh does not serve.
#[must_use]
pub fn ready(reason: &str, ports: &[ImportPort]) -> Condition {
    let has_sctp = ports.iter().any(|port| port.protocol == "SCTP");
    let message = has_sctp.then_some("the import lists the SCTP ports, but does not serve them");
    condition(READY, true, reason, message.unwrap_or_default())
}

/// Gives the wanted conditions their times and generation. Returns true if the object has them already.
pub fn stamp(
    wanted: &mut [Condition],
    current: &[Condition],
    generation: Option<i64>,
    now: &Time,
) -> bool {
    let is_ours = |known: &&Condition| [VALID, READY, CONFLICT].contains(&known.kind.as_str());
    let current = || current.iter().filter(is_ours);
    for new in wanted.iter_mut() {
        let same = current().find(|known| known.kind == new.kind && known.status == new.status);
        let since = same.and_then(|known| known.last_transition_time.clone());
        new.last_transition_time = Some(since.unwrap_or_else(|| now.clone()));
        new.observed_generation = generation;
    }
    current().count() == wanted.len() && current().all(|known| wanted.contains(known))
}
