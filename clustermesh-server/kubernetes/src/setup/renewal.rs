//! Renews files of the chart's pods while these run: certificates, and the servers' addresses. Their programs read
//! changed files by themselves.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::certificates::POD_RENEWED_AFTER;
use clustermesh_kubernetes_admin::cluster::{
    BACKOFF, FIRST_PAUSE, NODE_METRICS_PORT, SERVER_LABEL, published_ca,
};
use clustermesh_process::Backoff;
use clustermesh_process::step::{Purpose, Step};
use futures_util::StreamExt as _;
use futures_util::stream::select;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::{Config, Event, watcher};
use kube::runtime::{WatchStreamExt as _, reflector};
use kube::{Api, Client};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::enrolment::{RENEWED_AFTER, age};
use super::{NodeArgs, ServerArgs, UiArgs, node, pods, seats, server, snapshots, ui};
use crate::faults;

/// Interval at which the certificate is checked.
const LOOK_INTERVAL: Duration = Duration::from_secs(600);
/// Interval at which the page's pod looks for another CA. Agents hear of one in their session.
const CA_INTERVAL: Duration = Duration::from_secs(5);
/// Longest pause between two attempts. After a long outage, the node is locked out until the next one.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Time limit of one attempt.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the agent's file is compared without a change of a Node.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps the agent's certificate valid, and the servers' addresses and its labels up to date. Also tells the agent of pods
/// that the server does not tell it of. Does not end.
pub async fn renew_node(client: &Client, args: &NodeArgs) {
    let pod = node::pod(client, args);
    let renewals = async {
        let published = || published_ca(client, &args.namespace);
        adopt_ca(&pod.files.ca, published, || pod.ask()).await;
        // The agent follows a rotation by itself, but not a CA that was replaced without one.
        let follow_ca = async {
            loop {
                sleep(LOOK_INTERVAL).await;
                adopt_ca(&pod.files.ca, published, || pod.ask()).await;
            }
        };
        tokio::join!(
            follow_ca,
            keep_renewed(&pod.files.cert, RENEWED_AFTER, || pod.ask())
        );
    };
    tokio::join!(
        renewals,
        super::cni_activation::when_ready(&args.cni_conf, NODE_METRICS_PORT),
        follow_nodes(client, args),
        pods::tell(client, args),
        faults::of_node_sidecar(&args.state_dir)
    );
}

/// Every node runs this, so it asks the API server nothing beyond its two watches.
async fn follow_nodes(client: &Client, args: &NodeArgs) {
    let follow = |config| {
        let (known, writer) = reflector::store();
        let events = watcher(Api::<Node>::all(client.clone()), config).default_backoff();
        (known, events.reflect(writer).boxed())
    };
    let (own, of_own) = follow(Config::default().fields(&format!("metadata.name={}", args.node)));
    let (servers, of_servers) =
        follow(Config::default().labels(&format!("{SERVER_LABEL}={}", args.cluster)));
    let mut changes = select(of_own, of_servers);
    let step = Step::new(
        Purpose::Task,
        "cannot follow the servers' addresses and this node's labels",
    );
    loop {
        let refreshed = match timeout(REFRESH_INTERVAL, changes.next()).await {
            Ok(Some(Err(error))) => Err(error.into()),
            Ok(Some(Ok(Event::Init))) => continue,
            _ => node::refresh(args, &servers.state(), &own.state()),
        };
        step.note(&refreshed);
    }
}

/// Keeps the server's certificate valid, and that of operators in its pod. Also keeps the Raft group, takes snapshots,
/// and finds the entry point's addresses. Does not end.
pub async fn renew_server(client: &Client, args: &ServerArgs) {
    let path = server::certificate_path(args);
    let renewals = keep_renewed(&path, POD_RENEWED_AFTER, || server::renew(client, args));
    let nodes = super::nodes::Nodes::default();
    tokio::join!(
        renewals,
        nodes.follow(client),
        super::authority::follow(client, args),
        super::succession::keep(client, args, &nodes),
        snapshots::keep(args),
        super::advertise::follow(client, args, &nodes),
        super::wireguard_pods::follow(client, args, &nodes),
        super::forwarders::follow(client, args, &nodes),
        faults::of_server_sidecar(&args.node, || seats::own_store(args))
    );
}

/// Keeps the certificate of the page's pod valid. Does not end.
pub async fn renew_ui(client: &Client, args: &UiArgs) {
    let pod = ui::pod(client, args);
    let follow_ca = async {
        loop {
            sleep(CA_INTERVAL).await;
            adopt_ca(
                &pod.files.ca,
                || published_ca(client, pod.namespace),
                || pod.ask(),
            )
            .await;
        }
    };
    tokio::join!(
        follow_ca,
        keep_renewed(&pod.files.cert, RENEWED_AFTER, || pod.ask())
    );
}

/// An agent starts with its last certificate if no server answers. That is useless if the cluster has got another CA meanwhile.
async fn adopt_ca<P, F>(held: &Path, published: impl Fn() -> P, renew: impl Fn() -> F)
where
    P: Future<Output = Result<Option<String>>>,
    F: Future<Output = Result<()>>,
{
    let attempt = || async {
        let ca = published()
            .await?
            .context("the server has not published its CA yet")?;
        if std::fs::read_to_string(held).is_ok_and(|held| held == ca) {
            return Ok(());
        }
        renew().await
    };
    let mut backoff = BACKOFF;
    let step = Step::new(
        Purpose::Task,
        "this pod's certificate may be from an earlier CA",
    );
    while let Err(error) = timeout(RENEWAL_TIMEOUT, attempt())
        .await
        .context("no answer")
        .flatten()
    {
        step.fail(error);
        sleep(backoff.pause()).await;
    }
}

async fn keep_renewed<F>(path: &Path, after: Duration, renew: impl Fn() -> F)
where
    F: Future<Output = Result<()>>,
{
    let mut backoff = Backoff::new(FIRST_PAUSE, RETRY_PAUSE_MAX);
    let step = Step::new(Purpose::Task, "cannot renew this pod's certificate");
    loop {
        let (mut pause, mut fault) = (LOOK_INTERVAL, None);
        if age(path).is_none_or(|age| age >= after) {
            let renewed = timeout(RENEWAL_TIMEOUT, renew()).await;
            match renewed.context("no answer").flatten() {
                Ok(()) => {
                    info!(path = %path.display(), "certificate renewed");
                    backoff.reset();
                }
                Err(error) => {
                    // After days without power it has expired, and pods wait for a new one.
                    pause = backoff.pause();
                    fault = Some(error);
                }
            }
        }
        step.set(fault);
        sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
    use std::time::SystemTime;

    use clap::{Args as _, FromArgMatches as _};
    use kube::client::Body;
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_agents_pod_follows_the_servers_with_one_listing_for_each_watch() {
        let dir = tempfile::tempdir().unwrap();
        let (state, path) = (dir.path().to_str().unwrap(), dir.path().join("node.toml"));
        std::fs::write(&path, "server.endpoints = ['https://192.0.2.9:12379']").unwrap();
        let flags = [
            "x",
            "--cluster=east",
            "--namespace=mesh",
            "--node=n1",
            "--settings=/nonexistent",
            "--state-dir",
            state,
        ];
        let matches = NodeArgs::augment_args(clap::Command::new("x")).get_matches_from(flags);
        let reads = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&reads);
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let is_watch = request.uri().to_string().contains("watch=true");
            counted.fetch_add((!is_watch).into(), Relaxed);
            let node = |address: &str| {
                json!({"metadata": {"name": "n1", "resourceVersion": "1", "labels": {"at": address}},
                "status": {"addresses": [{"type": "InternalIP", "address": address}]}})
            };
            async move {
                let body = if is_watch {
                    sleep(REFRESH_INTERVAL * 2).await;
                    json!({"type": "MODIFIED", "object": node("192.0.2.2")})
                } else {
                    json!({"metadata": {"resourceVersion": "1"}, "items": [node("192.0.2.1")]})
                };
                http::Response::builder().body(Body::from(format!("{body}\n").into_bytes()))
            }
        });
        let (client, args) = (
            Client::new(service, "mesh"),
            NodeArgs::from_arg_matches(&matches).unwrap(),
        );
        let _ = timeout(REFRESH_INTERVAL * 10, follow_nodes(&client, &args)).await;
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(
            text.contains("https://192.0.2.2:12379") && text.contains("at = \"192.0.2.2\""),
            "{text}"
        );
        assert_eq!(reads.load(Relaxed), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_with_an_earlier_ca_asks_until_it_has_a_certificate() {
        let held = tempfile::NamedTempFile::new().unwrap();
        for (ca, expected) in [("present", 0), ("earlier", 3)] {
            std::fs::write(&held, ca).unwrap();
            let attempts = Cell::new(0);
            let renew = || async {
                attempts.set(attempts.get() + 1);
                anyhow::ensure!(attempts.get() == 3, "no server yet");
                Ok(())
            };
            adopt_ca(
                held.path(),
                || async { Ok(Some("present".to_owned())) },
                renew,
            )
            .await;
            assert_eq!(attempts.get(), expected, "{ca}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewal_is_retried_each_minute_however_long_it_has_failed() {
        let last = Cell::new(tokio::time::Instant::now());
        let renew = || async {
            assert!(last.replace(tokio::time::Instant::now()).elapsed() < Duration::from_mins(1));
            Err(anyhow::anyhow!("no server"))
        };
        let kept = keep_renewed(Path::new("/nonexistent"), RENEWED_AFTER, renew);
        let _ = timeout(Duration::from_hours(1), kept).await;
    }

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
