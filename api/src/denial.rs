//! Limits of the denied calls that nodes and peers report.

use std::collections::BTreeMap;

use crate::facts::denial::Reason;
use crate::facts::{Denial, FlowEnd};
use crate::limits::{MAX_PROBLEM_BYTES, MAX_SERVICES_PER_DENIAL};
use crate::names::{check_dns_label, check_dns_subdomain};

impl Reason {
    /// Whether packets are dropped. Otherwise the proxy answers with a refusal.
    #[must_use]
    pub const fn is_drop(self) -> bool {
        matches!(self, Self::Policy | Self::NoProxy | Self::MtlsRequired)
    }
}

impl Denial {
    /// The cluster of the caller.
    #[must_use]
    pub fn source_cluster(&self) -> &str {
        self.source.as_ref().map_or("", |end| &end.cluster)
    }

    /// Keeps at most `count_max` valid ones. Clusters, Services and reasons take turns, and so do their callers. A port scan thus hides no other denial.
    #[must_use]
    pub fn bounded(denials: impl IntoIterator<Item = Self>, count_max: usize) -> Vec<Self> {
        let (mut turns, mut queue) = (BTreeMap::<_, usize>::new(), Vec::new());
        let mut of_caller = BTreeMap::<_, usize>::new();
        for denial in denials.into_iter().filter(Self::is_valid) {
            let group = (
                denial.source_cluster().to_owned(),
                denial.services.clone(),
                denial.reason,
            );
            let repeats = of_caller
                .entry((group.clone(), denial.source_identity))
                .or_default();
            *repeats += 1;
            let turn = turns.entry(group).or_default();
            *turn += 1;
            queue.push(((*repeats, *turn), denial));
        }
        queue.sort_by_key(|(turn, denial)| (*turn, denial.services.is_empty()));
        let mut kept = Vec::new();
        for (_, mut denial) in queue.into_iter().take(count_max) {
            let end = denial.policies.floor_char_boundary(MAX_PROBLEM_BYTES);
            denial.policies = denial.policies[..end].replace(char::is_control, " ");
            kept.push(denial);
        }
        kept
    }

    fn is_valid(&self) -> bool {
        let is_name = |name: &str| check_dns_label(name).is_ok();
        let is_end = |end: &FlowEnd| {
            let parts = [&end.cluster, &end.namespace];
            parts.iter().all(|part| part.is_empty() || is_name(part))
                && (end.name.is_empty() || check_dns_subdomain(&end.name).is_ok())
        };
        Reason::try_from(self.reason).is_ok()
            && self.source.as_ref().is_some_and(is_end)
            && self.destination.as_ref().is_some_and(is_end)
            && self.services.len() <= MAX_SERVICES_PER_DENIAL
            && self.services.iter().all(|service| {
                let parts = service.split_once('/');
                parts.is_some_and(|(namespace, name)| is_name(namespace) && is_name(name))
            })
    }
}
