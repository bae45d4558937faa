//! Remembers the calls that policies have dropped lately.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clustermesh_api::manifest::PolicyType;
use clustermesh_ebpf_abi::{DIRECTION_EGRESS, DeniedCall};

use super::{Attempt, PolicyTables};
use crate::kernel::tables::ip;

/// A call is forgotten this long after its last drop, milliseconds.
const KEPT_MS: u64 = 30_000;
const CALLS_MAX: usize = 256;
/// One pod's port scan leaves room for the others.
const CALLS_PER_SOURCE_MAX: usize = 32;

/// Each call with the times of its first and last drop.
#[derive(Debug, Default)]
pub struct DeniedCalls(BTreeMap<DeniedCall, (u64, u64)>);

impl DeniedCalls {
    /// Takes the drops since the last pass. Returns how many found no room.
    pub fn add(&mut self, dropped: &[DeniedCall], now_ms: u64) -> u64 {
        self.0
            .retain(|_, (_, last_ms)| now_ms.saturating_sub(*last_ms) < KEPT_MS);
        let mut omitted = 0;
        for call in dropped {
            let of_source = self.0.keys().filter(|held| held.source == call.source);
            if self.0.contains_key(call)
                || (self.0.len() < CALLS_MAX && of_source.count() < CALLS_PER_SOURCE_MAX)
            {
                self.0.entry(*call).or_insert((now_ms, now_ms)).1 = now_ms;
            } else {
                omitted += 1;
            }
        }
        omitted
    }

    /// Forgets the calls that would pass now, because a policy was corrected or a new pod's identity has arrived.
    pub fn forget_allowed(&mut self, tables: &PolicyTables) {
        self.0.retain(|call, _| {
            let other = if call.direction == DIRECTION_EGRESS {
                &call.destination
            } else {
                &call.source
            };
            !tables.passes(&Attempt::of_denied(call), ip(other))
        });
    }

    /// The calls, those that began last first. Further drops do not change the order, so they cause no new report.
    #[must_use]
    pub fn newest_first(&self) -> Vec<DeniedCall> {
        let mut calls = Vec::from_iter(&self.0);
        calls.sort_by_key(|(_, (first_ms, _))| Reverse(*first_ms));
        calls.into_iter().map(|(call, _)| *call).collect()
    }
}

impl Attempt {
    /// A call as the policies that dropped it see it.
    #[must_use]
    pub const fn of_denied(call: &DeniedCall) -> Self {
        let (direction, own, other) = match call.direction {
            DIRECTION_EGRESS => (
                PolicyType::Egress,
                call.source_identity,
                call.destination_identity,
            ),
            _ => (
                PolicyType::Ingress,
                call.destination_identity,
                call.source_identity,
            ),
        };
        Self {
            direction,
            own,
            other,
            protocol: call.protocol,
            port: u16::from_be_bytes(call.port_be),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn call(source: u8, port: u16) -> DeniedCall {
        DeniedCall {
            source: [source; 16],
            port_be: port.to_be_bytes(),
            ..DeniedCall::default()
        }
    }

    proptest! {
        #[test]
        fn a_scan_hides_no_other_caller_and_each_denial_ends(ports in 0..400_u16) {
            let mut calls = DeniedCalls::default();
            let scan = Vec::from_iter((0..ports).map(|port| call(1, port)));
            prop_assert_eq!(calls.add(&scan, 0), scan.len().saturating_sub(CALLS_PER_SOURCE_MAX) as u64);
            calls.add(&[call(2, 80)], 1);
            prop_assert_eq!(calls.newest_first()[0], call(2, 80));
            calls.add(&[], KEPT_MS);
            prop_assert_eq!(calls.newest_first(), vec![call(2, 80)]);
            calls.forget_allowed(&PolicyTables::default());
            prop_assert!(calls.newest_first().is_empty());
        }
    }
}
