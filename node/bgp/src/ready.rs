//! Decides when a rollout may replace the next node's speaker.

use std::time::Duration;

use clustermesh_api::bgp::{ESTABLISHED, SessionReports};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// After this time one session is enough, so that a router under maintenance stops no rollout.
const ALL_AWAITED_FOR: Duration = Duration::from_secs(60);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns once the speaker has its sessions. `neighbors` is the number that it should have.
pub async fn wait(neighbors: watch::Receiver<usize>, reports: watch::Receiver<SessionReports>) {
    let begun = Instant::now();
    let look = move || is_ready(*neighbors.borrow(), &reports.borrow(), begun.elapsed());
    while !look() {
        sleep(LOOK_INTERVAL).await;
    }
}

fn is_ready(neighbors: usize, reports: &SessionReports, waited: Duration) -> bool {
    let up = reports
        .values()
        .filter(|of| of.state == ESTABLISHED)
        .count();
    up >= neighbors || (up > 0 && waited >= ALL_AWAITED_FOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_speaker_needs_all_sessions_at_first_and_one_in_the_end() {
        let mut reports = SessionReports::new();
        assert!(is_ready(0, &reports, Duration::ZERO));
        for (router, state, expected) in [
            ("a", "connect", [false, false]),
            ("a", ESTABLISHED, [false, true]),
            ("b", ESTABLISHED, [true, true]),
        ] {
            reports.entry(router.to_owned()).or_default().state = state.to_owned();
            let found =
                [Duration::ZERO, ALL_AWAITED_FOR].map(|waited| is_ready(2, &reports, waited));
            assert_eq!(found, expected, "{router} {state}");
        }
    }
}
