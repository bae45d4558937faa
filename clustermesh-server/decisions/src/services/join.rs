//! The incremental join: each record change marks the services that it touches, and only they are rendered again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::ControlFlow;

use bytes::Bytes;
pub use clustermesh_api::connector::CONNECTOR_LABEL;
use clustermesh_api::keys::{
    ALLOC_PREFIX, Kind, LOCAL_SLICES_PREFIX, Origin, READINESS_PREFIX, RecordKey, SESSIONS_PREFIX,
    STORED_SERVICES_PREFIX, Tree, WORKLOADS_PREFIX,
};
use clustermesh_api::manifest::{HOSTNAME_ANNOTATION, ManifestKind, StoredManifest, StoredService};
use clustermesh_api::record::Record;
use clustermesh_api::records::{EndpointSlice, NOT_READY_ANNOTATION, Readiness, SessionState};

use super::hosts::Carriers;
use super::reasons;
use super::render::{self, Backend, ClosedPorts, Probed};
use crate::keys::OWN_ADDRESSES_PREFIX;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// Shortest time between two writes of a `services/v1` record, ms. Readers get the whole record, however small the
/// change.
pub const SERVICE_RECORD_INTERVAL_MS: i64 = 1000;

/// One key to write; `None` deletes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Full key.
    pub key: Bytes,
    /// New value.
    pub value: Option<Bytes>,
}

/// Namespace and name.
type Name = (String, String);

#[derive(Clone, Debug)]
struct Holder {
    workload: Name,
    node: String,
}

/// The part of a workload's manifest that matters here.
#[derive(Clone, Debug)]
struct Workload {
    hostname: Option<String>,
    labels: BTreeMap<String, String>,
    /// The node on which it runs, if known. Addresses that another node still holds from before are not used.
    node: Option<String>,
    /// Readiness by the manifest. Probes can only make the workload unready.
    is_ready: bool,
    not_ready_detail: Option<String>,
    is_terminating: bool,
    /// Pods are none, because their owners choose their labels.
    is_connector: bool,
}

/// The stored value of a key that this join writes; unknown after a failed write.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Published {
    Value(Bytes),
    Unknown,
}

/// The join of one cluster. Give it every change of the store, then take the changes that it wants to write.
///
/// Changes that were taken count as written. Return them with [`ServiceJoin::failed`] if they were not.
#[derive(Clone, Debug)]
pub struct ServiceJoin {
    settings: ClusterSettings,
    services: BTreeMap<Name, StoredService>,
    /// First term of each selector, to find the services of a Workload by its labels.
    selectors: BTreeMap<(String, String, String), BTreeSet<String>>,
    workloads: BTreeMap<Name, Workload>,
    /// Services that each Workload backs, and the other way round.
    backs: BTreeMap<Name, BTreeSet<Name>>,
    members: BTreeMap<Name, BTreeSet<Name>>,
    holders: BTreeMap<IpAddr, Holder>,
    addresses: BTreeMap<Name, BTreeSet<IpAddr>>,
    readiness: BTreeMap<(IpAddr, String), Readiness>,
    zones: BTreeMap<String, String>,
    on_node: BTreeMap<String, BTreeSet<IpAddr>>,
    carriers: Carriers,
    /// Services with exported hosts.
    exporting: BTreeSet<Name>,
    slices: BTreeMap<Name, BTreeMap<Bytes, Published>>,
    records: BTreeMap<Name, (Published, i64)>,
    dirty_slices: BTreeSet<Name>,
    dirty_records: BTreeSet<Name>,
}

impl ServiceJoin {
    /// An empty join: no records, nothing published.
    #[must_use]
    pub fn new(settings: ClusterSettings) -> Self {
        Self {
            settings,
            services: BTreeMap::new(),
            selectors: BTreeMap::new(),
            workloads: BTreeMap::new(),
            backs: BTreeMap::new(),
            members: BTreeMap::new(),
            holders: BTreeMap::new(),
            addresses: BTreeMap::new(),
            readiness: BTreeMap::new(),
            zones: BTreeMap::new(),
            on_node: BTreeMap::new(),
            carriers: Carriers::default(),
            exporting: BTreeSet::new(),
            slices: BTreeMap::new(),
            records: BTreeMap::new(),
            dirty_slices: BTreeSet::new(),
            dirty_records: BTreeSet::new(),
        }
    }

    /// The join of all records in a store, including those that were published there before. All services are
    /// rendered again.
    #[must_use]
    pub fn from_view(settings: ClusterSettings, reader: &dyn Reader) -> Self {
        let cluster = settings.name.clone();
        let mut join = Self::new(settings);
        let inputs = [
            Kind::Nodes.state_prefix(&cluster),
            STORED_SERVICES_PREFIX.to_owned(),
            WORKLOADS_PREFIX.to_owned(),
            READINESS_PREFIX.to_owned(),
            SESSIONS_PREFIX.to_owned(),
            OWN_ADDRESSES_PREFIX.to_owned(),
        ];
        for prefix in inputs {
            reader.scan(prefix.as_bytes(), &mut |kv| {
                join.handle(&kv.key, Some(&kv.value));
                ControlFlow::Continue(())
            });
        }
        join.adopt_published(reader);
        join
    }

    /// Takes what is published in `reader`, where another replica may have written. Everything is dirty then.
    pub fn adopt_published(&mut self, reader: &dyn Reader) {
        let cluster = self.settings.name.clone();
        self.slices.clear();
        self.records.clear();
        self.dirty_slices.extend(self.services.keys().cloned());
        self.dirty_records.extend(self.services.keys().cloned());
        for prefix in [
            Kind::EndpointSlices.state_prefix(&cluster),
            LOCAL_SLICES_PREFIX.to_owned(),
        ] {
            reader.scan(prefix.as_bytes(), &mut |kv| {
                self.adopt_slice(kv.key, kv.value);
                ControlFlow::Continue(())
            });
        }
        reader.scan(
            Kind::Services.state_prefix(&cluster).as_bytes(),
            &mut |kv| {
                if let Ok(RecordKey::Service {
                    namespace, name, ..
                }) = RecordKey::parse(&kv.key)
                {
                    let service = (namespace, name);
                    self.dirty_records.insert(service.clone());
                    self.records
                        .insert(service, (Published::Value(kv.value), i64::MIN));
                }
                ControlFlow::Continue(())
            },
        );
    }

    fn adopt_slice(&mut self, key: Bytes, value: Bytes) {
        let Ok(
            RecordKey::EndpointSlice { namespace, .. }
            | RecordKey::LocalEndpointSlice { namespace, .. },
        ) = RecordKey::parse(&key)
        else {
            return;
        };
        // A slice that names no service is assigned to the service with the empty name, so it gets deleted.
        let name = EndpointSlice::decode(&value)
            .ok()
            .and_then(|slice| slice.service_name().map(str::to_owned))
            .unwrap_or_default();
        let service = (namespace, name);
        self.dirty_slices.insert(service.clone());
        self.slices
            .entry(service)
            .or_default()
            .insert(key, Published::Value(value));
    }

    /// Takes one change of the store; `None` means deleted. Keys that do not matter are ignored, and a value that
    /// cannot be read counts as absent. A lost session says nothing about a pod.
    pub fn handle(&mut self, key: &[u8], value: Option<&[u8]>) {
        // Each claim of an address also writes under this prefix, which does not matter here.
        if key.starts_with(ALLOC_PREFIX.as_bytes()) {
            return;
        }
        let Ok(key) = RecordKey::parse(key) else {
            return;
        };
        let record = value.and_then(|value| Record::decode(&key, value).ok());
        match (key, record) {
            (
                RecordKey::Manifest {
                    kind: ManifestKind::Service,
                    namespace,
                    name,
                },
                record,
            ) => {
                let service = match record {
                    Some(Record::Manifest(StoredManifest::Service(service))) => Some(service),
                    _ => None,
                };
                self.set_service((namespace, name), service);
            }
            (
                RecordKey::Manifest {
                    kind: ManifestKind::Workload,
                    namespace,
                    name,
                },
                record,
            ) => {
                let workload = match record {
                    Some(Record::Manifest(StoredManifest::Workload(workload))) => Some(Workload {
                        is_connector: workload.object.metadata.owner.is_none()
                            && (workload.object.metadata.labels).contains_key(CONNECTOR_LABEL),
                        hostname: (workload.object.metadata.annotations)
                            .get(HOSTNAME_ANNOTATION)
                            .cloned(),
                        not_ready_detail: (workload.object.metadata.annotations)
                            .get(NOT_READY_ANNOTATION)
                            .cloned(),
                        labels: workload.object.metadata.labels,
                        node: workload.object.spec.node,
                        is_ready: workload.object.spec.ready.unwrap_or(true),
                        is_terminating: workload.object.spec.terminating,
                    }),
                    _ => None,
                };
                self.set_workload((namespace, name), workload);
            }
            (
                RecordKey::Ip {
                    origin: Origin::Own,
                    address,
                },
                record,
            ) if address.prefix_bits.is_none() => {
                let holder = match record {
                    Some(Record::Ip(pair)) if !pair.k8s_pod_name.is_empty() => Some(Holder {
                        node: pair.node().unwrap_or_default().to_owned(),
                        workload: (pair.k8s_namespace, pair.k8s_pod_name),
                    }),
                    _ => None,
                };
                self.set_holder(address.address, holder);
            }
            (RecordKey::Readiness { node, address }, record) => {
                let key = (address, node);
                match record {
                    Some(Record::Readiness(readiness)) => {
                        self.readiness.insert(key.clone(), readiness)
                    }
                    _ => self.readiness.remove(&key),
                };
                self.touch_address(address);
                if self
                    .carriers
                    .set_report(&key.1, address, self.readiness.get(&key))
                {
                    self.touch_exports();
                }
            }
            (RecordKey::Session { node }, record) => {
                let is_stale = matches!(record, Some(Record::Session(session)) if session.state == SessionState::Stale);
                let has_changed = self.carriers.set_stale(&node, is_stale);
                if has_changed {
                    self.touch_exports();
                }
            }
            (
                RecordKey::Node {
                    tree: Tree::State,
                    cluster,
                    name,
                },
                record,
            ) if cluster == self.settings.name => {
                let node = match record {
                    Some(Record::Node(node)) => Some(node),
                    _ => None,
                };
                if self.carriers.set_node(&name, node.as_ref()) {
                    self.touch_exports();
                }
                self.set_zone(name, node.and_then(|node| node.zone().map(str::to_owned)));
            }
            _ => {}
        }
    }

    fn set_service(&mut self, name: Name, service: Option<StoredService>) {
        match service
            .as_ref()
            .is_some_and(|new| !new.status.exported_hosts.is_empty())
        {
            true => self.exporting.insert(name.clone()),
            false => self.exporting.remove(&name),
        };
        // The controller writes a Service with each of its pods, and finding the members reads the whole namespace.
        if let Some((old, new)) = self.services.get_mut(&name).zip(service.as_ref())
            && old.object.spec.selector == new.object.spec.selector
        {
            old.clone_from(new);
            return self.touch(name);
        }
        if let Some(old) = self.services.remove(&name)
            && let Some((key, value)) = old.object.spec.selector.first_key_value()
        {
            let entry = (name.0.clone(), key.clone(), value.clone());
            if let Some(services) = self.selectors.get_mut(&entry) {
                services.remove(&name.1);
                if services.is_empty() {
                    self.selectors.remove(&entry);
                }
            }
        }
        for workload in self.members.remove(&name).unwrap_or_default() {
            if let Some(services) = self.backs.get_mut(&workload) {
                services.remove(&name);
            }
        }
        self.touch(name.clone());
        let Some(service) = service else { return };
        if let Some((key, value)) = service.object.spec.selector.first_key_value() {
            let entry = (name.0.clone(), key.clone(), value.clone());
            self.selectors
                .entry(entry)
                .or_default()
                .insert(name.1.clone());
        }
        let selector = &service.object.spec.selector;
        let first = (name.0.clone(), String::new());
        let everywhere = selector.contains_key(CONNECTOR_LABEL);
        let everywhere = everywhere.then_some(&self.workloads).into_iter().flatten();
        let members: BTreeSet<Name> = self
            .workloads
            .range(first..)
            .take_while(|(workload, _)| workload.0 == name.0)
            .chain(everywhere.filter(|(_, workload)| workload.is_connector))
            .filter(|(_, workload)| selects(selector, &workload.labels))
            .map(|(workload, _)| workload.clone())
            .collect();
        for workload in &members {
            self.backs
                .entry(workload.clone())
                .or_default()
                .insert(name.clone());
        }
        self.members.insert(name.clone(), members);
        self.services.insert(name, service);
    }

    fn set_workload(&mut self, name: Name, workload: Option<Workload>) {
        for service in self.backs.remove(&name).unwrap_or_default() {
            if let Some(members) = self.members.get_mut(&service) {
                members.remove(&name);
            }
            self.touch(service);
        }
        let Some(workload) = workload else {
            self.workloads.remove(&name);
            return;
        };
        let mut backs = BTreeSet::new();
        for (key, value) in &workload.labels {
            let Some(services) = self
                .selectors
                .get(&(name.0.clone(), key.clone(), value.clone()))
            else {
                continue;
            };
            for service in services {
                let service = (name.0.clone(), service.clone());
                if self
                    .services
                    .get(&service)
                    .is_some_and(|found| selects(&found.object.spec.selector, &workload.labels))
                {
                    backs.insert(service);
                }
            }
        }
        if workload.is_connector {
            for (service, found) in &self.services {
                let selector = &found.object.spec.selector;
                if selector.contains_key(CONNECTOR_LABEL) && selects(selector, &workload.labels) {
                    backs.insert(service.clone());
                }
            }
        }
        for service in &backs {
            self.members
                .entry(service.clone())
                .or_default()
                .insert(name.clone());
            self.touch(service.clone());
        }
        self.workloads.insert(name.clone(), workload);
        self.backs.insert(name, backs);
    }

    fn set_holder(&mut self, address: IpAddr, holder: Option<Holder>) {
        self.touch_address(address);
        if let Some(old) = self.holders.remove(&address) {
            remove_from(&mut self.addresses, &old.workload, address);
            remove_from(&mut self.on_node, &old.node, address);
        }
        if let Some(holder) = holder {
            self.addresses
                .entry(holder.workload.clone())
                .or_default()
                .insert(address);
            self.on_node
                .entry(holder.node.clone())
                .or_default()
                .insert(address);
            self.holders.insert(address, holder);
            self.touch_address(address);
        }
    }

    fn set_zone(&mut self, node: String, zone: Option<String>) {
        if self.zones.get(&node) == zone.as_ref() {
            return;
        }
        for address in self.on_node.get(&node).cloned().unwrap_or_default() {
            self.touch_address(address);
        }
        match zone {
            Some(zone) => self.zones.insert(node, zone),
            None => self.zones.remove(&node),
        };
    }

    fn touch_address(&mut self, address: IpAddr) {
        let Some(holder) = self.holders.get(&address) else {
            return;
        };
        for service in self
            .backs
            .get(&holder.workload)
            .cloned()
            .unwrap_or_default()
        {
            self.touch(service);
        }
    }

    fn touch_exports(&mut self) {
        for service in self.exporting.clone() {
            self.touch(service);
        }
    }

    fn touch(&mut self, service: Name) {
        self.dirty_records.insert(service.clone());
        self.dirty_slices.insert(service);
    }

    /// Endpoints of a service in the order of their addresses.
    fn backends(&self, name: &Name, service: &StoredService) -> Vec<Backend> {
        let members = self.members.get(name).into_iter().flatten();
        let named = service.object.spec.workloads.as_ref();
        let addresses: BTreeSet<IpAddr> = members
            .filter(|workload| named.is_none_or(|names| names.contains(&workload.1)))
            .filter_map(|workload| self.addresses.get(workload))
            .flatten()
            .copied()
            .collect();
        let mut backends: Vec<Backend> = addresses
            .into_iter()
            .filter_map(|address| {
                let holder = self.holders.get(&address)?;
                // Only readiness reports of the node that holds the address count.
                let readiness = self.readiness.get(&(address, holder.node.clone()));
                let workload = self.workloads.get(&holder.workload)?;
                if workload
                    .node
                    .as_ref()
                    .is_some_and(|node| *node != holder.node)
                {
                    return None;
                }
                let (probed, closed) = if workload.is_connector {
                    // A probe would reach only the connector itself, and a report has too few ports for all its Services.
                    (Probed::Answers, render::ClosedPorts::default())
                } else {
                    render::probed(&service.object.spec.ports, readiness)
                };
                let (answers, hangs) = (probed == Probed::Answers, probed == Probed::Hangs);
                let mut backend = Backend {
                    address,
                    node: holder.node.clone(),
                    zone: self.zones.get(&holder.node).cloned(),
                    name: holder.workload.1.clone(),
                    hostname: workload.hostname.clone(),
                    ready: answers && workload.is_ready && !workload.is_terminating,
                    draining: workload.is_ready && (answers && workload.is_terminating || hangs),
                    closed,
                    reason: match (
                        workload.is_terminating || workload.is_connector,
                        workload.is_ready,
                    ) {
                        (true, _) => None,
                        (false, true) => reasons::of_probes(&service.object.spec.ports, readiness),
                        (false, false) => {
                            Some(reasons::of_workload(workload.not_ready_detail.as_ref()))
                        }
                    },
                };
                if service.object.spec.publish_not_ready_addresses {
                    (backend.ready, backend.draining) = (true, false);
                    (backend.closed, backend.reason) = (ClosedPorts::default(), None);
                }
                Some(backend)
            })
            .collect();
        if service.object.spec.is_headless() {
            render::prefer_more_ports(&mut backends);
        }
        backends
    }

    /// Takes the slices that have to be written or deleted. Propose them at once.
    pub fn take_slices(&mut self) -> Vec<Change> {
        let mut changes = Vec::new();
        for name in std::mem::take(&mut self.dirty_slices) {
            let wanted = self
                .services
                .get(&name)
                .map(|service| {
                    let mut slices =
                        render::slices(&self.settings, service, &self.backends(&name, service));
                    slices.extend(self.carriers.slices(&self.settings, service, &self.zones));
                    slices
                })
                .unwrap_or_default();
            let published = self.slices.remove(&name).unwrap_or_default();
            for key in published.keys().filter(|key| !wanted.contains_key(*key)) {
                changes.push(Change {
                    key: key.clone(),
                    value: None,
                });
            }
            for (key, value) in &wanted {
                if published.get(key) != Some(&Published::Value(value.clone())) {
                    changes.push(Change {
                        key: key.clone(),
                        value: Some(value.clone()),
                    });
                }
            }
            if !wanted.is_empty() {
                let now = wanted
                    .into_iter()
                    .map(|(key, value)| (key, Published::Value(value)))
                    .collect();
                self.slices.insert(name, now);
            }
        }
        changes
    }

    /// Takes the `services/v1` records that have to be written or deleted and whose last write is
    /// [`SERVICE_RECORD_INTERVAL_MS`] ago; the others wait. `now_ms` is any clock that never goes back.
    pub fn take_services(&mut self, now_ms: i64) -> Vec<Change> {
        let mut changes = Vec::new();
        for name in std::mem::take(&mut self.dirty_records) {
            if self.due_ms(&name) > now_ms {
                self.dirty_records.insert(name);
                continue;
            }
            let wanted = self.services.get(&name).and_then(|service| {
                let mut record =
                    render::service(&self.settings, service, &self.backends(&name, service))?;
                record
                    .backends
                    .extend(self.carriers.ready_backends(service));
                Some(record.encode())
            });
            let published = self.records.get(&name).map(|(published, _)| published);
            if published == wanted.clone().map(Published::Value).as_ref() {
                continue;
            }
            changes.push(Change {
                key: render::service_key(&self.settings, &name.0, &name.1),
                value: wanted.clone(),
            });
            match wanted {
                Some(value) => self.records.insert(name, (Published::Value(value), now_ms)),
                None => self.records.remove(&name),
            };
        }
        changes
    }

    /// Time at which [`ServiceJoin::take_services`] next has something to do, on the clock given to it; `None` if
    /// nothing waits.
    #[must_use]
    pub fn services_due_ms(&self) -> Option<i64> {
        self.dirty_records
            .iter()
            .map(|name| self.due_ms(name))
            .min()
    }

    /// True when [`ServiceJoin::take_slices`] has something to look at.
    #[must_use]
    pub fn slices_due(&self) -> bool {
        !self.dirty_slices.is_empty()
    }

    fn due_ms(&self, name: &Name) -> i64 {
        self.records.get(name).map_or(i64::MIN, |(_, written)| {
            written.saturating_add(SERVICE_RECORD_INTERVAL_MS)
        })
    }

    /// Returns changes that were not written. They are rendered again from the records of that time.
    pub fn failed(&mut self, changes: &[Change]) {
        for change in changes {
            match RecordKey::parse(&change.key) {
                Ok(RecordKey::Service {
                    namespace, name, ..
                }) => {
                    let service = (namespace, name);
                    self.records
                        .insert(service.clone(), (Published::Unknown, i64::MIN));
                    self.dirty_records.insert(service);
                }
                Ok(
                    RecordKey::EndpointSlice {
                        namespace, name, ..
                    }
                    | RecordKey::LocalEndpointSlice { namespace, name },
                ) => {
                    let service = (namespace, service_of_slice(&name).to_owned());
                    self.slices
                        .entry(service.clone())
                        .or_default()
                        .insert(change.key.clone(), Published::Unknown);
                    self.dirty_slices.insert(service);
                }
                _ => {}
            }
        }
    }
}

/// The service in the name of a slice of ours: `<service>[.local|.given<group>][.closed<ports>|.host<port>]-<family>-<index>`.
fn service_of_slice(slice: &str) -> &str {
    let name = slice.rsplitn(3, '-').nth(2).unwrap_or_default();
    name.split_once('.').map_or(name, |(service, _)| service)
}

fn selects(selector: &BTreeMap<String, String>, labels: &BTreeMap<String, String>) -> bool {
    !selector.is_empty()
        && selector
            .iter()
            .all(|(key, value)| labels.get(key) == Some(value))
}

fn remove_from<K: Ord + Clone>(
    index: &mut BTreeMap<K, BTreeSet<IpAddr>>,
    key: &K,
    address: IpAddr,
) {
    if let Some(addresses) = index.get_mut(key) {
        addresses.remove(&address);
        if addresses.is_empty() {
            index.remove(key);
        }
    }
}

#[cfg(test)]
mod tests;
