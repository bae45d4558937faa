//! Decides when an open connection that policies deny is reset.
//!
//! A relabelled client, or a policy that is deleted and applied again, causes denials for a moment. TCP outlives those, so only a
//! denial that lasts ends the connection.

use std::collections::BTreeMap;

use clustermesh_ebpf_abi::{ConnectionKey, DENIED_CONNECTIONS_MAX};

/// A connection is reset if it is still denied this long after its first denial, milliseconds.
const GRACE_MS: u64 = 2_000;
/// A denial after a longer pause counts as the first one, milliseconds. A blocked sender retransmits sooner.
const PAUSE_MS: u64 = 15_000;

/// Each connection with the times of its first and last denial.
#[derive(Debug, Default)]
pub struct RevokedConnections(BTreeMap<ConnectionKey, (u64, u64)>);

impl RevokedConnections {
    /// Takes the connections that were denied since the last pass, and returns those to reset.
    pub fn due(&mut self, denied: &[ConnectionKey], now_ms: u64) -> Vec<ConnectionKey> {
        self.0
            .retain(|_, (_, last_ms)| now_ms.saturating_sub(*last_ms) <= PAUSE_MS);
        let mut due = Vec::new();
        for key in denied {
            let first_ms = self.0.remove(key).map_or(now_ms, |(first_ms, _)| first_ms);
            if now_ms.saturating_sub(first_ms) >= GRACE_MS {
                due.push(*key);
            } else if self.0.len() < 4 * DENIED_CONNECTIONS_MAX as usize {
                self.0.insert(*key, (first_ms, now_ms));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: ConnectionKey = ConnectionKey {
        source: [1; 16],
        destination: [2; 16],
        source_port_be: [0, 80],
        destination_port_be: [200, 0],
        protocol: 6,
        kind: 0,
        reserved: [0; 2],
    };

    fn first_reset(times_ms: impl IntoIterator<Item = u64>) -> Option<u64> {
        let mut revoked = RevokedConnections::default();
        let mut times_ms = times_ms.into_iter();
        times_ms.find(|now_ms| revoked.due(&[KEY], *now_ms) == [KEY])
    }

    proptest! {
        #[test]
        fn a_sender_that_backs_off_is_reset_after_the_grace(timeout_ms in 200_u64..3_000) {
            let reset = first_reset((0..8).map(|tries| timeout_ms * ((1 << tries) - 1)));
            prop_assert!(reset.is_some_and(|at| (GRACE_MS..2 * GRACE_MS + timeout_ms).contains(&at)));
        }

        #[test]
        fn short_denials_never_add_up(lengths_ms in prop::collection::vec(0..GRACE_MS, 1..10)) {
            let starts = (0..).map(|number| number * (PAUSE_MS + GRACE_MS));
            let times = starts.zip(lengths_ms).flat_map(|(start, length)| [start, start + length]);
            prop_assert_eq!(first_reset(times), None);
        }
    }
}
