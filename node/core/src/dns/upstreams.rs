//! Decides which upstream resolver gets a query, when, and whose answer counts.
//!
//! Upstreams are asked in their configured order, because the first one often knows internal names that the others lack.
//! An [`Exchange`] hedges: it asks the next upstream while the earlier ones may still answer. [`Health`] moves an upstream to
//! the end when others keep answering in its place. A domain that fails everywhere therefore counts against no upstream.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use hickory_proto::op::ResponseCode;

/// Time after which the next upstream is asked, too.
pub const HEDGE_AFTER_MS: u64 = 200;
/// Time limit of a query. Stub resolvers wait for 5 s.
pub const DEADLINE_MS: u64 = 4_500;
/// NXDOMAIN waits this long for an earlier, healthy upstream, which may know an internal name.
const NXDOMAIN_HELD_MS: u64 = 1_000;
/// Queries in a row that a later upstream must answer until an upstream counts as down.
const STRIKES_MAX: u8 = 3;
/// Interval of the probes of an upstream that is not healthy.
const PROBE_EVERY_MS: u64 = 1_000;

/// The result of asking one upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Any response but the following ones.
    Answer,
    /// NXDOMAIN.
    NoSuchName,
    /// SERVFAIL, REFUSED or NOTIMP, after which glibc also asks its next server.
    Failure,
    /// A socket error or a timeout.
    Unreachable,
}

impl Outcome {
    /// Classifies a response by its code.
    #[must_use]
    pub fn of(response: &[u8]) -> Self {
        match super::head(response).map(|(header, _)| header.metadata.response_code) {
            Some(ResponseCode::NXDomain) => Self::NoSuchName,
            Some(ResponseCode::ServFail | ResponseCode::Refused | ResponseCode::NotImp) => {
                Self::Failure
            }
            Some(_) => Self::Answer,
            None => Self::Unreachable,
        }
    }

    const fn is_usable(self) -> bool {
        matches!(self, Self::Answer | Self::NoSuchName)
    }
}

/// The condition of an upstream, best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// It keeps its configured place.
    #[default]
    Healthy,
    /// It has answered its last probe after more than [`HEDGE_AFTER_MS`].
    Slow,
    /// It does not respond.
    Down,
}

#[derive(Clone, Copy, Debug, Default)]
struct Record {
    condition: Condition,
    strikes: u8,
    next_probe_ms: u64,
    /// The last probe has found it slow or down.
    is_confirmed: bool,
}

/// The conditions of the upstreams.
#[derive(Debug, Default)]
pub struct Health(BTreeMap<SocketAddr, Record>);

impl Health {
    /// Begins a query to these upstreams, and forgets all others.
    pub fn begin(&mut self, upstreams: &[SocketAddr]) -> Exchange {
        self.0.retain(|address, _| upstreams.contains(address));
        let attempt = |address: &SocketAddr| Attempt {
            address: *address,
            condition: self.0.entry(*address).or_default().condition,
            outcome: None,
        };
        let mut attempts: Vec<Attempt> = upstreams.iter().map(attempt).collect();
        attempts.sort_by_key(|attempt| attempt.condition);
        Exchange {
            attempts,
            asked: 0,
            hedge_at_ms: 0,
        }
    }

    /// Learns from an exchange that has chosen the response at `place`. Returns the upstreams to probe with the same query,
    /// which is known to have an answer.
    pub fn finish(&mut self, exchange: &Exchange, place: usize, now_ms: u64) -> Vec<SocketAddr> {
        let is_usable = |attempt: &&Attempt| attempt.outcome.is_some_and(Outcome::is_usable);
        let Some(winner) = exchange.attempts.get(place).filter(is_usable) else {
            return Vec::new();
        };
        for overtaken in exchange.attempts.iter().take(place) {
            let record = self.0.entry(overtaken.address).or_default();
            // A prompt error costs little, and comes from servers that know only internal zones.
            if overtaken.outcome == Some(Outcome::Failure) {
                *record = Record::default();
                continue;
            }
            record.strikes = record.strikes.saturating_add(1);
            if record.strikes == STRIKES_MAX {
                record.condition = Condition::Down;
            }
        }
        self.0.insert(winner.address, Record::default());
        let mut due = Vec::new();
        for (address, record) in &mut self.0 {
            if record.condition != Condition::Healthy && record.next_probe_ms <= now_ms {
                record.next_probe_ms = now_ms + PROBE_EVERY_MS;
                due.push(*address);
            }
        }
        due
    }

    /// Learns from a probe.
    pub fn probed(&mut self, upstream: SocketAddr, outcome: Outcome, took_ms: u64) {
        // A probe may time out after a later one has succeeded.
        let is_demoted = |record: &&mut Record| record.condition != Condition::Healthy;
        let Some(record) = self.0.get_mut(&upstream).filter(is_demoted) else {
            return;
        };
        record.is_confirmed = true;
        match (outcome != Outcome::Unreachable, took_ms <= HEDGE_AFTER_MS) {
            (true, true) => *record = Record::default(),
            (true, false) => record.condition = Condition::Slow,
            (false, _) => record.condition = Condition::Down,
        }
    }

    /// Returns the upstreams that a probe has found slow or down.
    #[must_use]
    pub fn unhealthy(&self) -> Vec<SocketAddr> {
        let confirmed = self.0.iter().filter(|(_, record)| record.is_confirmed);
        confirmed.map(|(address, _)| *address).collect()
    }
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    address: SocketAddr,
    condition: Condition,
    outcome: Option<Outcome>,
}

/// One query on its way to the upstreams. Times count from its beginning.
#[derive(Debug)]
pub struct Exchange {
    attempts: Vec<Attempt>,
    asked: usize,
    hedge_at_ms: u64,
}

/// The next action of an [`Exchange`]. Places identify the upstreams within it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send the query to this upstream.
    Ask(usize, SocketAddr),
    /// Wait for an outcome, at most until this time.
    WaitUntil(u64),
    /// Pass this upstream's response on.
    Use(usize),
    /// No upstream has responded.
    Fail,
}

impl Exchange {
    /// Notes the result of a [`Step::Ask`].
    pub fn record(&mut self, place: usize, outcome: Outcome) {
        if let Some(attempt) = self.attempts.get_mut(place) {
            attempt.outcome = Some(outcome);
        }
    }

    /// Returns the next action.
    pub fn step(&mut self, elapsed_ms: u64) -> Step {
        let first = |wanted| {
            let mut attempts = self.attempts.iter();
            attempts.position(|attempt| attempt.outcome == Some(wanted))
        };
        // The best condition among the first upstreams that have no outcome yet.
        let awaited = |count| {
            let attempts = self.attempts.iter().take(count);
            let pending = attempts.filter(|attempt| attempt.outcome.is_none());
            pending.map(|attempt| attempt.condition).min()
        };
        let after = |until_ms, step| match elapsed_ms < until_ms {
            true => Step::WaitUntil(until_ms),
            false => step,
        };
        if let Some(place) = first(Outcome::Answer) {
            return Step::Use(place);
        }
        if let Some(place) = first(Outcome::NoSuchName) {
            return match awaited(place) {
                Some(Condition::Healthy) => after(NXDOMAIN_HELD_MS, Step::Use(place)),
                _ => Step::Use(place),
            };
        }
        let (failure, awaited) = (first(Outcome::Failure), awaited(self.asked));
        if let Some(next) = self.attempts.get(self.asked) {
            let last = self.attempts.iter().take(self.asked).next_back();
            if elapsed_ms < self.hedge_at_ms && last.is_some_and(|last| last.outcome.is_none()) {
                return Step::WaitUntil(self.hedge_at_ms);
            }
            self.asked += 1;
            self.hedge_at_ms = elapsed_ms + HEDGE_AFTER_MS;
            return Step::Ask(self.asked - 1, next.address);
        }
        let end = failure.map_or(Step::Fail, Step::Use);
        match awaited {
            None => end,
            // A dead upstream must not delay every SERVFAIL of the others.
            Some(Condition::Down) if failure.is_some() => after(self.hedge_at_ms, end),
            Some(_) => after(DEADLINE_MS, end),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Outcome::{Answer, Failure, NoSuchName, Unreachable};
    use super::*;

    /// How an upstream reacts, and after how many milliseconds.
    type Reaction = (Outcome, u64);
    const SILENT: Reaction = (Unreachable, 1_000_000);
    const QUICK: Reaction = (Answer, 10);

    fn address(index: usize) -> SocketAddr {
        ([192, 0, 2, 1], u16::try_from(index).unwrap()).into()
    }

    /// Runs a query and its probes in virtual time. Returns the index of the upstream whose response counts, and the time.
    fn ask(health: &mut Health, upstreams: &[Reaction], now_ms: u64) -> (Option<usize>, u64) {
        let addresses: Vec<SocketAddr> = (0..upstreams.len()).map(address).collect();
        let reaction = |of: SocketAddr| upstreams[usize::from(of.port())];
        let (mut exchange, mut elapsed) = (health.begin(&addresses), 0);
        let mut coming = BTreeMap::new();
        loop {
            match exchange.step(elapsed) {
                Step::Ask(place, to) => {
                    coming.insert((elapsed + reaction(to).1, place), reaction(to).0);
                }
                Step::WaitUntil(until) => {
                    elapsed = until;
                    if let Some(next) = coming.first_entry().filter(|of| of.key().0 <= until) {
                        elapsed = next.key().0;
                        exchange.record(next.key().1, *next.get());
                        next.remove();
                    }
                }
                Step::Use(place) => {
                    for probed in health.finish(&exchange, place, now_ms) {
                        health.probed(probed, reaction(probed).0, reaction(probed).1);
                    }
                    let index = exchange.attempts[place].address.port();
                    return (Some(index.into()), elapsed);
                }
                Step::Fail => return (None, elapsed),
            }
        }
    }

    #[test]
    fn a_bad_first_upstream_is_passed_over_until_it_answers_again() {
        for (bad, delay) in [
            (SILENT, HEDGE_AFTER_MS),
            ((Answer, 2_500), HEDGE_AFTER_MS),
            ((Unreachable, 1), 1),
        ] {
            let mut health = Health::default();
            for _ in 0..STRIKES_MAX {
                assert_eq!(ask(&mut health, &[bad, QUICK], 0), (Some(1), delay + 10));
            }
            assert_eq!(ask(&mut health, &[bad, QUICK], 5_000), (Some(1), 10));
            assert_eq!(health.unhealthy(), [address(0)]);
            // No probe is due for the first of these.
            for now_ms in [5_500, 6_000] {
                assert_eq!(ask(&mut health, &[QUICK, QUICK], now_ms), (Some(1), 10));
            }
            assert_eq!(ask(&mut health, &[QUICK, QUICK], 6_001), (Some(0), 10));
            assert!(health.unhealthy().is_empty());
        }
    }

    #[test]
    fn a_domain_that_fails_everywhere_counts_against_no_upstream() {
        let mut health = Health::default();
        for _ in 0..10 {
            assert_eq!(ask(&mut health, &[SILENT; 2], 0), (None, DEADLINE_MS));
            assert_eq!(ask(&mut health, &[(Failure, 5); 2], 0), (Some(0), 10));
        }
        assert_eq!(ask(&mut health, &[QUICK, QUICK], 0), (Some(0), 10));
    }

    #[test]
    fn a_public_upstream_does_not_deny_an_internal_name_that_takes_a_moment() {
        let upstreams = [(Answer, 700), (NoSuchName, 10)];
        assert_eq!(ask(&mut Health::default(), &upstreams, 0), (Some(0), 700));
    }

    #[test]
    fn an_upstream_that_refuses_external_names_is_still_asked_for_internal_ones() {
        let mut health = Health::default();
        for _ in 0..10 {
            assert_eq!(ask(&mut health, &[(Failure, 5), QUICK], 0), (Some(1), 15));
        }
        let internal = [QUICK, (NoSuchName, 1)];
        assert_eq!(ask(&mut health, &internal, 0), (Some(0), 10));
    }

    #[test]
    fn an_upstream_that_is_down_delays_no_error_of_the_others() {
        let mut health = Health::default();
        for _ in 0..STRIKES_MAX {
            let found = ask(&mut health, &[SILENT, (NoSuchName, 10)], 0);
            assert_eq!(found, (Some(1), NXDOMAIN_HELD_MS));
        }
        let found = ask(&mut health, &[SILENT, (Failure, 10)], 0);
        assert_eq!(found, (Some(1), 10 + HEDGE_AFTER_MS));
    }

    fn reaction() -> impl Strategy<Value = Reaction> {
        let outcome = prop::sample::select(vec![Answer, NoSuchName, Failure, Unreachable]);
        prop_oneof![Just(SILENT), (outcome, 0..6_000_u64)]
    }

    proptest! {
        #[test]
        fn one_working_upstream_is_enough_whatever_happened_before(
            before in prop::collection::vec(prop::collection::vec(reaction(), 8), 0..12),
            mut upstreams in prop::collection::vec(reaction(), 8),
            working in 0..8_usize,
        ) {
            let mut health = Health::default();
            for earlier in &before {
                prop_assert!(ask(&mut health, earlier, 0).1 <= DEADLINE_MS);
            }
            upstreams[working] = QUICK;
            let (used, took_ms) = ask(&mut health, &upstreams, 0);
            prop_assert!(used.is_some_and(|index| upstreams[index].0.is_usable()));
            prop_assert!(took_ms <= 7 * HEDGE_AFTER_MS + QUICK.1);
        }
    }
}
