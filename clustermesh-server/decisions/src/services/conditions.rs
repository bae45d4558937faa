//! Finds the Services that cannot take calls or cannot fail over, and says what each cluster offers them.

mod active;

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::keys::{Kind, LOCAL_SLICES_PREFIX, STORED_SERVICES_PREFIX};
use clustermesh_api::manifest::{
    Affinity, Decision, Import, REFUSED_ANNOTATION, ServicePort, StoredService,
};
use clustermesh_api::records::{
    ClusterService, EndpointSlice, HOST_BY_NODES, HOST_DIRECT, PortMap,
};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::mesh::{
    HOST_DOWN, HOST_NOT_EXPORTED, SERVICE_EDIT_REFUSED, SERVICE_MISMATCH, SERVICE_NOT_GLOBAL,
    SERVICE_NOT_READY, SERVICE_PORT_CLOSED, SERVICE_UNKNOWN_CLUSTER, SERVICE_UNUSABLE,
    SERVICE_WITHOUT_FAILOVER,
};
use clustermesh_conditions::mesh::some_of;

use super::reasons::HANGS;
use crate::reader::Reader;
pub use active::name_active_clusters;

/// A peer chooses the names in its part of a cause. This limit keeps it from pushing the other clusters' parts out.
const PART_CHARACTERS_MAX: usize = 256;

/// A Service's backends in one cluster.
#[derive(Clone, Debug, Default)]
struct Offer {
    has_backends: bool,
    has_usable: bool,
    hangs: bool,
    /// The peer shares the Service, and no ServiceImportPolicy allows that.
    is_excluded: bool,
    /// A peer's record of the Service has no selector.
    lacks_selector: bool,
    /// Name and protocol of the ports that have a usable backend.
    served: BTreeSet<(String, String)>,
    /// Target ports of the backends that are not ready, such as `8080/TCP`.
    failing: BTreeSet<String>,
    /// Why they are not, as their cluster says.
    reason: Option<String>,
    /// This cluster's exported hosts that fail their checks, each with its reason.
    down_hosts: Vec<String>,
    /// Usable backends with IPv4 and with IPv6. A dual-stack pod counts in both.
    usable: [usize; 2],
    /// `None` if the cluster is a peer without a record of the Service. Empty for a headless one.
    declared: Option<PortMap>,
    /// A peer's active cluster.
    decision: Option<Decision>,
}

/// By the name of the Service.
type Offers = BTreeMap<String, Offer>;

/// The state of all Services of a cluster.
#[derive(Debug, Default)]
pub struct Survey {
    /// At most one about each Service's backends, and those about its active cluster, its exported hosts and a refused edit.
    pub conditions: Vec<Condition>,
    /// By namespace and name of a global Service, and by cluster. Peers that do not share the Service are left out.
    pub usable_backends: Vec<([String; 3], usize)>,
}

/// Reads all Services of the cluster `own`.
#[must_use]
pub fn survey(reader: &dyn Reader, own: &str, peers: &[&str]) -> Survey {
    let stored = reader.list(STORED_SERVICES_PREFIX.as_bytes());
    let services = stored.iter().map(|kv| StoredService::decode(&kv.value));
    // The keys are sorted by namespace, so only one namespace's offers are in memory.
    let (mut namespace, mut offers) = (String::new(), BTreeMap::<&str, Offers>::new());
    let mut found = Survey::default();
    for service in services.flatten() {
        let metadata = &service.object.metadata;
        if metadata.namespace != namespace {
            namespace.clone_from(&metadata.namespace);
            offers.clear();
        }
        let import = Import::read(&metadata.annotations);
        let name = import
            .as_ref()
            .map_or(&metadata.name, |import| &import.service);
        let annotations = service.object.service_annotations();
        let is_global = annotations.global;
        let mut clusters = Vec::new();
        for &cluster in [own].iter().chain(peers.iter().filter(|_| is_global)) {
            let read = || read_offers(reader, cluster, cluster == own, &namespace);
            let offer = offers.entry(cluster).or_insert_with(read).get(name);
            let offer = offer.cloned().unwrap_or_default();
            match import.as_ref().map(|import| import.clusters.get(cluster)) {
                None => clusters.push((cluster, offer)),
                Some(Some(names)) => clusters.push((cluster, offer.imported(names))),
                Some(None) => {}
            }
        }
        let outage = active::outage(own, &service, &clusters);
        found
            .conditions
            .extend(outage.or_else(|| judge(own, &service, &clusters)));
        found
            .conditions
            .extend(active::disagreements(own, &service, &clusters));
        found.conditions.extend(of_hosts(&service, &clusters));
        found
            .conditions
            .extend(unknown_clusters(own, &service, peers));
        if let Some(cause) = metadata.annotations.get(REFUSED_ANNOTATION) {
            let object = format!("service {namespace}/{}", metadata.name);
            let cause = format!("its previous annotations stay in force: {cause}");
            found
                .conditions
                .push(SERVICE_EDIT_REFUSED.raise(object, cause));
        }
        // An exported Service is reached under its import's name.
        if !is_global
            && !annotations.shared
            && clusters.iter().all(|(_, offer)| !offer.has_backends)
        {
            found
                .conditions
                .extend(lacks_annotation(reader, &service, peers));
        }
        for (cluster, offer) in clusters.iter().filter(|_| is_global) {
            if *cluster == own || offer.has_backends || offer.declared.is_some() {
                let count =
                    offer.usable[0].max(offer.usable[1]) * usize::from(offer.is_usable(&service));
                let labels = [
                    namespace.clone(),
                    metadata.name.clone(),
                    (*cluster).to_owned(),
                ];
                found.usable_backends.push((labels, count));
            }
        }
    }
    found
}

fn unknown_clusters(own: &str, service: &StoredService, peers: &[&str]) -> Option<Condition> {
    let (metadata, preference) = (&service.object.metadata, &service.object.spec.clusters);
    let named = preference
        .order
        .iter()
        .chain(preference.weights.keys())
        .map(String::as_str);
    let unknown = Vec::from_iter(named.filter(|name| *name != own && !peers.contains(name)));
    (!unknown.is_empty()).then(|| {
        let object = format!("service {}/{}", metadata.namespace, metadata.name);
        let cause = format!(
            "it prefers the unknown cluster {}",
            some_of(unknown.into_iter())
        );
        SERVICE_UNKNOWN_CLUSTER.raise(object, cause)
    })
}

/// Says which hosts without an agent other clusters cannot use.
fn of_hosts(service: &StoredService, clusters: &[(&str, Offer)]) -> Vec<Condition> {
    let metadata = &service.object.metadata;
    let object = || format!("service {}/{}", metadata.namespace, metadata.name);
    let refusal = service.status.export_refusal.iter();
    let mut found =
        Vec::from_iter(refusal.map(|cause| HOST_NOT_EXPORTED.raise(object(), cause.clone())));
    let down = Vec::from_iter(clusters.iter().flat_map(|(_, offer)| &offer.down_hosts));
    let cause = some_of(down.into_iter().map(String::as_str));
    if !cause.is_empty() {
        found.push(HOST_DOWN.raise(object(), cause));
    }
    found
}

/// For a Service that is not global and has no backend.
fn lacks_annotation(
    reader: &dyn Reader,
    service: &StoredService,
    peers: &[&str],
) -> Option<Condition> {
    let metadata = &service.object.metadata;
    let name = format!("{}/{}", metadata.namespace, metadata.name);
    let peer = peers.iter().find(|peer| {
        let stored = reader.get(format!("{}{name}", Kind::Services.cache_prefix(peer)).as_bytes());
        let record = stored.and_then(|kv| ClusterService::decode(&kv.value).ok());
        record.is_some_and(|record| !record.backends.is_empty())
    })?;
    let cause = format!(
        "calls are refused: it has no backend here, and lacks the annotation service.cilium.io/global to use those of {peer}"
    );
    Some(SERVICE_NOT_GLOBAL.raise(format!("service {name}"), cause))
}

fn read_offers(reader: &dyn Reader, cluster: &str, is_own: bool, namespace: &str) -> Offers {
    let list = |prefix: &str| reader.list(format!("{prefix}{namespace}/").as_bytes());
    let mut offers = Offers::new();
    let slices = match is_own {
        true => [
            list(LOCAL_SLICES_PREFIX),
            list(&Kind::EndpointSlices.state_prefix(cluster)),
        ]
        .concat(),
        false => list(&Kind::EndpointSlices.cache_prefix(cluster)),
    };
    for slice in slices
        .iter()
        .flat_map(|kv| EndpointSlice::decode(&kv.value))
    {
        if let Some(name) = slice.service_name()
            && !(is_own && slice.is_of_host(HOST_BY_NODES))
        {
            let offer = offers.entry(name.to_owned()).or_default();
            offer.add_slice(&slice);
            let host = slice
                .endpoints
                .first()
                .and_then(|host| host.addresses.first());
            let host = host.filter(|_| is_own && slice.is_of_host(HOST_DIRECT));
            let down = host.zip(slice.not_ready_reason());
            offer
                .down_hosts
                .extend(down.map(|(host, reason)| format!("host {host}: {reason}")));
        }
    }
    for kv in list(&Kind::Services.cache_prefix(cluster)) {
        if let Ok(record) = ClusterService::decode(&kv.value) {
            offers
                .entry(record.name.clone())
                .or_default()
                .add_record(record);
        }
    }
    offers
}

impl Offer {
    fn add_slice(&mut self, slice: &EndpointSlice) {
        self.is_excluded |= slice.is_excluded();
        if slice.endpoints.is_empty() {
            return;
        }
        // A draining backend is the last resort, but it takes calls unless it hangs.
        let hangs = slice
            .not_ready_reason()
            .is_some_and(|reason| reason.contains(HANGS));
        self.hangs |= hangs;
        let usable = slice.endpoints.iter().filter(|endpoint| {
            endpoint.is_ready() || (endpoint.is_serving() && endpoint.is_terminating() && !hangs)
        });
        let usable = usable.count();
        let is_usable = usable > 0;
        self.usable[usize::from(slice.address_type == "IPv6")] += usable;
        self.has_backends = true;
        self.has_usable |= is_usable;
        for port in &slice.ports {
            let protocol = port.protocol.as_deref().unwrap_or("TCP").to_owned();
            match is_usable {
                true => self
                    .served
                    .insert((port.name.clone().unwrap_or_default(), protocol)),
                false => self
                    .failing
                    .insert(format!("{}/{protocol}", port.port.unwrap_or(0))),
            };
        }
        self.reason = self.reason.take().or_else(|| slice.not_ready_reason());
    }

    /// The reason in parentheses. It is quoted, so that a peer's words cannot pass for ours.
    fn quoted_reason(&self) -> String {
        self.reason
            .as_ref()
            .map_or_else(String::new, |reason| format!(" ({reason:?})"))
    }

    /// The record lists only ready backends. They count if the peer publishes no slices.
    fn add_record(&mut self, record: ClusterService) {
        if record.is_excluded() {
            self.is_excluded = true;
            return;
        }
        self.decision = Decision::published(&record);
        self.lacks_selector = record.selector.is_empty();
        self.declared = Some(record.frontends.into_values().next().unwrap_or_default());
        if !self.has_backends && !record.backends.is_empty() {
            (self.has_backends, self.has_usable) = (true, true);
            for address in record.backends.keys() {
                self.usable[usize::from(address.contains(':'))] += 1;
            }
            let ports = record.backends.into_values().flatten();
            self.served = ports.map(|(name, port)| (name, port.protocol)).collect();
        }
    }

    /// Gives the ports an import's names. The controller reports differences between exports as conflicts.
    fn imported(self, names: &BTreeMap<String, String>) -> Self {
        let renamed = |(there, protocol): &(String, String)| {
            let (here, _) = names.iter().find(|(_, name)| *name == there)?;
            Some((here.clone(), protocol.clone()))
        };
        Self {
            served: self.served.iter().filter_map(renamed).collect(),
            declared: Some(PortMap::default()),
            ..self
        }
    }

    fn serves(&self, port: &ServicePort) -> bool {
        let key = (port.name.clone(), port.protocol.name().to_owned());
        self.served.contains(&key)
    }

    /// One port is enough, because Services often have ports that no program uses.
    fn is_usable(&self, service: &StoredService) -> bool {
        let spec = &service.object.spec;
        (spec.is_headless() && self.has_usable) || spec.ports.iter().any(|port| self.serves(port))
    }

    /// The peer's name for `port`, if it has that number only under another name.
    fn other_name(&self, port: &ServicePort) -> Option<&String> {
        let declared = self.declared.as_ref()?;
        let (name, _) = declared.iter().find(|(_, theirs)| {
            theirs.port == port.port && theirs.protocol == port.protocol.name()
        })?;
        (!declared.contains_key(&port.name)).then_some(name)
    }

    /// How the peer's ports differ from ours.
    fn mismatch(&self, service: &StoredService) -> Option<String> {
        let ports = &service.object.spec.ports;
        let renamed = ports
            .iter()
            .find_map(|port| Some((port, self.other_name(port)?)));
        if let Some((port, theirs)) = renamed {
            return Some(format!(
                "port {} is named {theirs:?} there, and {:?} here",
                port.port, port.name
            ));
        }
        (self.has_usable && !self.is_usable(service)).then(|| {
            let served = self
                .served
                .iter()
                .map(|(name, protocol)| format!("{name:?} ({protocol})"));
            format!(
                "its backends serve only the ports {}",
                Vec::from_iter(served).join(", ")
            )
        })
    }

    /// Why this cluster's backends get no calls; `None` if they do.
    fn fault(&self, is_own: bool, service: &StoredService) -> Option<String> {
        if self.has_usable {
            return self.mismatch(service);
        }
        if self.is_excluded {
            return Some("excluded: no ServiceImportPolicy of this namespace allows it".to_owned());
        }
        if !self.has_backends {
            let lacks_selector = match is_own {
                true => service.object.spec.selector.is_empty(),
                false => self.lacks_selector,
            };
            let text = match is_own || self.declared.is_some() {
                true if lacks_selector => "it has no selector",
                true => "no running pod matches the selector",
                false => {
                    "not shared: the Service is missing in this namespace, lacks the annotation service.cilium.io/global, has service.cilium.io/shared: false, or a PeerView hides it"
                }
            };
            return Some(text.to_owned());
        }
        let reason = self.quoted_reason();
        Some(
            match some_of(self.failing.iter().map(String::as_str)).as_str() {
                "" => format!("no backend is ready{reason}"),
                ports => format!("no backend is ready at port {ports}{reason}"),
            },
        )
    }
}

/// One Service has at most one condition, the worst.
fn judge(own: &str, service: &StoredService, clusters: &[(&str, Offer)]) -> Option<Condition> {
    let (spec, annotations) = (&service.object.spec, service.object.service_annotations());
    let offers = || clusters.iter().map(|(_, offer)| offer);
    let usable = offers().filter(|offer| offer.is_usable(service)).count();
    let deployed = offers().filter(|offer| offer.has_backends).count();
    let lacks_port = spec.ports.iter().any(|port| {
        offers().any(|offer| offer.has_usable && offer.other_name(port).is_some())
            && !offers().any(|offer| offer.serves(port))
    });
    // Without a sign of that, the other clusters only call the Service.
    let wants_failover = deployed > 1
        || (clusters.len() > 1
            && (annotations.affinity != Affinity::None || spec.clusters.names_clusters()));
    // A passive cluster often has no ready backend until its database is promoted.
    let wants_failover = wants_failover && spec.clusters.active.is_none();
    let metadata = &service.object.metadata;
    let object = format!("service {}/{}", metadata.namespace, metadata.name);
    let outage = if offers().any(|offer| offer.hangs) {
        "calls get no answer"
    } else {
        "calls are refused"
    };
    let (kind, summary) = if !annotations.global {
        // A Service without any pod may be scaled to zero on purpose.
        (usable == 0 && deployed > 0).then_some((&SERVICE_NOT_READY, outage))?
    } else if usable == 0 || lacks_port {
        (&SERVICE_UNUSABLE, outage)
    } else if offers().any(|offer| offer.has_usable && offer.mismatch(service).is_some()) {
        (&SERVICE_MISMATCH, "some backends are not used")
    } else if usable == 1 && wants_failover {
        (&SERVICE_WITHOUT_FAILOVER, "only one cluster can serve it")
    } else {
        let is_closed = |port: &&ServicePort| !offers().any(|offer| offer.serves(port));
        let port = spec
            .ports
            .iter()
            .find(is_closed)
            .filter(|_| !spec.is_headless())?;
        let reason = offers().map(Offer::quoted_reason).max().unwrap_or_default();
        let cause = format!(
            "no backend serves port {}/{}{reason}",
            port.port,
            port.protocol.name()
        );
        return Some(SERVICE_PORT_CLOSED.raise(object, cause));
    };
    // Clusters with backends come first, because the fault is most likely there.
    let mut faults = BTreeMap::<_, Vec<&str>>::new();
    for (cluster, offer) in clusters {
        if let Some(fault) = offer.fault(*cluster == own, service) {
            faults
                .entry((!offer.has_backends, fault))
                .or_default()
                .push(cluster);
        }
    }
    let mut cause = summary.to_owned();
    for ((_, fault), names) in faults {
        cause += &format!(
            ". In {}: {fault:.PART_CHARACTERS_MAX$}",
            some_of(names.into_iter())
        );
    }
    Some(kind.raise(object, cause))
}

#[cfg(test)]
mod tests;
