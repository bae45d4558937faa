//! Follows the server's list of the peers in this cluster's group.

use std::collections::BTreeSet;

use clustermesh_api::etcd::rpc::WatchCreateRequest;
use clustermesh_api::keys::GROUP_KEY;
use clustermesh_client::{Client, ClientError};
use clustermesh_kubernetes_admin::cluster::BACKOFF;
use clustermesh_kubernetes_secrets::reconciler::clearing_when_stable;
use clustermesh_process::step::{Purpose, Step};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::store::Store;
use crate::writer::Change;

/// Runs until the writer has ended. The known group stays while the server does not answer.
pub(crate) async fn follow(mut store: Store, changes: mpsc::Sender<Change>) {
    let mut backoff = BACKOFF;
    let step = Step::new(
        Purpose::Task,
        "cannot watch the cluster's group, so policies keep the known one",
    );
    while !changes.is_closed() {
        let begun = Instant::now();
        step.note(&clearing_when_stable(&step, watch(store.client(), &changes)).await);
        backoff.reset_if_stable(begun.elapsed());
        sleep(backoff.pause()).await;
        store.look_again().await;
    }
}

/// Until the server ends the watch. Its first answer confirms it, so no change is missed before the first read.
async fn watch(client: &Client, changes: &mpsc::Sender<Change>) -> Result<(), ClientError> {
    let request = WatchCreateRequest {
        key: GROUP_KEY.into(),
        ..WatchCreateRequest::default()
    };
    let mut stream = client.watch(vec![request]).await?;
    while stream.next().await?.is_some_and(|answer| !answer.canceled) {
        let value = client.get(GROUP_KEY).await?.unwrap_or_default().value;
        let names = String::from_utf8_lossy(&value);
        let peers = BTreeSet::from_iter(names.split_whitespace().map(str::to_owned));
        let change: Change = Box::new(move |objects| objects.set_group(peers));
        if changes.send(change).await.is_err() {
            break;
        }
    }
    Ok(())
}
