//! Tells each new store when it has all objects of Kubernetes. Until then, agents and peers keep what the store lacks.

use std::collections::BTreeSet;

use clustermesh_api::etcd::rpc::{PutRequest, RangeRequest};
use clustermesh_api::manifest::{KIND_SERVICE, KIND_WORKLOAD};
use clustermesh_client::{Client, ClientError};
use clustermesh_decisions::store_copy::APPLIED_KEY;
use clustermesh_kubernetes_core::objects::Objects;
use tracing::warn;

use super::Calls;

#[derive(Debug, Default)]
pub(super) struct Applied {
    store_id: u64,
    /// The Nodes of this store's record, if it has one.
    reported: Option<BTreeSet<String>>,
    is_due: bool,
}

impl Applied {
    /// Call it before the store is read for a comparison.
    pub(super) async fn begin(
        &mut self,
        client: &Client,
        objects: &mut Objects,
    ) -> Result<(), ClientError> {
        let answer = client
            .range(RangeRequest {
                key: APPLIED_KEY.into(),
                ..RangeRequest::default()
            })
            .await?;
        let store_id = answer.header.map_or(0, |header| header.cluster_id);
        // A restored store may lack many Workloads, and their pods should not wait for the sweep.
        if std::mem::replace(&mut self.store_id, store_id) != store_id {
            objects.forget_stored();
        }
        self.reported = answer.kvs.first().and_then(|record| {
            let mut words = str::from_utf8(&record.value).ok()?.split_whitespace();
            (words.next()? == store_id.to_string()).then(|| words.map(str::to_owned).collect())
        });
        self.is_due = true;
        Ok(())
    }

    /// Call it when all differences are written. A failure must not hold pods up, so the next comparison repeats it.
    pub(super) async fn finish(&mut self, calls: &Calls, objects: &Objects) {
        if !self.is_due
            || calls
                .refused
                .0
                .keys()
                .any(|key| [KIND_SERVICE, KIND_WORKLOAD].contains(&key.kind))
        {
            return;
        }
        let Some(mut nodes) = objects.unregistered_nodes() else {
            return;
        };
        self.is_due = false;
        if let Some(reported) = &self.reported {
            // Later Nodes were in no earlier store.
            nodes.retain(|node| reported.contains(node));
            if nodes == *reported {
                return;
            }
        }
        let words = Vec::from_iter(std::iter::once(self.store_id.to_string()).chain(nodes));
        let request = PutRequest {
            key: APPLIED_KEY.into(),
            value: words.join(" ").into(),
            ..PutRequest::default()
        };
        if let Err(error) = calls.store.client.put(request).await {
            calls.metrics.failures.inc();
            warn!(%error, "cannot tell the server that all objects are applied; trying again within a minute");
        }
    }
}
