//! Services: declarations joined with the backends of every accepted cluster.

mod capacity;
mod cluster_ips;
mod connections;
mod departures;
mod drill;
mod ejected;
mod failing;
mod frontends;
pub(super) mod health;
mod imports;
mod named;
mod nat64;
mod own_traffic;
mod peer_hosts;
mod reached;
mod seen;
mod serving;
mod shares;
mod sockets;
mod standby;
mod used;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

use clustermesh_ebpf_abi::{Address, BACKENDS_MAX, BackendValue, FRONTENDS_MAX, FrontendKey};
use ipnetwork::IpNetwork;
use smallvec::SmallVec;

use super::Model;
use super::sources::{OWN, SourceId, Sources};
use crate::kernel::tables::{LIST_ID_NONE, Tables};
use crate::lb::ejection::Watched;
use crate::lb::select::{Candidate, OnDeadNodes};
use crate::policy::{ForwardedPort, KnownService};
use crate::records::{
    Condition, EndpointGroup, ServiceDeclaration, ServiceName, SliceRecord, Zone,
};
use crate::shared::{Shared, SharedMap};

pub use connections::{BackendUse, Connection, Via};
pub(super) use drill::Drills;
pub use failing::ServicesOfBackends;
use frontends::usable;
pub use seen::SeenBackend;

/// Frontends that are wanted at most.
pub const FRONTENDS_WANTED_MAX: usize = FRONTENDS_MAX as usize / 8 * 7;
/// Backends that are wanted at most: a list that changes is in the map twice for a moment.
pub const BACKENDS_WANTED_MAX: usize = BACKENDS_MAX as usize / 4 * 3;

type ServiceId = u32;

/// The record from which backends of a service and cluster come.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Slice(Box<str>),
    Legacy,
}

#[derive(Clone)]
struct Origin {
    source: SourceId,
    part: Part,
    groups: Shared<Vec<EndpointGroup>>,
}

#[derive(Clone)]
struct Service {
    name: ServiceName,
    declaration: Option<Box<ServiceDeclaration>>,
    origins: Vec<Origin>,
    frontends: Vec<FrontendKey>,
    dirty: bool,
    /// Effect of dead nodes on it: the worst one of all its ports and families.
    on_dead_nodes: OnDeadNodes,
}

impl Service {
    fn backends(&self) -> impl Iterator<Item = IpAddr> {
        self.origins.iter().flat_map(|o| addresses(&o.groups))
    }
}

#[derive(Clone, Default)]
pub(super) struct Services {
    by_name: SharedMap<ServiceName, ServiceId>,
    list: SharedMap<ServiceId, Shared<Service>>,
    next_service: ServiceId,
    /// The service of each slice, which the slice's key does not say.
    slices: SharedMap<(SourceId, Box<str>), ServiceId>,
    /// Services that take the backends of another name, by that name.
    importers: Shared<HashMap<ServiceName, ServiceId>>,
    /// Services with a remote backend at this address.
    by_address: SharedMap<IpAddr, SmallVec<ServiceId, 2>>,
    /// The number of times that the records name each backend.
    pub(super) backends: SharedMap<Address, u32>,
    dirty: Vec<ServiceId>,
    owners: SharedMap<FrontendKey, ServiceId>,
    contested: Shared<HashMap<FrontendKey, BTreeSet<ServiceId>>>,
    next_list: u32,
    /// The wanted entries by namespace, and their sum.
    usage: SharedMap<Box<str>, capacity::Usage>,
    total: capacity::Usage,
    /// Services that found no room; looked at again when another gives some up.
    unplaced: Shared<BTreeSet<ServiceId>>,
    /// Ranges whose addresses nobody but the mesh serves; `None`: all are such.
    own_ranges: Option<Vec<IpNetwork>>,
    /// Frontends with outlier detection.
    watched: Shared<BTreeMap<FrontendKey, Watched>>,
    /// For each TCP frontend that has any.
    spares: SharedMap<FrontendKey, ejected::Spares>,
    /// Backends of a UDP port have changed.
    has_new_udp_lists: bool,
    /// Changes with every service.
    pub(super) version: u64,
}

/// A backend on its way into a list.
#[derive(Clone, Copy)]
struct Choice {
    value: BackendValue,
    local: bool,
    condition: Condition,
    on_dead_node: bool,
    /// See [`Candidate::evacuated_percent`].
    evacuated_percent: u8,
    rank: usize,
    in_own_zone: bool,
    /// Of its cluster, if that has a share of its own.
    weight: Option<u32>,
}

impl Candidate for Choice {
    fn is_local(&self) -> bool {
        self.local
    }
    fn condition(&self) -> Condition {
        self.condition
    }
    fn is_on_dead_node(&self) -> bool {
        self.on_dead_node
    }
    fn evacuated_percent(&self) -> u8 {
        self.evacuated_percent
    }
    fn rank(&self) -> usize {
        self.rank
    }
    fn is_in_own_zone(&self) -> bool {
        self.in_own_zone
    }
    fn group(&self) -> (u16, u32) {
        self.weight
            .map_or((0, 1), |weight| (self.value.cluster_id, weight))
    }
}

impl Services {
    pub(super) fn new(actual: &Tables) -> Self {
        let mut services = Self {
            has_new_udp_lists: true,
            ..Self::default()
        };
        services.adopt(actual);
        services
    }

    /// Forgets what was learnt from records. Numbers go on: others know lists by them, also those that are gone.
    pub(super) fn begin_listing(&mut self, actual: &Tables) {
        let mut new = Self::new(actual);
        new.own_ranges = self.own_ranges.take();
        new.next_list = new.next_list.max(self.next_list);
        new.version = self.version.wrapping_add(1);
        *self = new;
    }

    /// New list numbers start beyond all that the kernel has.
    pub(super) fn adopt(&mut self, actual: &Tables) {
        let lists = actual.lists.keys().copied();
        let loose = actual.loose_backends.iter().map(|key| key.list_id);
        let named = actual.frontends.values().map(|value| value.list_id);
        let highest = lists.chain(loose).chain(named).max().unwrap_or_default();
        self.next_list = self.next_list.max(highest);
    }

    /// The services that this cluster declares, with their records.
    fn declarations(&self) -> impl Iterator<Item = (&Service, &ServiceDeclaration)> {
        let services = self.list.values();
        services.filter_map(|service| Some((&**service, service.declaration.as_deref()?)))
    }

    pub(super) fn declared(&self) -> impl Iterator<Item = (&ServiceName, &ServiceDeclaration)> {
        self.declarations()
            .map(|(of, declared)| (&of.name, declared))
    }

    pub(super) fn declaration(&self, name: &ServiceName) -> Option<&ServiceDeclaration> {
        self.named(name)?.declaration.as_deref()
    }

    fn named(&self, name: &ServiceName) -> Option<&Service> {
        self.list
            .get(self.by_name.get(name)?)
            .map(|service| &**service)
    }

    fn id(&mut self, name: ServiceName) -> ServiceId {
        if let Some(id) = self.by_name.get(&name) {
            return *id;
        }
        while self.list.contains_key(&self.next_service) {
            self.next_service = self.next_service.wrapping_add(1);
        }
        let id = self.next_service;
        self.next_service = self.next_service.wrapping_add(1);
        self.by_name.insert(name.clone(), id);
        let service = Service {
            name,
            declaration: None,
            origins: Vec::new(),
            frontends: Vec::new(),
            dirty: false,
            on_dead_nodes: OnDeadNodes::None,
        };
        self.list.insert(id, Shared::new(service));
        id
    }

    fn mark(&mut self, id: ServiceId) {
        self.version = self.version.wrapping_add(1);
        if let Some(service) = self.list.get_mut(&id)
            && !std::mem::replace(&mut service.dirty, true)
        {
            self.dirty.push(id);
        }
    }

    fn mark_where(&mut self, which: impl Fn(&Service) -> bool) {
        let services = self.list.iter().filter(|(_, service)| which(service));
        for id in services.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.mark(id);
        }
    }

    fn mark_declared(&mut self, which: impl Fn(&ServiceDeclaration) -> bool) {
        self.mark_where(|service| service.declaration.as_deref().is_some_and(&which));
    }

    fn offer_room(&mut self) {
        for id in std::mem::take(&mut *self.unplaced) {
            self.mark(id);
        }
    }

    pub(super) fn mark_address(&mut self, address: IpAddr) {
        for id in self.by_address.get(&address).cloned().into_iter().flatten() {
            self.mark(id);
        }
    }

    /// Marks services whose clients get backends of one node only.
    pub(super) fn mark_of_nodes(&mut self) {
        self.mark_declared(|of| {
            of.is_internal_traffic_local || of.is_external_traffic_local || of.own_node_first
        });
    }

    /// Marks services with such a backend, and those that have left out backends before.
    pub(super) fn mark_backends(&mut self, which: impl Fn(IpAddr) -> bool) {
        self.mark_where(|of| of.on_dead_nodes != OnDeadNodes::None || of.backends().any(&which));
    }

    /// The same for a set of backends. False if it is empty.
    pub(super) fn mark_changed_backends(&mut self, changed: &HashSet<IpAddr>) -> bool {
        if !changed.is_empty() {
            self.mark_backends(|address| changed.contains(&address));
        }
        !changed.is_empty()
    }

    /// Backends that this cluster's own records give a service.
    pub(super) fn own_backends(&self, name: &ServiceName) -> Vec<IpAddr> {
        let origins = self.named(name).into_iter().flat_map(|of| &of.origins);
        let own = origins.filter(|origin| origin.source == OWN);
        own.flat_map(|origin| addresses(&origin.groups)).collect()
    }

    /// Addresses of some services that this cluster declares, and of the backends to which its clients may come.
    pub(super) fn reached_by(
        &self,
        sources: &Sources,
        is_meant: impl Fn(&ServiceName, &BTreeMap<String, String>) -> bool,
    ) -> BTreeMap<ServiceName, KnownService> {
        let mut reached = BTreeMap::new();
        for (service, declaration) in self.declarations() {
            if !is_meant(&service.name, &declaration.labels) {
                continue;
            }
            // Service records of a cluster that has slices since may be old.
            let origins = service.origins.iter();
            let origins = origins.filter(|o| usable(sources, o).is_some());
            let origins = origins.filter(|o| declaration.global || o.source == OWN);
            let origins = origins.filter(|o| declaration.takes_backends_of(sources.name(o.source)));
            let mut known = KnownService {
                labels: declaration.labels.clone(),
                addresses: declaration.addresses.clone(),
                forwarded: BTreeMap::new(),
            };
            for group in origins.flat_map(|origin| origin.groups.iter()) {
                let backends = || group.endpoints.iter().map(|endpoint| endpoint.address);
                if group.is_by_nodes {
                    for port in forwarded_ports(declaration, group) {
                        known.forwarded.entry(port).or_default().extend(backends());
                    }
                } else {
                    known.addresses.extend(backends());
                }
            }
            reached.insert(service.name.clone(), known);
        }
        reached
    }

    /// Backends of all services that this cluster declares.
    pub(super) fn backends_in_use(&self) -> impl Iterator<Item = IpAddr> {
        self.declarations().flat_map(|(of, _)| of.backends())
    }

    pub(super) fn on_dead_nodes(&self) -> impl Iterator<Item = &ServiceName> {
        let services = self.list.values();
        services.filter_map(|of| (of.on_dead_nodes == OnDeadNodes::Used).then_some(&of.name))
    }

    pub(super) fn mark_frontend(&mut self, key: &FrontendKey) {
        if let Some(id) = self.owners.get(key).copied() {
            self.mark(id);
        }
    }

    pub(super) fn mark_source(&mut self, source: SourceId) {
        self.mark_where(|service| service.origins.iter().any(|of| of.source == source));
    }

    /// Replaces one record's backends; `None` removes it.
    fn set_origin(
        &mut self,
        id: ServiceId,
        source: SourceId,
        part: Part,
        groups: Option<Vec<EndpointGroup>>,
    ) {
        let Some(service) = self.list.get_mut(&id) else {
            return;
        };
        let mut origins = service.origins.iter();
        let place = origins.position(|o| o.source == source && o.part == part);
        let held = place.and_then(|place| service.origins.get(place));
        if held.is_some_and(|held| Some(&*held.groups) == groups.as_ref()) {
            return;
        }
        let added: Vec<IpAddr> = addresses(groups.as_deref().unwrap_or_default()).collect();
        let old = place.map(|place| service.origins.swap_remove(place));
        if let Some(groups) = groups {
            service.origins.push(Origin {
                source,
                part,
                groups: Shared::new(groups),
            });
        }
        let gone = old.iter().flat_map(|old| addresses(&old.groups));
        for (ip, is_added) in added
            .iter()
            .map(|ip| (*ip, true))
            .chain(gone.map(|ip| (ip, false)))
        {
            self.backends
                .count(crate::kernel::tables::address(ip), is_added);
        }
        if source != OWN {
            for ip in &added {
                let ids = self.by_address.get_or_insert_with(*ip, SmallVec::new);
                if !ids.contains(&id) {
                    ids.push(id);
                }
            }
            if let Some(old) = old {
                self.forget_addresses(id, &old.groups, &added);
            }
        }
        self.mark(id);
    }

    /// Unlinks addresses that no other record of the service names.
    fn forget_addresses(&mut self, id: ServiceId, groups: &[EndpointGroup], kept: &[IpAddr]) {
        let Some(service) = self.list.get(&id) else {
            return;
        };
        for gone in addresses(groups).filter(|ip| !kept.contains(ip)) {
            let mut remote = service.origins.iter().filter(|o| o.source != OWN);
            if !remote.any(|o| addresses(&o.groups).any(|ip| ip == gone))
                && let Some(ids) = self.by_address.get_mut(&gone)
            {
                ids.retain(|held| *held != id);
                if ids.is_empty() {
                    self.by_address.remove(&gone);
                }
            }
        }
    }

    fn forget_if_empty(&mut self, id: ServiceId) {
        let empty = self.list.get(&id).is_some_and(|service| {
            service.declaration.is_none()
                && service.origins.is_empty()
                && service.frontends.is_empty()
        });
        if empty && let Some(service) = self.list.remove(&id) {
            self.by_name.remove(&service.name);
        }
    }

    /// Whether somebody else may serve the address, too.
    fn is_shared(&self, address: IpAddr) -> bool {
        let ranges = self.own_ranges.as_deref();
        ranges.is_some_and(|ranges| !ranges.iter().any(|range| range.contains(address)))
    }

    fn new_list(&mut self, wanted: &Tables, actual: &Tables) -> u32 {
        loop {
            self.next_list = self.next_list.wrapping_add(1);
            let id = self.next_list;
            if id != LIST_ID_NONE
                && !wanted.lists.contains_key(&id)
                && !actual.lists.contains_key(&id)
            {
                return id;
            }
        }
    }
}

/// The ports of a group of nodes that the Service uses.
fn forwarded_ports(
    declaration: &ServiceDeclaration,
    group: &EndpointGroup,
) -> impl Iterator<Item = ForwardedPort> {
    declaration.ports.iter().filter_map(move |declared| {
        let mut served = group.ports.iter();
        let found =
            served.find(|port| port.name == declared.name && port.protocol == declared.protocol)?;
        // As with pods, the number of a `targetPort` means only that port.
        let is_a_target = declaration
            .ports
            .iter()
            .any(|other| other.protocol == declared.protocol && other.target_port == declared.port);
        let alias = if is_a_target {
            declared.target_port
        } else {
            declared.port
        };
        Some(ForwardedPort {
            protocol: found.protocol,
            port: found.port,
            declared: [alias, declared.target_port],
        })
    })
}

fn addresses(groups: &[EndpointGroup]) -> impl Iterator<Item = IpAddr> + '_ {
    groups
        .iter()
        .flat_map(|group| group.endpoints.iter().map(|endpoint| endpoint.address))
}

impl Model {
    /// The cluster's own ranges of virtual addresses. Other addresses of services are Kubernetes', and kube-proxy may
    /// know backends that the mesh does not: Endpoints without pods, or pods in their machine's network. So a service
    /// at such an address has a frontend only while it has backends here.
    pub fn set_service_ranges(&mut self, ranges: &[IpNetwork]) {
        if self.services.own_ranges.as_deref() != Some(ranges) {
            self.services.own_ranges = Some(ranges.to_vec());
            self.services.mark_where(|_| true);
        }
    }

    /// New lists get numbers above this one.
    pub fn number_lists_after(&mut self, last: u32) {
        self.services.next_list = self.services.next_list.max(last);
    }

    /// This node is in that zone now.
    pub(super) fn set_own_zone(&mut self, zone: Zone) {
        if std::mem::replace(&mut self.nodes.own_zone, zone) != zone {
            self.services.mark_declared(|of| of.own_zone_first);
        }
    }

    pub(super) fn apply_service(
        &mut self,
        name: ServiceName,
        declaration: Option<Box<ServiceDeclaration>>,
    ) {
        let id = self.services.id(name);
        if let Some(service) = self.services.list.get_mut(&id)
            && service.declaration != declaration
        {
            // Rules may have meant it by its earlier labels.
            let is_named = service.declaration.as_ref().is_some_and(|earlier| {
                self.policies.names_service(&service.name, &earlier.labels)
                    || self.policies.names_cluster_ip(&service.name, earlier)
            });
            self.policies.has_changed |= is_named;
            service.declaration = declaration;
            self.services_changed = true;
            self.services.link_import(id);
        }
        self.services.mark(id);
    }

    pub(super) fn apply_slice(
        &mut self,
        source: SourceId,
        name: Box<str>,
        slice: Option<Box<SliceRecord>>,
    ) {
        let services = &mut self.services;
        let key = (source, name.clone());
        let host = slice.as_ref().and_then(|of| of.group.host.as_deref());
        self.policies.has_changed |= services.host_of(&key) != host;
        let new = slice.map(|slice| (services.id(slice.service), slice.group));
        let id = new.as_ref().map(|(id, _)| *id);
        let before = match id {
            Some(id) => services.slices.insert(key, id),
            None => services.slices.remove(&key),
        };
        if let Some(before) = before.filter(|before| Some(*before) != id) {
            services.set_origin(before, source, Part::Slice(name.clone()), None);
            services.update_importer(before);
        }
        if let Some((id, group)) = new {
            services.set_origin(id, source, Part::Slice(name), Some(vec![group]));
            services.update_importer(id);
        }
    }

    pub(super) fn apply_legacy_backends(
        &mut self,
        source: SourceId,
        name: ServiceName,
        groups: Option<Vec<EndpointGroup>>,
    ) {
        let id = self.services.id(name);
        self.services.set_origin(id, source, Part::Legacy, groups);
        self.services.update_importer(id);
        self.services.mark(id);
    }
}

#[cfg(test)]
mod tests;
