//! Remembers the calls that the node has denied lately.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clustermesh_api::facts::denial::Reason;
use clustermesh_api::manifest::PolicyType;
use clustermesh_ebpf_abi::{
    DENIED_BY_POLICY, DENIED_MTLS_REQUIRED, DENIED_NO_PROXY, DIRECTION_EGRESS, DeniedCall,
    POLICED_MTLS, POLICED_PROXIED,
};

use super::{Attempt, PolicyTables};
use crate::kernel::tables::ip;

/// A call is forgotten this long after its last drop, milliseconds.
const KEPT_MS: u64 = 30_000;
const CALLS_MAX: usize = 256;
/// One pod's port scan leaves room for the others.
const CALLS_PER_SOURCE_MAX: usize = 32;

const _: () = assert!(
    DENIED_BY_POLICY == Reason::Policy as i32
        && DENIED_NO_PROXY == Reason::NoProxy as i32
        && DENIED_MTLS_REQUIRED == Reason::MtlsRequired as i32
);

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
    ///
    /// The tables cannot judge a request, so a refused one stays while its pod has any L7 rule.
    pub fn forget_allowed(&mut self, tables: &PolicyTables, has_proxy: bool) {
        let has_flag = |identity: u32, flags: u32| {
            let policed = tables.policed.get(&identity);
            policed.is_some_and(|policed| policed.flags & flags != 0)
        };
        let needs_proxy = |identity| has_flag(identity, POLICED_PROXIED | POLICED_MTLS);
        self.0.retain(|call, _| {
            let other = if call.direction == DIRECTION_EGRESS {
                &call.destination
            } else {
                &call.source
            };
            let attempt = Attempt::of_denied(call);
            match call.reason {
                DENIED_BY_POLICY => !tables.passes(&attempt, ip(other)),
                DENIED_NO_PROXY => {
                    !has_proxy && (needs_proxy(attempt.own) || needs_proxy(attempt.other))
                }
                DENIED_MTLS_REQUIRED => has_flag(attempt.own, POLICED_MTLS),
                _ => has_flag(attempt.own, POLICED_PROXIED),
            }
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
    use clustermesh_ebpf_abi::PolicedValue;
    use proptest::prelude::*;

    use super::*;

    fn call(source: u8, port: u16) -> DeniedCall {
        DeniedCall {
            source: [source; 16],
            port_be: port.to_be_bytes(),
            ..DeniedCall::default()
        }
    }

    #[test]
    fn each_reason_ends_with_its_own_repair() {
        for (reason, flags, has_proxy, stays) in [
            (Reason::NoProxy, POLICED_PROXIED, false, true),
            (Reason::NoProxy, POLICED_MTLS, false, true),
            (Reason::NoProxy, POLICED_PROXIED, true, false),
            (Reason::NoProxy, 0, false, false),
            (Reason::MtlsRequired, POLICED_MTLS, true, true),
            (Reason::MtlsRequired, POLICED_PROXIED, true, false),
            (Reason::Http, POLICED_PROXIED, true, true),
            (Reason::Kafka, POLICED_MTLS, true, false),
        ] {
            let (mut calls, mut tables) = (DeniedCalls::default(), PolicyTables::default());
            tables.policed.insert(300, PolicedValue { flags });
            let denied = DeniedCall {
                destination_identity: 300,
                reason: reason.into(),
                ..call(1, 80)
            };
            calls.add(&[denied], 0);
            calls.forget_allowed(&tables, has_proxy);
            assert_eq!(
                calls.newest_first() == [denied],
                stays,
                "{reason:?} {flags}"
            );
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
            calls.forget_allowed(&PolicyTables::default(), false);
            prop_assert!(calls.newest_first().is_empty());
        }
    }
}
