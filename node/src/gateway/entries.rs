//! Selects what this node's proxy needs of the records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use clustermesh_api::manifest::{
    ListenerProtocol, Metadata, ProxyRouteManifest, Reference, RouteRule, RouteService,
    StoredManifest,
};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::records::{PROTOCOL_TCP, PROTOCOL_UDP, ServiceName};
use clustermesh_process::feed::Entries;
use clustermesh_proxy_core::access::passwords_key;
use clustermesh_proxy_core::feed;
use clustermesh_proxy_core::route::{
    Item, SPARES_PREFIX, backends_key, certificate_key, spill_over_key, udp_key,
};

/// Lists of backends, by their keys.
pub(crate) type Backends = BTreeMap<String, Vec<Vec<SocketAddr>>>;

/// The gateways that name this node, and what they refer to.
#[derive(Default)]
pub(crate) struct Served {
    records: BTreeMap<String, Arc<StoredManifest>>,
    services: BTreeMap<String, Source>,
    /// The gateway and the name of each UDP listener.
    udp_listeners: BTreeSet<(String, String)>,
    /// True if the records lack a certificate or a password file that they refer to.
    pub(super) lacks_secrets: bool,
}

/// The origin of one list of backends.
struct Source {
    name: ServiceName,
    /// With its IP protocol.
    port: (u16, u8),
    cluster_ip: Option<IpAddr>,
    /// Those of a headless Service.
    endpoints: Vec<SocketAddr>,
}

fn name(of: &Metadata) -> String {
    format!("{}/{}", of.namespace, of.name)
}

impl Served {
    /// `records` has the gateways first, then the routes, then the certificates and password files.
    pub(super) fn new<'a>(
        node: &str,
        records: impl Iterator<Item = &'a Arc<StoredManifest>>,
    ) -> Self {
        let mut served = Self::default();
        let (mut gateways, mut certificates) = (BTreeSet::new(), BTreeSet::new());
        let mut passwords = BTreeSet::new();
        for record in records {
            let key = match &**record {
                StoredManifest::ProxyGateway(gateway)
                    if gateway.spec.nodes.iter().any(|of| of == node) =>
                {
                    let used = gateway
                        .spec
                        .listeners
                        .iter()
                        .flat_map(|of| &of.certificates)
                        .chain(&gateway.spec.settings.default_certificate);
                    certificates
                        .extend(used.map(|of| certificate_key(of, &gateway.metadata.namespace)));
                    gateways.insert(name(&gateway.metadata));
                    let udp = gateway
                        .spec
                        .listeners
                        .iter()
                        .filter(|of| of.protocol == ListenerProtocol::Udp);
                    served
                        .udp_listeners
                        .extend(udp.map(|of| (name(&gateway.metadata), of.name.clone())));
                    format!("listeners/{}", name(&gateway.metadata))
                }
                StoredManifest::ProxyRoute(route) => {
                    let (own, spec) = (&route.metadata.namespace, &route.spec);
                    if !spec
                        .parents
                        .iter()
                        .any(|of| gateways.contains(&of.gateway.resolve(own)))
                    {
                        continue;
                    }
                    certificates.extend(
                        spec.tls
                            .iter()
                            .map(|of| certificate_key(&of.certificate, own)),
                    );
                    let shown = spec.parents.iter().flat_map(|of| &of.client_certificate);
                    certificates.extend(shown.map(|of| certificate_key(of, own)));
                    let basic = spec
                        .rules
                        .iter()
                        .filter_map(|of| of.access.as_ref()?.basic.as_ref());
                    passwords.extend(basic.map(|of| passwords_key(&of.passwords, own)));
                    let passed_through = spec.hosts.iter().filter_map(|of| of.passthrough.clone());
                    for backend in spec
                        .rules
                        .iter()
                        .flat_map(RouteRule::services)
                        .chain(passed_through)
                    {
                        served.add_service(&backend, route);
                    }
                    format!("route/{}", name(&route.metadata))
                }
                StoredManifest::ProxyCertificate(certificate) => {
                    let Metadata {
                        namespace, name, ..
                    } = &certificate.metadata;
                    let itself = Reference {
                        namespace: None,
                        name: name.clone(),
                    };
                    let Some(key) = certificates.take(&certificate_key(&itself, namespace)) else {
                        continue;
                    };
                    key
                }
                StoredManifest::ProxyPasswordFile(file) => {
                    let itself = Reference {
                        namespace: None,
                        name: file.metadata.name.clone(),
                    };
                    let key = passwords_key(&itself, &file.metadata.namespace);
                    let Some(key) = passwords.take(&key) else {
                        continue;
                    };
                    key
                }
                _ => continue,
            };
            served.records.insert(key, record.clone());
        }
        served.lacks_secrets = !certificates.is_empty() || !passwords.is_empty();
        served
    }

    /// Routes between Services, and their backends.
    pub(crate) fn of_routes(routes: impl Iterator<Item = ProxyRouteManifest>) -> Self {
        let mut served = Self::default();
        for route in routes {
            for backend in route.spec.rules.iter().flat_map(RouteRule::services) {
                served.add_service(&backend, &route);
            }
            let key = format!("route/{}", name(&route.metadata));
            let record = Arc::new(StoredManifest::ProxyRoute(route));
            served.records.insert(key, record);
        }
        served
    }

    fn add_service(&mut self, backend: &RouteService, route: &ProxyRouteManifest) {
        let (service, own) = (&backend.service, &route.metadata.namespace);
        let key = backends_key(service, own, backend.port);
        let has_udp = route.spec.parents.iter().any(|parent| {
            let mut names = parent.listeners.iter();
            names.any(|name| {
                self.udp_listeners
                    .contains(&(parent.gateway.resolve(own), name.clone()))
            })
        });
        let of_udp = has_udp.then(|| (udp_key(&key), PROTOCOL_UDP));
        for (key, protocol) in of_udp.into_iter().chain([(key, PROTOCOL_TCP)]) {
            let held = self.services.entry(key).or_insert_with(|| Source {
                name: ServiceName {
                    namespace: service.namespace.as_deref().unwrap_or(own).into(),
                    name: service.name.as_str().into(),
                },
                port: (backend.port, protocol),
                cluster_ip: None,
                endpoints: backend.endpoints.clone(),
            });
            held.cluster_ip = held.cluster_ip.or(backend.cluster_ip);
        }
    }

    pub(crate) fn backends(&self, model: &Snapshot) -> Backends {
        let list = |of: &Source| match of.endpoints.is_empty() {
            true => model.proxy_backends(&of.name, of.port, of.cluster_ip),
            false => vec![of.endpoints.clone()],
        };
        let spares = self.services.iter().filter_map(|(key, source)| {
            let spares = model.proxy_spares(&source.name, source.port);
            (source.endpoints.is_empty() && !spares.is_empty())
                .then(|| (format!("{SPARES_PREFIX}{key}"), vec![spares]))
        });
        let spill_overs = self.services.iter().filter_map(|(key, source)| {
            let (health, helpers) = model.proxy_spill_over(&source.name, source.port)?;
            source
                .endpoints
                .is_empty()
                .then(|| (spill_over_key(key, health), vec![helpers]))
        });
        self.services
            .iter()
            .map(|(key, of)| (key.clone(), list(of)))
            .chain(spares)
            .chain(spill_overs)
            .collect()
    }

    /// The routes, by `NAMESPACE/NAME`.
    pub(super) fn routes(&self) -> impl Iterator<Item = (&str, &Arc<StoredManifest>)> {
        self.records
            .iter()
            .filter_map(|(key, record)| Some((key.strip_prefix("route/")?, record)))
    }

    pub(crate) fn entries(&self, backends: &Backends) -> Entries<feed::Item> {
        let records = self.records.iter().filter_map(|(key, record)| {
            let item = match &**record {
                StoredManifest::ProxyGateway(gateway) => Item::Gateway {
                    namespace: gateway.metadata.namespace.clone(),
                    name: gateway.metadata.name.clone(),
                    listeners: gateway.spec.listeners.clone(),
                    settings: gateway.spec.settings.clone(),
                    has_nginx_routing: true,
                },
                StoredManifest::ProxyRoute(route) => Item::Route(Box::new(route.clone())),
                StoredManifest::ProxyCertificate(certificate) => {
                    Item::Certificate(certificate.spec.clone())
                }
                StoredManifest::ProxyPasswordFile(file) => Item::Passwords(file.spec.clone()),
                _ => return None,
            };
            Some((key, item))
        });
        let lists = backends
            .iter()
            .map(|(key, list)| (key, Item::Backends(list.clone())));
        records
            .chain(lists)
            .map(|(key, item)| (key.clone(), feed::Item::Gateway(item).into()))
            .collect()
    }
}
