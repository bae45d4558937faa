//! Gateways, routes and certificates, and the backends that the proxy gets for them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use clustermesh_api::manifest::{ManifestKind, StoredManifest};
use clustermesh_ebpf_abi::BackendValue;

use super::Model;
use crate::kernel::tables::{frontend_key, ip};
use crate::policy::PolicyGateway;
use crate::records::ServiceName;
use crate::shared::Shared;

#[derive(Clone, Default)]
pub(super) struct Routing {
    records: Shared<BTreeMap<(ManifestKind, ServiceName), Arc<StoredManifest>>>,
    version: u64,
}

impl Routing {
    pub(super) fn begin_listing(&mut self) {
        self.records.clear();
        self.version += 1;
    }

    pub(super) fn set(
        &mut self,
        kind: ManifestKind,
        name: ServiceName,
        record: Option<Arc<StoredManifest>>,
    ) {
        self.version += 1;
        match record {
            Some(record) => self.records.insert((kind, name), record),
            None => self.records.remove(&(kind, name)),
        };
    }
}

impl Model {
    pub(super) fn apply_routing(
        &mut self,
        kind: ManifestKind,
        name: ServiceName,
        record: Option<Arc<StoredManifest>>,
    ) {
        if self.routing.records.is_empty() {
            // Services have spares for the proxy only while there are routes.
            self.services.mark_backends(|_| true);
        }
        self.routing.set(kind, name, record);
        if kind == ManifestKind::ProxyGateway {
            let gateways = self.routing_records().map_while(|of| PolicyGateway::of(of));
            let gateways = gateways.collect();
            self.policies.set_gateways(gateways);
        }
    }

    /// All gateways, then all routes, then all certificates.
    pub fn routing_records(&self) -> impl Iterator<Item = &Arc<StoredManifest>> {
        self.routing.records.values()
    }

    /// A number that changes with those records.
    #[must_use]
    pub fn routing_version(&self) -> u64 {
        self.routing.version
    }

    /// The list that the eBPF load balancer has for a port of a Service, so with its affinity, weights and health.
    /// If it has none, kube-proxy may serve `cluster_ip`.
    ///
    /// If clusters have shares, each is a group of its own, so that balancing by latency keeps them. Otherwise there is one group.
    #[must_use]
    pub fn proxy_backends(
        &self,
        service: &ServiceName,
        (port, protocol): (u16, u8),
        cluster_ip: Option<IpAddr>,
    ) -> Vec<Vec<SocketAddr>> {
        let declared = self.services.declaration(service);
        let has_shares =
            declared.is_some_and(|of| !of.clusters.weights.is_empty() || of.clusters.spills_over());
        let declared = declared.into_iter();
        let vips = declared.flat_map(|of| &of.addresses).chain(&cluster_ip);
        let lists = vips.filter_map(|vip| self.actual.list_of(&frontend_key(*vip, port, protocol)));
        let address =
            |of: &BackendValue| SocketAddr::new(ip(&of.address), u16::from_be_bytes(of.port_be));
        // The first address family that has backends.
        let Some((_, list)) = lists.min_by_key(|(_, list)| list.is_empty()) else {
            return Vec::from_iter(cluster_ip.map(|vip| vec![SocketAddr::new(vip, port)]));
        };
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for backend in list {
            let group = groups.entry(has_shares.then_some(backend.cluster_id));
            group.or_default().push(address(backend));
        }
        groups.into_values().collect()
    }
}
