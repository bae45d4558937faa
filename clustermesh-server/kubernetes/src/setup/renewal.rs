//! Renews files of the chart's pods while these run: certificates, and the servers' addresses. Their programs read
//! changed files by themselves.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use clustermesh_process::{Backoff, LastFault};
use futures_util::StreamExt as _;
use futures_util::stream::select;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::{Config, watcher};
use kube::{Api, Client};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::enrolment::RENEWED_AFTER;
use super::{NodeArgs, ServerArgs, UiArgs, node, peers, pods, server, snapshots, spiffe, ui};
use crate::certificates::POD_RENEWED_AFTER;
use crate::cluster::SERVER_LABEL;

/// Interval at which the certificate is checked, and the longest pause between two attempts to renew it.
const LOOK_INTERVAL: Duration = Duration::from_secs(600);
/// Time limit of one attempt.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the servers' addresses are read. All nodes ask the same API server.
const SERVERS_INTERVAL: Duration = Duration::from_secs(60);
/// Changes of nodes that one look covers.
const CHANGES_AT_ONCE: usize = 16;

/// Keeps the agent's certificate valid, and the servers' addresses and its labels up to date. Also tells the agent of pods
/// that the server does not tell it of. Does not end.
pub async fn renew_node(client: &Client, args: &NodeArgs) {
    let pod = node::pod(client, args);
    let renewals = keep_renewed(&pod.files.cert, RENEWED_AFTER, || pod.ask());
    tokio::join!(
        renewals,
        follow_nodes(client, args),
        pods::tell(client, args)
    );
}

/// Watches only wake this loop, so it also works by its interval alone.
async fn follow_nodes(client: &Client, args: &NodeArgs) {
    let nodes = Api::<Node>::all(client.clone());
    let own = Config::default().fields(&format!("metadata.name={}", args.node));
    let servers = Config::default().labels(&format!("{SERVER_LABEL}={}", args.cluster));
    let changes = select(watcher(nodes.clone(), own), watcher(nodes, servers));
    let mut changes = changes
        .map(|change| change.is_ok())
        .ready_chunks(CHANGES_AT_ONCE)
        .boxed();
    let (mut backoff, mut last) = (crate::BACKOFF, LastFault::default());
    loop {
        if let Ok(woken) = timeout(SERVERS_INTERVAL, changes.next()).await {
            if woken.is_some_and(|all| !all.contains(&false)) {
                backoff.reset();
            }
            sleep(backoff.jittered_pause()).await;
        }
        match node::refresh(client, args).await {
            Ok(()) => _ = last.clear(),
            Err(error) if last.raise(&error) => warn!(
                error = last.current(),
                "cannot follow the servers' addresses and this node's labels; trying again"
            ),
            Err(_) => {}
        }
    }
}

/// Keeps the server's certificate valid, and that of operators in its pod. Also takes snapshots of the data, and
/// tells the server of changed peers and keys of SVIDs. Does not end.
pub async fn renew_server(client: &Client, args: &ServerArgs) {
    let path = server::certificate_path(args);
    let renewals = keep_renewed(&path, POD_RENEWED_AFTER, || server::renew(client, args));
    tokio::join!(
        renewals,
        snapshots::keep(args),
        peers::follow(client, args),
        super::forwarders::follow(client, args),
        spiffe::follow(client, args)
    );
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
