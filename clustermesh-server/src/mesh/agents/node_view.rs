//! Selects what one stream gets of the shared records. Pure.

use std::collections::BTreeSet;

use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_api::keys::CLUSTER_CONFIG_PREFIX;
use clustermesh_api::limits::STREAM_MESSAGE_TARGET_BYTES;
use clustermesh_core::{Compacted, State};
use clustermesh_decisions::prefix_end;
use clustermesh_rpc::v1::RemoteIdentities;

use super::audience::{Audience, Classified, Effect, below, has_slices};
use super::catalog::Catalog;
use super::message::{Changes, Marks};
use super::private_keys::Grants;
use super::records::Records;
use super::redaction::Redaction;

/// Limit of the addresses that one message adds and deletes for other identities. A larger difference needs a listing.
const EXCHANGE_BYTES_MAX: usize = 4 << 20;

/// Why a stream ends, and its successor cannot resume.
#[derive(Debug, thiserror::Error)]
pub(super) enum NeedsListing {
    #[error("a cluster no longer publishes endpoint slices")]
    SlicesEnded,
    #[error("other clusters have far more pods than remote_pods_max")]
    Outgrown,
    #[error(
        "the labels of this machine have changed, so other checks and policies may apply to it"
    )]
    Relabelled,
    #[error("this machine has a workload in a further namespace, and needs its policies")]
    NewNamespace,
    #[error("the history is compacted up to revision {}", .0.compact_revision)]
    Compacted(Compacted),
}

/// The addresses of other clusters' pods that a stream has.
#[derive(Debug)]
pub(super) enum RemotePods {
    /// All of them, as long as there are no more than this.
    UpTo(usize),
    /// Those with the identities in `held`. `next` replaces these once the stream has caught up.
    Of {
        held: BTreeSet<u32>,
        next: Option<BTreeSet<u32>>,
    },
}

impl RemotePods {
    /// Whether a stream can go on with this selection.
    pub(super) fn fit(&self, catalog: &Catalog) -> bool {
        match self {
            Self::UpTo(most) => catalog.remote_pods <= *most,
            Self::Of { held, next } => {
                let changed = next.iter().flat_map(|next| next.symmetric_difference(held));
                let pages = changed.flat_map(|identity| catalog.of_identity(*identity));
                pages.map(|page| page.bytes).sum::<usize>() <= EXCHANGE_BYTES_MAX
            }
        }
    }
}

/// The next messages of a stream.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub changes: Changes,
    pub watermarks: Marks,
    /// The node's access to private keys must be checked before anything is sent.
    pub has_gateways: bool,
}

/// The selection and the position of one stream.
#[derive(Debug)]
pub(super) struct NodeView {
    /// `None` for an operator's tool, which gets the records of all nodes.
    node: Option<Box<str>>,
    grants: Grants,
    /// Clusters that publish endpoint slices. Agents read their backends from these. Their service records repeat all
    /// backends of a service whenever one changes.
    sliced: BTreeSet<Box<str>>,
    remote_pods: RemotePods,
    /// `None` unless it is of a VM or connector.
    pub redaction: Option<Redaction>,
    /// As the newest records say.
    depends_on_labels: bool,
    /// All changes up to here are in a batch, or are none of this node's.
    pub revision: i64,
    /// The same for watermarks.
    sequence: u64,
}

impl NodeView {
    /// The selection for a caller that has the records up to `revision`.
    pub(super) fn new(
        node: Option<&str>,
        grants: Grants,
        remote_pods: RemotePods,
        state: &State,
        revision: i64,
    ) -> Self {
        let configs = configs(state);
        let sliced = configs
            .iter()
            .filter(|kv| node.is_some() && kv.mod_revision <= revision && has_slices(&kv.value));
        Self {
            node: node.map(Into::into),
            grants,
            sliced: sliced
                .filter_map(|kv| below(&kv.key, CLUSTER_CONFIG_PREFIX))
                .map(Into::into)
                .collect(),
            remote_pods,
            redaction: None,
            depends_on_labels: false,
            revision,
            sequence: 0,
        }
    }

    /// Prepares the redaction for a VM. Returns false if the VM may lack policies, or checks that it must run now.
    pub(super) fn find_workloads(&mut self, catalog: &Catalog) -> bool {
        if !self.grants.is_machine {
            return true;
        }
        let mut redaction = Redaction::new(self.grants.has_routes);
        let own = Audience::Node(self.node.clone().unwrap_or_default());
        let mut is_newer = false;
        for version in catalog.of(&own).flat_map(|page| &page.records) {
            // An update may have changed its labels, or moved it to this machine.
            is_newer |= version.mod_revision() > self.revision;
            redaction.follow(version.key(), Some(version.value_bytes()));
        }
        self.redaction = Some(redaction);
        self.depends_on_labels = catalog.depends_on_labels();
        !is_newer
    }

    /// The identities whose addresses the stream has; `None` = all.
    pub(super) fn remote_identities(&self) -> Option<RemoteIdentities> {
        match &self.remote_pods {
            RemotePods::UpTo(_) => None,
            RemotePods::Of { held, .. } => Some(RemoteIdentities {
                identities: held.iter().copied().collect(),
            }),
        }
    }

    pub(super) fn wants(&self, audience: &Audience) -> bool {
        match (audience, &self.remote_pods) {
            (Audience::RemotePod(identity), RemotePods::Of { held, .. }) => held.contains(identity),
            (
                Audience::Everyone
                | Audience::Redacted {
                    namespace: None, ..
                }
                | Audience::RemotePod(_),
                _,
            ) => true,
            (Audience::Node(name), _) => self.node.as_ref().is_none_or(|own| own == name),
            (Audience::WithoutSlices(cluster), _) => !self.sliced.contains(cluster),
            (Audience::Secret(prefix), _) => self.grants.has_secret(prefix.as_bytes()),
            (Audience::Routes, _) => self.grants.has_routes,
            // The gateways that a VM serves may be in any namespace.
            (
                Audience::Namespace(name)
                | Audience::Redacted {
                    namespace: Some(name),
                    ..
                },
                _,
            ) => self.grants.has_routes || self.redaction.as_ref().is_none_or(|of| of.is_in(name)),
        }
    }

    /// Moves on towards the revision of `records`; `None` if their log does not reach back to this stream.
    pub(super) fn advance(&mut self, records: &Records) -> Result<Option<Batch>, NeedsListing> {
        if !self.remote_pods.fit(&records.catalog) {
            return Err(NeedsListing::Outgrown);
        }
        self.depends_on_labels = self.redaction.is_some() && records.catalog.depends_on_labels();
        let Some(changes) = records.changes_after(self.revision) else {
            return Ok(None);
        };
        let mut batch = self.take(changes, records.revision)?;
        if self.revision == records.revision {
            batch.watermarks = records.watermarks_after(self.sequence);
            self.sequence = records.sequence;
            self.exchange(&records.catalog, &mut batch.changes);
        }
        Ok(Some(batch))
    }

    /// Takes whole revisions of the next changes until a message is full. They are complete up to the revision `last`.
    pub(super) fn take<'a>(
        &mut self,
        changes: impl Iterator<Item = &'a Classified>,
        mut last: i64,
    ) -> Result<Batch, NeedsListing> {
        let (mut batch, mut bytes) = (Batch::default(), 0);
        for change in changes {
            if bytes >= STREAM_MESSAGE_TARGET_BYTES && change.revision > self.revision {
                last = self.revision;
                break;
            }
            self.revision = change.revision;
            match self.node.as_deref().zip(change.effect.as_deref()) {
                Some((node, Effect::Gateway(nodes))) => {
                    batch.has_gateways |= change.is_uncertain || nodes.contains(node)
                }
                Some((_, Effect::Slices(cluster, true))) => _ = self.sliced.insert(cluster.clone()),
                // The node needs service records that it did not get.
                Some((_, Effect::Slices(cluster, false))) if self.sliced.contains(cluster) => {
                    return Err(NeedsListing::SlicesEnded);
                }
                _ => {}
            }
            let version = change.event.kv();
            if let Some(audience) = change.now.as_ref().filter(|of| self.wants(of)) {
                match (&mut self.redaction, audience) {
                    (Some(redaction), Audience::Redacted { .. }) => {
                        batch.changes.push_own(redaction.apply(version));
                    }
                    (Some(redaction), Audience::Node(_)) => {
                        if redaction.is_new_namespace(version.key()) {
                            return Err(NeedsListing::NewNamespace);
                        }
                        if redaction.follow(version.key(), Some(version.value_bytes()))
                            && self.depends_on_labels
                        {
                            return Err(NeedsListing::Relabelled);
                        }
                        batch.changes.push(version);
                    }
                    _ => batch.changes.push(version),
                }
            } else if change.before.as_ref().is_some_and(|of| self.wants(of)) {
                if let Some(redaction) = &mut self.redaction {
                    redaction.follow(version.key(), None);
                }
                batch.changes.push_end(version);
            } else {
                continue;
            }
            bytes += change.event.encoded().len();
        }
        self.revision = self.revision.max(last);
        batch.changes.revision = self.revision;
        Ok(batch)
    }

    /// One message has the whole difference, so a broken stream leaves the agent with the old identities or the new ones.
    fn exchange(&mut self, catalog: &Catalog, changes: &mut Changes) {
        let RemotePods::Of { held, next } = &mut self.remote_pods else {
            return;
        };
        let Some(next) = next.take().filter(|next| *next != *held) else {
            return;
        };
        for identity in next.symmetric_difference(held) {
            for version in catalog
                .of_identity(*identity)
                .flat_map(|page| &page.records)
            {
                if next.contains(identity) {
                    changes.push(version);
                } else {
                    changes.push_end(version);
                }
            }
        }
        *held = next;
        changes.remote_identities = self.remote_identities();
    }
}

/// Whether the configuration of a cluster without slices is newer than `revision`. It may have had them before.
pub(super) fn have_slices_ended(state: &State, revision: i64) -> bool {
    let configs = configs(state);
    let mut newer = configs.iter().filter(|kv| kv.mod_revision > revision);
    newer.any(|kv| !has_slices(&kv.value))
}

fn configs(state: &State) -> Vec<KeyValue> {
    let request = RangeRequest {
        key: CLUSTER_CONFIG_PREFIX.into(),
        range_end: prefix_end(CLUSTER_CONFIG_PREFIX.as_bytes()),
        ..RangeRequest::default()
    };
    // The newest revision can be neither compacted nor in the future.
    let found = state.range_page(&request);
    found.map(|response| response.kvs).unwrap_or_default()
}

#[cfg(test)]
mod tests;
