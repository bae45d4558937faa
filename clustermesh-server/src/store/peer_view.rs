//! Reads of another cluster's server, within the limits of the PeerView that is named after it.

use bytes::Bytes;
use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::etcd::mvcc::{Event, KeyValue};
use clustermesh_api::etcd::rpc::{RangeRequest, RangeResponse};
use clustermesh_api::keys::{HAS_LOCAL_WORKLOADS_KEY, Origin, PEER_VIEWS_PREFIX, RecordKey};
use clustermesh_api::manifest::{ManifestKind, PeerViewManifest, PeerViewSpec};
use clustermesh_core::{
    EventKind, KvError, State, StoredEvent, Version, is_in_key_order, passes_revisions,
};
use clustermesh_decisions::peering::{Visibility, anonymous, visibility};
use clustermesh_decisions::prefix_end;
use tonic::Status;

use super::Store;
use crate::auth::PERMISSION_DENIED;
use crate::status::kv_status;

/// Records that are read at once: the state is not locked while they are judged.
const PAGE_KEYS: i64 = 512;

/// Bytes that are judged before other tasks have their turn.
const JUDGED_BYTES_MAX: usize = 256 << 10;

/// The state before an event is not known any more. Only a listing tells what the peer has to forget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BeforeUnknown;

/// The key of the PeerView of a cluster.
#[must_use]
pub fn peer_view_key(cluster: &str) -> Bytes {
    ManifestKind::PeerView.key("", cluster).to_bytes().into()
}

fn has_local_workloads(state: &State) -> bool {
    state.get(HAS_LOCAL_WORKLOADS_KEY.as_bytes()).is_some()
}

/// Limits that stand for one peer.
#[derive(Debug, Clone)]
pub struct PeerView {
    store: Store,
    limits: PeerViewSpec,
}

impl Store {
    /// The limits of what a peer may see, and the revision at which they hold. `None`: it may see all that this cluster
    /// shares.
    ///
    /// # Errors
    /// `Internal` for a stored PeerView that cannot be read: then nothing is shown. `PermissionDenied` where views are
    /// limited and the peer's certificate does not say which cluster it is.
    pub fn peer_view(&self, cluster: &str) -> Result<(Option<PeerView>, i64), Status> {
        self.check_named(cluster)?;
        let key = peer_view_key(cluster);
        let (stored, revision) = self.read(|state| (state.get(&key), state.revision()));
        let view = stored.map(|stored| self.decode_view(&stored)).transpose()?;
        Ok((view, revision))
    }

    /// The limits of a peer without a PeerView. `None`: up to the returned revision, there was nothing to hide from it.
    #[must_use]
    pub fn default_view(&self) -> (Option<PeerView>, i64) {
        let (is_needed, revision) =
            self.read(|state| (has_local_workloads(state), state.revision()));
        (
            is_needed.then(|| self.view_of(PeerViewSpec::default())),
            revision,
        )
    }

    fn view_of(&self, limits: PeerViewSpec) -> PeerView {
        PeerView {
            store: self.clone(),
            limits,
        }
    }

    /// Refuses a peer whose certificate names no cluster, if there are any views: each could be meant for it. Without
    /// views it may see all.
    fn check_named(&self, cluster: &str) -> Result<(), Status> {
        let views = RangeRequest {
            key: PEER_VIEWS_PREFIX.into(),
            range_end: prefix_end(PEER_VIEWS_PREFIX.as_bytes()),
            count_only: true,
            ..RangeRequest::default()
        };
        let is_limited =
            || self.read(|state| state.range(&views).is_ok_and(|found| found.count > 0));
        if cluster.is_empty() && is_limited() {
            return Err(Status::permission_denied(format!(
                "{PERMISSION_DENIED}: PeerViews limit what other clusters see here, and this certificate \
                 does not name a cluster; issue it with the common name remote-<cluster>"
            )));
        }
        Ok(())
    }

    fn decode_view(&self, stored: &KeyValue) -> Result<PeerView, Status> {
        match PeerViewManifest::decode(&stored.value) {
            Ok(manifest) => Ok(self.view_of(manifest.spec)),
            Err(error) => {
                let key = String::from_utf8_lossy(&stored.key);
                tracing::error!(
                    %key,
                    %error,
                    "cannot decode a PeerView; its cluster cannot read anything until you apply it again"
                );
                Err(Status::internal(
                    "clustermesh: cannot decode the PeerView that limits the caller's cluster; apply it again",
                ))
            }
        }
    }

    /// `KV.Range` for a peer. If its view is limited, the count is that of the records found, not of the whole range.
    ///
    /// # Errors
    /// As [`Store::range`] and [`Store::peer_view`].
    pub async fn range_for_peer(
        &self,
        cluster: &str,
        request: &RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let key = peer_view_key(cluster);
        loop {
            self.check_named(cluster)?;
            // View and revision are of one state: who watches from there on hears of the next view.
            let read = |state: &State| match state.get(&key) {
                None if !has_local_workloads(state) => Err(state.range(request)),
                stored => Ok(stored),
            };
            let (read, revision) = self.read_range(request, read).await?;
            let found = match read {
                Ok(_) if !is_in_key_order(request) => {
                    return Err(Status::unimplemented(
                        "clustermesh: a cluster that a PeerView or a local namespace limits can list records only in the order of keys",
                    ));
                }
                Ok(stored) => {
                    let view = match stored {
                        Some(stored) => self.decode_view(&stored)?,
                        None => self.view_of(PeerViewSpec::default()),
                    };
                    view.range(request, revision).await
                }
                Err(everything) => everything,
            };
            match found {
                // The newest revision was compacted while it was read: there is a newer one.
                Err(KvError::Compacted) if request.revision <= 0 => {}
                Err(error) => return Err(kv_status(&error)),
                Ok(response) => {
                    return Ok(RangeResponse {
                        header: Some(self.header(revision)),
                        ..response
                    });
                }
            }
        }
    }
}

impl PeerView {
    pub(crate) const fn limits(&self) -> &PeerViewSpec {
        &self.limits
    }

    fn visibility(&self, key: &[u8], value: &[u8]) -> Visibility {
        let identity = |id| {
            let origin = Origin::Own;
            let key = RecordKey::Identity { origin, id }.to_bytes();
            self.store.read(|state| state.get(&key)).map(|kv| kv.value)
        };
        visibility(&self.limits, key, value, &identity)
    }

    async fn range(
        &self,
        request: &RangeRequest,
        newest_revision: i64,
    ) -> Result<RangeResponse, KvError> {
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0 && !request.count_only)
            .unwrap_or(usize::MAX);
        let mut page = RangeRequest {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            revision: if request.revision > 0 {
                request.revision
            } else {
                newest_revision
            },
            limit: PAGE_KEYS,
            ..RangeRequest::default()
        };
        let mut found = RangeResponse::default();
        loop {
            let read = self.store.read(|state| state.range_page(&page))?;
            if let Some(last) = read.kvs.last() {
                page.key = [&last.key[..], b"\0"].concat().into();
            }
            let mut judged_bytes = 0;
            for mut kv in read.kvs {
                if judged_bytes > JUDGED_BYTES_MAX {
                    judged_bytes = 0;
                    tokio::task::yield_now().await;
                }
                if !passes_revisions(request, kv.mod_revision, kv.create_revision) {
                    continue;
                }
                judged_bytes += kv.value.len();
                match self.visibility(&kv.key, &kv.value) {
                    Visibility::Shown => {}
                    Visibility::Anonymous => kv.value = anonymous(&kv.value),
                    Visibility::Hidden | Visibility::Unknown => continue,
                }
                found.count += 1;
                if !request.count_only {
                    found.kvs.push(kv);
                }
            }
            if !read.more || found.kvs.len() > limit {
                break;
            }
            tokio::task::yield_now().await;
        }
        found.more = found.kvs.len() > limit;
        found.kvs.truncate(limit);
        if request.keys_only {
            for kv in &mut found.kvs {
                (kv.value, kv.lease) = (Bytes::new(), 0);
            }
        }
        Ok(found)
    }

    /// An event as the peer gets it, if it does: a record that leaves its view is deleted for it.
    ///
    /// # Errors
    /// [`BeforeUnknown`] where history begins with this event.
    pub fn event(
        &self,
        event: &StoredEvent,
        prev_kv: bool,
    ) -> Result<Option<Event>, BeforeUnknown> {
        let seen = |version: &Version| self.visibility(version.key(), version.value_bytes());
        let before = event.prev().map(seen);
        let is_put = event.kind() == EventKind::Put;
        let now = is_put.then(|| seen(event.kv()));
        if let Some(Visibility::Shown | Visibility::Anonymous) = now {
            let mut sent = event.to_event(prev_kv && before == Some(Visibility::Shown));
            if let (Some(Visibility::Anonymous), Some(kv)) = (now, &mut sent.kv) {
                kv.value = anonymous(&kv.value);
            }
            return Ok(Some(sent));
        }
        let may_have_it = match before {
            Some(before) => before != Visibility::Hidden,
            None if is_put && event.kv().version() == 1 => false,
            None => return Err(BeforeUnknown),
        };
        Ok(may_have_it.then(|| Event {
            r#type: EventType::Delete.into(),
            kv: Some(KeyValue {
                key: Bytes::copy_from_slice(event.key()),
                mod_revision: event.kv().mod_revision(),
                ..KeyValue::default()
            }),
            prev_kv: event
                .prev()
                .filter(|_| prev_kv && before == Some(Visibility::Shown))
                .map(Version::to_key_value),
        }))
    }
}
