//! Renders the records of one service from its manifest and its endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;
use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::keys::{RecordKey, Tree};
use clustermesh_api::limits::{
    ENDPOINTS_PER_SLICE, MAX_BACKENDS_PER_SERVICE, MAX_FRONTENDS_PER_SERVICE, MAX_PORTS_PER_SERVICE,
};
use clustermesh_api::manifest::{
    DECISION_LABEL, EXPORT_ANNOTATION, ServicePort, StoredService, is_own_annotation,
};
use clustermesh_api::names::check_dns_label;
use clustermesh_api::records::{
    BackendZone, ClusterService, Endpoint, EndpointConditions, EndpointPort, EndpointSlice,
    HOST_LABEL, NOT_READY_ANNOTATION, PortMap, Readiness, SERVICE_NAME_LABEL, ServicePortNumber,
};

use super::{given, reasons};
use crate::address::{FAMILIES, Family};
use crate::keys;
use crate::settings::ClusterSettings;

/// One endpoint of a service, as the records show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) address: IpAddr,
    pub(super) node: String,
    pub(super) zone: Option<String>,
    /// Name of its workload.
    pub(super) name: String,
    /// `HOSTNAME.SERVICE`, if its pod has a host name below a service.
    pub(super) hostname: Option<String>,
    pub(super) ready: bool,
    /// Used only while no other backend is ready. It is terminating and still answers, or its program hangs.
    pub(super) draining: bool,
    pub(super) closed: ClosedPorts,
    /// Why it is not ready, or why a port is closed.
    pub(super) reason: Option<String>,
}

/// Ports of a service at which a backend does not answer, although it answers at others. Each bit is a place in the manifest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClosedPorts(u128);

const _: () = assert!(MAX_PORTS_PER_SERVICE <= u128::BITS as usize);

impl ClosedPorts {
    /// The other ports.
    fn open(self, ports: &[ServicePort]) -> impl Iterator<Item = &ServicePort> {
        let places = (0..u128::BITS).zip(ports);
        places.filter_map(move |(place, port)| (self.0 & (1 << place) == 0).then_some(port))
    }

    const fn are_more_than(self, other: Self) -> bool {
        self.0 != other.0 && self.0 & other.0 == other.0
    }
}

/// Result of the node's probes of an endpoint, for one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Probed {
    /// No port answers, or there is no report.
    Fails,
    /// A program accepts connections late or never. It is better than no backend at all.
    Hangs,
    /// A program accepts connections.
    Answers,
}

/// An endpoint takes traffic at each port for which its node has evidence. Services often have ports that no program uses.
///
/// A program that hangs shows it only at ports that have clients, so one such port counts for all.
pub(super) fn probed(
    ports: &[ServicePort],
    readiness: Option<&Readiness>,
) -> (Probed, ClosedPorts) {
    let of_port = |port: &ServicePort| {
        let known = readiness?.port(port.target(), port.protocol.name())?;
        Some(match (known.ready, known.hangs) {
            (true, _) => Probed::Answers,
            (_, true) => Probed::Hangs,
            _ => Probed::Fails,
        })
    };
    let (mut open, mut closed) = (Vec::new(), 0);
    for (place, port) in (0..u128::BITS).zip(ports) {
        match of_port(port) {
            None | Some(Probed::Fails) => closed |= 1 << place,
            Some(probed) => open.push(probed),
        }
    }
    match open.into_iter().min() {
        Some(worst) => (worst, ClosedPorts(closed)),
        None => (Probed::Fails, ClosedPorts::default()),
    }
}

/// A DNS answer holds for all ports. So a backend of a headless service is the last resort while another one has more ports.
pub(super) fn prefer_more_ports(backends: &mut [Backend]) {
    let kind = |backend: &Backend| (backend.address.is_ipv4(), backend.closed);
    let ready: BTreeSet<_> = backends.iter().filter(|of| of.ready).map(kind).collect();
    for backend in backends.iter_mut().filter(|of| of.ready) {
        let (family, closed) = kind(backend);
        let mut others = ready.iter();
        if others.any(|other| other.0 == family && closed.are_more_than(other.1)) {
            (backend.ready, backend.draining) = (false, true);
        }
    }
}

/// All slices of a service, by key. Backends must be in the order of their addresses.
///
/// A slice has the ports of all its endpoints, so backends with closed ports are in slices of their own.
///
/// Slices of a service that is not shared have keys that no peer reads. They also have other names, so that no name
/// exists twice when the service becomes shared.
pub(super) fn slices(
    settings: &ClusterSettings,
    service: &StoredService,
    backends: &[Backend],
) -> BTreeMap<Bytes, Bytes> {
    let metadata = &service.object.metadata;
    let shared = service.object.service_annotations().shared;
    // A service's labels are its slices' too, as in Kubernetes.
    let mut labels = metadata.labels.clone();
    labels.insert(SERVICE_NAME_LABEL.to_owned(), metadata.name.clone());
    labels.remove(HOST_LABEL);
    let annotations: BTreeMap<_, _> = metadata
        .annotations
        .iter()
        .filter(|(key, _)| {
            is_own_annotation(key) && *key != EXPORT_ANNOTATION && *key != NOT_READY_ANNOTATION
        })
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    let mut slices = given::slices(settings, service);
    for family in FAMILIES {
        let has_address = service
            .status
            .cluster_ips
            .iter()
            .any(|address| Family::of(*address) == family);
        // DNS names of a headless service resolve to its backends.
        let spec = &service.object.spec;
        let is_asked = spec.ip_families.is_empty() || spec.ip_families.contains(&family);
        let is_translated = !spec.is_headless() && service.object.service_annotations().translates;
        if !(has_address || is_translated || (spec.is_headless() && is_asked)) {
            continue;
        }
        let mut groups: BTreeMap<ClosedPorts, Vec<&Backend>> = BTreeMap::new();
        for backend in backends
            .iter()
            .filter(|of| Family::of(of.address) == family)
        {
            groups.entry(backend.closed).or_default().push(backend);
        }
        let chunks = groups.iter().flat_map(|(closed, group)| {
            repeat(*closed).zip(group.chunks(ENDPOINTS_PER_SLICE).enumerate())
        });
        for (closed, (index, chunk)) in chunks {
            // No service has a dot in its name, so no two services have a slice of one name.
            let place = if shared { "" } else { ".local" };
            let group = match closed {
                ClosedPorts(0) => String::new(),
                ClosedPorts(bits) => format!(".closed{bits:x}"),
            };
            let name = format!(
                "{}{place}{group}-{}-{index}",
                metadata.name,
                family.name().to_lowercase()
            );
            let key = slice_key(settings, shared, &metadata.namespace, &name);
            let reason =
                reasons::joined(chunk.iter().filter_map(|backend| backend.reason.as_deref()));
            let mut annotations = annotations.clone();
            annotations.extend(reason.map(|text| (NOT_READY_ANNOTATION.to_owned(), text)));
            let slice = EndpointSlice {
                cluster: settings.name.clone(),
                cluster_id: settings.id,
                namespace: metadata.namespace.clone(),
                name,
                labels: labels.clone(),
                annotations,
                address_type: family.name().to_owned(),
                endpoints: chunk
                    .iter()
                    .map(|backend| endpoint(service, backend))
                    .collect(),
                ports: closed.open(&spec.ports).map(slice_port).collect(),
            };
            slices.insert(key, slice.encode());
        }
    }
    slices
}

pub(super) fn slice_key(
    settings: &ClusterSettings,
    shared: bool,
    namespace: &str,
    name: &str,
) -> Bytes {
    let (namespace, name) = (namespace.to_owned(), name.to_owned());
    keys::bytes(&if shared {
        RecordKey::EndpointSlice {
            tree: Tree::State,
            cluster: settings.name.clone(),
            namespace,
            name,
        }
    } else {
        RecordKey::LocalEndpointSlice { namespace, name }
    })
}

pub(super) fn slice_port(port: &ServicePort) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.clone()),
        protocol: Some(port.protocol.name().to_owned()),
        port: Some(port.target().into()),
        app_protocol: None,
    }
}

/// The backend's own DNS name below its service's name. Only headless services have such names.
///
/// Pods of an exported Service are named as in Kubernetes: by their host name, or else by their address.
fn hostname(service: &StoredService, backend: &Backend) -> Option<String> {
    let metadata = &service.object.metadata;
    let name = if metadata.annotations.contains_key(EXPORT_ANNOTATION) {
        let (name, subdomain) = backend.hostname.as_deref()?.split_once('.')?;
        (subdomain == metadata.name).then_some(name)?
    } else {
        backend.name.as_str()
    };
    let has_name = service.object.spec.is_headless() && check_dns_label(name).is_ok();
    has_name.then(|| name.to_owned())
}

pub(super) fn endpoint(service: &StoredService, backend: &Backend) -> Endpoint {
    Endpoint {
        addresses: vec![backend.address.to_string()],
        conditions: Some(EndpointConditions {
            ready: Some(backend.ready),
            serving: Some(backend.ready || backend.draining),
            terminating: Some(backend.draining),
        }),
        node_name: Some(backend.node.clone()),
        zone: backend.zone.clone(),
        hostname: hostname(service, backend),
        ..Default::default()
    }
}

/// The `services/v1` record of a service that is shared with other clusters; `None` for all others. The format has
/// no conditions, so the record lists only ready endpoints.
pub(super) fn service(
    settings: &ClusterSettings,
    service: &StoredService,
    backends: &[Backend],
) -> Option<ClusterService> {
    if !service.object.service_annotations().shared {
        return None;
    }
    let metadata = &service.object.metadata;
    let ports = |number: fn(&ServicePort) -> u16, closed: ClosedPorts| -> PortMap {
        let number = |port: &ServicePort| ServicePortNumber {
            protocol: port.protocol.name().to_owned(),
            port: number(port),
        };
        closed
            .open(&service.object.spec.ports)
            .map(|port| (port.name.clone(), number(port)))
            .collect()
    };
    let frontend_ports = ports(|port| port.port, ClosedPorts::default());
    let ready = || {
        backends
            .iter()
            .filter(|backend| backend.ready)
            .take(MAX_BACKENDS_PER_SERVICE)
    };
    let frontends = service
        .status
        .cluster_ips
        .iter()
        .take(MAX_FRONTENDS_PER_SERVICE);
    let mut labels = metadata.labels.clone();
    if let Some(export) = metadata.annotations.get(EXPORT_ANNOTATION) {
        labels.insert(EXPORT_ANNOTATION.to_owned(), export.clone());
    }
    if let Some(decision) = &service.status.active {
        labels.insert(
            DECISION_LABEL.to_owned(),
            serde_json::to_string(decision).unwrap_or_default(),
        );
    }
    Some(ClusterService {
        cluster: settings.name.clone(),
        namespace: metadata.namespace.clone(),
        name: metadata.name.clone(),
        frontends: frontends
            .map(|address| (address.to_string(), frontend_ports.clone()))
            .collect(),
        backends: ready()
            .map(|backend| {
                (
                    backend.address.to_string(),
                    ports(ServicePort::target, backend.closed),
                )
            })
            .collect(),
        hostnames: ready()
            .filter_map(|backend| Some((backend.address.to_string(), hostname(service, backend)?)))
            .collect(),
        zones: ready()
            .filter_map(|backend| {
                let zone = BackendZone {
                    zone: backend.zone.clone()?,
                    for_zones: Vec::new(),
                };
                Some((backend.address.to_string(), zone))
            })
            .collect(),
        labels,
        selector: service.object.spec.selector.clone(),
        include_external: true,
        shared: true,
        cluster_id: settings.id,
    })
}

pub(super) fn service_key(settings: &ClusterSettings, namespace: &str, name: &str) -> Bytes {
    keys::bytes(&RecordKey::Service {
        tree: Tree::State,
        cluster: settings.name.clone(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    })
}
