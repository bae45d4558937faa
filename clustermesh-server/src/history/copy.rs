//! Keeps the newest changes of the history in a Secret, so that they outlast the loss of all replicas.

use std::time::Duration;

use clustermesh_rpc::v1::{HistoryCategory, HistoryEntry, HistoryRequest, HistoryResponse};
use prost::Message as _;
use tokio::time::sleep;

use super::History;
use crate::mesh::store_copy::{CopyError, Secrets};
use crate::metrics::ControllerMetrics;
use crate::store::Store;

/// About a thousand ordinary entries.
const BYTES_MAX: usize = 256 << 10;
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after each write or failure. It limits the load that a stream of changes puts on the API server.
const PAUSE: Duration = Duration::from_secs(10);

/// Never returns. Every replica reads the Secret once, and the leader writes it.
pub(super) async fn keep(
    history: History,
    store: Store,
    secrets: Secrets,
    metrics: ControllerMetrics,
) {
    let failed = |error: CopyError| {
        metrics.count_failure("history-copy");
        crate::retried::failed("cannot keep the recent history in Kubernetes", error);
    };
    let mut copied = loop {
        match restore(&history, &store, &secrets).await {
            Ok(newest) => break newest,
            Err(error) => failed(error),
        }
        sleep(PAUSE).await;
    };
    let mut changes = store.changes(LOOK_INTERVAL);
    loop {
        changes.due().await;
        while store.is_leader() {
            match update(&history, &store, &secrets, &mut copied).await {
                Ok(false) => break,
                Ok(true) => {}
                Err(error) => failed(error),
            }
            sleep(PAUSE).await;
        }
    }
}

/// Returns the newest entry of the Secret.
async fn restore(
    history: &History,
    store: &Store,
    secrets: &Secrets,
) -> Result<Option<HistoryEntry>, CopyError> {
    // A damaged Secret is replaced at the next change.
    let stored = HistoryResponse::decode(&*secrets.read_history().await?).unwrap_or_default();
    let newest = stored.entries.first().cloned();
    // Eviction takes whole segments, so each must cover a short time.
    let mut oldest_first = stored.entries.into_iter().rev();
    history
        .with(store, move |journal, now| {
            journal.add(&mut oldest_first, now)
        })
        .await?;
    Ok(newest)
}

/// Returns whether there was anything new.
async fn update(
    history: &History,
    store: &Store,
    secrets: &Secrets,
    copied: &mut Option<HistoryEntry>,
) -> Result<bool, CopyError> {
    let list = async |limit: u32, page: Vec<u8>| {
        let request = HistoryRequest {
            categories: vec![HistoryCategory::Changes.into()],
            limit,
            page: page.into(),
            ..HistoryRequest::default()
        };
        history
            .with(store, move |journal, now| journal.list(&request, true, now))
            .await
    };
    if list(1, Vec::new())
        .await?
        .entries
        .first()
        .is_none_or(|newest| Some(newest) == copied.as_ref())
    {
        return Ok(false);
    }
    let (mut kept, mut bytes, mut page) = (HistoryResponse::default(), 0, Vec::new());
    loop {
        let found = list(0, page).await?;
        kept.entries
            .extend(found.entries.into_iter().take_while(|entry| {
                bytes += entry.encoded_len();
                bytes <= BYTES_MAX
            }));
        page = found.next_page.into();
        if page.is_empty() || bytes > BYTES_MAX {
            break;
        }
    }
    secrets.write_history(&kept.encode_to_vec()).await?;
    *copied = kept.entries.into_iter().next();
    Ok(true)
}
