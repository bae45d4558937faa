//! The agents' records by audience, in pages that all listings share. Pure.
//!
//! A page points to the store's own versions, and keeps its compressed form until it changes. So each listing is current, and
//! compresses only what has changed since the last one.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use clustermesh_api::limits::STREAM_MESSAGE_TARGET_BYTES;
use clustermesh_core::Version;
use clustermesh_rpc::v1::Listing;

use super::audience::Audience;
use super::redaction::Redaction;

/// A larger page is split.
const PAGE_BYTES_MAX: usize = 128 << 10;

/// Records in key order; never empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Page {
    pub records: Vec<Version>,
    pub bytes: usize,
    needs_redaction: bool,
    packed: OnceLock<Option<Bytes>>,
}

#[derive(Debug, Default)]
pub(super) struct Catalog {
    pages: BTreeMap<Audience, Vec<Arc<Page>>>,
    /// The number of records for [`Audience::RemotePod`].
    pub remote_pods: usize,
}

pub(super) fn bytes_of(version: &Version) -> usize {
    version.key().len() + version.value_bytes().len()
}

impl Catalog {
    /// Adds, replaces or removes the record of a key.
    pub(super) fn set(&mut self, audience: &Audience, key: &[u8], version: Option<&Version>) {
        let is_pod = usize::from(matches!(audience, Audience::RemotePod(_)));
        let pages = self
            .pages
            .entry(audience.clone())
            .or_insert_with(|| vec![Arc::default()]);
        let begun =
            pages.partition_point(|page| page.records.first().is_some_and(|of| of.key() <= key));
        let number = begun.saturating_sub(1);
        // Running listings keep the page as it was.
        let page = Arc::make_mut(&mut pages[number]);
        page.packed.take();
        let needs_redaction = matches!(audience, Audience::Redacted { .. });
        page.needs_redaction = needs_redaction;
        let found = page.records.binary_search_by(|of| of.key().cmp(key));
        let (Ok(place) | Err(place)) = found;
        if found.is_ok() {
            page.bytes -= bytes_of(&page.records.remove(place));
            self.remote_pods -= is_pod;
        }
        if let Some(version) = version {
            page.records.insert(place, version.clone());
            page.bytes += bytes_of(version);
            self.remote_pods += is_pod;
        }
        if page.records.is_empty() {
            pages.remove(number);
        } else if page.bytes > PAGE_BYTES_MAX && page.records.len() > 1 {
            let records = page.records.split_off(page.records.len() / 2);
            let bytes: usize = records.iter().map(bytes_of).sum();
            page.bytes -= bytes;
            pages.insert(
                number + 1,
                Arc::new(Page {
                    records,
                    bytes,
                    needs_redaction,
                    ..Page::default()
                }),
            );
        }
        if pages.is_empty() {
            self.pages.remove(audience);
        }
    }

    pub(super) fn of_identity(&self, identity: u32) -> impl Iterator<Item = &Arc<Page>> {
        self.of(&Audience::RemotePod(identity))
    }

    pub(super) fn of<'a>(
        &'a self,
        audience: &Audience,
    ) -> impl Iterator<Item = &'a Arc<Page>> + use<'a> {
        self.pages.get(audience).into_iter().flatten()
    }

    /// Whether the records of a VM depend on the labels of its workloads.
    pub(super) fn depends_on_labels(&self) -> bool {
        let first = Audience::Redacted {
            by_labels: true,
            namespace: None,
        };
        matches!(
            self.pages.range(first..).next(),
            Some((Audience::Redacted { .. }, _))
        )
    }

    pub(super) fn select(&self, wants: impl Fn(&Audience) -> bool) -> Vec<Arc<Page>> {
        let wanted = self.pages.iter().filter(|(audience, _)| wants(audience));
        wanted.flat_map(|(_, pages)| pages).cloned().collect()
    }
}

/// The messages of a listing; at least one.
pub(super) fn parts(
    pages: Vec<Arc<Page>>,
    revision: i64,
    redaction: Option<Redaction>,
) -> impl Iterator<Item = Listing> + Send {
    let mut rest = Some(pages.into_iter());
    std::iter::from_fn(move || {
        let (pages, mut bytes) = (rest.as_mut()?, 0);
        let mut part = Listing {
            revision,
            ..Listing::default()
        };
        while bytes < STREAM_MESSAGE_TARGET_BYTES
            && let Some(page) = pages.next()
        {
            bytes += page.bytes;
            let redaction = redaction.as_ref().filter(|_| page.needs_redaction);
            let kv =
                |of: &Version| redaction.map_or_else(|| of.to_key_value(), |how| how.apply(of));
            let kvs = || page.records.iter().map(kv);
            let pack = || Listing::pack(kvs().collect()).ok();
            let packed = match redaction {
                Some(_) => pack(),
                None => page.packed.get_or_init(pack).clone(),
            };
            match packed {
                Some(frame) => part.packed.push(frame),
                None => part.kvs.extend(kvs()),
            }
        }
        part.last = rest.take_if(|pages| pages.as_slice().is_empty()).is_some();
        Some(part)
    })
}
