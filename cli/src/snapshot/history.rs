//! Fetches the change history for a backup.

use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_client::Client;
use clustermesh_history::backup::Archive;
use clustermesh_rpc::v1::{HistoryCategory as Category, HistoryRequest};
use tokio::time::timeout;

use crate::output;

/// The time limit, with one more second for each MiB. A server that leaves its node waits for the backup.
const SECONDS_MIN: u64 = 4;

/// The bytes that follow the snapshot. A fault of the history must not cost the backup, so it is only reported.
pub async fn fetch(client: &Client, bytes_max: u64) -> Vec<u8> {
    if bytes_max == 0 {
        return Vec::new();
    }
    let limit = Duration::from_secs(SECONDS_MIN + (bytes_max >> 20));
    let collected = timeout(limit, collect(client, bytes_max)).await;
    collected
        .context("it takes too long")
        .flatten()
        .unwrap_or_else(|error| {
            output::note(&format!("the backup will have no change history: {error}"));
            Vec::new()
        })
}

async fn collect(client: &Client, bytes_max: u64) -> Result<Vec<u8>> {
    // All categories end at the same time, where the gap of a restore begins.
    let newest = client
        .history(HistoryRequest {
            limit: 1,
            ..HistoryRequest::default()
        })
        .await?;
    let Some(newest) = newest.entries.first() else {
        return Ok(Vec::new());
    };
    let mut archive = Archive::new(bytes_max);
    for category in [
        Category::Changes,
        Category::Events,
        Category::Workloads,
        Category::Pods,
    ] {
        let mut request = HistoryRequest {
            until_unix_ms: newest.time_unix_ms,
            categories: vec![category.into()],
            ..HistoryRequest::default()
        };
        loop {
            let found = client.history(request.clone()).await?;
            request.page.clone_from(&found.next_page);
            if !archive.add(found) {
                break;
            }
        }
    }
    Ok(archive.finish())
}
