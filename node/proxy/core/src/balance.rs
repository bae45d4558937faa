//! Chooses a backend for each request: the power of two choices over peak EWMA, with outlier ejection and a retry budget.
//!
//! The agent's list has applied the Service's affinity, health checks and evacuations. The first choice is a random entry of that
//! list, so weights hold. The second is of the same group, and wins if it is clearly less loaded. Times count from any fixed moment.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::{Response, StatusCode};

use crate::grpc;
use crate::random::Random;

/// Time constant of the latency estimate. An avoided backend's estimate decays too, so it is tried again.
const LATENCY_DECAY: Duration = Duration::from_secs(5);
/// Added to each estimate. Smaller differences are noise.
const LATENCY_FLOOR_SECONDS: f64 = 0.001;
/// One response raises the estimate by at most this factor, because a long poll or an upload says little about its backend.
const PEAK_FACTOR_MAX: f64 = 4.0;
/// The second choice wins if the first costs more than this multiple. Equal backends thus get equal shares.
const TOLERANCE: f64 = 1.25;
/// Random draws for one choice, before the list is searched.
const DRAWS_MAX: usize = 8;

/// Consecutive failures that eject a backend.
const FAILURES_MAX: u32 = 5;
/// The first ejection. Each further one takes twice as long, up to 64 seconds.
const EJECTION: Duration = Duration::from_secs(2);
const DOUBLINGS_MAX: u32 = 5;
/// A backend that has served so long since its last ejection starts again with the shortest.
const FORGIVEN_AFTER: Duration = Duration::from_secs(60);

/// The health of preferred backends that are just as many as their Service demands.
const FULL_HEALTH: u64 = 1_000;

/// Retries may be this share of the recent requests, plus the reserve.
const BUDGET_RATIO: f64 = 0.2;
const BUDGET_RESERVE: f64 = 100.0;
/// Time constant of "recent". The reserve thus allows ten retries a second.
const BUDGET_DECAY: Duration = Duration::from_secs(10);

/// The verdict of a try on its backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It works.
    Served,
    /// It is unreachable, too slow, or has answered with a server error.
    Failed,
    /// The client has gone, or has broken its request.
    Abandoned,
}

impl Outcome {
    /// Judges the head of a response.
    #[must_use]
    pub fn of<B>(response: &Response<B>) -> Self {
        let status = response.status();
        let is_error = status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED;
        if is_error || grpc::is_failure(response.headers()) {
            Self::Failed
        } else {
            Self::Served
        }
    }
}

/// Names a backend in a session's token. It must be the same on all nodes and in all versions.
#[must_use]
pub fn token(key: &str, address: SocketAddr) -> u64 {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    let bytes = key
        .bytes()
        .chain(ip.octets())
        .chain(address.port().to_be_bytes());
    bytes.fold(0, |hash, byte| Random(hash ^ u64::from(byte)).draw())
}

fn decay(elapsed: Duration, constant: Duration) -> f64 {
    (-elapsed.div_duration_f64(constant)).exp()
}

#[derive(Clone, Debug)]
struct Backend {
    address: SocketAddr,
    /// Tries that wait for the head of their response.
    pending: u32,
    /// In seconds. `None` before the first response.
    latency: Option<f64>,
    measured_at: Duration,
    failures: u32,
    /// It stays ejected after `ejected_until`, and gets one request at a time until one succeeds.
    is_ejected: bool,
    ejected_until: Duration,
    ejections: u32,
}

impl Backend {
    fn new(address: SocketAddr) -> Self {
        Self {
            address,
            pending: 0,
            latency: None,
            measured_at: Duration::ZERO,
            failures: 0,
            is_ejected: false,
            ejected_until: Duration::ZERO,
            ejections: 0,
        }
    }

    fn is_available(&self, now: Duration) -> bool {
        !self.is_ejected || (now >= self.ejected_until && self.pending == 0)
    }

    /// Only an idle backend's estimate decays, so a slow one gets a single request as a probe.
    fn estimate(&self, now: Duration) -> Option<f64> {
        let latency = self.latency?;
        Some(match self.pending {
            0 => latency * decay(now.saturating_sub(self.measured_at), LATENCY_DECAY),
            _ => latency,
        })
    }

    fn is_clearly_worse_than(&self, other: &Self, now: Duration) -> bool {
        // Without both estimates, the pending requests decide.
        let (own, others) = self
            .estimate(now)
            .zip(other.estimate(now))
            .unwrap_or_default();
        let cost = |latency: f64, pending: u32| {
            (latency + LATENCY_FLOOR_SECONDS) * (f64::from(pending) + 1.0)
        };
        cost(own, self.pending) > TOLERANCE * cost(others, other.pending)
    }

    fn measure(&mut self, now: Duration, took: Duration, outcome: Outcome) {
        let (old, seconds) = (self.latency.unwrap_or(0.0), took.as_secs_f64());
        self.latency = Some(if seconds > old {
            seconds.min((old + LATENCY_FLOOR_SECONDS) * PEAK_FACTOR_MAX)
        } else if outcome == Outcome::Served {
            seconds + (old - seconds) * decay(now.saturating_sub(self.measured_at), LATENCY_DECAY)
        } else {
            // A backend that fails fast must not attract requests.
            return;
        });
        self.measured_at = now;
    }
}

/// A Service's `minReady` and `minReadyPercent`, as the agent has applied them to the list.
#[derive(Debug)]
struct SpillOver {
    /// Of the preferred backends while none is ejected. Above [`FULL_HEALTH`], some can be missed.
    health: u32,
    /// The backends of the list that are not preferred.
    helpers: HashSet<SocketAddr>,
}

/// The backends of one Service's port, and what this node has seen of them.
#[derive(Debug, Default)]
pub struct Balancer {
    backends: Vec<Backend>,
    /// The agent's list: a place in `backends`, and the entries of the same group.
    entries: Vec<(usize, Range<usize>)>,
    places: HashMap<SocketAddr, usize>,
    tokens: HashMap<u64, SocketAddr>,
    ejected: usize,
    /// The backends that the Service prefers next. They take over when the others cannot make up for the ejected ones.
    spares: Option<Box<Self>>,
    spill_over: Option<SpillOver>,
    is_spare: bool,
    requests: f64,
    retries: f64,
    counted_at: Duration,
}

impl Balancer {
    /// Replaces the list of [`Item::Backends`](crate::route::Item::Backends). Backends that stay keep their state.
    pub fn set(&mut self, key: &str, groups: &[Vec<SocketAddr>]) {
        let (old, old_places) = (
            std::mem::take(&mut self.backends),
            std::mem::take(&mut self.places),
        );
        self.entries.clear();
        self.tokens.clear();
        for group in groups {
            let range = self.entries.len()..self.entries.len() + group.len();
            for address in group {
                let place = *self.places.entry(*address).or_insert_with(|| {
                    let known = old_places.get(address).map(|place| old[*place].clone());
                    self.backends
                        .push(known.unwrap_or_else(|| Backend::new(*address)));
                    self.tokens.insert(token(key, *address), *address);
                    self.backends.len() - 1
                });
                self.entries.push((place, range.clone()));
            }
        }
        self.keep_cap();
    }

    /// Replaces the spares.
    pub fn set_spares(&mut self, key: &str, groups: &[Vec<SocketAddr>]) {
        let mut spares = self.spares.take().unwrap_or_default();
        spares.is_spare = true;
        spares.set(key, groups);
        self.spares = (!spares.backends.is_empty()).then_some(spares);
        self.keep_cap();
    }

    /// Lets the Service's demand decide how much of the ejected backends' share leaves the preferred ones.
    pub fn set_spill_over(&mut self, health: u32, helpers: &[Vec<SocketAddr>]) {
        let helpers = helpers.iter().flatten().copied().collect();
        self.spill_over = Some(SpillOver { health, helpers });
        self.keep_cap();
    }

    /// Undoes that, unless another `health` has been set since.
    pub fn end_spill_over(&mut self, health: u32) {
        self.spill_over.take_if(|held| held.health == health);
        self.keep_cap();
    }

    fn keep_cap(&mut self) {
        let most = self.ejected_max();
        self.ejected = 0;
        for backend in self.backends.iter_mut().filter(|of| of.is_ejected) {
            backend.is_ejected = self.ejected < most;
            self.ejected += usize::from(backend.is_ejected);
        }
    }

    fn ejected_max(&self) -> usize {
        let has_helpers = self
            .spill_over
            .as_ref()
            .is_some_and(|spill_over| !spill_over.helpers.is_empty());
        if self.is_spare || self.spares.is_some() || has_helpers {
            self.backends.len()
        } else {
            self.bearable()
        }
    }

    fn spares_in_use(&self) -> Option<&Self> {
        let tolerated = if self.spill_over.is_some() {
            0
        } else {
            self.bearable()
        };
        self.spares.as_deref().filter(|_| self.ejected > tolerated)
    }

    /// The rest can carry the load of a third of the backends, or of one of two.
    fn bearable(&self) -> usize {
        match self.backends.len() {
            2 => 1,
            count => count / 3,
        }
    }

    /// The backend that a session's [`token`] names.
    #[must_use]
    pub fn of_token(&self, token: u64) -> Option<SocketAddr> {
        self.tokens
            .get(&token)
            .or_else(|| self.spares_in_use()?.tokens.get(&token))
            .copied()
    }

    /// Chooses a backend that is not among `tried`. It is an ejected one only if no other is left.
    #[must_use]
    pub fn choose(&self, now: Duration, random: u64, tried: &[SocketAddr]) -> Option<SocketAddr> {
        self.choose_among(now, random, |address| !tried.contains(&address))
    }

    /// The same among the backends that `fits` accepts.
    #[must_use]
    pub fn choose_among(
        &self,
        now: Duration,
        random: u64,
        fits: impl Fn(SocketAddr) -> bool,
    ) -> Option<SocketAddr> {
        let mut random = Random(random);
        let is_new = |of: &Backend| fits(of.address);
        let is_good = |of: &Backend| is_new(of) && of.is_available(now);
        if let Some(spill_over) = self.spill_over.as_ref().filter(|_| self.ejected > 0) {
            // If the others fail too, the few that are left still cannot carry everything.
            return self
                .choose_spilling(spill_over, now, &mut random, &is_new)
                .or_else(|| Some(self.search(&mut random, is_new)?.0.address));
        }
        let spare = self.spares_in_use().and_then(|spares| {
            // The spares get the share of the ejected backends.
            let (drawn, _) = self.entry(random.below(self.entries.len()))?;
            if is_good(drawn) {
                Some(drawn.address)
            } else {
                // If those fail too, the few that are left still cannot carry everything.
                spares
                    .choose_good(now, &mut random, &is_good)
                    .or_else(|| is_new(drawn).then_some(drawn.address))
            }
        });
        spare
            .or_else(|| self.choose_good(now, &mut random, &is_good))
            .or_else(|| Some(self.search(&mut random, is_new)?.0.address))
    }

    /// The preferred backends keep the share that the agent would give them if the ejected ones were not ready.
    fn choose_spilling(
        &self,
        spill_over: &SpillOver,
        now: Duration,
        random: &mut Random,
        fits: &impl Fn(&Backend) -> bool,
    ) -> Option<SocketAddr> {
        let is_good = |backend: &Backend| fits(backend) && backend.is_available(now);
        let is_preferred = |backend: &Backend| !spill_over.helpers.contains(&backend.address);
        let preferred = || self.backends.iter().filter(|backend| is_preferred(backend));
        let all = preferred().count() as u64;
        let ready = preferred()
            .filter(|backend| backend.is_available(now))
            .count() as u64;
        let spares = self.spares.as_deref();
        let helpers = self
            .backends
            .iter()
            .filter(|backend| !is_preferred(backend));
        let others = helpers.chain(spares.into_iter().flat_map(|spares| &spares.backends));
        // A policy may deny them, or a retry may have tried them.
        let others = others.filter(|backend| fits(backend)).count() as u64;
        // None of the others gets more than a preferred one, as when all clusters together have too few.
        let share = (u64::from(spill_over.health) * ready / all.max(1))
            .max(FULL_HEALTH * ready / (ready + others).max(1));
        let stays = random.draw() % FULL_HEALTH < share;
        let is_meant = |backend: &Backend| is_preferred(backend) == stays && is_good(backend);
        self.choose_good(now, random, &is_meant)
            // A retry may have tried all of them.
            .or_else(|| {
                self.choose_good(now, random, &|backend: &Backend| stays && is_good(backend))
            })
            .or_else(|| spares?.choose_good(now, random, &is_good))
    }

    fn choose_good(
        &self,
        now: Duration,
        random: &mut Random,
        is_good: &impl Fn(&Backend) -> bool,
    ) -> Option<SocketAddr> {
        let drawn = self.draw(&(0..self.entries.len()), random, is_good);
        let (first, group) = drawn.or_else(|| self.search(random, is_good))?;
        let second = self.draw(group, random, |of| {
            of.address != first.address && is_good(of)
        });
        Some(match second {
            Some((second, _)) if first.is_clearly_worse_than(second, now) => second.address,
            _ => first.address,
        })
    }

    fn entry(&self, at: usize) -> Option<(&Backend, &Range<usize>)> {
        let (place, group) = self.entries.get(at)?;
        Some((self.backends.get(*place)?, group))
    }

    fn draw(
        &self,
        among: &Range<usize>,
        random: &mut Random,
        fits: impl Fn(&Backend) -> bool,
    ) -> Option<(&Backend, &Range<usize>)> {
        let mut drawn =
            (0..DRAWS_MAX).filter_map(|_| self.entry(among.start + random.below(among.len())));
        drawn.find(|(backend, _)| fits(backend))
    }

    fn search(
        &self,
        random: &mut Random,
        fits: impl Fn(&Backend) -> bool,
    ) -> Option<(&Backend, &Range<usize>)> {
        let start = random.below(self.entries.len());
        let mut all = (start..self.entries.len())
            .chain(0..start)
            .filter_map(|at| self.entry(at));
        all.find(|(backend, _)| fits(backend))
    }

    /// Counts a try as pending until [`Self::finish`]. Returns false if the backend is not in the list.
    pub fn begin(&mut self, address: SocketAddr) -> bool {
        let place = self.places.get(&address);
        place
            .inspect(|place| self.backends[**place].pending += 1)
            .is_some()
            || self
                .spares
                .as_mut()
                .is_some_and(|spares| spares.begin(address))
    }

    /// Ends a try. Returns whether that has ejected the backend.
    pub fn finish(
        &mut self,
        address: SocketAddr,
        now: Duration,
        took: Duration,
        outcome: Outcome,
    ) -> bool {
        let has_room = self.ejected < self.ejected_max();
        let Some(backend) = self
            .places
            .get(&address)
            .and_then(|place| self.backends.get_mut(*place))
        else {
            return self
                .spares
                .as_mut()
                .is_some_and(|spares| spares.finish(address, now, took, outcome));
        };
        // It may have left the list and returned meanwhile.
        backend.pending = backend.pending.saturating_sub(1);
        backend.measure(now, took, outcome);
        // Tries that began before an ejection neither end nor prolong it.
        if outcome == Outcome::Abandoned || (backend.is_ejected && now < backend.ejected_until) {
            return false;
        }
        if outcome == Outcome::Served {
            backend.failures = 0;
            self.ejected -= usize::from(std::mem::take(&mut backend.is_ejected));
            if now >= backend.ejected_until + FORGIVEN_AFTER {
                backend.ejections = 0;
            }
            return false;
        }
        backend.failures = backend.failures.saturating_add(1);
        if !backend.is_ejected && (backend.failures < FAILURES_MAX || !has_room) {
            return false;
        }
        self.ejected += usize::from(!std::mem::replace(&mut backend.is_ejected, true));
        backend.ejected_until = now + EJECTION * (1 << backend.ejections);
        backend.ejections = DOUBLINGS_MAX.min(backend.ejections + 1);
        true
    }

    /// Counts a request, but not its retries, for the budget.
    pub fn count_request(&mut self, now: Duration) {
        self.age_budget(now);
        self.requests += 1.0;
    }

    /// Takes a retry from the budget. Returns false if it is used up.
    pub fn take_retry(&mut self, now: Duration) -> bool {
        self.age_budget(now);
        let has_room = self.retries + 1.0 <= BUDGET_RESERVE + BUDGET_RATIO * self.requests;
        self.retries += f64::from(u8::from(has_room));
        has_room
    }

    fn age_budget(&mut self, now: Duration) {
        let kept = decay(now.saturating_sub(self.counted_at), BUDGET_DECAY);
        self.requests *= kept;
        self.retries *= kept;
        self.counted_at = self.counted_at.max(now);
    }
}

/// A balancer for all threads, so that they learn together. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SharedBalancer(Arc<Mutex<Balancer>>);

impl SharedBalancer {
    /// Runs `call` under the lock.
    pub fn with<T>(&self, call: impl FnOnce(&mut Balancer) -> T) -> T {
        call(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
