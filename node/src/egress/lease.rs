//! Makes this gateway give up the addresses that it shares with others when it is cut off from the mesh.

use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_egress_gw::Gateway;
use clustermesh_node_core::egress::{Lease, Silence};
use clustermesh_node_core::health::reachability::INTERVAL_MS_MIN;
use clustermesh_process::{Drain, clock};
use tracing::{info, warn};

use crate::base::ticks;
use crate::contract::feature::Feature as _;
use crate::egress::EgressFeature;

/// Interval at which the lease is evaluated.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// The same interval on nodes that share no addresses.
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(1);
/// With a longer probe interval, milliseconds, a gateway would notice too late that it is alone.
const INTERVAL_MS_MAX: u64 = 1_000;

/// Returns whether this node probes others often enough to notice that it is alone. With 0 it probes nobody.
fn notices_silence(interval_ms: u64) -> bool {
    (INTERVAL_MS_MIN..=INTERVAL_MS_MAX).contains(&interval_ms)
}

/// Evaluates the lease until the drain.
pub async fn run(egress: Arc<EgressFeature>, gateway: Arc<Gateway>, drain: Drain) {
    let node = &egress.node;
    let started = Instant::now();
    let ms = |at: Instant| clock::millis(at.saturating_duration_since(started));
    let interval_ms = node.config.node_probe_interval_ms;
    let (mut lease, mut silence) = (Lease::new(egress.lock().is_fenced), Silence::default());
    let mut needed_since_ms = None;
    let mut checks = ticks::after_changes(CHECK_EVERY);
    loop {
        tokio::select! {
            () = checks.tick() => {}
            () = drain.draining() => return,
        }
        let now_ms = ms(Instant::now());
        {
            let dead = egress.liveness.dead_nodes.borrow();
            let own = dead.iter().filter(|(of, _)| *of == node.config.cluster);
            silence.note(now_ms, own.map(|(_, node)| node));
        }
        if !egress.needs_lease() {
            needed_since_ms = None;
            checks.next_as_every(IDLE_CHECK_EVERY);
            continue;
        }
        checks.stay_awake_if(true);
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
        let answered = *node.signals.answered.borrow();
        let answered_ms = answered.map_or(0, ms).max(since_ms);
        let is_alone = || {
            let model = node.reconciler.snapshot();
            let companions = model.as_ref().map(|model| model.companions());
            let names = companions.iter().flatten().map(|(name, _)| *name);
            !notices_silence(interval_ms) || silence.is_alone(answered_ms, names)
        };
        let has_records = *node.signals.has_records.borrow();
        let has_lease = lease.judge(now_ms, answered_ms, has_records, is_alone);
        if egress.set_fenced(!has_lease) {
            if has_lease {
                info!("this node may have addresses that egress gateways share again");
            } else {
                // The round takes the shared addresses out of the duty.
                tokio::task::block_in_place(|| gateway.keep_own_connections());
            }
            egress.run_round();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_probes_nobody_or_rarely_does_not_notice_that_it_is_alone() {
        assert!(notices_silence(INTERVAL_MS_MIN) && notices_silence(INTERVAL_MS_MAX));
        assert!(!notices_silence(0) && !notices_silence(INTERVAL_MS_MAX + 1));
    }
}
