//! Ejects backends whose handshakes fail, or take far longer than the others'.
//!
//! The measure is the lower median of a frontend's backends. If most of them fail, none is an outlier. They are then ejected
//! together, provided that there are spares, and that those do not fail as well.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use clustermesh_api::manifest::OutlierDetection;
use clustermesh_ebpf_abi::{FrontendKey, HandshakeCounts};

/// Time between two calls of [`Ejections::evaluate`], milliseconds.
pub const INTERVAL_MS: u64 = 1_000;
/// Handshakes that a backend needs to be judged.
const SAMPLES_MIN: f64 = 10.0;
/// The weight that earlier handshakes keep in each interval, if there are many. They then count for about five seconds.
const KEPT_OF_MANY: f64 = 0.8;
/// The same if there are few: about a minute.
const KEPT_OF_FEW: f64 = 0.98;
/// An outlier is worse than the median by this factor.
const FACTOR: f64 = 3.0;
/// Fewer failures may be chance.
const FAILURES_MIN: f64 = 3.0;
/// A smaller share of failures is tolerated.
const FAILED_SHARE_MIN: f64 = 0.1;
/// Each further ejection lasts twice as long, up to this or the first one's duration, milliseconds.
const EJECTION_MS_MAX: u64 = 300_000;
/// Spares that have failed are tried again after so long, milliseconds. Without traffic, their failures would fade in seconds.
const SPARES_AVOIDED_MS: u64 = 60_000;
/// Earlier ejections no longer count after so long in use, milliseconds.
const CALM_MS: u64 = 300_000;

/// A frontend with outlier detection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watched {
    /// Its service's settings.
    pub settings: OutlierDetection,
    /// The backends that it would use if none were ejected.
    pub backends: BTreeSet<SocketAddr>,
    /// Those that would follow if all were ejected, such as the next cluster's.
    pub spares: BTreeSet<SocketAddr>,
}

/// The ejected backends of each frontend that has some.
pub type Ejected = BTreeMap<FrontendKey, BTreeSet<SocketAddr>>;

/// The cause of an ejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// Its handshakes fail.
    Failures,
    /// They are slow.
    Latency,
}

/// A new ejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ejection {
    /// The backend.
    pub backend: SocketAddr,
    /// Why.
    pub cause: Cause,
    /// For how long.
    pub duration_ms: u64,
}

/// Recent handshakes; older ones weigh less.
#[derive(Clone, Copy, Debug, Default)]
struct Recent {
    answered: f64,
    answered_ms: f64,
    failed: f64,
}

impl Recent {
    fn add(&mut self, new: &HandshakeCounts) {
        let number = |count: u64| f64::from(u32::try_from(count).unwrap_or(u32::MAX));
        let has_many = self.answered + self.failed > 2.0 * SAMPLES_MIN;
        let kept = if has_many { KEPT_OF_MANY } else { KEPT_OF_FEW };
        self.answered = self.answered * kept + number(new.answered);
        self.answered_ms = self.answered_ms * kept + number(new.answered_us / 1_000);
        self.failed = self.failed * kept + number(new.failed);
    }

    fn failed_share(&self) -> Option<f64> {
        let all = self.answered + self.failed;
        (all >= SAMPLES_MIN).then(|| self.failed / all)
    }

    fn is_failing(&self) -> bool {
        self.failed >= FAILURES_MIN
            && self
                .failed_share()
                .is_some_and(|share| share > FAILED_SHARE_MIN)
    }

    fn mean_ms(&self) -> Option<f64> {
        (self.answered >= SAMPLES_MIN).then(|| self.answered_ms / self.answered)
    }
}

#[derive(Debug, Default)]
struct Backend {
    recent: Recent,
    /// The end of its last ejection.
    until_ms: u64,
    ejections: u32,
}

impl Backend {
    fn eject(&mut self, settings: &OutlierDetection, now_ms: u64) -> u64 {
        if now_ms.saturating_sub(self.until_ms) >= CALM_MS {
            self.ejections = 0;
        }
        let base_ms = u64::from(settings.base_ejection_seconds) * 1_000;
        let duration_ms = (base_ms << self.ejections.min(16)).min(EJECTION_MS_MAX.max(base_ms));
        *self = Self {
            recent: Recent::default(),
            until_ms: now_ms + duration_ms,
            ejections: self.ejections.saturating_add(1),
        };
        duration_ms
    }
}

/// The backends of all watched frontends.
#[derive(Debug, Default)]
pub struct Ejections {
    frontends: BTreeMap<FrontendKey, BTreeMap<SocketAddr, Backend>>,
    /// The handshakes of all spares of a frontend together, and the time until which they count as failing.
    spares: BTreeMap<FrontendKey, (Recent, u64)>,
}

impl Ejections {
    /// Takes the handshakes of one interval. Returns the new ejections.
    pub fn evaluate(
        &mut self,
        watched: &BTreeMap<FrontendKey, Watched>,
        new: &BTreeMap<SocketAddr, HandshakeCounts>,
        now_ms: u64,
    ) -> Vec<Ejection> {
        self.frontends.retain(|key, _| watched.contains_key(key));
        self.spares.retain(|key, _| watched.contains_key(key));
        let mut ejections = Vec::new();
        for (key, watched) in watched {
            let backends = self.frontends.entry(*key).or_default();
            backends.retain(|address, _| watched.backends.contains(address));
            for address in &watched.backends {
                let backend = backends.entry(*address).or_default();
                if backend.until_ms <= now_ms {
                    backend
                        .recent
                        .add(&new.get(address).copied().unwrap_or_default());
                }
            }
            let (spares, failing_until_ms) = self.spares.entry(*key).or_default();
            let mut sum = HandshakeCounts::default();
            for counts in watched.spares.iter().filter_map(|spare| new.get(spare)) {
                sum.answered += counts.answered;
                sum.failed += counts.failed;
            }
            spares.add(&sum);
            if spares.is_failing() {
                (*spares, *failing_until_ms) = (Recent::default(), now_ms + SPARES_AVOIDED_MS);
            }
            if !watched.spares.is_empty() && *failing_until_ms <= now_ms {
                ejections.extend(eject_together(backends, &watched.settings, now_ms));
                if backends.values().all(|backend| backend.until_ms > now_ms) {
                    continue;
                }
            }
            let free = keep_cap(backends, &watched.settings, now_ms);
            for (address, cause) in outliers(backends, &watched.settings).into_iter().take(free) {
                ejections.extend(backends.get_mut(&address).map(|backend| Ejection {
                    backend: address,
                    cause,
                    duration_ms: backend.eject(&watched.settings, now_ms),
                }));
            }
        }
        ejections
    }

    /// The backends that get no new connections.
    #[must_use]
    pub fn ejected(&self, now_ms: u64) -> Ejected {
        let of_frontends = self.frontends.iter().map(|(key, backends)| {
            let ejected = backends.iter().filter(|(_, of)| of.until_ms > now_ms);
            (
                *key,
                BTreeSet::from_iter(ejected.map(|(address, _)| *address)),
            )
        });
        of_frontends
            .filter(|(_, ejected)| !ejected.is_empty())
            .collect()
    }
}

/// Ejects all backends if most of those in use fail. They return together, or the first would get all traffic.
fn eject_together(
    backends: &mut BTreeMap<SocketAddr, Backend>,
    settings: &OutlierDetection,
    now_ms: u64,
) -> Vec<Ejection> {
    let in_use = || {
        backends
            .values()
            .filter(|backend| backend.until_ms <= now_ms)
    };
    if 2 * in_use()
        .filter(|backend| backend.recent.is_failing())
        .count()
        <= in_use().count()
    {
        return Vec::new();
    }
    let durations = backends
        .values_mut()
        .map(|backend| backend.eject(settings, now_ms));
    let duration_ms = durations.min().unwrap_or_default();
    let ejections = backends.iter_mut().map(|(address, backend)| {
        backend.until_ms = now_ms + duration_ms;
        Ejection {
            backend: *address,
            cause: Cause::Failures,
            duration_ms,
        }
    });
    ejections.collect()
}

/// Ends ejections beyond the cap, which falls when other backends leave. Returns how many more it allows.
fn keep_cap(
    backends: &mut BTreeMap<SocketAddr, Backend>,
    settings: &OutlierDetection,
    now_ms: u64,
) -> usize {
    let most = settings.ejected_max(backends.len());
    let mut ejected = Vec::from_iter(backends.values_mut().filter(|of| of.until_ms > now_ms));
    ejected.sort_by_key(|of| std::cmp::Reverse(of.until_ms));
    for backend in ejected.iter_mut().skip(most) {
        backend.until_ms = now_ms;
    }
    most.saturating_sub(ejected.len())
}

/// The backends that deserve an ejection, the worst first. Ejected ones have no samples.
fn outliers(
    backends: &BTreeMap<SocketAddr, Backend>,
    settings: &OutlierDetection,
) -> Vec<(SocketAddr, Cause)> {
    let median = |measure: fn(&Recent) -> Option<f64>| {
        let mut all = Vec::from_iter(backends.values().filter_map(|of| measure(&of.recent)));
        all.sort_by(f64::total_cmp);
        all.get(all.len().saturating_sub(1) / 2)
            .copied()
            .unwrap_or_default()
    };
    let share_max = (median(Recent::failed_share) * FACTOR).max(FAILED_SHARE_MIN);
    let usual_ms = median(Recent::mean_ms);
    let ms_max = (usual_ms * FACTOR).max(usual_ms + f64::from(settings.tolerance_milliseconds));
    let judged = backends
        .iter()
        .filter_map(|(address, Backend { recent, .. })| {
            let share = recent.failed_share()?;
            if share > share_max && recent.failed >= FAILURES_MIN {
                return Some((*address, Cause::Failures, share));
            }
            let mean_ms = recent.mean_ms().filter(|mean_ms| *mean_ms > ms_max)?;
            Some((*address, Cause::Latency, mean_ms))
        });
    let mut found = Vec::from_iter(judged);
    found.sort_by(|a, b| a.1.cmp(&b.1).then(b.2.total_cmp(&a.2)));
    found
        .into_iter()
        .map(|(address, cause, _)| (address, cause))
        .collect()
}

#[cfg(test)]
mod tests;
