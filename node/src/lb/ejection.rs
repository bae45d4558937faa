//! Reads the handshakes that the eBPF programs count for services with outlier detection, and ejects outliers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{CONFIG_HANDSHAKES, FrontendKey, HANDSHAKES_MAX, HandshakeCounts};
use clustermesh_node_core::Observation;
use clustermesh_node_core::kernel::tables::{frontend_key, ip};
use clustermesh_node_core::lb::ejection::{Cause, Ejections, INTERVAL_MS};
use clustermesh_node_core::records::PROTOCOL_TCP;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, Stopwatch};

use super::LbFeature;
use crate::base::metrics::label;
use crate::base::ticks;
use crate::contract::inputs::Topic;

type Counts = BTreeMap<SocketAddr, HandshakeCounts>;

struct Detector {
    lb: Arc<LbFeature>,
    core: Ejections,
    /// The kernel's counts at the last pass.
    counts: Counts,
}

/// Evaluates handshakes until the drain.
pub async fn run(lb: Arc<LbFeature>, drain: Drain) {
    let mut changes = lb.node.inputs.subscribe(&[Topic::Maps, Topic::Services]);
    let mut passes = ticks::every(Duration::from_millis(INTERVAL_MS));
    let mut detector = Detector {
        lb: Arc::clone(&lb),
        core: Ejections::default(),
        counts: Counts::new(),
    };
    let (clock, mut is_on) = (Stopwatch::start(), true);
    let step = Step::new(
        Purpose::Task,
        "cannot read the handshakes of backends; ejections stay as they are",
    );
    loop {
        tokio::select! {
            () = drain.draining() => return,
            Ok(()) = changes.changed(), if !is_on => {
                is_on = lb.node.reconciler.read(|model| !model.watched_frontends().is_empty()) == Some(true);
            }
            () = passes.tick(), if is_on => {
                let watches = detector.pass(clock.now_ms());
                step.note(&watches);
                is_on = watches.unwrap_or(true);
            }
        }
    }
}

impl Detector {
    /// Returns false if nothing is watched.
    fn pass(&mut self, now_ms: u64) -> Result<bool, Error> {
        let lb = Arc::clone(&self.lb);
        let Some((watched, real_by_listed)) = lb.node.reconciler.read(|model| {
            let (watched, mut real_by_listed) = (model.watched_frontends(), BTreeMap::new());
            for (key, of) in watched {
                let pair = |real: &SocketAddr| (model.listed_socket(key, *real), *real);
                real_by_listed.extend(of.backends.union(&of.spares).map(pair));
            }
            (watched.clone(), real_by_listed)
        }) else {
            return Ok(true);
        };
        let mut new = Counts::new();
        for (listed, counts) in self.count(real_by_listed.keys().copied().collect())? {
            let sum = new
                .entry(*real_by_listed.get(&listed).unwrap_or(&listed))
                .or_default();
            sum.answered += counts.answered;
            sum.answered_us += counts.answered_us;
            sum.failed += counts.failed;
        }
        for ejection in self.core.evaluate(&watched, &new, now_ms) {
            let cause = match ejection.cause {
                Cause::Failures => "failures",
                Cause::Latency => "latency",
            };
            lb.metrics
                .ejections
                .get_or_create(&label("cause", cause))
                .inc();
            tracing::debug!(backend = %ejection.backend,
                cause,
                seconds = ejection.duration_ms / 1_000,
                "ejected a backend whose handshakes are far worse than the others'; it gets no new connections for that time"
            );
        }
        let ejected = self.core.ejected(now_ms);
        let count = BTreeSet::from_iter(ejected.values().flatten()).len();
        lb.metrics
            .ejected_backends
            .set(i64::try_from(count).unwrap_or(i64::MAX));
        lb.node.reconciler.observe(Observation::Ejected(ejected));
        Ok(!watched.is_empty())
    }

    /// Makes the programs count for these backends. Returns the handshakes since the last pass.
    fn count(&mut self, backends: BTreeSet<SocketAddr>) -> Result<Counts, Error> {
        let (node, most) = (&self.lb.node, HANDSHAKES_MAX as usize);
        let unwatched = i64::try_from(backends.len().saturating_sub(most)).unwrap_or(i64::MAX);
        self.lb.metrics.unwatched_backends.set(unwatched);
        let key = |backend: SocketAddr| frontend_key(backend.ip(), backend.port(), PROTOCOL_TCP);
        let mut missing: BTreeSet<FrontendKey> = backends.into_iter().take(most).map(key).collect();
        node.settings
            .set_flag(CONFIG_HANDSHAKES, !missing.is_empty())?;
        let (mut counts, mut stale) = (Counts::new(), Vec::new());
        for (key, value) in node.maps.handshakes.entries()? {
            if missing.remove(&key) {
                counts.insert(socket(&key), value);
            } else {
                stale.push(key);
            }
        }
        node.maps.handshakes.delete(&stale)?;
        let zeros = missing
            .into_iter()
            .map(|key| (key, HandshakeCounts::default()));
        node.maps.handshakes.upsert(&Vec::from_iter(zeros))?;
        // An entry that is read for the first time may be an earlier run's.
        let before = std::mem::replace(&mut self.counts, counts);
        let new = before.into_iter().filter_map(|(backend, before)| {
            let now = self.counts.get(&backend)?;
            let new = HandshakeCounts {
                answered: now.answered.saturating_sub(before.answered),
                answered_us: now.answered_us.saturating_sub(before.answered_us),
                failed: now.failed.saturating_sub(before.failed),
            };
            Some((backend, new))
        });
        Ok(new.collect())
    }
}

fn socket(key: &FrontendKey) -> SocketAddr {
    SocketAddr::new(ip(&key.address), u16::from_be_bytes(key.port_be))
}
