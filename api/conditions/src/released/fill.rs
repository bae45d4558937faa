//! Fills the released fields of an agent's messages. They know no grace period, so they also get pending conditions.

use std::collections::BTreeMap;

use clustermesh_api::v1::{AgentStatusResponse, EncryptionStatusResponse, Problem, ReportApplied};

use super::{
    ENCRYPTION_WARNINGS, PROXY_FAULTS, is_among, is_policy_fault, is_server_problem, is_warning,
    reason,
};
use crate::catalogue::{agent, features, in_force, kind_of, wireguard};
use crate::{Condition, Conditions, Kind, list, node_state};

/// Limit of one kind's texts in one field.
const TEXTS_MAX: usize = 64;
/// Their released text ends with the catalogue's remedy. That of other kinds has only a remedy that their finder has chosen.
const WITH_REMEDY: &[Kind] = &[
    agent::FOREIGN_PROGRAM,
    agent::BANDWIDTH_BYPASSED,
    agent::PODS_MISROUTED,
    wireguard::HOST_TRAFFIC_DROPPED,
    wireguard::KEY_ROTATION_OVERDUE,
    wireguard::FORWARDER_DOWN,
    features::BACKEND_REFUSES,
    features::BACKEND_EJECTED,
    features::PROXY_WITHOUT_FAILOVER,
];

/// Everything that an agent has found at one moment.
#[derive(Clone, Debug, Default)]
pub struct Collected {
    /// Before any limit, so that counts are exact.
    pub found: Vec<Condition>,
    /// The registry's list of them.
    pub list: Conditions,
    /// The model's refusals by reason.
    pub refused: BTreeMap<String, u64>,
    /// Those of them that `found` lacks, because the model names only the first.
    pub unnamed: BTreeMap<String, u64>,
}

impl Collected {
    /// The number of problems by reason.
    #[must_use]
    pub fn problem_counts(&self) -> BTreeMap<String, u64> {
        let mut counts = self.unnamed.clone();
        for reason in self.found.iter().filter_map(reason) {
            *counts.entry(reason.to_owned()).or_default() += 1;
        }
        counts.retain(|_, count| *count > 0);
        counts
    }

    /// Completes a report that has the features' parts.
    pub fn fill_report(&self, report: &mut ReportApplied) {
        report.conditions = Some(list::bounded(self.list.clone(), list::REPORT_BYTES_MAX));
        report.refused_records = self.problem_counts();
        let problem =
            |entry: &Condition| Some(Problem::new(reason(entry)?, &entry.object, &entry.cause));
        report.problems = Problem::bounded(&Vec::from_iter(self.found.iter().filter_map(problem)));
        if let Some(policies) = &mut report.policies {
            policies.proxy_fault = self.texts_of(PROXY_FAULTS).join("; ");
            policies.tracing_fault = self.texts_of(&[in_force::TRACING_FAILS]).join("; ");
            policies.exclusions = self.texts_of(&[in_force::EXCLUDED_FEATURES]);
        }
        if let Some(encryption) = &mut report.encryption {
            encryption.fault = !self.texts_of(&[wireguard::WIREGUARD_FAILS]).is_empty();
        }
    }

    /// Completes the answer to `clustermesh-node status`.
    pub fn fill_status(&self, status: &mut AgentStatusResponse) {
        status.conditions = Some(self.list.clone());
        status.refused_records.clone_from(&self.refused);
        status.policy_faults = self.texts(is_policy_fault);
        status.warnings = self.texts(is_warning);
        status
            .warnings
            .retain(|text| !status.policy_faults.contains(text));
        let lost = self.found.iter().find(|entry| is_server_problem(entry));
        status.server_connected = lost.is_none();
        let failure = lost.filter(|entry| **entry != node_state::no_session_yet());
        status.server_problem = failure.map(|entry| entry.cause.clone()).unwrap_or_default();
    }

    /// Completes the answer to `clustermesh encryption status`.
    pub fn fill_encryption_status(&self, status: &mut EncryptionStatusResponse) {
        status.fault = self.texts_of(&[wireguard::WIREGUARD_FAILS]).join("; ");
        status.warnings = self.texts_of(ENCRYPTION_WARNINGS);
    }

    fn texts_of(&self, kinds: &[Kind]) -> Vec<String> {
        self.texts(|entry| is_among(kinds, entry))
    }

    fn texts(&self, is_meant: impl Fn(&Condition) -> bool) -> Vec<String> {
        let (mut texts, mut counts) = (Vec::new(), BTreeMap::<&str, usize>::new());
        for entry in self.found.iter().filter(|entry| is_meant(entry)) {
            let count = counts.entry(&entry.code).or_default();
            *count += 1;
            let new = (*count <= TEXTS_MAX)
                .then(|| text(entry))
                .filter(|new| !texts.contains(new));
            texts.extend(new);
        }
        texts
    }
}

/// Object, cause and remedy in one text. Most causes are complete without their object.
fn text(condition: &Condition) -> String {
    let Condition {
        object,
        cause,
        remedy,
        ..
    } = condition;
    let is = |kinds: &[Kind]| is_among(kinds, condition);
    let mut text = if is(&[features::BACKEND_REFUSES, features::BACKEND_EJECTED]) {
        format!(
            "{} {}",
            object.trim_start_matches("backend "),
            cause.trim_start_matches("it ")
        )
    } else if is(&[in_force::NOT_ANNOUNCED]) {
        format!("{object} is not announced: {cause}")
    } else if is(&[in_force::POLICY_NOT_IN_STORE]) {
        format!(
            "{object}: missing from the server's new store, and enforced for only ten minutes after its start. Apply it again"
        )
    } else if is(&[in_force::LOCAL_ADDRESS_CONFLICT]) {
        format!("{object}: {cause}")
    } else if let Some(name) = object.strip_prefix("service ") {
        format!("Service {name}: {cause}")
    } else {
        cause.clone()
    };
    if (is(WITH_REMEDY) || remedy != kind_of(condition).remedy)
        && let Some((first, rest)) = remedy.split_at_checked(1)
    {
        text += &format!(". {}{rest}", first.to_uppercase());
    }
    text
}
