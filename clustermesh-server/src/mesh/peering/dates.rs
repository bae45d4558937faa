//! Follows the clock and the certificate of a peer's server. The handshake tells neither: a connection outlasts many renewals.
//!
//! The same answer says whether the peer still lists this cluster.

use clustermesh_client::Client;
use clustermesh_conditions::clock::ahead_seconds;
use clustermesh_process::tick::tick;
use clustermesh_raft::wall_clock;

use super::Shared;
use super::timing::slow_interval;

/// Runs until it is dropped.
pub(super) async fn follow(shared: &Shared, peer: &str, client: &Client) -> ! {
    let statuses = &shared.statuses;
    // The peer may have been rolled back to a release that tells none of these.
    statuses.update(peer, |status| {
        (status.clock_ahead_seconds, status.expires_unix_seconds) = (0, 0);
        status.omits_this_cluster = false;
    });
    loop {
        let asked = wall_clock();
        let dates = client.server_dates().await;
        let now = wall_clock();
        statuses.update(peer, |status| {
            if let Some(dates) = dates {
                status.clock_ahead_seconds = ahead_seconds(dates.now_unix_ms, [asked, now]);
                status.expires_unix_seconds = dates.expires_unix_seconds;
                status.omits_this_cluster = dates.caller_is_unlisted;
                status.last_contact_unix_ms = now;
            }
        });
        let peers = shared.terms().configured.len();
        tick(2 * slow_interval(peers)).await;
    }
}
