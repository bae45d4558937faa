//! Decides which hosts without an agent other clusters may use, and gives each of their ports a port of the nodes.
//!
//! The decision is the Service's status. Nodes forward only what they find there, whatever its manifest says.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use clustermesh_api::connector::choose_port;
use clustermesh_api::keys::{PEER_VIEWS_PREFIX, STORED_SERVICES_PREFIX};
use clustermesh_api::limits::{MAX_EXPORTED_PORTS, MAX_EXPORTED_PORTS_PER_NAMESPACE};
use clustermesh_api::manifest::{
    EndpointPort, ExportedHost, ExportedPort, PeerViewManifest, ServiceEndpoints, StoredService,
};
use clustermesh_api::records::{AddressType, Node};
use ipnetwork::IpNetwork;

use crate::draft::Draft;
use crate::keys;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// Services of Alibaba Cloud, Azure and Oracle Cloud that answer only the machine itself, outside the link-local range.
const METADATA_V4: [Ipv4Addr; 3] = [
    Ipv4Addr::new(100, 100, 100, 200),
    Ipv4Addr::new(168, 63, 129, 16),
    Ipv4Addr::new(192, 0, 0, 192),
];
/// The first 32 bits of such services of AWS, Google Cloud and Oracle Cloud.
const METADATA_V6: [[u16; 2]; 3] = [[0xfd00, 0xec2], [0xfd20, 0xce], [0xfd00, 0xc1]];

/// Why other clusters may not use a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error(
        "it is a loopback, link-local, metadata or other special address, which no range can allow"
    )]
    Special,
    #[error("it lies in a range of this cluster's pods or Services; select pods by their labels")]
    OfCluster,
    #[error(
        "it is a node's address, which no range can allow; if that node is gone, change this Service"
    )]
    OfNode,
    #[error("it lies outside the server's cluster.exportable_ranges")]
    OutsideRanges,
    #[error("the Service is headless; give it a ClusterIP")]
    Headless,
    #[error(
        "its endpoints have no port with the name and protocol of one of the Service's; give both the same"
    )]
    NoPort,
    #[error(
        "a namespace exports at most {MAX_EXPORTED_PORTS_PER_NAMESPACE} ports of hosts, and a cluster {MAX_EXPORTED_PORTS}; \
         remove others, then change this Service"
    )]
    TooMany,
}

fn is_special(address: IpAddr) -> bool {
    let is_of_family = match address {
        IpAddr::V4(v4) => {
            v4.is_link_local() || matches!(v4.octets()[0], 0 | 240..) || METADATA_V4.contains(&v4)
        }
        IpAddr::V6(v6) => {
            let [first, second, ..] = v6.segments();
            // The first range has the forms that contain an IPv4 address.
            first < 0x100 || v6.is_unicast_link_local() || METADATA_V6.contains(&[first, second])
        }
    };
    is_of_family || address.is_loopback() || address.is_multicast()
}

/// Nodes check this again, because one may join later, and they know each other's further addresses.
fn is_of_node(reader: &dyn Reader, cluster: &str, address: IpAddr) -> bool {
    let names = reader.nodes_at(cluster, address).into_iter();
    let stored = names.filter_map(|name| reader.get(&keys::node(cluster, &name)));
    stored.flat_map(|kv| Node::decode(&kv.value)).any(|node| {
        node.addresses_of(&AddressType::InternalIP)
            .any(|own| own == address)
    })
}

/// A host may lie in `cluster.pod_networks`. Pods come and go there, so the nodes refuse it for as long as a pod has its address.
fn check(reader: &dyn Reader, settings: &ClusterSettings, address: IpAddr) -> Result<(), Refusal> {
    let is_in = |ranges: &[IpNetwork]| ranges.iter().any(|range| range.contains(address));
    if is_special(address) {
        Err(Refusal::Special)
    } else if is_in(&settings.pod_cidrs) || is_in(&settings.service_cidrs) {
        Err(Refusal::OfCluster)
    } else if !is_in(&settings.exportable_ranges) {
        Err(Refusal::OutsideRanges)
    } else if is_of_node(reader, &settings.name, address) {
        Err(Refusal::OfNode)
    } else {
        Ok(())
    }
}

/// The stored Services that have this field. Most have not, and are not decoded.
fn services_with(reader: &dyn Reader, field: &[u8]) -> Vec<(bytes::Bytes, StoredService)> {
    let stored = reader.list(STORED_SERVICES_PREFIX.as_bytes()).into_iter();
    stored
        .filter(|kv| kv.value.windows(field.len()).any(|part| part == field))
        .filter_map(|kv| Some((kv.key, StoredService::decode(&kv.value).ok()?)))
        .collect()
}

/// The ports of the nodes that are in use.
#[derive(Default)]
struct Usage {
    /// Those of the Service before this change count, too, so that none leads to another host at once.
    taken: BTreeSet<u16>,
    /// Those of other Services.
    in_cluster: usize,
    in_namespace: usize,
}

impl Usage {
    fn read(draft: &mut Draft<'_>, service: &StoredService) -> Self {
        draft.guard_prefix(STORED_SERVICES_PREFIX);
        let (mut usage, own) = (Self::default(), &service.object.metadata);
        for (_, other) in services_with(draft, b"\"exportedHosts\"") {
            let metadata = &other.object.metadata;
            let is_neighbour = metadata.namespace == own.namespace;
            let hosts = other.status.exported_hosts.iter();
            for port in hosts.flat_map(|host| &host.ports) {
                usage.taken.insert(port.router_port);
                if !is_neighbour || metadata.name != own.name {
                    usage.in_cluster += 1;
                    usage.in_namespace += usize::from(is_neighbour);
                }
            }
        }
        usage
    }
}

/// The hosts of one Service, while they get their ports.
struct Export<'a> {
    service: &'a StoredService,
    /// Read only when a port is new.
    usage: Option<Usage>,
    hosts: Vec<ExportedHost>,
}

impl Export<'_> {
    /// The ports of a group that the Service uses.
    fn ports<'g>(&self, group: &'g ServiceEndpoints) -> Vec<&'g EndpointPort> {
        let declared = self.service.object.spec.ports.iter();
        let found = declared.filter_map(|port| {
            let mut given = group.ports.iter();
            given.find(|given| given.name == port.name && given.protocol == port.protocol)
        });
        found.collect()
    }

    /// Whether one of `hosts` has this port already, and at which port of the nodes.
    fn find(hosts: &[ExportedHost], address: IpAddr, port: &EndpointPort) -> Option<u16> {
        let same = hosts.iter().filter(|host| host.address == address);
        let found = same.flat_map(|host| &host.ports).find(|held| {
            (&held.name, held.protocol, held.port) == (&port.name, port.protocol, port.port)
        });
        found.map(|held| held.router_port)
    }

    fn is_known(&self, address: IpAddr, group: &ServiceEndpoints) -> bool {
        let before = &self.service.status.exported_hosts;
        let mut ports = self.ports(group).into_iter();
        ports.all(|port| Self::find(before, address, port).is_some())
    }

    fn add(
        &mut self,
        draft: &mut Draft<'_>,
        address: IpAddr,
        group: &ServiceEndpoints,
    ) -> Result<(), Refusal> {
        let (service, mut wanted) = (self.service, self.ports(group));
        if service.object.spec.is_headless() {
            return Err(Refusal::Headless);
        }
        if wanted.is_empty() {
            return Err(Refusal::NoPort);
        }
        // Kubernetes may list an endpoint in two slices.
        wanted.retain(|port| Self::find(&self.hosts, address, port).is_none());
        let held = self.hosts.iter().map(|host| host.ports.len());
        let count = held.sum::<usize>() + wanted.len();
        let mut ports = Vec::new();
        for port in wanted {
            let router_port = match Self::find(&service.status.exported_hosts, address, port) {
                Some(before) => before,
                None => self.allocate(draft, &format!("{address} {}", port.name), count)?,
            };
            ports.push(ExportedPort {
                name: port.name.clone(),
                protocol: port.protocol,
                port: port.port,
                router_port,
            });
        }
        if !ports.is_empty() {
            self.hosts.push(ExportedHost {
                address,
                ports,
                terminating: group.terminating,
            });
        }
        Ok(())
    }

    /// `count` is the number of ports that the Service has afterwards.
    fn allocate(
        &mut self,
        draft: &mut Draft<'_>,
        name: &str,
        count: usize,
    ) -> Result<u16, Refusal> {
        let (service, metadata) = (self.service, &self.service.object.metadata);
        let usage = self
            .usage
            .get_or_insert_with(|| Usage::read(draft, service));
        if usage.in_namespace + count > MAX_EXPORTED_PORTS_PER_NAMESPACE
            || usage.in_cluster + count > MAX_EXPORTED_PORTS
        {
            return Err(Refusal::TooMany);
        }
        let names = [metadata.namespace.as_str(), metadata.name.as_str(), name];
        let port = choose_port(names, |port| !usage.taken.contains(port));
        usage.taken.extend(port);
        port.ok_or(Refusal::TooMany)
    }
}

/// The peers that do not see a Service. A view that cannot be read shows nothing.
fn hidden_from(draft: &mut Draft<'_>, service: &StoredService) -> Vec<String> {
    draft.guard_prefix(PEER_VIEWS_PREFIX);
    let metadata = &service.object.metadata;
    let shows = |view: PeerViewManifest| {
        view.spec
            .shows_service(&metadata.namespace, &metadata.labels)
    };
    let views = draft.list(PEER_VIEWS_PREFIX.as_bytes()).into_iter();
    views
        .filter(|kv| !PeerViewManifest::decode(&kv.value).is_ok_and(shows))
        .map(|kv| String::from_utf8_lossy(&kv.key[PEER_VIEWS_PREFIX.len()..]).into_owned())
        .collect()
}

/// Brings the exported hosts in a Service's status in line with its manifest. Hosts that stay keep their ports.
pub(crate) fn decide(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    service: &mut StoredService,
) {
    let is_shared = service.object.service_annotations().shared;
    let groups = service.object.spec.endpoints.iter().filter(|_| is_shared);
    let mut wanted: Vec<(IpAddr, &ServiceEndpoints)> = groups
        .flat_map(|group| group.addresses.iter().map(move |address| (*address, group)))
        .collect();
    let mut export = Export {
        service,
        usage: None,
        hosts: Vec::new(),
    };
    // At a limit, a new host must not take the place of one that is in use.
    wanted.sort_by_key(|(address, group)| (!export.is_known(*address, group), group.terminating));
    let mut refused = BTreeMap::new();
    for (address, group) in wanted {
        let added =
            check(draft, settings, address).and_then(|()| export.add(draft, address, group));
        refused.extend(added.err().map(|refusal| (address, refusal)));
    }
    let mut hosts = export.hosts;
    hosts.sort_by_key(|host| host.address);
    service.status.hidden_from = match hosts.is_empty() {
        true => Vec::new(),
        false => hidden_from(draft, service),
    };
    service.status.exported_hosts = hosts;
    service.status.export_refusal = refused.first_key_value().map(|(address, refusal)| {
        let others = match refused.len() - 1 {
            0 => String::new(),
            more => format!(", nor {more} more"),
        };
        format!("other clusters cannot use host {address}{others}: {refusal}")
    });
}

/// Decides anew for all stored Services, because the ranges or the PeerViews may have changed since they were applied.
pub fn review(draft: &mut Draft<'_>, settings: &ClusterSettings) {
    for (key, mut service) in services_with(draft, b"\"endpoints\"") {
        let before = service.status.clone();
        decide(draft, settings, &mut service);
        if service.status != before {
            draft.guard(key.clone());
            draft.put(key, service.encode());
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
