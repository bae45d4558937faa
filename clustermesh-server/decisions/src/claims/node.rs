//! The machine itself: its record, pod CIDRs and session state.

use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::address::{Cidr, parse_address, parse_cidr};
use clustermesh_api::keys::Kind;
use clustermesh_api::limits::{
    MAX_EGRESS_FAULT_CHARACTERS, MAX_EGRESS_FAULTS, MAX_L2_GAPS, MAX_LABELS_PER_OBJECT,
    MAX_OTHER_ADDRESSES_PER_NODE, MAX_PEERS,
};
use clustermesh_api::names::{check_cluster_name, check_dns_subdomain};
use clustermesh_api::records::{
    AddressType, NextWireguardKey, Node, NodeAddress, NodeEgress, NodeExtension, NodeL2Gaps,
    NodeWireguard, Session, SessionState, WIREGUARD_ENCRYPTION_KEY,
};
use clustermesh_rpc::v1::{EgressReport, Hello, WireguardKey};
use ipnetwork::IpNetwork;

use super::underlay::{
    accepted, is_for_tunnels_only, is_unusable, others, predecessors, take_from_machines,
};
use super::wireguard::check_keys;
use super::{ClaimError, HEALTH_INDEX, ROUTER_INDEX, parse_all};
use crate::address::{Family, nth};
use crate::allocate::{NodePodCidrs, Plan, assign_pod_cidrs, preempt_pod_cidrs, release_pod_cidrs};
use crate::cloud;
use crate::draft::Draft;
use crate::holders::clear_endpoints;
use crate::keys;
use crate::members::{guard_machine, mark_as_machine, member, note_return};
use crate::reader::{Kv, Reader};
use crate::sessions::is_connected;
use crate::settings::ClusterSettings;

/// Underlay addresses of one machine.
pub const MAX_UNDERLAY_ADDRESSES: usize = 16;
/// Longest label, version or id in a `Hello`. The longest of them is a label's key with its prefix.
const MAX_HELLO_TEXT_BYTES: usize = 320;
/// A WireGuard key in base64.
const WIREGUARD_KEY_CHARACTERS: usize = 44;
/// Pod CIDRs that a machine may say it held.
const MAX_CIDRS_HELD: usize = 16;
/// Addresses of its own that a machine may name.
const MAX_LOCAL_ADDRESSES: usize = 64;
/// `Source` of our node records: which component knows the node.
const SOURCE: &str = "clustermesh";

/// Plans a session's first message: pod CIDRs for the node and its node record.
///
/// # Errors
/// The name or an address is wrong, another node has one of the addresses or keys, or no pod CIDR is free.
pub fn plan_hello(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    hello: &Hello,
) -> Result<Plan<NodePodCidrs>, ClaimError> {
    plan_hello_from(reader, settings, hello, None)
}

/// As [`plan_hello`]; `seen` is the session's source address as the server sees it. The session's certificate must have passed
/// [`check_certificate`](crate::enrolment::check_certificate) on the same reader.
///
/// # Errors
/// As [`plan_hello`].
pub fn plan_hello_from(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    hello: &Hello,
    seen: Option<IpAddr>,
) -> Result<Plan<NodePodCidrs>, ClaimError> {
    let node = &hello.node;
    check_dns_subdomain(node).map_err(|error| ClaimError::Name(error.to_string()))?;
    let object = format!("node {node}");
    let underlay = parse_all(
        &object,
        "underlay addresses",
        &hello.underlay_addresses,
        MAX_UNDERLAY_ADDRESSES,
    )?;
    let mut draft = Draft::new(reader);
    for gone in predecessors(reader, settings, node, &underlay, seen) {
        remove_node(&mut draft, settings, &gone)?;
    }
    let underlay = take_from_machines(&mut draft, settings, node, underlay, seen);
    let underlay = accepted(&draft, settings, hello, underlay, seen)?;
    check_texts(&object, hello)?;
    let wireguard = wireguard(&object, hello)?;
    let held = hello
        .pod_cidrs_held
        .iter()
        .take(MAX_CIDRS_HELD)
        .map(|text| {
            parse_cidr(text).map_err(|source| ClaimError::Address {
                object: object.clone(),
                source,
            })
        })
        .collect::<Result<Vec<_>, _>>()?;

    // A chained node cannot use any other block.
    if hello.chained {
        preempt_pod_cidrs(&mut draft, settings, node, &held)?;
    }
    let cidrs = assign_pod_cidrs(&mut draft, settings, node, &held)?;
    let is_granted = |cidr: &IpNetwork| cidrs.iter().any(|granted| granted == *cidr);
    if hello.chained
        && let Some(cidr) = held.iter().find(|cidr| !is_granted(cidr))
    {
        return Err(ClaimError::PodCidrNotGranted {
            node: node.clone(),
            cidr: *cidr,
        });
    }
    if hello.cloud_addresses {
        let checked = cloud::check_hello(&mut draft, hello, (&underlay, seen), (&held, cidrs));
        let node = node.clone();
        checked.map_err(|cause| ClaimError::Cloud { node, cause })?;
    }
    // Another node with the same address or WireGuard key may introduce itself at the same time.
    draft.guard_prefix(Kind::Nodes.state_prefix(&settings.name));
    let key = keys::node(&settings.name, node);
    draft.guard(key.clone());
    let mut record = record(settings, hello, &underlay, cidrs);
    guard_machine(&mut draft, node);
    let machine = member(&draft, node);
    if let Some(machine) = &machine {
        mark_as_machine(&draft, machine, &mut record);
        note_return(&mut draft, node, machine);
        crate::agent_programs::note(&mut draft, hello);
    }
    if let Some(extension) = &mut record.extension {
        // Some clouds give their machines addresses of that range. Those say nothing of another one.
        let is_hidden =
            !hello.device_address.is_empty() && underlay.iter().copied().any(is_for_tunnels_only);
        // Nodes reach a machine of these networks under its own address, whatever the server sees.
        let is_reached = underlay.iter().any(|own| settings.is_machines(*own));
        let seen = seen.filter(|seen| is_hidden || (is_translated(hello, *seen) && !is_reached));
        extension.relayed = hello.by_entry_point;
        extension.takes_spare = hello.takes_spare;
        extension.behind_nat = is_hidden || seen.is_some() || (extension.relayed && !is_reached);
        extension.nat_address = seen.map(|seen| seen.to_canonical());
        extension.device_address = parse_address(&hello.device_address)
            .ok()
            .filter(|address| !is_unusable(*address));
        if machine.is_none() {
            let checked = |named: &[String]| others(reader, settings, hello, named, &underlay);
            extension.other_addresses = checked(&hello.other_addresses);
            extension.virtual_addresses = checked(&hello.virtual_addresses);
            extension.host_firewall = hello.host_firewall;
            extension.exports_hosts = hello.exports_hosts;
            let believed = hello
                .node_networks
                .iter()
                .take(MAX_OTHER_ADDRESSES_PER_NODE);
            let believed = believed.filter_map(|text| parse_cidr(text).ok());
            extension.node_networks = believed.map(Cidr).collect();
            let adjacent = hello.adjacent_peers.iter().take(MAX_PEERS);
            extension.adjacent_peers = adjacent
                .filter(|peer| check_cluster_name(peer).is_ok())
                .cloned()
                .collect();
            let networks = settings.pod_networks_of(hello).iter();
            extension.pod_networks = networks.copied().map(Cidr).collect();
            extension.srv6_block = super::srv6::accepted_block(settings, &hello.srv6_block);
        }
        extension.egress = hello.egress.as_ref().map(|report| Box::new(egress(report)));
        extension.l2_gaps = l2_gaps(hello);
        extension.sending = super::sending::at_hello(&draft, &settings.name, hello);
    }
    if let Some(keys) = wireguard {
        record.wireguard_pub_key = keys.public_key;
        record.encryption_key = keys.encryption_key;
        if let Some(extension) = &mut record.extension {
            extension.wireguard = Some(Box::new(keys.more));
        }
    }
    check_keys(&draft, &record, machine.is_some())?;
    draft.put(key, record.encode());
    Ok(Plan {
        txn: draft.into_txn(),
        result: cidrs,
    })
}

/// Whether something between the machine and the server has changed its address. A node that names no addresses of its own is
/// taken to be reached at those of its record.
fn is_translated(hello: &Hello, seen: IpAddr) -> bool {
    let named = hello.local_addresses.iter().take(MAX_LOCAL_ADDRESSES);
    let local: Vec<IpAddr> = named
        .filter_map(|text| Some(parse_address(text).ok()?.to_canonical()))
        .collect();
    !local.is_empty() && !local.contains(&seen.to_canonical())
}

/// The report of an egress gateway, cut to the size that a record may have.
fn egress(report: &EgressReport) -> NodeEgress {
    let short =
        |text: &String| -> String { text.chars().take(MAX_EGRESS_FAULT_CHARACTERS).collect() };
    let policies = report.policies.iter().take(MAX_EGRESS_FAULTS);
    NodeEgress {
        drains: report.drains,
        fault: short(&report.fault),
        policies: policies
            .map(|(policy, fault)| (short(policy), short(fault)))
            .collect(),
    }
}

/// The places at which a node cannot answer ARP and NDP, cut to the size that a record may have.
fn l2_gaps(hello: &Hello) -> Option<Box<NodeL2Gaps>> {
    let patterns = hello.unmatched_interfaces.iter().take(MAX_L2_GAPS);
    let patterns = patterns.filter(|text| text.len() <= MAX_HELLO_TEXT_BYTES);
    let networks = hello.unlinked_networks.iter().take(MAX_L2_GAPS);
    let networks = networks.filter_map(|text| parse_cidr(text).ok());
    let gaps = NodeL2Gaps {
        interfaces: patterns.cloned().collect(),
        networks: networks.map(Cidr).collect(),
    };
    (gaps != NodeL2Gaps::default()).then(|| Box::new(gaps))
}

/// Every agent of the mesh reads the node's record, so a node cannot make it large.
fn check_texts(object: &str, hello: &Hello) -> Result<(), ClaimError> {
    let count = hello.labels.len();
    if count > MAX_LABELS_PER_OBJECT {
        return Err(ClaimError::Count {
            object: object.to_owned(),
            what: "labels",
            count,
            limit: MAX_LABELS_PER_OBJECT,
        });
    }
    let labels = hello.labels.iter().flat_map(|(key, value)| [key, value]);
    let texts = [&hello.boot_id, &hello.agent_version, &hello.instance_id];
    match labels
        .chain(texts)
        .find(|text| text.len() > MAX_HELLO_TEXT_BYTES)
    {
        Some(text) => Err(ClaimError::TooLong {
            object: object.to_owned(),
            bytes: text.len(),
            limit: MAX_HELLO_TEXT_BYTES,
        }),
        None => Ok(()),
    }
}

/// The WireGuard keys of a machine, as its node record holds them.
struct Wireguard {
    public_key: String,
    encryption_key: u8,
    more: NodeWireguard,
}

/// Returns the keys of the `Hello`. Refuses invalid ones, because no other machine would accept them.
fn wireguard(object: &str, hello: &Hello) -> Result<Option<Wireguard>, ClaimError> {
    let Some(keys) = &hello.wireguard else {
        return Ok(None);
    };
    let malformed = || ClaimError::WireguardKey(object.to_owned());
    let checked = |key: &WireguardKey| {
        let is_key = key.public_key.len() == WIREGUARD_KEY_CHARACTERS
            && key.public_key.ends_with('=')
            && key
                .public_key
                .trim_end_matches('=')
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/'));
        match u16::try_from(key.port) {
            Ok(port) if is_key && port > 0 => {
                Ok((key.public_key.clone(), port, key.epoch, key.device_id))
            }
            _ => Err(malformed()),
        }
    };
    let (public_key, port, epoch, device_id) =
        checked(keys.current.as_ref().ok_or_else(malformed)?)?;
    let next = keys.next.as_ref().map(checked).transpose()?;
    Ok(Some(Wireguard {
        public_key,
        encryption_key: if keys.nodes {
            WIREGUARD_ENCRYPTION_KEY
        } else {
            0
        },
        more: NodeWireguard {
            port,
            epoch,
            device_id,
            next: next.map(|(pub_key, port, epoch, device_id)| NextWireguardKey {
                pub_key,
                port,
                epoch,
                device_id,
            }),
            ..Default::default()
        },
    }))
}

fn decode(kv: &Kv) -> Result<Node, ClaimError> {
    Node::decode(&kv.value).map_err(|error| ClaimError::Damaged {
        object: String::from_utf8_lossy(&kv.key).into_owned(),
        reason: error.to_string(),
    })
}

/// A machine's own record as last read. It saves decoding the record again for each claim.
#[derive(Clone, Debug, Default)]
pub struct NodeMemo(Option<(Bytes, Node)>);

impl NodeMemo {
    /// The node's record, against which its claims are checked.
    pub(super) fn stored(
        &mut self,
        reader: &dyn Reader,
        key: &[u8],
        node: &str,
    ) -> Result<&Node, ClaimError> {
        let kv = reader
            .get(key)
            .ok_or_else(|| ClaimError::UnknownNode(node.to_owned()))?;
        let known = match self.0.take() {
            Some(known) if known.0 == kv.value => known,
            _ => (kv.value.clone(), decode(&kv)?),
        };
        Ok(&self.0.insert(known).1)
    }
}

fn record(
    settings: &ClusterSettings,
    hello: &Hello,
    underlay: &[IpAddr],
    cidrs: NodePodCidrs,
) -> Node {
    let internal = underlay.iter().map(|ip| NodeAddress {
        address_type: AddressType::InternalIP,
        ip: *ip,
    });
    let router = cidrs
        .iter()
        .filter_map(|cidr| nth(cidr, ROUTER_INDEX))
        .map(|ip| NodeAddress {
            address_type: AddressType::CiliumInternalIP,
            ip,
        });
    // The first plugin gives that address to a pod. Probes then go to the router's.
    let own = |family| cidrs.of(family).filter(|_| !hello.chained);
    let health = |family| own(family).and_then(|cidr| nth(cidr, HEALTH_INDEX));
    Node {
        name: hello.node.clone(),
        cluster: settings.name.clone(),
        ip_addresses: internal.chain(router).collect(),
        ipv4_alloc_cidr: cidrs.v4.map(Cidr),
        ipv6_alloc_cidr: cidrs.v6.map(Cidr),
        ipv4_health_ip: health(Family::IPv4),
        ipv6_health_ip: health(Family::IPv6),
        cluster_id: settings.id,
        source: SOURCE.to_owned(),
        labels: hello.labels.clone(),
        boot_id: hello.boot_id.clone(),
        extension: Some(NodeExtension {
            agent_version: hello.agent_version.clone(),
            // An invalid port counts as unknown.
            tunnel_port: u16::try_from(hello.tunnel_port).unwrap_or(0),
            reduced: hello.reduced,
            chained: hello.chained,
            cloud_addresses: hello.cloud_addresses,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Plans a change of a node's session state. Losing a session changes this record and deletes nothing; a node that was
/// removed meanwhile gets no record again.
#[must_use]
pub fn plan_session(
    reader: &dyn Reader,
    node: &str,
    state: SessionState,
    instance_id: &str,
    ttl_seconds: u32,
    now_unix_ms: i64,
) -> Plan<()> {
    let mut draft = Draft::new(reader);
    let key = keys::session(node);
    let known = reader
        .get(&key)
        .and_then(|kv| Session::decode(&kv.value).ok());
    let removed = known.is_none() && state == SessionState::Stale;
    if !removed
        && known.is_none_or(|known| {
            known.state != state
                || known.instance_id != instance_id
                || known.ttl_seconds != ttl_seconds
        })
    {
        let session = Session {
            state,
            since_unix_ms: now_unix_ms,
            instance_id: instance_id.to_owned(),
            ttl_seconds,
        };
        draft.guard(key.clone());
        draft.put(key, session.encode());
    }
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

/// Removes all records of a node, within a larger plan. Returns whether the node existed.
///
/// # Errors
/// The node is connected, or bookkeeping is damaged.
pub fn remove_node(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
) -> Result<bool, ClaimError> {
    if is_connected(draft, node) {
        return Err(ClaimError::Connected(node.to_owned()));
    }
    let session = keys::session(node);
    draft.guard(session.clone());
    draft.delete(session);
    clear_endpoints(draft, node, usize::MAX);
    // The cloud may still deliver the block to the node's machine.
    if !cloud::exists(draft, node) {
        release_pod_cidrs(draft, node)?;
    }
    let key = keys::node(&settings.name, node);
    draft.guard(key.clone());
    Ok(draft.delete(key))
}

/// [`remove_node`] as a plan of its own.
///
/// # Errors
/// As [`remove_node`].
pub fn plan_remove_node(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
) -> Result<Plan<bool>, ClaimError> {
    let mut draft = Draft::new(reader);
    let existed = remove_node(&mut draft, settings, node)?;
    Ok(Plan {
        txn: draft.into_txn(),
        result: existed,
    })
}
