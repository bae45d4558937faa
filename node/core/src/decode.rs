//! Key and value to [`Change`]: one bad record is one refusal and touches nothing else.

mod changes;
mod checks;

use std::net::IpAddr;

use base64::Engine as _;
use clustermesh_api::limits::MAX_OTHER_ADDRESSES_PER_NODE;
use clustermesh_api::{
    IdentitySplit, Record, RecordError, RecordKey,
    address::parse_address,
    keys::KeyError,
    manifest::{self, Receivers, StoredService},
    names::check_dns_label,
    records::{self, AddressType, Endpoint, WIREGUARD_PORT_DEFAULT},
    validate::{Claimant, Violation},
};

use crate::change::Change;
use crate::encryption::rotation::EPOCH_ANY;
use crate::records::{
    Affinity, BackendEndpoint, BackendPort, ClusterName, Condition, EndpointGroup,
    FORWARDING_MODE_ANNOTATION, NodeKey, NodePort, NodeRecord, PROTOCOL_TCP, PROTOCOL_UDP,
    ServiceDeclaration, ServiceName, ServicePort, SliceRecord, WireguardKey, Zone,
};
use crate::refused::{Reason, Refusal};

/// Decodes records for an agent of one cluster.
#[derive(Clone, Debug)]
pub struct Decoder {
    cluster: ClusterName,
    split: IdentitySplit,
    keeps_names: bool,
}

impl Decoder {
    /// A decoder for an agent of `cluster`.
    #[must_use]
    pub fn new(cluster: ClusterName, split: IdentitySplit) -> Self {
        Self {
            cluster,
            split,
            keeps_names: false,
        }
    }

    /// Changes of addresses name the pods, which costs memory for each.
    #[must_use]
    pub fn with_pod_names(self, keeps_names: bool) -> Self {
        Self {
            keeps_names,
            ..self
        }
    }

    /// Reads one record of the agents' stream; no value means that it was deleted. A key of a kind that
    /// says nothing to a node is [`Change::Nothing`].
    ///
    /// # Errors
    /// A refusal that names the key, for a record that is malformed or contradicts its key.
    pub fn decode(&self, key: &[u8], value: Option<&[u8]>) -> Result<Change, Refusal> {
        let parsed = match RecordKey::parse(key) {
            Ok(parsed) => parsed,
            Err(KeyError::UnknownKind(_)) => return Ok(Change::Nothing),
            Err(error) => {
                return Err(refusal(
                    Reason::Malformed,
                    String::from_utf8_lossy(key).into_owned(),
                    &error,
                ));
            }
        };
        let record = match value {
            None => None,
            Some(value) if matters(&parsed) => {
                let record = Record::decode(&parsed, value).map_err(|error| {
                    let reason = match error {
                        RecordError::TooLarge { .. } => Reason::TooLarge,
                        _ => Reason::Malformed,
                    };
                    refusal(reason, parsed.to_string(), &error)
                })?;
                self.check(&parsed, &record)?;
                Some(record)
            }
            Some(_) => return Ok(Change::Nothing),
        };
        self.change(parsed, record)
    }

    /// Checks that the record describes what its key names. The model decides whether its cluster may claim that id.
    fn check(&self, key: &RecordKey, record: &Record) -> Result<(), Refusal> {
        let cluster = key.cluster().unwrap_or(&self.cluster);
        let cluster_id = match record {
            Record::Node(node) => node.cluster_id,
            Record::Service(service) => service.cluster_id,
            Record::EndpointSlice(slice) => slice.cluster_id,
            Record::ClusterConfig(config) => config.id,
            Record::Ip(pair) => self.split.cluster_of(pair.id),
            Record::Identity(_) => match key {
                RecordKey::Identity { id, .. } => self.split.cluster_of(*id),
                _ => return Ok(()),
            },
            _ => return Ok(()),
        };
        let claimant = Claimant {
            cluster,
            cluster_id,
            split: self.split,
        };
        claimant.check(key, record).map_err(|error| {
            let reason = match error.violation {
                Violation::Cluster { .. } | Violation::Key { .. } => Reason::NotOwnName,
                Violation::Limit { .. } => Reason::TooLarge,
                _ => Reason::Malformed,
            };
            refusal(reason, error.object, &error.violation)
        })
    }
}

/// Says whether a node needs the value of a record of this kind.
fn matters(key: &RecordKey) -> bool {
    if let RecordKey::Manifest { kind, .. } = key {
        return kind.descriptor().receivers != Receivers::Servers;
    }
    matches!(
        key,
        RecordKey::Node { .. }
            | RecordKey::Ip { .. }
            | RecordKey::Service { .. }
            | RecordKey::EndpointSlice { .. }
            | RecordKey::LocalEndpointSlice { .. }
            | RecordKey::ClusterConfig { .. }
            | RecordKey::Identity { .. }
    )
}

fn refusal(reason: Reason, object: String, error: &impl std::fmt::Display) -> Refusal {
    Refusal {
        reason,
        object,
        detail: error.to_string(),
    }
}

fn service_name(namespace: String, name: String) -> ServiceName {
    ServiceName {
        namespace: namespace.into(),
        name: name.into(),
    }
}

/// `is_own`: the node is of this cluster. The further addresses of a peer's node could be anybody's.
fn node_record(node: &records::Node, is_own: bool) -> NodeRecord {
    let of_type = |wanted: &AddressType| -> Vec<IpAddr> {
        node.addresses_of(wanted)
            .map(|ip| ip.to_canonical())
            .collect()
    };
    let mut underlay = of_type(&AddressType::InternalIP);
    let mapping = node
        .extension
        .as_ref()
        .filter(|own| own.stand_in)
        .and_then(|own| own.mapping.clone());
    // Pods go on reaching the public address of a node in another network by the host's routes.
    if !mapping.as_ref().is_some_and(|how| how.tunnel_addresses) {
        underlay.extend(of_type(&AddressType::ExternalIP));
    }
    for ipv4 in [true, false] {
        // The family has only addresses of other types.
        if let Some(ip) = node.tunnel_endpoint(ipv4)
            && !underlay.contains(&ip)
        {
            underlay.push(ip);
        }
    }
    let present = |ips: [Option<IpAddr>; 2]| ips.into_iter().flatten().collect();
    let keys = node_keys(node);
    let has_own_ports = node
        .extension
        .as_ref()
        .is_some_and(|own| own.wireguard.is_some());
    let of_own = node.extension.as_ref().filter(|_| is_own);
    let gaps = of_own.and_then(|own| own.l2_gaps.as_deref());
    NodeRecord {
        underlay,
        routers: of_type(&AddressType::CiliumInternalIP),
        unaccepted_addresses: (node.extension.iter().filter(|_| !is_own))
            .flat_map(|copy| &copy.unaccepted_addresses)
            .map(IpAddr::to_canonical)
            .collect(),
        claimed_addresses: (node.extension.iter().filter(|_| !is_own))
            .flat_map(|copy| {
                copy.other_addresses
                    .iter()
                    .take(MAX_OTHER_ADDRESSES_PER_NODE)
            })
            .map(IpAddr::to_canonical)
            .collect(),
        other_addresses: of_own.map_or_else(Vec::new, |own| own.other_addresses.clone()),
        virtual_addresses: of_own.map_or_else(Vec::new, |own| own.virtual_addresses.clone()),
        node_networks: of_own
            .iter()
            .flat_map(|own| &own.node_networks)
            .map(|cidr| cidr.0)
            .collect(),
        unmatched_interfaces: gaps.map_or_else(Vec::new, |gaps| gaps.interfaces.clone()),
        unlinked_networks: gaps
            .iter()
            .flat_map(|gaps| &gaps.networks)
            .map(|cidr| cidr.0)
            .collect(),
        has_host_firewall: of_own.is_some_and(|own| own.host_firewall),
        health: present([node.ipv4_health_ip, node.ipv6_health_ip]),
        ingress: present([node.ipv4_ingress_ip, node.ipv6_ingress_ip]),
        pod_cidrs: node.pod_cidrs().map(|cidr| cidr.0).collect(),
        pod_networks: node.pod_networks().map(|cidr| cidr.0).collect(),
        // Cilium writes the same value whether or not a node encrypts its host traffic.
        host_in_clear: has_own_ports && !keys.is_empty() && node.encryption_key == 0,
        sending: node.extension.as_ref().and_then(|own| own.sending.clone()),
        tunnel_port: node.extension.as_ref().map_or(0, |own| own.tunnel_port),
        srv6_block: node
            .extension
            .as_ref()
            .and_then(|own| clustermesh_api::srv6::parse_block(&own.srv6_block)),
        is_ours: node
            .extension
            .as_ref()
            .is_some_and(|own| !own.agent_version.is_empty()),
        is_behind_nat: node.extension.as_ref().is_some_and(|own| own.behind_nat),
        is_relayed: node.extension.as_ref().is_some_and(|own| own.relayed),
        nat_address: node.extension.as_ref().and_then(|own| own.nat_address),
        device_address: node.extension.as_ref().and_then(|own| own.device_address),
        egress: node.extension.as_ref().and_then(|own| own.egress.clone()),
        has_stand_ins: node.extension.as_ref().is_some_and(|own| own.stand_in),
        mapping,
        is_chained: node.extension.as_ref().is_some_and(|own| own.chained),
        zone: node.zone().map_or_else(Zone::default, Zone::named),
        machine_key: node.machine().map(|own| own.key_sha256.as_str().into()),
        is_suspect: is_own && node.machine().is_some_and(|own| own.suspect),
        labels: node.labels.iter().collect(),
        keys,
    }
}

/// Leaves out keys that are not valid. A node without a valid key counts as one that does not encrypt.
fn node_keys(node: &records::Node) -> Vec<NodeKey> {
    let key = |text: &str, port: u16, epoch: u32, device_id: u32| {
        let bytes = base64::engine::general_purpose::STANDARD.decode(text);
        let key: WireguardKey = bytes.ok()?.try_into().ok()?;
        let port = if port == 0 {
            WIREGUARD_PORT_DEFAULT
        } else {
            port
        };
        Some(NodeKey {
            epoch,
            key,
            port,
            device_id,
        })
    };
    let more = node
        .extension
        .as_ref()
        .and_then(|extension| extension.wireguard.as_ref());
    let current = match more {
        // A node that counts epochs must name one. With `EPOCH_ANY` two keys of the node would be on one device.
        Some(more) if more.epoch == EPOCH_ANY => None,
        Some(more) => key(
            &node.wireguard_pub_key,
            more.port,
            more.epoch,
            more.device_id,
        ),
        None => key(&node.wireguard_pub_key, 0, EPOCH_ANY, 0),
    };
    let next = more
        .and_then(|more| more.next.as_ref())
        .filter(|next| next.epoch != EPOCH_ANY)
        .and_then(|next| key(&next.pub_key, next.port, next.epoch, next.device_id));
    // A next key has a device only beside a present one, and only if its key and epoch are others.
    let next = next.filter(|next| {
        current.is_some_and(|current| current.epoch != next.epoch && current.key != next.key)
    });
    current.into_iter().chain(next).collect()
}

/// The protocol number; `None` for one that the data path does not balance.
fn protocol(name: &str) -> Option<u8> {
    match name {
        "" | "TCP" => Some(PROTOCOL_TCP),
        "UDP" => Some(PROTOCOL_UDP),
        _ => None,
    }
}

/// Backends of a service record: grouped by equal ports.
fn legacy_groups(service: &records::ClusterService) -> Vec<EndpointGroup> {
    let mut groups: Vec<EndpointGroup> = Vec::new();
    for (text, ports) in &service.backends {
        let Ok(address) = parse_address(text) else {
            continue;
        };
        let ports: Vec<BackendPort> = ports
            .iter()
            .filter_map(|(name, port)| {
                Some(BackendPort {
                    name: name.as_str().into(),
                    protocol: protocol(&port.protocol)?,
                    port: port.port,
                })
            })
            .collect();
        // The older schema lists usable backends only.
        let endpoint = BackendEndpoint {
            address: address.to_canonical(),
            condition: Condition::Ready,
            zone: service
                .zones
                .get(text)
                .map_or_else(Zone::default, |found| Zone::named(&found.zone)),
        };
        match groups.iter_mut().find(|group| group.ports == ports) {
            Some(group) => group.endpoints.push(endpoint),
            None => groups.push(EndpointGroup {
                ports,
                endpoints: vec![endpoint],
                hostnames: Vec::new(),
                is_by_nodes: false,
                host: None,
            }),
        }
    }
    groups
}

fn slice_record(slice: &records::EndpointSlice) -> Result<SliceRecord, String> {
    let Some(service) = slice.service_name() else {
        return Err(format!("label {} is missing", records::SERVICE_NAME_LABEL));
    };
    let ports = slice
        .ports
        .iter()
        .filter_map(|port| {
            Some(BackendPort {
                name: port.name.as_deref().unwrap_or_default().into(),
                protocol: protocol(port.protocol.as_deref().unwrap_or_default())?,
                port: port.port.and_then(|port| u16::try_from(port).ok())?,
            })
        })
        .collect();
    let mut endpoints = Vec::with_capacity(slice.endpoints.len());
    let mut hostnames = Vec::new();
    for endpoint in &slice.endpoints {
        let condition = condition(endpoint);
        // The addresses of one endpoint are interchangeable: readers take the first (Kubernetes, EndpointSlice).
        if let Some(text) = endpoint.addresses.first() {
            let address = parse_address(text).map_err(|error| error.to_string())?;
            let address = address.to_canonical();
            endpoints.push(BackendEndpoint {
                address,
                condition,
                zone: endpoint
                    .zone
                    .as_deref()
                    .map_or_else(Zone::default, Zone::named),
            });
            let hostname = endpoint.hostname.as_deref();
            if let Some(hostname) = hostname.filter(|name| check_dns_label(name).is_ok()) {
                hostnames.push((address, hostname.into()));
            }
        }
    }
    Ok(SliceRecord {
        service: service_name(slice.namespace.clone(), service.to_owned()),
        group: EndpointGroup {
            ports,
            endpoints,
            hostnames,
            is_by_nodes: slice.is_of_host(records::HOST_BY_NODES),
            host: slice
                .annotations
                .get(records::HOST_LABEL)
                .and_then(|json| serde_json::from_str(json).ok()),
        },
    })
}

/// The condition of an endpoint by its record (KEP-1669).
fn condition(endpoint: &Endpoint) -> Condition {
    if endpoint.is_ready() {
        Condition::Ready
    } else if endpoint.is_serving() && endpoint.is_terminating() {
        Condition::Draining
    } else {
        Condition::Unusable
    }
}

const fn number(protocol: manifest::Protocol) -> u8 {
    match protocol {
        manifest::Protocol::Tcp => PROTOCOL_TCP,
        manifest::Protocol::Udp => PROTOCOL_UDP,
    }
}

fn declaration(stored: &StoredService) -> ServiceDeclaration {
    let annotations = manifest::ServiceAnnotations::read(&stored.object.metadata.annotations);
    let spec = &stored.object.spec;
    let of_balancers = [
        &spec.load_balancer_ingress[..],
        &stored.status.load_balancer_ips,
    ]
    .concat();
    let timeout_seconds = spec
        .session_affinity_config
        .map_or(manifest::SessionAffinityConfig::DEFAULT_SECONDS, |of| {
            of.client_ip.timeout_seconds
        });
    ServiceDeclaration {
        addresses: stored.status.cluster_ips.clone(),
        ports: spec
            .ports
            .iter()
            .map(|port| ServicePort {
                name: port.name.as_str().into(),
                protocol: number(port.protocol),
                port: port.port,
                target_port: port.target(),
            })
            .collect(),
        labels: stored.object.metadata.labels.clone(),
        selector: spec.selector.clone(),
        global: annotations.global,
        import: manifest::Import::read(&stored.object.metadata.annotations),
        affinity: match annotations.affinity {
            manifest::Affinity::None => Affinity::None,
            manifest::Affinity::Local => Affinity::Local,
            manifest::Affinity::Remote => Affinity::Remote,
        },
        clusters: stored.clusters_in_force(),
        failover: spec.failover,
        own_zone_first: spec.traffic_distribution.is_some(),
        own_node_first: spec.traffic_distribution
            == Some(manifest::TrafficDistribution::PreferSameNode),
        is_headless: spec.is_headless(),
        checks: checks::declared(spec),
        node_ports: spec
            .ports
            .iter()
            .filter_map(|port| {
                Some(NodePort {
                    node_port: port.node_port?,
                    port: port.port,
                    protocol: number(port.protocol),
                })
            })
            .collect(),
        external_addresses: [&spec.external_ips[..], &of_balancers].concat(),
        restricted_addresses: if spec.load_balancer_source_ranges.is_empty() {
            Vec::new()
        } else {
            of_balancers
        },
        source_ranges: spec.load_balancer_source_ranges.clone(),
        is_for_pods_only: spec.pods_only,
        affinity_seconds: (!spec.session_affinity.is_none()).then_some(timeout_seconds),
        is_internal_traffic_local: !spec.internal_traffic_policy.is_cluster(),
        is_external_traffic_local: !spec.external_traffic_policy.is_cluster(),
        forwarding_mode: stored
            .object
            .metadata
            .annotations
            .get(FORWARDING_MODE_ANNOTATION)
            .cloned(),
        translates: annotations.translates,
        health_port: spec.health_check_node_port,
        exported_hosts: stored.status.exported_hosts.clone(),
        hidden_from: stored.status.hidden_from.clone(),
    }
}

#[cfg(test)]
mod tests;
