//! Makes this gateway give up the addresses that it shares with others when it is cut off from the mesh.

use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_node_core::egress::{Lease, Silence};
use clustermesh_node_core::health::reachability::INTERVAL_MS_MIN;
use clustermesh_process::Drain;
use tracing::{info, warn};

use crate::base::ticks;
use crate::contract::feature::Feature as _;
use crate::contract::node::Node;
use crate::egress::EgressFeature;

/// Interval at which the lease is judged.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The same interval on nodes that share no addresses.
const IDLE_LOOK_EVERY: Duration = Duration::from_secs(1);
/// With a longer interval of echo requests, milliseconds, a gateway would notice too late that it is alone.
const INTERVAL_MS_MAX: u64 = 1_000;

/// Returns whether this node asks others often enough to notice that it is alone. With 0 it asks nobody.
fn notices_silence(interval_ms: u64) -> bool {
    (INTERVAL_MS_MIN..=INTERVAL_MS_MAX).contains(&interval_ms)
}

/// Judges the lease until the drain.
pub async fn run(egress: Arc<EgressFeature>, drain: Drain) {
    let Node {
        config,
        reconciler,
        signals,
        ..
    } = &egress.node;
    let started = Instant::now();
    let ms = |at: Instant| {
        let elapsed = at.saturating_duration_since(started);
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    };
    let interval_ms = config.node_probe_interval_ms;
    let (mut lease, mut silence) = (Lease::default(), Silence::default());
    let mut needed_since_ms = None;
    let mut looks = ticks::every(LOOK_EVERY);
    loop {
        tokio::select! {
            () = looks.tick() => {}
            () = drain.draining() => return,
        }
        let now_ms = ms(Instant::now());
        {
            let dead = egress.liveness.dead_nodes.borrow();
            let own = dead.iter().filter(|(of, _)| *of == config.cluster);
            silence.note(now_ms, own.map(|(_, node)| node));
        }
        if !egress.needs_lease() {
            needed_since_ms = None;
            looks.next_as_every(IDLE_LOOK_EVERY);
            continue;
        }
        // Before, the session asked the server less often.
        let since_ms = *needed_since_ms.get_or_insert_with(|| {
            if !notices_silence(interval_ms) {
                warn!(
                    "this gateway shares addresses with others; with node_probe_interval_ms = {interval_ms} it gives them up \
                     whenever no server answers. Set a value from {INTERVAL_MS_MIN} to {INTERVAL_MS_MAX}"
                );
            }
            now_ms
        });
        let answered = *signals.answered.borrow();
        let answered_ms = answered.map_or(0, ms).max(since_ms);
        let is_alone = || {
            let model = reconciler.model();
            let companions = model.as_ref().map(|model| model.companions());
            let names = companions.iter().flatten().map(|(name, _)| *name);
            !notices_silence(interval_ms) || silence.is_alone(answered_ms, names)
        };
        let has_lease = lease.judge(now_ms, answered_ms, is_alone);
        if egress.set_fenced(!has_lease) {
            tokio::task::block_in_place(|| {
                if has_lease {
                    info!("this node may have addresses that egress gateways share again");
                } else {
                    egress.keep_own_connections();
                }
                // The task that follows the records retries what fails.
                reconciler.round();
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_asks_nobody_or_rarely_does_not_notice_that_it_is_alone() {
        assert!(notices_silence(INTERVAL_MS_MIN) && notices_silence(INTERVAL_MS_MAX));
        assert!(!notices_silence(0) && !notices_silence(INTERVAL_MS_MAX + 1));
    }
}
