//! Backends that refuse connections although they are said to be ready.
//!
//! The agent beside a backend says whether it serves, and servers pass that on. A program may end while one of these is
//! down. Then the nodes whose connections fail find out by themselves. They probe the backend, and give it up when it
//! refuses [`REFUSALS_MIN`] probes in a row. Only refusals count. A policy may keep this node's probes from a backend
//! that serves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Backends that are probed, at most; failures at others are left to the agents beside them.
pub const SUSPECTS_MAX: usize = 256;
/// Refusals in a row after which a backend gets no new connections.
pub const REFUSALS_MIN: u32 = 2;
/// Time between two probes of a backend in doubt, milliseconds.
const DOUBT_MS: u64 = 100;
/// Time between two probes of a backend that refuses, milliseconds.
const REFUSING_MS: u64 = 1_000;
/// A backend that has not refused is left alone for so long, whatever fails there, milliseconds.
const CALM_MS: u64 = 1_000;
/// A report counts so long if probes get no answer, milliseconds. Then connections try the backend again.
const REPORTED_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Suspect {
    /// `None` while a probe is under way.
    due_ms: Option<u64>,
    /// In a row.
    refusals: u32,
    /// It did not refuse: it is remembered only to be left alone.
    is_calm: bool,
    /// Set if only a report says that it refuses.
    reported_until_ms: Option<u64>,
}

impl Suspect {
    const fn refuses(&self) -> bool {
        self.refusals >= REFUSALS_MIN
    }
}

/// Backends at which connections have failed, and the results of probes of them.
#[derive(Debug, Default)]
pub struct Refusals {
    suspects: BTreeMap<SocketAddr, Suspect>,
}

impl Refusals {
    /// A connection to that backend has failed, or may have.
    pub fn suspect(&mut self, backend: SocketAddr, now_ms: u64) {
        self.forget_calm(now_ms);
        if self.suspects.len() < SUSPECTS_MAX {
            self.suspects.entry(backend).or_insert(Suspect {
                due_ms: Some(now_ms),
                refusals: 0,
                is_calm: false,
                reported_until_ms: None,
            });
        }
    }

    /// A suspect has refused a connection in an mTLS tunnel, which probes cannot enter. True if it is given up now.
    pub fn reported(&mut self, backend: SocketAddr, now_ms: u64) -> bool {
        let Some(held) = self
            .suspects
            .get_mut(&backend)
            .filter(|held| !held.refuses())
        else {
            return false;
        };
        (held.refusals, held.is_calm) = (REFUSALS_MIN, false);
        held.reported_until_ms = Some(now_ms.saturating_add(REPORTED_MS));
        true
    }

    fn forget_calm(&mut self, now_ms: u64) {
        let is_over = |held: &Suspect| held.is_calm && held.due_ms.is_some_and(|at| at <= now_ms);
        self.suspects.retain(|_, held| !is_over(held));
    }

    /// Backends to probe now; [`Self::looked`] wants the outcome of each.
    pub fn take_due(&mut self, now_ms: u64) -> Vec<SocketAddr> {
        self.forget_calm(now_ms);
        let mut due = Vec::new();
        for (backend, held) in &mut self.suspects {
            if !held.is_calm && held.due_ms.is_some_and(|at| at <= now_ms) {
                held.due_ms = None;
                due.push(*backend);
            }
        }
        due
    }

    /// The outcome of a probe; `None`: nobody said anything. True if the backend is given up now, or taken back.
    pub fn looked(&mut self, backend: SocketAddr, refused: Option<bool>, now_ms: u64) -> bool {
        let Some(held) = self.suspects.get_mut(&backend) else {
            return false;
        };
        let before = held.refuses();
        held.reported_until_ms.take_if(|_| refused.is_some());
        match refused {
            Some(true) => held.refusals = held.refusals.saturating_add(1),
            // Silence takes nothing back.
            None if before && held.reported_until_ms.is_none_or(|until| now_ms < until) => {}
            Some(false) | None => {
                held.refusals = 0;
                held.is_calm = true;
            }
        }
        let wait_ms = if held.is_calm {
            CALM_MS
        } else if held.refuses() {
            REFUSING_MS
        } else {
            DOUBT_MS
        };
        held.due_ms = Some(now_ms.saturating_add(wait_ms));
        held.refuses() != before
    }

    /// Forgets what is no backend any more; true if one of these was given up.
    pub fn keep(&mut self, backends: &BTreeSet<SocketAddr>) -> bool {
        let before = self.refusing().len();
        self.suspects
            .retain(|backend, _| backends.contains(backend));
        self.refusing().len() != before
    }

    /// All that are probed.
    #[must_use]
    pub fn suspects(&self) -> BTreeSet<SocketAddr> {
        self.suspects.keys().copied().collect()
    }

    /// Those that get no new connections.
    #[must_use]
    pub fn refusing(&self) -> BTreeSet<SocketAddr> {
        let refusing = self.suspects.iter().filter(|(_, held)| held.refuses());
        refusing.map(|(backend, _)| *backend).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 1, 0, host], 8080))
    }

    #[test]
    fn a_backend_that_refuses_twice_is_given_up_until_it_accepts() {
        let mut refusals = Refusals::default();
        let one = backend(1);
        refusals.suspect(one, 0);
        refusals.suspect(one, 0);
        assert_eq!(refusals.take_due(0), [one]);
        assert!(refusals.take_due(5_000).is_empty(), "a look is under way");
        assert!(!refusals.looked(one, Some(true), 0));
        assert!(refusals.take_due(DOUBT_MS - 1).is_empty());
        assert_eq!(refusals.take_due(DOUBT_MS), [one]);
        assert!(refusals.looked(one, Some(true), DOUBT_MS));
        assert_eq!(refusals.refusing(), [one].into());
        // Silence changes nothing.
        let mut now_ms = DOUBT_MS + REFUSING_MS;
        assert_eq!(refusals.take_due(now_ms), [one]);
        assert!(!refusals.looked(one, None, now_ms));
        now_ms += REFUSING_MS;
        assert_eq!(refusals.take_due(now_ms), [one]);
        assert!(refusals.looked(one, Some(false), now_ms));
        assert!(refusals.refusing().is_empty());
    }

    #[test]
    fn a_backend_that_accepts_is_looked_at_once_a_second_at_most() {
        let mut refusals = Refusals::default();
        let one = backend(1);
        let mut looks = 0;
        for now_ms in (0..10_000).step_by(50) {
            refusals.suspect(one, now_ms);
            for due in refusals.take_due(now_ms) {
                looks += 1;
                assert!(!refusals.looked(due, Some(false), now_ms));
            }
        }
        assert_eq!(looks, 10);
        // One that says nothing is left alone, too: a policy may want that.
        refusals.suspect(one, 20_000);
        refusals.take_due(20_000);
        assert!(!refusals.looked(one, None, 20_000));
        assert!(refusals.refusing().is_empty());
    }

    #[test]
    fn a_report_stands_in_for_probes_that_get_no_answer_until_it_expires() {
        let (mut refusals, one) = (Refusals::default(), backend(1));
        assert!(!refusals.reported(one, 0), "it is no backend of a service");
        refusals.suspect(one, 0);
        assert!(refusals.reported(one, 0));
        assert!(!refusals.looked(one, None, REPORTED_MS - 1));
        assert_eq!(refusals.refusing(), [one].into());
        assert!(refusals.looked(one, None, REPORTED_MS));
    }

    #[test]
    fn suspects_are_bounded_and_go_with_their_service() {
        let mut refusals = Refusals::default();
        for number in 0..=u8::MAX {
            refusals.suspect(backend(number), 0);
        }
        refusals.suspect(SocketAddr::from(([10, 2, 0, 1], 80)), 0);
        assert_eq!(refusals.suspects().len(), SUSPECTS_MAX);
        for due in refusals.take_due(0) {
            refusals.looked(due, Some(true), 0);
        }
        for due in refusals.take_due(DOUBT_MS) {
            assert!(refusals.looked(due, Some(true), DOUBT_MS));
        }
        assert_eq!(refusals.refusing().len(), SUSPECTS_MAX);
        assert!(refusals.keep(&[backend(7)].into()));
        assert_eq!(refusals.refusing(), [backend(7)].into());
        assert!(!refusals.keep(&[backend(7), backend(8)].into()));
    }
}
