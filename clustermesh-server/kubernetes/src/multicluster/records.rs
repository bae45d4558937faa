//! Follows what the store says of exports: the own cluster's records, and the copies of the others'.

use std::time::Duration;

use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::etcd::rpc::WatchCreateRequest;
use clustermesh_api::keys::{CACHE_PREFIX, Kind, SYNCED_PREFIX, prefix_end};
use clustermesh_client::{Client, ClientError};
use clustermesh_kubernetes_admin::cluster::BACKOFF;
use clustermesh_kubernetes_core::multicluster::plan::Records;
use clustermesh_kubernetes_secrets::reconciler::clearing_when_stable;
use clustermesh_process::step::{Purpose, Step};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::run::Change;
use crate::store::Store;

/// A watch that lasted so long was a good one.
const GOOD_WATCH: Duration = Duration::from_secs(15);

/// Passes on the exports in the store of `cluster` and their changes, until nobody listens any more. Known records stay
/// while the store does not answer.
pub async fn follow(mut store: Store, cluster: String, changes: mpsc::Sender<Change>) {
    let prefixes = [
        Kind::Services.state_prefix(&cluster),
        format!("{CACHE_PREFIX}{}/v1/", Kind::Services),
        SYNCED_PREFIX.to_owned(),
    ];
    let mut backoff = BACKOFF;
    let step = Step::new(
        Purpose::Task,
        "cannot watch exported Services, so the known ones stay",
    );
    while !changes.is_closed() {
        let begun = Instant::now();
        let ended =
            clearing_when_stable(&step, list_and_watch(store.client(), &prefixes, &changes)).await;
        if begun.elapsed() > GOOD_WATCH {
            backoff.reset();
        }
        step.note(&ended);
        sleep(backoff.pause()).await;
        store.look_again().await;
    }
}

/// Until the server ends the watch.
async fn list_and_watch(
    client: &Client,
    prefixes: &[String],
    changes: &mpsc::Sender<Change>,
) -> Result<(), ClientError> {
    let mut records = Records::default();
    let mut revision = 0;
    for prefix in prefixes {
        let mut pages = client.list_prefix(prefix);
        while let Some(kvs) = pages.next_page().await? {
            for kv in kvs {
                records.take(&kv.key, Some(&kv.value));
            }
        }
        // The others are listed later. The watch repeats what came between, which does no harm.
        if revision == 0 {
            revision = pages.revision();
        }
    }
    let listed: Change = Box::new(move |state| state.records = Some(records));
    if changes.send(listed).await.is_err() {
        return Ok(());
    }
    let watches: Vec<_> = prefixes
        .iter()
        .map(|prefix| WatchCreateRequest {
            key: prefix.clone().into(),
            range_end: prefix_end(prefix.as_bytes()).into(),
            start_revision: revision + 1,
            ..WatchCreateRequest::default()
        })
        .collect();
    let mut stream = client.watch(watches).await?;
    while let Some(response) = stream.next().await? {
        if response.canceled {
            return Ok(());
        }
        let mut events = Vec::with_capacity(response.events.len());
        for event in response.events {
            let is_put = event.r#type() == EventType::Put;
            if let Some(kv) = event.kv {
                events.push((kv.key, is_put.then_some(kv.value)));
            }
        }
        if events.is_empty() {
            continue;
        }
        let change: Change = Box::new(move |state| {
            if let Some(records) = &mut state.records {
                for (key, value) in &events {
                    records.take(key, value.as_deref());
                }
            }
        });
        if changes.send(change).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}
