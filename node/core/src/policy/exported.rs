//! The ingress policies of exported hosts. A host counts as a pod with the namespace and the labels of its Service.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use clustermesh_api::manifest::{PolicyProtocol, PolicyType, Protocol};
use clustermesh_api::records::{CLUSTER_LABEL, NAMESPACE_LABEL};
use clustermesh_ebpf_abi::{
    DIRECTION_EGRESS, OTHER_IS_BLOCK, POLICED_BLOCKS, POLICED_INGRESS, PolicyKey,
    RESERVED_IDENTITY_MAX,
};

use super::verdict::Passage;
use super::{Attempt, Numbering, PolicyRecords, PolicyTables, Room, Subject};
use crate::records::{ServiceDeclaration, ServiceName};

/// The compiled policies of some Services' hosts.
#[derive(Default)]
pub(crate) struct HostGuards {
    tables: PolicyTables,
    /// The stand-in identity of each Service that a policy selects.
    identities: HashMap<ServiceName, u32>,
}

/// The policies of one port of a host.
#[derive(Clone, Copy)]
pub(crate) struct HostGuard<'a> {
    tables: &'a PolicyTables,
    attempt: Attempt,
}

fn subject(cluster: &str, name: &ServiceName, service: &ServiceDeclaration) -> Subject {
    let mut labels = service.labels.clone();
    labels.insert(CLUSTER_LABEL.to_owned(), cluster.to_owned());
    labels.insert(NAMESPACE_LABEL.to_owned(), name.namespace.to_string());
    let ports = service.exported_hosts.iter().flat_map(|host| &host.ports);
    let named = BTreeSet::from_iter(ports.map(|port| {
        let protocol = match port.protocol {
            Protocol::Tcp => PolicyProtocol::Tcp,
            Protocol::Udp => PolicyProtocol::Udp,
        };
        (port.name.as_str().into(), protocol, port.port)
    }));
    Subject {
        named_ports: named.into_iter().collect(),
        ..Subject::new(&name.namespace, labels)
    }
}

impl HostGuards {
    /// Compiles the policies for the Services of `cluster`.
    pub(crate) fn new<'a>(
        records: &PolicyRecords,
        (cluster, numbering): (&str, Numbering),
        services: impl Iterator<Item = (&'a ServiceName, &'a ServiceDeclaration)>,
    ) -> Self {
        let subjects = services.map(|(name, service)| (name, subject(cluster, name, service)));
        let guarded = subjects.filter(|(_, of)| records.policed(of) & POLICED_INGRESS != 0);
        // The stand-ins may displace identities of this cluster, because only the senders of peers are judged here.
        let first = numbering.anonymous(numbering.cluster_id) + RESERVED_IDENTITY_MAX + 1;
        let (mut records_with_hosts, mut identities) = (records.clone(), HashMap::new());
        for ((name, subject), identity) in guarded.zip(first..) {
            records_with_hosts.subjects.insert(identity, subject);
            identities.insert(name.clone(), identity);
        }
        if identities.is_empty() {
            return Self::default();
        }
        let own = identities.values().copied().collect();
        let compiled = records_with_hosts.compile(&own, Room::OF_KERNEL, &HashMap::new());
        Self {
            tables: compiled.tables,
            identities,
        }
    }

    /// `None` if no policy restricts the Service's hosts. `port` is the host's.
    pub(crate) fn of(
        &self,
        service: &ServiceName,
        protocol: u8,
        port: u16,
    ) -> Option<HostGuard<'_>> {
        Some(HostGuard {
            tables: &self.tables,
            attempt: Attempt {
                direction: PolicyType::Ingress,
                own: *self.identities.get(service)?,
                other: 0,
                protocol,
                port,
            },
        })
    }
}

impl HostGuard<'_> {
    /// Whether a sender passes. No proxy is on the way to a host, so a rule that needs one admits nobody.
    pub(crate) fn admits(&self, other: u32, address: IpAddr) -> bool {
        let attempt = Attempt {
            other,
            ..self.attempt
        };
        self.tables.passage(&attempt, address) == Passage::Direct
    }

    /// Whether the verdict can depend on a sender's address.
    pub(crate) fn names_addresses(&self) -> bool {
        let policed = self.tables.policed.get(&self.attempt.own);
        let of_ingress =
            |key: &&PolicyKey| key.own == self.attempt.own && key.direction & DIRECTION_EGRESS == 0;
        let mut entries = self.tables.entries.keys().filter(of_ingress);
        policed.is_some_and(|of| of.flags & POLICED_BLOCKS != 0)
            && entries.any(|key| key.other & OTHER_IS_BLOCK != 0)
    }
}
