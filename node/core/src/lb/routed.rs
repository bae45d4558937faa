//! Routes between Services: the VIPs and pods to which each applies.
//!
//! A *producer* route is in the namespace of its Service, and applies to all pods. A *consumer* route is in another one, and applies
//! only to the pods there. Other pods must not even meet the proxy, or any namespace could disturb the clients of any Service.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use clustermesh_api::manifest::{
    Metadata, Object, ProxyRouteManifest, ProxyRouteSpec, Reference, RouteBackend, RouteParent,
    RouteRule, ServiceParent,
};
use clustermesh_ebpf_abi::{
    CONNECTION_OF_POD, CONNECTION_PROXIED, ConnectionKey, ConnectionValue, ROUTED_ALL, ROUTED_MAX,
    ROUTED_SOME, RoutedKey,
};
use clustermesh_proxy_core::service_routes::Frontend;

use crate::kernel::tables::{address, ip};
use crate::records::{PROTOCOL_TCP, ServiceDeclaration, ServiceName};

/// Limit of the different port numbers with routes on a node. The proxy's other listeners are left to HTTP rules.
pub const ROUTED_PORTS_MAX: usize = 256;
/// Limit of wanted entries. While they change, the map has the old ones too.
const ENTRIES_MAX: usize = ROUTED_MAX as usize / 2;
/// The namespace of the routes that stand in for a missing producer route. No real one has this name.
const UNROUTED: &str = "-";

/// One route on one port of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attachment {
    /// The route.
    pub route: ServiceName,
    /// The Service.
    pub service: ServiceName,
    /// Its VIPs with that port; empty if it lacks the port, or does not exist.
    pub frontends: Vec<SocketAddr>,
}

impl Attachment {
    /// Those of a route. `declared` looks a Service up.
    pub fn of<'a>(
        route: &ProxyRouteManifest,
        declared: impl Fn(&ServiceName) -> Option<&'a ServiceDeclaration>,
    ) -> Vec<Self> {
        let own = &route.metadata.namespace;
        let mut all = Vec::new();
        for parent in route.spec.parents.iter().flat_map(|of| &of.service) {
            let service = ServiceName {
                namespace: parent.namespace.as_deref().unwrap_or(own).into(),
                name: parent.name.as_str().into(),
            };
            let frontends = frontends(parent, declared(&service));
            all.push(Self {
                route: ServiceName {
                    namespace: own.as_str().into(),
                    name: route.metadata.name.as_str().into(),
                },
                service,
                frontends,
            });
        }
        all
    }

    /// The namespace of its clients, if it is a consumer route.
    #[must_use]
    pub fn consumer(&self) -> Option<&str> {
        (self.route.namespace != self.service.namespace).then_some(&*self.route.namespace)
    }
}

fn frontends(parent: &ServiceParent, declared: Option<&ServiceDeclaration>) -> Vec<SocketAddr> {
    let mut all = BTreeSet::new();
    if let Some(service) = declared {
        let ports = service.ports.iter().filter(|of| {
            of.protocol == PROTOCOL_TCP && parent.port.is_none_or(|port| port == of.port)
        });
        for port in ports {
            let vips = service.addresses.iter();
            all.extend(vips.map(|vip| SocketAddr::new(*vip, port.port)));
        }
    }
    let named = parent.cluster_ips.iter();
    all.extend(named.filter_map(|vip| Some(SocketAddr::new(*vip, parent.port?))));
    all.into_iter().collect()
}

/// A pod of this node in a namespace with consumer routes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// Its namespace.
    pub namespace: String,
    /// The host end of its veth pair.
    pub ifindex: u32,
    /// Of its network namespace; 0 if the kernel does not tell it.
    pub cookie: u64,
}

/// The wanted state of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routed {
    /// For the eBPF map.
    pub entries: BTreeMap<RoutedKey, u32>,
    /// For the proxy.
    pub frontends: BTreeMap<SocketAddr, Frontend>,
    /// Those of them that have no route any more, and stay for their open connections.
    pub retired: BTreeSet<SocketAddr>,
    /// Why routes do not apply.
    pub faults: BTreeSet<String>,
    /// The frontends of each route that applies.
    routes: BTreeMap<ServiceName, BTreeSet<SocketAddr>>,
}

impl Routed {
    /// `attachments` has the oldest route first, which gets scarce room first. `earlier` are the frontends that may have
    /// open connections.
    #[must_use]
    pub fn new(
        attachments: &[Attachment],
        pods: &[Consumer],
        earlier: &BTreeSet<SocketAddr>,
    ) -> Self {
        let (mut routed, mut ports) = (Self::default(), BTreeSet::new());
        for attachment in attachments {
            if let Err(why) = routed.attach(attachment, pods, &mut ports) {
                let Attachment { route, service, .. } = attachment;
                let fault =
                    format!("route {route} does not fully apply to Service {service}: {why}");
                routed.faults.insert(fault);
            }
        }
        for frontend in earlier {
            if !routed.frontends.contains_key(frontend) && routed.entries.len() < ENTRIES_MAX {
                routed.retired.insert(*frontend);
                routed.add(*frontend);
            }
        }
        routed
    }

    fn attach(
        &mut self,
        attachment: &Attachment,
        pods: &[Consumer],
        ports: &mut BTreeSet<u16>,
    ) -> Result<(), String> {
        if attachment.frontends.is_empty() {
            return Err("it does not exist, or has no VIP with such a TCP port".to_owned());
        }
        let consumer = attachment.consumer();
        let pods = pods.iter().filter(|pod| Some(&*pod.namespace) == consumer);
        let (pods, unknown): (Vec<&Consumer>, Vec<&Consumer>) =
            pods.partition(|pod| pod.cookie != 0);
        let has_clients = consumer.is_none() || !pods.is_empty();
        for vip in attachment.frontends.iter().filter(|_| has_clients) {
            if !ports.contains(&vip.port()) && ports.len() == ROUTED_PORTS_MAX {
                return Err(format!(
                    "routes name more than {ROUTED_PORTS_MAX} different ports on this node; give their parents a port"
                ));
            }
            if self.entries.len() + 1 + 2 * pods.len() > ENTRIES_MAX {
                return Err(format!(
                    "routes need more than {ENTRIES_MAX} entries on this node; use fewer consumer routes"
                ));
            }
            ports.insert(vip.port());
            let routes = self.routes.entry(attachment.route.clone()).or_default();
            routes.insert(*vip);
            let own = &*attachment.route.namespace;
            let (frontend, group) = (self.add(*vip), parent(own, *vip).gateway.resolve(own));
            let all = key(*vip);
            if consumer.is_some() {
                frontend.consumers.insert(own.to_owned(), group);
            } else {
                frontend.producer = group;
                self.entries.insert(all, ROUTED_ALL);
            }
            for &&Consumer {
                ifindex, cookie, ..
            } in &pods
            {
                let keys = [RoutedKey { ifindex, ..all }, RoutedKey { cookie, ..all }];
                self.entries.extend(keys.map(|key| (key, ROUTED_ALL)));
            }
        }
        if unknown.is_empty() {
            return Ok(());
        }
        Err(
            "the network namespaces of its pods are not known; consumer routes need Linux 5.14"
                .to_owned(),
        )
    }

    fn add(&mut self, vip: SocketAddr) -> &mut Frontend {
        self.entries.entry(key(vip)).or_insert(ROUTED_SOME);
        self.frontends.entry(vip).or_insert_with(|| Frontend {
            address: vip,
            has_nginx_routing: true,
            consumers: BTreeMap::new(),
            producer: parent(UNROUTED, vip).gateway.resolve(UNROUTED),
        })
    }

    /// Whether the proxy needs a route.
    #[must_use]
    pub fn applies(&self, route: &ServiceName) -> bool {
        self.routes.contains_key(route)
    }

    /// A route as the proxy gets it, with its groups for parents.
    #[must_use]
    pub fn for_proxy(&self, name: &ServiceName, route: &ProxyRouteManifest) -> ProxyRouteManifest {
        let mut route = route.clone();
        let frontends = self.routes.get(name).into_iter().flatten();
        route.spec.parents = frontends.map(|vip| parent(&name.namespace, *vip)).collect();
        route
    }

    /// For frontends without a producer route: routes to the Service's own backends. They serve the open connections of
    /// a route that was deleted.
    pub fn stand_ins(&self) -> impl Iterator<Item = ProxyRouteManifest> {
        let vips = self.frontends.keys().copied();
        let vips = vips.filter(|vip| self.entries.get(&key(*vip)) != Some(&ROUTED_ALL));
        vips.map(|vip| {
            let parent = parent(UNROUTED, vip);
            let backend = RouteBackend {
                service: Some(parent.gateway.clone()),
                port: vip.port(),
                cluster_ip: Some(vip.ip()),
                ..RouteBackend::INVALID
            };
            let rule = RouteRule {
                timeout_ms: Some(0),
                backends: vec![backend],
                ..RouteRule::default()
            };
            Object {
                api_version: String::new(),
                kind: String::new(),
                metadata: Metadata {
                    namespace: UNROUTED.to_owned(),
                    name: vip.to_string(),
                    ..Metadata::default()
                },
                spec: ProxyRouteSpec {
                    parents: vec![parent],
                    rules: vec![rule],
                    ..ProxyRouteSpec::default()
                },
            }
        })
    }
}

/// The group of the routes that one namespace has for a frontend.
fn parent(namespace: &str, vip: SocketAddr) -> RouteParent {
    RouteParent {
        gateway: Reference {
            namespace: Some(namespace.to_owned()),
            name: vip.to_string(),
        },
        ..RouteParent::default()
    }
}

fn key(vip: SocketAddr) -> RoutedKey {
    RoutedKey {
        address: address(vip.ip()),
        port_be: vip.port().to_be_bytes(),
        reserved: [0; 2],
        ifindex: 0,
        cookie: 0,
    }
}

/// The VIP and port of an entry.
#[must_use]
pub fn frontend_of(key: &RoutedKey) -> SocketAddr {
    SocketAddr::new(ip(&key.address), u16::from_be_bytes(key.port_be))
}

/// The destinations of those conntrack entries that lead to the proxy.
#[must_use]
pub fn in_use(connections: &[(ConnectionKey, ConnectionValue)]) -> BTreeSet<SocketAddr> {
    let proxied = connections.iter().filter(|(key, value)| {
        key.kind == CONNECTION_OF_POD && value.flags & CONNECTION_PROXIED != 0
    });
    let destination = |key: &ConnectionKey| {
        let port = u16::from_be_bytes(key.destination_port_be);
        SocketAddr::new(ip(&key.destination), port)
    };
    proxied.map(|(key, _)| destination(key)).collect()
}
