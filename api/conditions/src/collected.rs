//! Puts an agent's conditions into its messages.

use std::collections::BTreeMap;

use clustermesh_rpc::v1::{AgentStatusResponse, EncryptionStatusResponse, ReportApplied};

use crate::catalogue::{in_force, wireguard};
use crate::{Condition, Conditions, Kind, list, node_state};

/// Limit of one kind's texts in one field.
const TEXTS_MAX: usize = 64;
/// With one of these, the node drops connections that need its proxy.
const PROXY_FAULTS: &[Kind] = &[
    in_force::PROXY_FAILS,
    in_force::GATEWAY_WITHOUT_IDENTITY,
    in_force::MTLS_FAILS,
];
/// The `warnings` of `encryption status`.
const ENCRYPTION_WARNINGS: &[Kind] = &[
    wireguard::ENCRYPTION_CLUSTER_UNKNOWN,
    wireguard::HOST_TRAFFIC_DROPPED,
    wireguard::NO_HANDSHAKE,
    wireguard::NEXT_KEY_UNANSWERED,
    wireguard::WIREGUARD_BLOCKED,
    wireguard::KEY_ROTATION_OVERDUE,
    wireguard::STRICT_MODE_INCOMPLETE,
    wireguard::FORWARDER_DOWN,
    wireguard::RELAY_NEEDS_ENCRYPTION,
];

/// Everything that an agent has found at one moment.
#[derive(Clone, Debug, Default)]
pub struct Collected {
    /// Before any limit or grace period.
    pub found: Vec<Condition>,
    /// The registry's list of them.
    pub list: Conditions,
    /// The model's refusals by reason. `found` names only the first of each.
    pub refused: BTreeMap<String, u64>,
}

impl Collected {
    /// Completes a report that has the features' parts.
    pub fn fill_report(&self, report: &mut ReportApplied) {
        report.conditions = Some(list::bounded(self.list.clone(), list::REPORT_BYTES_MAX));
        report.refused_records.clone_from(&self.refused);
        report.refused_records.retain(|_, count| *count > 0);
        if let Some(policies) = &mut report.policies {
            policies.proxy_fault = self.texts(PROXY_FAULTS).join("; ");
        }
    }

    /// Completes the answer to `clustermesh-node status`.
    pub fn fill_status(&self, status: &mut AgentStatusResponse) {
        status.conditions = Some(self.list.clone());
        status.refused_records.clone_from(&self.refused);
        status.server_connected = !self.found.iter().any(node_state::is_about_session);
    }

    /// Completes the answer to `clustermesh encryption status`.
    pub fn fill_encryption_status(&self, status: &mut EncryptionStatusResponse) {
        status.fault = self.texts(&[wireguard::WIREGUARD_FAILS]).join("; ");
        status.warnings = self.texts(ENCRYPTION_WARNINGS);
    }

    fn texts(&self, kinds: &[Kind]) -> Vec<String> {
        let mut texts = Vec::new();
        for kind in kinds {
            let found = self.found.iter().filter(|entry| kind.matches(entry));
            for new in found.take(TEXTS_MAX).map(text) {
                if !texts.contains(&new) {
                    texts.push(new);
                }
            }
        }
        texts
    }
}

/// Cause and remedy in one text. These causes are complete without their object.
fn text(condition: &Condition) -> String {
    match condition.remedy.split_at_checked(1) {
        Some((first, rest)) => format!("{}. {}{rest}", condition.cause, first.to_uppercase()),
        None => condition.cause.clone(),
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::PolicyReport;

    use super::*;

    #[test]
    fn no_cause_of_a_proxy_fault_hides_another_and_unnamed_refusals_count() {
        let collected = Collected {
            found: vec![
                in_force::PROXY_FAILS
                    .raise("", "no proxy")
                    .with_remedy("start it"),
                in_force::MTLS_FAILS
                    .raise("", "no SVID")
                    .with_remedy("wait"),
                in_force::MAP_FULL.raise("service shop/a", "no room"),
            ],
            refused: [("map-full".to_owned(), 41), ("retained".to_owned(), 0)].into(),
            ..Collected::default()
        };
        let mut report = ReportApplied {
            policies: Some(PolicyReport::default()),
            ..ReportApplied::default()
        };
        collected.fill_report(&mut report);
        let counts = BTreeMap::from([("map-full".to_owned(), 41)]);
        assert_eq!(report.refused_records, counts);
        assert_eq!(
            report.policies.unwrap().proxy_fault,
            "no proxy. Start it; no SVID. Wait"
        );
    }

    #[test]
    fn an_agent_is_connected_unless_a_condition_says_why_not() {
        let (mut collected, mut status) = (Collected::default(), AgentStatusResponse::default());
        collected.fill_status(&mut status);
        assert!(status.server_connected);
        collected.found.push(node_state::no_session_yet());
        collected.fill_status(&mut status);
        assert!(!status.server_connected);
    }
}
