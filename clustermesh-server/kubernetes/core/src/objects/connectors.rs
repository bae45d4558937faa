//! A cluster whose nodes have no agent. [Connectors](clustermesh_api::connector) carry its exports and imports, and the mesh
//! has nothing else of it. Its own CNI plugin enforces its policies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::connector::{CONNECTOR_LABEL, PORTS, choose_port};
use clustermesh_api::manifest::{
    EndpointPort, Import, InKubernetes, KIND_CILIUM_POLICY, KIND_EVACUATION, KIND_LOAD_BALANCER_IP,
    KIND_NETWORK_POLICY, KIND_NODE, KIND_PEER_VIEW, KIND_SERVICE, KIND_SERVICE_IMPORT_POLICY,
    KIND_WORKLOAD, MTLS_LABEL, Manifest, MtlsMode, ServiceManifest, ServicePort, ServiceSpec,
    VISIBILITY_ANNOTATION,
};
use clustermesh_api::records::CLUSTER_LABEL;

use super::{Key, Name, Objects};
use crate::multicluster::api::address_name;
use crate::note::Note;
use crate::translate::endpoints::Readiness;
use crate::translate::{LeftOut, Served};

/// A Service of the chart that selects the connectors' pods.
const PODS_SERVICE: &str = "clustermesh-dns";
/// One namespace gets a tenth of the ports.
const PORTS_OF_NAMESPACE_MAX: usize = 1_000;
const WHY: &str = "this cluster has connectors in place of agents";

/// The state of this mode.
#[derive(Debug)]
pub(super) struct Connectors {
    /// Namespace of the chart.
    namespace: String,
    /// `None` until the stored ones are known. They must stay, because peers and kube-proxy use them.
    ports: Option<Ports>,
    /// For each import, the name of the Service with its address, and its ports.
    imports: BTreeMap<Key, (Name, Vec<ServicePort>)>,
    notes: BTreeMap<Key, Note>,
}

/// The connectors' ports.
#[derive(Debug, Default)]
struct Ports {
    /// By service, and by the name of its port.
    given: BTreeMap<Key, BTreeMap<String, u16>>,
    used: BTreeSet<u16>,
}

impl Ports {
    fn of(stored: &BTreeMap<Key, Bytes>) -> Self {
        let mut ports = Self::default();
        for (key, json) in stored.iter().filter(|(key, _)| key.kind == KIND_SERVICE) {
            let Ok(Manifest::Service(service)) = Manifest::from_json(json) else {
                continue;
            };
            for port in service.spec.ports {
                let number = port.target();
                if PORTS.contains(&number) && ports.used.insert(number) {
                    let given = ports.given.entry(key.clone()).or_default();
                    given.insert(port.name, number);
                }
            }
        }
        ports
    }

    /// Sets the `targetPort` of all ports of a service, and frees those that it no longer has.
    fn assign(&mut self, key: &Key, wanted: &mut [ServicePort]) -> Result<(), LeftOut> {
        let mut held = self.given.remove(key).unwrap_or_default();
        let first = Key::new(KIND_SERVICE, &(key.namespace.clone(), String::new()));
        let others = self.given.range(first..);
        let others = others.take_while(|(of, _)| of.namespace == key.namespace);
        let count = wanted.len() + others.map(|(_, ports)| ports.len()).sum::<usize>();
        let has_room = count <= PORTS_OF_NAMESPACE_MAX
            && self.used.len() + wanted.len() <= PORTS.len() + held.len();
        let mut given = BTreeMap::new();
        for port in wanted.iter_mut().filter(|_| has_room) {
            let names = [key.namespace.as_str(), &key.name, &port.name];
            let free = || choose_port(names, |number| !self.used.contains(number));
            port.target_port = held.remove(&port.name).or_else(free);
            self.used.extend(port.target_port);
            given.extend(port.target_port.map(|number| (port.name.clone(), number)));
        }
        for number in held.values() {
            self.used.remove(number);
        }
        let is_whole = given.len() == wanted.len();
        if !given.is_empty() {
            self.given.insert(key.clone(), given);
        }
        is_whole.ok_or_else(|| {
            LeftOut::Refused(format!(
                "connectors carry {PORTS_OF_NAMESPACE_MAX} ports of one namespace and {} in all; export fewer",
                PORTS.len()
            ))
        })
    }
}

/// A write that leads an import's ClusterIP to the connectors.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Front {
    /// The Service with that address.
    pub service: Name,
    /// Its uid, for the owner of its EndpointSlice.
    pub uid: Option<String>,
    /// Name, protocol, number and connectors' number of each port.
    pub ports: Vec<(String, &'static str, u16, u16)>,
    /// The Service has other ports.
    pub has_other_ports: bool,
    /// All connectors. Cilium resets the connections to an endpoint that leaves the slice, so unready ones stay.
    pub addresses: BTreeMap<IpAddr, Readiness>,
}

fn refused(text: &str) -> LeftOut {
    LeftOut::Refused(format!("{WHY}, and {text}"))
}

impl Objects {
    /// Chooses this mode, before the first object is seen. `namespace` is the chart's.
    pub fn use_connectors(&mut self, namespace: String) {
        self.served = Served::All;
        self.connectors = Some(Connectors {
            namespace,
            ports: None,
            imports: BTreeMap::new(),
            notes: BTreeMap::new(),
        });
    }

    /// Whether this mode keeps an object out of the mesh. Makes a note if somebody expects the mesh to enforce it.
    pub(super) fn is_beyond_connectors(&mut self, key: &Key) -> bool {
        let kept = [
            KIND_SERVICE,
            KIND_NODE,
            KIND_EVACUATION,
            KIND_PEER_VIEW,
            KIND_SERVICE_IMPORT_POLICY,
        ];
        if self.connectors.is_none() || kept.contains(&key.kind) {
            return false;
        }
        let text = self.needs_agents(key);
        self.set_connector_note(key, "NotEnforced", text);
        true
    }

    fn needs_agents(&self, key: &Key) -> Option<String> {
        let name = key.name();
        let spec = match key.kind {
            KIND_WORKLOAD => {
                let pod = &self.pods.get(&name)?.metadata;
                let labels = [&pod.labels, self.namespaces.get(&key.namespace)?];
                let [own, of_namespace] = labels.map(|of| of.get(MTLS_LABEL).map(String::as_str));
                let is_observed = pod.annotations.contains_key(VISIBILITY_ANNOTATION)
                    || self.visibility(&key.namespace).is_some();
                return (MtlsMode::new(own, of_namespace).is_some() || is_observed)
                    .then(|| format!("{WHY}, so the pod gets neither mTLS nor L7 visibility"));
            }
            KIND_LOAD_BALANCER_IP => {
                let text = format!("{WHY}, so the mesh announces no address for it");
                return self.wanted(key).map(|_| text);
            }
            KIND_NETWORK_POLICY => serde_json::to_string(&self.policies.get(&name)?.spec).ok()?,
            _ => match self.source(key)? {
                (kind, _) if matches!(kind.kubernetes, InKubernetes::OwnCrd(_)) => {
                    return Some(format!("{WHY}, so it has no effect"));
                }
                (_, object) => object.data.to_string(),
            },
        };
        spec.contains(CLUSTER_LABEL).then(|| {
            format!(
                "{WHY}, so {CLUSTER_LABEL} selects none of the mesh's pods: their traffic comes from the connectors' pods, and goes there"
            )
        })
    }

    fn set_connector_note(&mut self, key: &Key, reason: &'static str, text: Option<String>) {
        let note = text.map(|text| self.note(key, reason, text));
        if let Some(connectors) = &mut self.connectors {
            match note {
                Some(note) => connectors.notes.insert(key.clone(), note),
                None => connectors.notes.remove(key),
            };
        }
    }

    pub(super) fn connector_notes(&self) -> impl Iterator<Item = Note> {
        let notes = self.connectors.iter().flat_map(|of| of.notes.values());
        notes.cloned()
    }

    /// As [`Self::wanted`], in either mode.
    pub(super) fn wanted_in_mode(
        &mut self,
        key: &Key,
        stored: &BTreeMap<Key, Bytes>,
    ) -> Option<Result<Bytes, LeftOut>> {
        if self.connectors.is_none() || key.kind != KIND_SERVICE {
            return self.wanted(key);
        }
        let mut notes = Vec::new();
        let mut wanted = self.through_connectors(&key.name(), &mut notes);
        let text = (!notes.is_empty()).then(|| format!("{WHY}: {}", notes.join("; ")));
        self.set_connector_note(key, "PartlyEnforced", text);
        let connectors = self.connectors.as_mut()?;
        let ports = connectors.ports.get_or_insert_with(|| Ports::of(stored));
        let assigned = match &mut wanted {
            Some(Ok(service)) => ports.assign(key, &mut service.spec.ports),
            _ => ports.assign(key, &mut []),
        };
        connectors.imports.remove(key);
        Some(wanted?.and_then(|service| {
            assigned?;
            if let Some(import) = Import::read(&service.metadata.annotations) {
                let address = (key.namespace.clone(), address_name(&import.service));
                let front = (address, service.spec.ports.clone());
                connectors.imports.insert(key.clone(), front);
            }
            Ok(Manifest::Service(service).to_json())
        }))
    }

    /// Translates an export or an import, apart from the connectors' ports.
    fn through_connectors(
        &self,
        name: &Name,
        notes: &mut Vec<&'static str>,
    ) -> Option<Result<ServiceManifest, LeftOut>> {
        let mut service = match self.by_export(name) {
            Some(Ok(Manifest::Service(service))) => service,
            Some(Err(reason)) => return Some(Err(reason)),
            _ => {
                let text = "they carry only Services with a valid ServiceExport; clients then use the name in clusterset.local";
                let is_meant = self.services.contains_key(name) && self.is_global(name);
                return is_meant.then(|| Err(refused(text)));
            }
        };
        let spec = std::mem::take(&mut service.spec);
        let (cluster_ips, of_ipv6): (Vec<IpAddr>, Vec<IpAddr>) =
            spec.cluster_ips.iter().copied().partition(IpAddr::is_ipv4);
        if cluster_ips.is_empty() {
            return Some(Err(refused(
                "they carry only Services with an IPv4 ClusterIP",
            )));
        }
        if !spec.internal_traffic_policy.is_cluster() {
            return Some(Err(refused("they cannot keep internalTrafficPolicy Local")));
        }
        notes.extend((!of_ipv6.is_empty()).then_some("they do not carry its IPv6 address"));
        let ports = spec.ports.iter().map(|port| ServicePort {
            node_port: None,
            ..port.clone()
        });
        service.spec.ports = ports.collect();
        service.spec.cluster_ips = cluster_ips;
        if Import::read(&service.metadata.annotations).is_some() {
            let mut failover = spec.failover;
            let is_ignored =
                failover.outlier_detection.take().is_some() || spec.traffic_distribution.is_some();
            notes.extend(
                is_ignored.then_some("they ignore trafficDistribution and outlierDetection"),
            );
            service.spec = ServiceSpec {
                selector: spec.selector,
                session_affinity: spec.session_affinity,
                session_affinity_config: spec.session_affinity_config,
                clusters: spec.clusters,
                failover,
                ..service.spec
            };
        } else {
            service.spec.selector = [(CONNECTOR_LABEL.to_owned(), "true".to_owned())].into();
            // Without a ready pod, other clusters must fail over.
            let endpoints = self.backends(name).endpoints;
            let is_ready = endpoints.iter().any(|group| !group.terminating);
            service.spec.workloads = (!is_ready).then(BTreeSet::new);
            notes.extend(self.has_policies(&name.0).then_some(
                "this namespace's network policies see all clients of its import, of any cluster, as the connectors' pods",
            ));
        }
        Some(Ok(service))
    }

    fn has_policies(&self, namespace: &str) -> bool {
        let first = (namespace.to_owned(), String::new());
        let mut ciliums = self.custom.range(Key::new(KIND_CILIUM_POLICY, &first)..);
        let is_ciliums = |key: &Key| key.kind == KIND_CILIUM_POLICY && key.namespace == namespace;
        let mut policies = self.policies.range(first..);
        ciliums.next().is_some_and(|(key, _)| is_ciliums(key))
            || policies.next().is_some_and(|(of, _)| of.0 == namespace)
    }

    /// The IPv4 endpoints of a Service, and their ports.
    fn all_endpoints(&self, service: &Name) -> (BTreeMap<IpAddr, Readiness>, &[EndpointPort]) {
        let names = self.slices_of.get(service).into_iter().flatten();
        let slices = names.filter_map(|name| self.slices.get(&(service.0.clone(), name.clone())));
        let (mut addresses, mut ports) = (BTreeMap::new(), &[][..]);
        for slice in slices {
            for (ip, readiness) in slice.given.addresses().filter(|(ip, _)| ip.is_ipv4()) {
                // A new pod may have the address of one that is still listed.
                let known = addresses.entry(ip).or_insert(readiness);
                *known = readiness.max(*known);
                ports = slice.given.ports();
            }
        }
        (addresses, ports)
    }

    /// The imports whose Service or EndpointSlice is not as it should be.
    #[must_use]
    pub fn fronts(&self) -> BTreeSet<Front> {
        let Some(connectors) = &self.connectors else {
            return BTreeSet::new();
        };
        let pods = (connectors.namespace.clone(), PODS_SERVICE.to_owned());
        let (addresses, _) = self.all_endpoints(&pods);
        let front = |(name, ports): &(Name, Vec<ServicePort>)| {
            let service = self.services.get(name)?;
            let declared = service.spec.iter().flat_map(|of| &of.ports).flatten();
            let declared = declared.map(|port| {
                let protocol = port.protocol.as_deref().unwrap_or("TCP");
                (port.name.as_deref().unwrap_or(""), protocol, port.port)
            });
            let wanted = ports.iter();
            let has_other_ports = !declared
                .eq(wanted.map(|of| (of.name.as_str(), of.protocol.name(), i32::from(of.port))));
            let (held, targets) = self.all_endpoints(name);
            let targets = targets.iter().map(|of| (&of.name, of.protocol, of.port));
            let has_targets =
                targets.eq(ports.iter().map(|of| (&of.name, of.protocol, of.target())));
            let is_right = held == addresses && (held.is_empty() || has_targets);
            let port =
                |of: &ServicePort| (of.name.clone(), of.protocol.name(), of.port, of.target());
            (has_other_ports || !is_right).then(|| Front {
                service: name.clone(),
                uid: service.metadata.uid.clone(),
                ports: ports.iter().map(port).collect(),
                has_other_ports,
                addresses: addresses.clone(),
            })
        };
        connectors.imports.values().filter_map(front).collect()
    }
}

#[cfg(test)]
mod tests;
