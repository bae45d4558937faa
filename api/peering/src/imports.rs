//! Decides which Services a peer may back, by this cluster's ServiceImportPolicies. A namespace without one is open, except to
//! a peer in a linked group.
//!
//! An excluded Service or slice is copied as a placeholder, which has only its names and [`EXCLUDED_LABEL`]. So no reader of the copy
//! needs to know the policies. The placeholder also tells a later leader that the peer has a record which the copy lacks.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::keys::{Kind, RecordKey};
use clustermesh_api::manifest::{ALL_SERVICES, ManifestKind, ServiceImportPolicyManifest};
use clustermesh_api::record::Record;
use clustermesh_api::records::{ClusterService, EXCLUDED_LABEL, EndpointSlice, SERVICE_NAME_LABEL};
use clustermesh_keyspace::reader::Reader;

use crate::settings::Tie;

/// Prefix of the policies' keys.
pub const PREFIX: &str = ManifestKind::ServiceImportPolicy.prefix();

/// The Services that one peer may back.
#[derive(Clone, Debug, Default)]
pub(super) struct Imports {
    /// Those in each namespace that has a policy.
    namespaces: BTreeMap<String, BTreeSet<String>>,
    is_linked: bool,
}

/// How a stored copy differs from the policies.
#[derive(Debug, Default)]
pub(super) struct Review {
    /// Keys of excluded records, with their placeholders.
    pub(super) placeholders: Vec<(Bytes, Bytes)>,
    /// Some placeholders stand for records that are allowed now.
    pub(super) lacks_allowed: bool,
}

impl Imports {
    pub(super) fn of(reader: &dyn Reader, peer: &str, tie: Option<Tie>) -> Self {
        let is_linked = tie == Some(Tie::Linked);
        let is_in_group = tie.is_some() && !is_linked;
        let mut namespaces = BTreeMap::<String, BTreeSet<String>>::new();
        for kv in reader.list(PREFIX.as_bytes()) {
            let Ok(RecordKey::Manifest { namespace, .. }) = RecordKey::parse(&kv.key) else {
                continue;
            };
            // An unreadable policy restricts its namespace, and allows nothing.
            let services = namespaces.entry(namespace).or_default();
            if let Ok(policy) = ServiceImportPolicyManifest::decode(&kv.value)
                && (policy.spec.clusters.contains(peer) || (policy.spec.own_group && is_in_group))
            {
                services.extend(policy.spec.services);
            }
        }
        Self {
            namespaces,
            is_linked,
        }
    }

    /// Whether the policies exclude the record, and whether it has the label of a placeholder.
    fn judge(&self, record: &Record) -> (bool, bool) {
        let (namespace, name, is_labelled) = match record {
            Record::Service(service) => (
                &service.namespace,
                Some(service.name.as_str()),
                service.is_excluded(),
            ),
            Record::EndpointSlice(slice) => {
                (&slice.namespace, slice.service_name(), slice.is_excluded())
            }
            _ => return (false, false),
        };
        let is_allowed = self
            .namespaces
            .get(namespace)
            .map_or(!self.is_linked, |services| {
                services.contains(ALL_SERVICES) || name.is_some_and(|name| services.contains(name))
            });
        (!is_allowed, is_labelled)
    }

    /// The value to copy instead of a peer's record; `None` if the record is allowed.
    pub(super) fn instead_of(&self, record: &Record) -> Option<Bytes> {
        // A peer that sets the label itself must not get traffic while listings call it excluded.
        let (is_excluded, is_labelled) = self.judge(record);
        (is_excluded || is_labelled)
            .then(|| placeholder(record))
            .flatten()
    }

    /// Reads the copied Services and slices whose `namespace/name` begins with `within`.
    pub(super) fn review(&self, reader: &dyn Reader, peer: &str, within: &str) -> Review {
        let mut review = Review::default();
        for kind in [Kind::Services, Kind::EndpointSlices] {
            for kv in reader.list((kind.cache_prefix(peer) + within).as_bytes()) {
                let Ok((_, record)) = Record::decode_pair(&kv.key, &kv.value) else {
                    continue;
                };
                review.lacks_allowed |= self.judge(&record) == (false, true);
                let wanted = self.instead_of(&record).filter(|value| *value != kv.value);
                review
                    .placeholders
                    .extend(wanted.map(|value| (kv.key, value)));
            }
        }
        review
    }
}

/// Keys and placeholders of the excluded records in a peer's stored copy. It reads only the namespaces that can have any.
#[must_use]
pub fn placeholders(reader: &dyn Reader, peer: &str, tie: Option<Tie>) -> Vec<(Bytes, Bytes)> {
    let imports = Imports::of(reader, peer, tie);
    if imports.is_linked {
        return imports.review(reader, peer, "").placeholders;
    }
    let review = |namespace: &String| imports.review(reader, peer, &format!("{namespace}/"));
    let reviews = imports.namespaces.keys().map(review);
    reviews.flat_map(|review| review.placeholders).collect()
}

/// Drops the labels, too, because they carry exports and decisions about the active cluster.
fn placeholder(record: &Record) -> Option<Bytes> {
    let mut labels = BTreeMap::from([(EXCLUDED_LABEL.to_owned(), "true".to_owned())]);
    match record {
        Record::Service(service) => {
            let empty = ClusterService {
                cluster: service.cluster.clone(),
                cluster_id: service.cluster_id,
                namespace: service.namespace.clone(),
                name: service.name.clone(),
                include_external: service.include_external,
                shared: service.shared,
                labels,
                ..ClusterService::default()
            };
            Some(empty.encode())
        }
        Record::EndpointSlice(slice) => {
            let service = slice.service_name();
            labels.extend(service.map(|name| (SERVICE_NAME_LABEL.to_owned(), name.to_owned())));
            let empty = EndpointSlice {
                cluster: slice.cluster.clone(),
                cluster_id: slice.cluster_id,
                namespace: slice.namespace.clone(),
                name: slice.name.clone(),
                address_type: slice.address_type.clone(),
                labels,
                ..EndpointSlice::default()
            };
            Some(empty.encode())
        }
        _ => None,
    }
}
