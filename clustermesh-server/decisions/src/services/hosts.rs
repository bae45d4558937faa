//! The backends that stand for exported hosts.
//!
//! Other clusters get the router addresses of the nodes that check a host, each with the port that leads there. So a peer accepts
//! no address outside our pod CIDRs, and its nodes fail over as for any pod. This cluster's clients get the host itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::manifest::{ExportedHost, ExportedPort, ServicePort, StoredService};
use clustermesh_api::records::{
    AddressType, EndpointPort, EndpointSlice, HOST_BY_NODES, HOST_DIRECT, HOST_LABEL,
    NOT_READY_ANNOTATION, Node, PortMap, Readiness, SERVICE_NAME_LABEL, ServicePortNumber,
};

use super::reasons;
use super::render::{self, Backend, ClosedPorts};
use crate::address::Family;
use crate::settings::ClusterSettings;

const UNCHECKED: &str = "no node has checked it";

/// The nodes' reports about exported hosts.
#[derive(Clone, Debug, Default)]
pub(super) struct Carriers {
    /// By node. VMs are left out, because their owners could draw any export to themselves.
    routers: BTreeMap<String, Vec<IpAddr>>,
    /// By node and router address.
    reports: BTreeMap<String, BTreeMap<IpAddr, Readiness>>,
    /// Nodes without a session, whose reports may be old.
    stale: BTreeSet<String>,
}

/// One backend, and the ports of the host that it serves.
struct Way {
    backend: Backend,
    /// With the port to which clients connect as the target.
    ports: Vec<ServicePort>,
}

/// Each of these returns whether exported hosts must be rendered again.
impl Carriers {
    pub(super) fn set_node(&mut self, name: &str, node: Option<&Node>) -> bool {
        match node.filter(|node| node.machine().is_none()) {
            Some(node) => {
                let routers = node.addresses_of(&AddressType::CiliumInternalIP);
                self.routers.insert(name.to_owned(), routers.collect())
            }
            None => self.routers.remove(name),
        };
        self.reports.contains_key(name)
    }

    pub(super) fn set_stale(&mut self, node: &str, is_stale: bool) -> bool {
        let has_changed = match is_stale {
            true => self.stale.insert(node.to_owned()),
            false => self.stale.remove(node),
        };
        has_changed && self.reports.contains_key(node)
    }

    pub(super) fn set_report(
        &mut self,
        node: &str,
        address: IpAddr,
        report: Option<&Readiness>,
    ) -> bool {
        if let Some(report) = report.filter(|_| self.is_router(node, address)) {
            let reports = self.reports.entry(node.to_owned()).or_default();
            reports.insert(address, report.clone());
            return true;
        }
        let Some(reports) = self.reports.get_mut(node) else {
            return false;
        };
        let was_there = reports.remove(&address).is_some();
        if reports.is_empty() {
            self.reports.remove(node);
        }
        was_there
    }
}

impl Carriers {
    fn is_router(&self, node: &str, address: IpAddr) -> bool {
        self.routers
            .get(node)
            .is_some_and(|all| all.contains(&address))
    }

    /// Node, router address and report of those that check this host.
    fn checking(&self, host: &ExportedHost) -> Vec<(&str, IpAddr, &Readiness)> {
        let mut found = Vec::new();
        for (node, reports) in &self.reports {
            for (router, report) in reports {
                let mut ports = host.ports.iter();
                if ports.any(|port| is_ready(report, port).is_some())
                    && self.is_router(node, *router)
                {
                    found.push((node.as_str(), *router, report));
                }
            }
        }
        found
    }

    /// The host itself, and the nodes that lead to it.
    fn ways(&self, host: &ExportedHost, ignores_checks: bool) -> (Way, Vec<Way>) {
        let checking = self.checking(host);
        // A node that has died while the host was up must not keep it in use.
        let is_current = |node: &str| !self.stale.contains(node);
        let has_current = checking.iter().any(|(node, ..)| is_current(node));
        let counted = checking
            .iter()
            .filter(|(node, ..)| is_current(node) || !has_current);
        let counted: Vec<&Readiness> = counted.map(|(.., report)| *report).collect();
        let is_up = |port: &ExportedPort| {
            counted
                .iter()
                .any(|report| is_ready(report, port) == Some(true))
        };
        let why = |report: &Readiness| reasons::of_host(&host.ports, report);
        let down = match counted.is_empty() {
            true => Some(UNCHECKED.to_owned()),
            false if host.ports.iter().all(is_up) => None,
            false => counted.iter().copied().find_map(why),
        };
        let way =
            |address: IpAddr, node: &str, ports: Vec<ServicePort>, reason: Option<String>| Way {
                backend: Backend {
                    address,
                    node: node.to_owned(),
                    zone: None,
                    name: String::new(),
                    hostname: None,
                    ready: !ports.is_empty() && !host.terminating,
                    draining: !ports.is_empty() && host.terminating,
                    closed: ClosedPorts::default(),
                    reason,
                },
                ports,
            };
        let by_nodes = checking.iter().map(|&(node, router, report)| {
            let open = host.ports.iter().filter(|port| {
                ignores_checks || (is_ready(report, port) == Some(true) && is_up(port))
            });
            let open = open.map(|port| at(port, port.router_port));
            way(
                router,
                node,
                open.collect(),
                why(report).or_else(|| down.clone()),
            )
        });
        let by_nodes = by_nodes.collect();
        // Without a result, this cluster's clients use it as they use any other endpoint of a manifest.
        let is_checked = |port: &ExportedPort| {
            let mut results = counted
                .iter()
                .filter_map(|report| report.port(port.router_port, port.protocol.name()));
            results.any(|result| !result.problem.starts_with(reasons::NO_EXPORT))
        };
        let open = host
            .ports
            .iter()
            .filter(|port| ignores_checks || !is_checked(port) || is_up(port));
        let open = open.map(|port| at(port, port.port));
        (way(host.address, "", open.collect(), down), by_nodes)
    }

    /// The slices of a Service's exported hosts, by key. `zones` are those of the nodes.
    pub(super) fn slices(
        &self,
        settings: &ClusterSettings,
        service: &StoredService,
        zones: &BTreeMap<String, String>,
    ) -> BTreeMap<Bytes, Bytes> {
        let (spec, mut slices) = (&service.object.spec, BTreeMap::new());
        for host in &service.status.exported_hosts {
            let (mut direct, by_nodes) = self.ways(host, spec.publish_not_ready_addresses);
            let group = spec
                .endpoints
                .iter()
                .find(|group| group.addresses.contains(&host.address));
            direct.backend.zone = group.and_then(|group| group.zone.clone());
            slices.extend(slice(settings, service, host, &direct, None));
            for (index, mut way) in by_nodes.into_iter().enumerate() {
                way.backend.zone = zones.get(&way.backend.node).cloned();
                slices.extend(slice(settings, service, host, &way, Some(index)));
            }
        }
        slices
    }

    /// The backends of a `services/v1` record. It has one port for each address and name, so a node stands for only one host there.
    pub(super) fn ready_backends(&self, service: &StoredService) -> BTreeMap<String, PortMap> {
        let hosts = service.status.exported_hosts.iter();
        let ways = hosts.flat_map(|host| {
            self.ways(host, service.object.spec.publish_not_ready_addresses)
                .1
        });
        let entry = |way: Way| {
            let ports = way.ports.iter().map(|port| {
                let number = ServicePortNumber {
                    protocol: port.protocol.name().to_owned(),
                    port: port.target(),
                };
                (port.name.clone(), number)
            });
            (way.backend.address.to_string(), ports.collect::<PortMap>())
        };
        ways.filter(|way| way.backend.ready).map(entry).collect()
    }
}

fn is_ready(report: &Readiness, port: &ExportedPort) -> Option<bool> {
    report.is_ready(port.router_port, port.protocol.name())
}

fn at(port: &ExportedPort, number: u16) -> ServicePort {
    ServicePort {
        name: port.name.clone(),
        protocol: port.protocol,
        port: number,
        target_port: None,
        node_port: None,
    }
}

/// `index` numbers the nodes that lead to the host; `None` stands for the host itself.
fn slice(
    settings: &ClusterSettings,
    service: &StoredService,
    host: &ExportedHost,
    way: &Way,
    index: Option<usize>,
) -> Option<(Bytes, Bytes)> {
    let (metadata, family) = (
        &service.object.metadata,
        Family::of(way.backend.address).name(),
    );
    let (place, label) = match index {
        Some(_) => ("", HOST_BY_NODES),
        None => (".local", HOST_DIRECT),
    };
    let name = format!(
        "{}{place}.host{}-{}-{}",
        metadata.name,
        host.ports.first()?.router_port,
        family.to_lowercase(),
        index.unwrap_or_default()
    );
    let key = render::slice_key(settings, index.is_some(), &metadata.namespace, &name);
    let mut labels = metadata.labels.clone();
    labels.insert(SERVICE_NAME_LABEL.to_owned(), metadata.name.clone());
    labels.insert(HOST_LABEL.to_owned(), label.to_owned());
    let mut endpoint = render::endpoint(service, &way.backend);
    endpoint.node_name.take_if(|_| index.is_none());
    let ports: Vec<EndpointPort> = way.ports.iter().map(render::slice_port).collect();
    let reason = reasons::joined(way.backend.reason.as_deref().into_iter());
    let behind = index.and_then(|_| serde_json::to_string(host).ok());
    let annotations = [(NOT_READY_ANNOTATION, reason), (HOST_LABEL, behind)].into_iter();
    let slice = EndpointSlice {
        cluster: settings.name.clone(),
        cluster_id: settings.id,
        namespace: metadata.namespace.clone(),
        name,
        labels,
        annotations: annotations
            .filter_map(|(key, text)| Some((key.to_owned(), text?)))
            .collect(),
        address_type: family.to_owned(),
        endpoints: vec![endpoint],
        ports,
    };
    Some((key, slice.encode()))
}

#[cfg(test)]
mod tests {
    use clustermesh_api::records::SessionState;
    use clustermesh_rpc::v1::{EndpointReadiness, PortReadiness, ReportReadiness, SyncEndpoints};

    use super::*;
    use crate::claims::{NodeMemo, SyncProgress, plan_readiness, plan_session, plan_sync};
    use crate::exported_hosts::tests::{introduce, lab, of_hosts, status};
    use crate::services::{ServiceJoin, survey};
    use crate::test_support::{Lab, commit};

    fn report(router: &str, port: u16, ready: bool) -> ReportReadiness {
        let problem = if ready { "" } else { "connection refused" };
        let ports = vec![PortReadiness {
            port: port.into(),
            protocol: "TCP".to_owned(),
            ready,
            problem: problem.to_owned(),
            ..PortReadiness::default()
        }];
        let address = router.to_owned();
        ReportReadiness {
            request_id: 0,
            endpoints: vec![EndpointReadiness { address, ports }],
        }
    }

    /// Publishes the slices. Returns their ready backends, and the cause of `host-down`.
    fn published(lab: &mut Lab) -> (Vec<String>, Option<String>) {
        let mut join = ServiceJoin::from_view(lab.settings.clone(), &lab.reader);
        let changes = join.take_slices().into_iter();
        lab.reader
            .apply(changes.map(|change| (change.key, change.value)));
        let mut ready = Vec::new();
        for prefix in [
            "cilium/state/endpointslices/",
            "clustermesh.io/endpointslices/",
        ] {
            for kv in crate::Reader::list(&lab.reader, prefix.as_bytes()) {
                let slice = EndpointSlice::decode(&kv.value).unwrap();
                for endpoint in slice
                    .endpoints
                    .iter()
                    .filter(|endpoint| endpoint.is_ready())
                {
                    ready.push(format!(
                        "{}:{}",
                        endpoint.addresses[0],
                        slice.ports[0].port.unwrap()
                    ));
                }
            }
        }
        let mut conditions = survey(&lab.reader, "c1", &[]).conditions.into_iter();
        let down = conditions.find(|condition| condition.code == "host-down");
        (ready, down.map(|condition| condition.cause))
    }

    #[test]
    fn peers_get_the_nodes_that_reach_a_host_and_an_old_report_keeps_no_dead_host_in_use() {
        let mut lab = lab(&["198.51.100.0/24"]);
        introduce(&mut lab, "n2", "192.0.2.2");
        lab.apply(&[of_hosts("db", &["198.51.100.7"])]);
        let port = status(&lab, "db").exported_hosts[0].ports[0].router_port;
        let tell = |lab: &mut Lab, node, router, ready| {
            let plan = plan_readiness(
                &lab.reader,
                &lab.settings,
                node,
                &report(router, port, ready),
            );
            commit(&mut lab.reader, plan.unwrap());
        };
        let host = "198.51.100.7:5432".to_owned();
        let (ready, down) = published(&mut lab);
        assert_eq!(ready, std::slice::from_ref(&host));
        assert!(down.unwrap().contains(UNCHECKED));

        assert!(
            plan_readiness(
                &lab.reader,
                &lab.settings,
                "n2",
                &report("10.1.0.1", port, true)
            )
            .is_err()
        );
        tell(&mut lab, "n1", "10.1.0.1", true);
        tell(&mut lab, "n2", "10.1.1.1", false);
        // A new session begins with this.
        let (sync, progress) = (SyncEndpoints::default(), SyncProgress::default());
        let plan = plan_sync(
            &lab.reader,
            &lab.settings,
            "n1",
            &mut NodeMemo::default(),
            &sync,
            &progress,
        );
        commit(&mut lab.reader, plan.unwrap());
        assert_eq!(
            published(&mut lab),
            (vec![format!("10.1.0.1:{port}"), host.clone()], None)
        );

        let plan = plan_session(&lab.reader, "n1", SessionState::Connected, "run", 15, 0);
        commit(&mut lab.reader, plan);
        let plan = plan_session(&lab.reader, "n1", SessionState::Stale, "run", 15, 1);
        commit(&mut lab.reader, plan);
        let cause = "host 198.51.100.7: port 5432/TCP: connection refused".to_owned();
        assert_eq!(published(&mut lab), (Vec::new(), Some(cause)));

        // A node that does not forward says nothing about the host's health.
        let mut refusal = report("10.1.1.1", port, false);
        refusal.endpoints[0].ports[0].problem = format!("{}no rules", reasons::NO_EXPORT);
        let plan = plan_readiness(&lab.reader, &lab.settings, "n2", &refusal);
        commit(&mut lab.reader, plan.unwrap());
        let (ready, down) = published(&mut lab);
        assert_eq!((ready, down.is_some()), (vec![host], true));
    }
}
