//! Counts failed proofs by address, so that guessers have to wait. Pure; the clock is an argument.

use std::collections::HashMap;
use std::net::IpAddr;

use clustermesh_decisions::enrolment::network_of;

/// Failures that one address may have within [`WINDOW_MS`].
const FAILURES_MAX: u32 = 10;
/// They are forgotten so long after the first.
const WINDOW_MS: i64 = 60_000;
/// Addresses remembered; past it the ones with the oldest failures are forgotten.
const ADDRESSES_MAX: usize = 10_000;

/// The failures of the last minute.
#[derive(Debug, Default)]
pub struct Failures(HashMap<IpAddr, Window>);

#[derive(Debug)]
struct Window {
    began_unix_ms: i64,
    count: u32,
}

impl Window {
    fn is_over(&self, now_unix_ms: i64) -> bool {
        // A clock that was set back begins anew, too.
        !(0..WINDOW_MS).contains(&now_unix_ms.saturating_sub(self.began_unix_ms))
    }
}

impl Failures {
    /// Seconds that `address` must wait; `None` when it may try.
    pub fn wait_seconds(&self, address: IpAddr, now_unix_ms: i64) -> Option<i64> {
        let window = self.0.get(&network_of(address))?;
        (window.count >= FAILURES_MAX && !window.is_over(now_unix_ms))
            .then(|| (window.began_unix_ms + WINDOW_MS - now_unix_ms) / 1000 + 1)
    }

    /// Counts one more.
    pub fn add(&mut self, address: IpAddr, now_unix_ms: i64) {
        let address = network_of(address);
        if self.0.len() >= ADDRESSES_MAX && !self.0.contains_key(&address) {
            self.0.retain(|_, window| !window.is_over(now_unix_ms));
            let oldest = self.0.iter().min_by_key(|(_, window)| window.began_unix_ms);
            if self.0.len() >= ADDRESSES_MAX
                && let Some(oldest) = oldest.map(|(address, _)| *address)
            {
                self.0.remove(&oldest);
            }
        }
        let window = self.0.entry(address).or_insert(Window {
            began_unix_ms: now_unix_ms,
            count: 0,
        });
        if window.is_over(now_unix_ms) {
            *window = Window {
                began_unix_ms: now_unix_ms,
                count: 0,
            };
        }
        window.count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn who_fails_often_waits_and_others_do_not() {
        let mut failures = Failures::default();
        let (guesser, other) = (address("192.0.2.1"), address("192.0.2.2"));
        for _ in 0..FAILURES_MAX {
            assert_eq!(failures.wait_seconds(guesser, 1_000), None);
            failures.add(guesser, 1_000);
        }
        assert_eq!(failures.wait_seconds(guesser, 31_000), Some(31));
        assert_eq!(
            failures.wait_seconds(address("::ffff:192.0.2.1"), 31_000),
            Some(31)
        );
        assert_eq!(failures.wait_seconds(other, 31_000), None);
        assert_eq!(failures.wait_seconds(guesser, 61_000), None);
        failures.add(guesser, 61_000);
        assert_eq!(failures.wait_seconds(guesser, 61_000), None);
    }

    #[test]
    fn a_network_of_ipv6_counts_as_one_and_memory_is_bounded() {
        let mut failures = Failures::default();
        for host in 0..FAILURES_MAX {
            failures.add(address(&format!("2001:db8::{host:x}")), 0);
        }
        assert!(
            failures
                .wait_seconds(address("2001:db8::ffff"), 1)
                .is_some()
        );
        for n in 0..u32::try_from(ADDRESSES_MAX).unwrap() + 10 {
            failures.add(IpAddr::V4(n.into()), 1);
        }
        assert_eq!(failures.0.len(), ADDRESSES_MAX);
    }
}
