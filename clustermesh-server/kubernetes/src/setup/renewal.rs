//! Renews files of the chart's pods while these run: certificates, and the servers' addresses. Their programs read
//! changed files by themselves.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use clustermesh_process::{Backoff, LastFault};
use kube::Client;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::enrolment::RENEWED_AFTER;
use super::{NodeArgs, ServerArgs, UiArgs, node, peers, pods, server, snapshots, ui};
use crate::certificates::POD_RENEWED_AFTER;

/// Interval at which the certificate is checked, and the longest pause between two attempts to renew it.
const LOOK_INTERVAL: Duration = Duration::from_secs(600);
/// Time limit of one attempt.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the servers' addresses are read. All nodes ask the same API server.
const SERVERS_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps the agent's certificate valid, and the servers' addresses in its configuration. Also tells the agent of pods
/// that the server does not tell it of. Does not end.
pub async fn renew_node(client: &Client, args: &NodeArgs) {
    let pod = node::pod(client, args);
    let renewals = keep_renewed(&pod.files.cert, RENEWED_AFTER, || pod.ask());
    tokio::join!(
        renewals,
        keep_servers_named(client, args),
        pods::tell(client, args)
    );
}

async fn keep_servers_named(client: &Client, args: &NodeArgs) {
    let mut last = LastFault::default();
    loop {
        sleep(SERVERS_INTERVAL).await;
        match node::name_servers(client, args).await {
            Ok(()) => _ = last.clear(),
            Err(error) if last.raise(&error) => warn!(
                error = last.current(),
                "cannot find the servers; trying again"
            ),
            Err(_) => {}
        }
    }
}

/// Keeps the server's certificate valid, and that of operators in its pod. Also takes snapshots of the data, and
/// restarts the pod when its peers change. Does not end.
pub async fn renew_server(client: &Client, args: &ServerArgs) {
    let path = server::certificate_path(args);
    let renewals = keep_renewed(&path, POD_RENEWED_AFTER, || server::renew(client, args));
    tokio::join!(renewals, snapshots::keep(args), peers::follow(client, args));
}

/// Keeps the certificate of the page's pod valid. Does not end.
pub async fn renew_ui(client: &Client, args: &UiArgs) {
    let pod = ui::pod(client, args);
    keep_renewed(&pod.files.cert, RENEWED_AFTER, || pod.ask()).await;
}

async fn keep_renewed<F>(path: &Path, after: Duration, renew: impl Fn() -> F)
where
    F: Future<Output = Result<()>>,
{
    let mut backoff = Backoff::new(crate::FIRST_PAUSE, LOOK_INTERVAL);
    loop {
        let mut pause = LOOK_INTERVAL;
        if age(path).is_none_or(|age| age >= after) {
            let renewed = timeout(RENEWAL_TIMEOUT, renew()).await;
            match renewed.context("no answer").flatten() {
                Ok(()) => {
                    info!(path = %path.display(), "certificate renewed");
                    backoff.reset();
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    // After days without power it has expired, and pods wait for a new one.
                    pause = backoff.pause();
                    warn!(path = %path.display(), error, ?pause, "cannot renew the certificate; trying again");
                }
            }
        }
        sleep(pause).await;
    }
}

/// Time since the file was written; `None` if that cannot be known.
pub(super) fn age(path: &Path) -> Option<Duration> {
    let written = std::fs::metadata(path).and_then(|found| found.modified());
    SystemTime::now().duration_since(written.ok()?).ok()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_certificate_is_renewed_when_a_third_of_its_life_is_over() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.crt");
        let write = |hours: u64| {
            let file = std::fs::File::create(&path).unwrap();
            let then = SystemTime::now() - Duration::from_secs(hours * 3600);
            file.set_modified(then).unwrap();
        };
        let renewals = Cell::new(0);
        let renew = || async {
            renewals.set(renewals.get() + 1);
            write(0);
            Ok(())
        };
        for (hours, expected) in [(23, 0), (25, 1)] {
            write(hours);
            let kept = keep_renewed(&path, RENEWED_AFTER, renew);
            let _ = timeout(LOOK_INTERVAL * 3, kept).await;
            assert_eq!(renewals.get(), expected, "{hours} hours old");
        }
    }
}
