//! Fills this replica's gaps from the others, so that the history outlives the replacement of all replicas.

use std::time::Duration;

use anyhow::ensure;
use clustermesh_client::{Client, ClientConfig, TlsPaths};
use clustermesh_history::common;
use clustermesh_process::Backoff;
use clustermesh_process::tick::tick;
use clustermesh_rpc::v1::{HistoryGap, HistoryRequest};
use tokio::time::Instant;
use tracing::debug;

use super::History;
use crate::store::Store;

const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// A gap that all replicas have stays for weeks.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);

pub(super) async fn run(history: History, store: Store, tls: TlsPaths) {
    let mut backoff = Backoff::new(LOOK_INTERVAL, RETRY_PAUSE_MAX);
    let (mut tried, mut due) = (Vec::new(), Instant::now());
    loop {
        tick(LOOK_INTERVAL).await;
        let gaps = missing(&history).await;
        if gaps != tried {
            backoff.reset();
        } else if gaps.is_empty() || Instant::now() < due {
            continue;
        }
        for member in store.replica().status().members {
            let config = ClientConfig {
                endpoints: member.node.client_urls,
                tls: Some((&tls).into()),
                server_name: None,
            };
            if member.id != store.member_id()
                && let Err(error) = fill_from(&config, &history, &store).await
            {
                debug!(%error, replica = member.node.name, "cannot fetch missing history from another replica; retrying");
            }
        }
        (tried, due) = (gaps, Instant::now() + backoff.pause());
    }
}

async fn missing(history: &History) -> Vec<HistoryGap> {
    let journal = history.journal.lock().await;
    if journal.has_room {
        journal.missing()
    } else {
        Vec::new()
    }
}

async fn fill_from(other: &ClientConfig, history: &History, store: &Store) -> anyhow::Result<()> {
    let other = Client::new(other)?;
    for gap in missing(history).await {
        let mut request = HistoryRequest {
            since_unix_ms: gap.from_unix_ms,
            until_unix_ms: gap.to_unix_ms,
            categories: vec![gap.category],
            ..HistoryRequest::default()
        };
        let mut left = Vec::new();
        loop {
            let page = other.history(request.clone()).await?;
            ensure!(!page.stale, "it has no quorum");
            // The other replica may fill or gain gaps between two pages.
            let mut parts = common(&gap, &page.gaps);
            parts.retain(|part| !left.contains(part));
            left.extend(parts);
            let mut entries = page.entries.into_iter();
            let written = history.with(store, move |journal, now| journal.add(&mut entries, now));
            ensure!(written.await?, "the entries cannot be written");
            if page.next_page.is_empty() || left.contains(&gap) {
                break;
            }
            request.page = page.next_page;
        }
        if !left.contains(&gap) {
            history.journal.lock().await.narrow(&gap, left);
        }
    }
    Ok(())
}
