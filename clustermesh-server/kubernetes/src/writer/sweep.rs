//! Reads the stored Workloads one page at a time, between the writes for new pods.

use std::time::Duration;

use bytes::Bytes;
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_api::manifest::ManifestKind;
use clustermesh_client::{Client, ClientError};
use clustermesh_kubernetes_core::objects::Objects;
use tokio::time::{Instant, sleep_until};

use super::owned;

const KIND: ManifestKind = ManifestKind::Workload;
/// Together they allow 150,000 Workloads a minute.
const PAGE_KEYS: i64 = 250;
const PAGE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The first key of the next page, and its time.
    next: Option<(Bytes, Instant)>,
}

impl Sweep {
    /// Does nothing while one runs.
    pub(super) fn begin(&mut self, objects: &mut Objects) {
        if self.next.is_none() && !objects.needs_stored() {
            objects.begin_sweep();
            self.next = Some((KIND.prefix().into(), Instant::now()));
        }
    }

    pub(super) async fn due(&self) {
        match &self.next {
            Some((_, at)) => sleep_until(*at).await,
            None => std::future::pending().await,
        }
    }

    /// Reads a page if one is due.
    pub(super) async fn step(
        &mut self,
        client: &Client,
        objects: &mut Objects,
    ) -> Result<(), ClientError> {
        let Some((key, _)) = self.next.take_if(|(_, at)| *at <= Instant::now()) else {
            return Ok(());
        };
        // No name has this byte.
        let range_end = [KIND.prefix().as_bytes(), &[u8::MAX]].concat().into();
        let page = client
            .range(RangeRequest {
                key,
                range_end,
                limit: PAGE_KEYS,
                ..RangeRequest::default()
            })
            .await?;
        let found = page
            .kvs
            .iter()
            .filter_map(|kv| owned(&KIND.decode(&kv.value).ok()?.into_manifest()));
        objects.sweep(found, !page.more);
        let last = page.kvs.last().filter(|_| page.more);
        self.next = last.map(|kv| {
            (
                [&kv.key[..], &[0]].concat().into(),
                Instant::now() + PAGE_PAUSE,
            )
        });
        Ok(())
    }
}
