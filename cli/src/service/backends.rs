//! The backends of one service: health, and whether new connections go there.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;
use std::net::IpAddr;

use clustermesh_api::manifest::{Affinity, Import, ServicePort, StoredService};
use clustermesh_api::records::{ClusterService, Endpoint, EndpointSlice, PortMap, Readiness};
use clustermesh_conditions::mesh::Silence;
use clustermesh_node_core::lb::select::{Candidate, Wish, spread};
use clustermesh_node_core::records;
use clustermesh_node_core::records::Condition;
use serde_json::{Value, json};

use super::usage::Usage;
use crate::output::{Table, printable};

/// An address that serves the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    pub cluster: String,
    pub address: IpAddr,
    pub node: String,
    /// Empty where it is not known.
    pub pod: String,
    pub condition: Condition,
    /// Names of the service's ports that it serves.
    pub ports: BTreeSet<String>,
    /// Why backends of its slice are not ready.
    pub reason: Option<String>,
}

impl Backend {
    fn serves(&self, port: &ServicePort) -> bool {
        self.ports.contains(&port.name)
    }

    pub fn is_ready(&self) -> bool {
        self.condition == Condition::Ready
    }
}

/// State of the mesh by which backends are judged.
#[derive(Debug, Default)]
pub struct Facts {
    /// This cluster.
    pub own: String,
    pub usage: Usage,
    pub silence: Silence,
    /// Its nodes translate between IPv4 and IPv6.
    pub translates: bool,
    /// The percent of the Service's new connections that is to leave each cluster.
    pub evacuated: BTreeMap<String, u8>,
    /// Probes of this cluster's backends that are not ready; `None`: there were none yet.
    pub readiness: BTreeMap<IpAddr, Option<Readiness>>,
}

/// One backend as it is shown, with its addresses of both families.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub cluster: String,
    pub pod: String,
    pub node: String,
    pub addresses: Vec<IpAddr>,
    pub health: &'static str,
    pub gets_connections: bool,
    pub why: String,
}

fn condition(endpoint: &Endpoint) -> Condition {
    match (
        endpoint.is_ready(),
        endpoint.is_serving() && endpoint.is_terminating(),
    ) {
        (true, _) => Condition::Ready,
        (_, true) => Condition::Draining,
        _ => Condition::Unusable,
    }
}

pub fn of_slices(cluster: &str, slices: &[EndpointSlice]) -> Vec<Backend> {
    let endpoints = slices.iter().flat_map(|of| repeat(of).zip(&of.endpoints));
    let backend = |(slice, endpoint): (&EndpointSlice, &Endpoint)| {
        let ports = slice.ports.iter();
        Some(Backend {
            cluster: cluster.to_owned(),
            address: endpoint.addresses.first()?.parse().ok()?,
            node: endpoint.node_name.clone().unwrap_or_default(),
            pod: String::new(),
            condition: condition(endpoint),
            reason: slice.not_ready_reason(),
            ports: ports
                .map(|port| port.name.clone().unwrap_or_default())
                .collect(),
        })
    };
    endpoints.filter_map(backend).collect()
}

/// The backends of a service record, which names ready ones only.
pub fn of_service(cluster: &str, service: &ClusterService) -> Vec<Backend> {
    let backend = |(address, ports): (&String, &PortMap)| {
        Some(Backend {
            cluster: cluster.to_owned(),
            address: address.parse().ok()?,
            node: String::new(),
            pod: String::new(),
            condition: Condition::Ready,
            ports: ports.keys().cloned().collect(),
            reason: None,
        })
    };
    service.backends.iter().filter_map(backend).collect()
}

/// Keeps the backends of the clusters that export to an import, and gives their ports the import's names.
pub fn keep_exported(backends: &mut Vec<Backend>, import: &Import) {
    backends.retain_mut(|backend| {
        let Some(names) = import.clusters.get(&backend.cluster) else {
            return false;
        };
        let served = names
            .iter()
            .filter(|(_, there)| backend.ports.contains(*there));
        backend.ports = served.map(|(name, _)| name.clone()).collect();
        true
    });
}

#[derive(Clone, Copy)]
struct Choice {
    address: IpAddr,
    is_local: bool,
    condition: Condition,
    on_dead_node: bool,
    evacuated_percent: u8,
    rank: usize,
}

impl Candidate for Choice {
    fn is_local(&self) -> bool {
        self.is_local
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
}

/// Predicts the choice of agents that cannot be asked. It knows no ejections, drills or round trips.
fn predicted(service: &StoredService, backends: &[Backend], facts: &Facts) -> BTreeSet<IpAddr> {
    let annotations = service.object.service_annotations();
    let affinity = match annotations.affinity {
        Affinity::None => records::Affinity::None,
        Affinity::Local => records::Affinity::Local,
        Affinity::Remote => records::Affinity::Remote,
    };
    let wish = Wish {
        global: annotations.global,
        affinity,
        min_ready_percent: service.object.spec.clusters.min_ready_percent,
        min_ready: service.object.spec.clusters.min_ready,
        // Together the nodes of all zones use every zone.
        own_zone_first: false,
    };
    let mut chosen = BTreeSet::new();
    let in_force = service.clusters_in_force();
    let ports = service.object.spec.ports.iter();
    for (port, v4) in ports.flat_map(|port| [(port, true), (port, false)]) {
        let vips = &service.status.cluster_ips;
        if annotations.translates && vips.iter().all(|vip| vip.is_ipv4() != v4) && !vips.is_empty()
        {
            continue;
        }
        let condition = |backend: &Backend| match backend.serves(port)
            && !in_force.is_passive(&backend.cluster)
        {
            true => backend.condition,
            false => Condition::Unusable,
        };
        // A cluster gives backends of the other family only if its best one has that.
        let mut best = BTreeMap::new();
        for backend in backends
            .iter()
            .filter(|_| annotations.translates && facts.translates)
        {
            let rank = (condition(backend), backend.address.is_ipv4() != v4);
            let held = best.entry(&backend.cluster).or_insert(rank);
            *held = rank.min(*held);
        }
        let is_foreign = |b: &Backend| best.get(&b.cluster).is_some_and(|(_, foreign)| *foreign);
        let of_family = backends
            .iter()
            .filter(|b| (b.address.is_ipv4() != v4) == is_foreign(b));
        let choices: Vec<Choice> = of_family
            .map(|backend| Choice {
                address: backend.address,
                is_local: backend.cluster == facts.own,
                condition: condition(backend),
                on_dead_node: facts.silence.is_dead(&backend.cluster, &backend.node),
                evacuated_percent: facts.evacuated.get(&backend.cluster).copied().unwrap_or(0),
                rank: match &service.object.spec.clusters {
                    // Nodes may differ on which other cluster is nearest.
                    clusters if clusters.nearest => usize::from(backend.cluster != facts.own),
                    clusters => clusters.rank(&backend.cluster),
                },
            })
            .collect();
        let (parts, _) = spread(choices, &wish);
        let used = parts.iter().flat_map(|part| &part.backends);
        chosen.extend(used.map(|choice| choice.address));
    }
    chosen
}

/// The rows of the table: this cluster first, then by cluster, node and pod.
pub fn judge(service: &StoredService, backends: Vec<Backend>, facts: &Facts) -> Vec<Row> {
    let chosen = facts.usage.used(|| predicted(service, &backends, facts));
    // With translation, frontends may use one address of a dual-stack pod. It stays one row.
    let translates = service.object.service_annotations().translates;
    let used = backends
        .iter()
        .filter(|of| translates && !of.pod.is_empty() && chosen.contains(&of.address));
    let used: BTreeSet<_> = used
        .map(|of| (of.cluster.clone(), of.pod.clone()))
        .collect();
    let mut rows: Vec<Row> = Vec::new();
    for backend in backends {
        let is_dead = facts.silence.is_dead(&backend.cluster, &backend.node);
        // A node's address may stand for several exported hosts, of which only some are ready.
        let gets_connections = (chosen.contains(&backend.address)
            && (backend.condition != Condition::Unusable || !backend.ports.is_empty()))
            || (backend.is_ready()
                && used.contains(&(backend.cluster.clone(), backend.pod.clone())));
        let row = Row {
            health: match backend.condition {
                Condition::Unusable => "not ready",
                _ if is_dead => "node dead",
                Condition::Draining => "draining",
                Condition::Ready => "ready",
            },
            why: why(service, &backend, facts, gets_connections),
            addresses: vec![backend.address],
            cluster: backend.cluster,
            pod: backend.pod,
            node: backend.node,
            gets_connections,
        };
        // The other family of the same pod.
        let same = rows.iter_mut().find(|held| {
            !row.pod.is_empty()
                && held
                    .addresses
                    .iter()
                    .all(|ip| ip.is_ipv4() != row.addresses[0].is_ipv4())
                && Row {
                    addresses: row.addresses.clone(),
                    ..(*held).clone()
                } == row
        });
        match same {
            Some(held) => held.addresses.extend(row.addresses),
            None => rows.push(row),
        }
    }
    rows.sort_by_cached_key(|row| {
        let name = (row.cluster.clone(), row.node.clone(), row.pod.clone());
        (row.cluster != facts.own, name, row.addresses.clone())
    });
    rows
}

fn why(service: &StoredService, backend: &Backend, facts: &Facts, gets: bool) -> String {
    let silent_to = facts.silence.silent_to(&backend.cluster, &backend.node);
    let silent_to: Vec<&str> = silent_to.into_iter().collect();
    let is_dead = facts.silence.is_dead(&backend.cluster, &backend.node);
    if backend.condition == Condition::Unusable {
        return not_ready(service, backend, facts);
    }
    let ports = service.object.spec.ports.iter();
    if !backend.ports.is_empty() && !gets && !ports.clone().any(|port| backend.serves(port)) {
        let names = Vec::from_iter(
            backend
                .ports
                .iter()
                .take(5)
                .map(|name| format!("\"{name:.63}\"")),
        );
        return format!(
            "ports are matched by name, and it serves only {}",
            names.join(", ")
        );
    }
    let closed = does_not_answer(ports.filter(|port| !backend.serves(port)));
    if !gets && service.clusters_in_force().is_passive(&backend.cluster) {
        return format!("cluster {} is passive", backend.cluster);
    }
    if let Some(reason) = facts.usage.avoidance(backend.address)
        && backend.is_ready()
        && closed.is_empty()
        && silent_to.is_empty()
    {
        return reason;
    }
    match (gets, is_dead) {
        (true, true) if service.object.spec.clusters.active.is_some() => {
            "its node is dead, but its cluster is the active one".to_owned()
        }
        (true, true) => "its node is dead, but there is no other backend to use".to_owned(),
        (false, true) => format!("its node does not answer {}", silent_to.join(", ")),
        (true, false) if !silent_to.is_empty() => format!(
            "not from {}: no answer from its node there",
            silent_to.join(", ")
        ),
        (true, false) if !closed.is_empty() => format!("{closed}; used for the other ports"),
        (false, false)
            if !backend.ports.is_empty()
                && !service
                    .object
                    .spec
                    .ports
                    .iter()
                    .any(|port| backend.serves(port)) =>
        {
            format!(
                "it serves no port of this cluster's Service; its ports are named {:?}",
                Vec::from_iter(&backend.ports)
            )
        }
        (false, false) if !closed.is_empty() => format!("{closed}; others go first"),
        (true, false) => match problems(service, backend, facts).first() {
            Some(problem) => format!("{problem}; no other backend is ready"),
            None => String::new(),
        },
        (false, false) if backend.condition == Condition::Draining => {
            match problems(service, backend, facts).first() {
                Some(problem) => format!("{problem}; others are ready"),
                None => "it is terminating, and others are ready".to_owned(),
            }
        }
        (false, false) if facts.evacuated.get(&backend.cluster) == Some(&100) => {
            format!("cluster {} is evacuated", backend.cluster)
        }
        (false, false) => match service.object.service_annotations().affinity {
            Affinity::Local => "affinity local: backends of this cluster go first".to_owned(),
            Affinity::Remote => "affinity remote: backends of other clusters go first".to_owned(),
            Affinity::None if service.object.spec.clusters.names_clusters() => {
                "the service prefers other clusters".to_owned()
            }
            Affinity::None => "others go first".to_owned(),
        },
    }
}

fn not_ready(service: &StoredService, backend: &Backend, facts: &Facts) -> String {
    let Some(readiness) = facts.readiness.get(&backend.address) else {
        return match &backend.reason {
            Some(reason) => format!("cluster {} says: {reason:?}", backend.cluster),
            None => format!("cluster {} says that it is not ready", backend.cluster),
        };
    };
    let Some(readiness) = readiness else {
        return format!("the agent on {} has not probed it yet", backend.node);
    };
    let ports = service.object.spec.ports.iter();
    let closed = ports.filter(|port| {
        let answers = readiness.is_ready(port.target(), port.protocol.name());
        answers != Some(true)
    });
    let text = does_not_answer(closed);
    match problems(service, backend, facts).first() {
        Some(problem) if !service.object.spec.checks.is_empty() => problem.clone(),
        Some(problem) => format!("{text}: {problem}"),
        None if text.is_empty() => backend.reason.clone().unwrap_or_default(),
        None => text,
    }
}

/// Names these ports; empty if there are none.
fn does_not_answer<'a>(ports: impl Iterator<Item = &'a ServicePort>) -> String {
    let ports = ports.map(|port| format!("{}/{}", port.target(), port.protocol.name()));
    match ports.collect::<Vec<_>>().join(", ") {
        ports if ports.is_empty() => ports,
        ports => format!("port {ports} does not answer"),
    }
}

/// Problems that the backend's agent reports for the ports of the service.
fn problems(service: &StoredService, backend: &Backend, facts: &Facts) -> Vec<String> {
    let Some(Some(readiness)) = facts.readiness.get(&backend.address) else {
        return Vec::new();
    };
    let ports = service.object.spec.ports.iter();
    let known = ports.filter_map(|port| readiness.port(port.target(), port.protocol.name()));
    let problems = known.filter(|port| !port.ready && !port.problem.is_empty());
    problems.map(|port| port.problem.clone()).collect()
}

pub fn to_text(own: &str, service: &StoredService, rows: &[Row]) -> String {
    let metadata = &service.object.metadata;
    let annotations = service.object.service_annotations();
    let addresses = service.status.cluster_ips.iter().map(ToString::to_string);
    let scope = match annotations.global {
        true => format!("global, {}", preference(service)),
        false => "of this cluster only".to_owned(),
    };
    let used = rows.iter().filter(|row| row.gets_connections).count();
    let mut text = format!(
        "Service {}/{} ({}): {scope}\nNew connections in cluster {own} go to {used} of {} backends\n",
        metadata.namespace,
        metadata.name,
        addresses.collect::<Vec<_>>().join(" "),
        rows.len(),
    );
    text = text.lines().map(|line| printable(line) + "\n").collect();
    if rows.is_empty() {
        return text;
    }
    let mut table = Table::new(&[
        "CLUSTER",
        "NODE",
        "POD",
        "ADDRESSES",
        "HEALTH",
        "USED",
        "WHY",
    ]);
    for row in rows {
        let addresses: Vec<String> = row.addresses.iter().map(ToString::to_string).collect();
        table.row(vec![
            row.cluster.clone(),
            row.node.clone(),
            row.pod.clone(),
            addresses.join(","),
            row.health.to_owned(),
            if row.gets_connections { "yes" } else { "no" }.to_owned(),
            row.why.clone(),
        ]);
    }
    text + "\n" + &table.render()
}

fn preference(service: &StoredService) -> String {
    let clusters = service.clusters_in_force();
    let weights = clusters.weights.iter();
    let weights: Vec<String> = weights
        .map(|(name, weight)| format!("{name} {weight}"))
        .collect();
    let mut text = match (clusters.order.is_empty(), weights.is_empty()) {
        _ if clusters.active.is_some() => format!(
            "cluster {} is active at generation {}",
            clusters.active.as_deref().unwrap_or_default(),
            clusters.generation
        ),
        _ if clusters.nearest => "each node its nearest cluster first".to_owned(),
        (false, _) => format!("clusters in the order {}", clusters.order.join(", ")),
        (_, false) => format!("weights {}", weights.join(", ")),
        _ => format!("affinity {}", service.object.service_annotations().affinity),
    };
    if clusters.min_ready > 0 {
        text += &format!(
            ", less preferred backends are added below {} ready",
            clusters.min_ready
        );
    }
    if clusters.min_ready_percent > 0 {
        text += &format!(
            ", less preferred backends are added below {} % ready",
            clusters.min_ready_percent
        );
    }
    text += match service.object.spec.traffic_distribution {
        Some(clustermesh_api::manifest::TrafficDistribution::PreferSameNode) => {
            ", each node its own backends first, then its zone"
        }
        Some(_) => ", each node its own zone first",
        None => "",
    };
    text
}

pub fn to_json(service: &StoredService, rows: &[Row], usage: &Usage) -> Value {
    let metadata = &service.object.metadata;
    let annotations = service.object.service_annotations();
    let row = |row: &Row| {
        json!({
            "cluster": row.cluster,
            "node": row.node,
            "pod": row.pod,
            "addresses": row.addresses,
            "health": row.health,
            "used": row.gets_connections,
            "sharePercent": usage.share_percent(&row.addresses),
            "why": row.why,
        })
    };
    json!({
        "namespace": metadata.namespace,
        "name": metadata.name,
        "addresses": service.status.cluster_ips,
        "global": annotations.global,
        "affinity": annotations.affinity.to_string(),
        "clusters": service.clusters_in_force(),
        "askedNodes": Vec::from_iter(usage.by_node.keys()),
        "backends": rows.iter().map(row).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::NAT46X64_ANNOTATION;
    use clustermesh_api::records::PortReadiness;

    use super::*;
    use crate::fixtures::{observer, status};

    fn service(affinity: &str) -> StoredService {
        let json = json!({
            "apiVersion": "clustermesh.io/v1", "kind": "Service",
            "metadata": {"name": "cart", "namespace": "shop", "annotations": {
                "service.cilium.io/global": "true", "service.cilium.io/affinity": affinity}},
            "spec": {"selector": {"app": "cart"}, "ports": [{"port": 80, "targetPort": 8080}]},
            "status": {"clusterIPs": ["10.96.0.7"]},
        });
        StoredService::decode(json.to_string().as_bytes()).unwrap()
    }

    fn backend(cluster: &str, node: &str, address: &str, condition: Condition) -> Backend {
        Backend {
            cluster: cluster.to_owned(),
            address: address.parse().unwrap(),
            reason: None,
            node: node.to_owned(),
            pod: format!("cart-{node}"),
            condition,
            ports: [String::new()].into(),
        }
    }

    #[test]
    fn an_import_has_the_backends_of_exporting_clusters_under_its_own_port_names() {
        let import = json!({"service": "cart", "clusters": {"b": {"web": "", "dns": "dns"}}});
        let mut backends = vec![
            backend("a", "n1", "10.1.0.4", Condition::Ready),
            backend("b", "n1", "10.2.0.4", Condition::Ready),
        ];
        keep_exported(&mut backends, &serde_json::from_value(import).unwrap());
        assert_eq!((backends.len(), &*backends[0].cluster), (1, "b"));
        assert_eq!(backends[0].ports, ["web".to_owned()].into());
    }

    fn world() -> (Vec<Backend>, Facts) {
        let backends = vec![
            backend("b", "n1", "10.2.0.4", Condition::Ready),
            backend("a", "n2", "10.1.1.4", Condition::Ready),
            backend("a", "n2", "fd0c:1::4", Condition::Ready),
            backend("a", "n1", "10.1.0.4", Condition::Unusable),
        ];
        let facts = Facts {
            own: "a".to_owned(),
            readiness: BTreeMap::from([(
                "10.1.0.4".parse().unwrap(),
                Some(Readiness {
                    ports: vec![PortReadiness {
                        port: 8080,
                        protocol: "TCP".to_owned(),
                        ..PortReadiness::default()
                    }],
                }),
            )]),
            ..Facts::default()
        };
        (backends, facts)
    }

    #[test]
    fn each_backend_is_shown_with_the_reason_why_it_is_used_or_not() {
        let (backends, facts) = world();
        let rows = judge(&service("local"), backends, &facts);
        assert_eq!(
            to_text("a", &service("local"), &rows),
            "\
Service shop/cart (10.96.0.7): global, affinity local
New connections in cluster a go to 1 of 3 backends

CLUSTER  NODE  POD      ADDRESSES           HEALTH     USED  WHY
a        n1    cart-n1  10.1.0.4            not ready  no    port 8080/TCP does not answer
a        n2    cart-n2  10.1.1.4,fd0c:1::4  ready      yes   -
b        n1    cart-n1  10.2.0.4            ready      no    affinity local: backends of this cluster go first
"
        );
    }

    #[test]
    fn a_port_that_the_preferred_cluster_lacks_goes_to_the_other_one() {
        let mut service = service("local");
        service.object.spec.ports.push(ServicePort {
            name: "admin".to_owned(),
            target_port: Some(8081),
            ..service.object.spec.ports[0].clone()
        });
        let (mut backends, facts) = world();
        backends[0].ports.insert("admin".to_owned());
        let rows = judge(&service, backends, &facts);
        assert_eq!(
            rows[1].why,
            "port 8081/TCP does not answer; used for the other ports"
        );
        assert!(rows[1].gets_connections && rows[2].gets_connections);
    }

    #[test]
    fn a_translated_backend_is_used_only_when_the_affinity_allows_it() {
        let mut service = service("local");
        let annotations = &mut service.object.metadata.annotations;
        annotations.insert(NAT46X64_ANNOTATION.to_owned(), "true".to_owned());
        for (translates, own, expected) in [
            (true, Condition::Ready, [true, false]),
            (true, Condition::Unusable, [false, true]),
            (false, Condition::Unusable, [false, false]),
        ] {
            let backends = vec![
                backend("a", "n1", "10.1.0.4", own),
                backend("b", "n1", "fd0c:2::4", Condition::Ready),
            ];
            let facts = Facts {
                own: "a".to_owned(),
                translates,
                ..Facts::default()
            };
            let rows = judge(&service, backends, &facts);
            assert_eq!(
                Vec::from_iter(rows.iter().map(|row| row.gets_connections)),
                expected
            );
        }
    }

    #[test]
    fn a_dead_node_hands_over_to_the_other_cluster() {
        let (mut backends, mut facts) = world();
        facts.silence = Silence::of(&status(vec![observer("n1", &[("a", &["n2"], 1)])]));
        // Of one family, so that no other family has its own choice.
        backends.retain(|backend| backend.address.is_ipv4());
        let rows = judge(&service("local"), backends, &facts);
        let shown: Vec<_> = rows
            .iter()
            .map(|row| (row.health, row.gets_connections, row.why.as_str()))
            .collect();
        assert_eq!(
            shown[1],
            ("node dead", false, "its node does not answer n1")
        );
        assert_eq!(shown[2], ("ready", true, ""));
    }
}
