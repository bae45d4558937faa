//! `Node`: a machine, its addresses and pod CIDRs. Field names are Go's, which has no tags on this struct.

use std::{collections::BTreeMap, net::IpAddr};

use base64::Engine as _;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{
    error::DecodeError,
    json::{self, empty_is_null, is_default, null_is_default},
};
use crate::address::{self, Cidr};
use crate::encryption::EncryptionSettings;

/// Kubernetes' label with the name of a node. Selectors imply it for nodes, but not for machines, which choose their own names.
pub const HOST_NAME_LABEL: &str = "kubernetes.io/hostname";
/// Kubernetes' label with the zone of a node.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// A machine of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Node {
    /// Node name.
    pub name: String,
    /// Its cluster.
    pub cluster: String,
    /// Addresses, in order of preference within a type.
    #[serde(
        rename = "IPAddresses",
        serialize_with = "empty_is_null",
        deserialize_with = "null_is_default"
    )]
    pub ip_addresses: Vec<NodeAddress>,
    /// IPv4 pod CIDR.
    #[serde(rename = "IPv4AllocCIDR")]
    pub ipv4_alloc_cidr: Option<Cidr>,
    /// More IPv4 pod CIDRs.
    #[serde(
        rename = "IPv4SecondaryAllocCIDRs",
        serialize_with = "empty_is_null",
        deserialize_with = "null_is_default"
    )]
    pub ipv4_secondary_alloc_cidrs: Vec<Cidr>,
    /// IPv6 pod CIDR.
    #[serde(rename = "IPv6AllocCIDR")]
    pub ipv6_alloc_cidr: Option<Cidr>,
    /// More IPv6 pod CIDRs.
    #[serde(
        rename = "IPv6SecondaryAllocCIDRs",
        serialize_with = "empty_is_null",
        deserialize_with = "null_is_default"
    )]
    pub ipv6_secondary_alloc_cidrs: Vec<Cidr>,
    /// Address that answers health probes.
    #[serde(rename = "IPv4HealthIP", with = "address::optional")]
    pub ipv4_health_ip: Option<IpAddr>,
    /// Address that answers health probes.
    #[serde(rename = "IPv6HealthIP", with = "address::optional")]
    pub ipv6_health_ip: Option<IpAddr>,
    /// Source address of ingress traffic.
    #[serde(rename = "IPv4IngressIP", with = "address::optional")]
    pub ipv4_ingress_ip: Option<IpAddr>,
    /// Source address of ingress traffic.
    #[serde(rename = "IPv6IngressIP", with = "address::optional")]
    pub ipv6_ingress_ip: Option<IpAddr>,
    /// Id of its cluster.
    #[serde(rename = "ClusterID")]
    pub cluster_id: u32,
    /// Free text: which component knows the node.
    pub source: String,
    /// IPsec key index; not 0 with WireGuard; 0 = no node encryption.
    pub encryption_key: u8,
    /// Labels.
    #[serde(serialize_with = "empty_is_null", deserialize_with = "null_is_default")]
    pub labels: BTreeMap<String, String>,
    /// Annotations.
    #[serde(serialize_with = "empty_is_null", deserialize_with = "null_is_default")]
    pub annotations: BTreeMap<String, String>,
    /// WireGuard public key, base64; empty = none.
    pub wireguard_pub_key: String,
    /// Id of this boot of the machine.
    #[serde(rename = "BootID")]
    pub boot_id: String,
    /// Our fields, which Cilium's schema lacks.
    #[serde(rename = "clustermesh.io", skip_serializing_if = "Option::is_none")]
    pub extension: Option<NodeExtension>,
    /// Fields that we do not know (`NodeIdentity` of older writers), passed through.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

/// An address of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddress {
    /// Its role.
    #[serde(rename = "Type")]
    pub address_type: AddressType,
    /// The address.
    #[serde(rename = "IP", with = "address::required")]
    pub ip: IpAddr,
}

/// Roles of a machine's addresses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AddressType {
    /// Reachable inside the underlay.
    InternalIP,
    /// Reachable from outside.
    ExternalIP,
    /// The router address, at the host end of the pods' network.
    CiliumInternalIP,
    /// Any other name, kept as it is.
    #[serde(untagged)]
    Other(String),
}

/// Our additions to a node record.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeExtension {
    /// Version of the agent that runs there; empty = unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub agent_version: String,
    /// UDP port on which the node takes tunnel packets; 0 = the same as the sender's.
    #[serde(skip_serializing_if = "is_default")]
    pub tunnel_port: u16,
    /// How it sends to other nodes; `None` = unknown, as with Cilium.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sending: Option<NodeSending>,
    /// Other networks cannot reach its addresses, so it opens the connections itself.
    #[serde(skip_serializing_if = "is_default")]
    pub behind_nat: bool,
    /// Its session comes by the entry point. The servers relay between it and their other nodes, until those find a better path.
    #[serde(skip_serializing_if = "is_default")]
    pub relayed: bool,
    /// The SRv6 block in which it has its SIDs; empty = it has none. Its cluster and its pod CIDRs decide the rest of its locator.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub srv6_block: String,
    /// Its kernel takes no programs, so network policies have no effect there.
    #[serde(skip_serializing_if = "is_default")]
    pub reduced: bool,
    /// Another CNI plugin gives its pods their addresses, and routes between the cluster's nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub chained: bool,
    /// Its pods have cloud addresses. The server has seen its session come from its IPv4 address.
    #[serde(skip_serializing_if = "is_default")]
    pub cloud_addresses: bool,
    /// Networks from which its pods have single addresses, as in a VPC. Other hosts have addresses there too. The server sets them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pod_networks: Vec<Cidr>,
    /// The address from which its connections come, as the server sees it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nat_address: Option<IpAddr>,
    /// Its address in its own network, if it is not among the addresses of this record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device_address: Option<IpAddr>,
    /// Further addresses of a node's devices, by its own word. They count only in the policies of its cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_addresses: Vec<IpAddr>,
    /// The same for those with a prefix of /32 or /128, and those of loopback and dummy devices.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub virtual_addresses: Vec<IpAddr>,
    /// The networks in which its own policies believe the further addresses of other nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_networks: Vec<Cidr>,
    /// The peers whose nodes have answered in one of those networks, and so really share it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub adjacent_peers: Vec<String>,
    /// The places at which it cannot answer ARP and NDP; `None` = there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub l2_gaps: Option<Box<NodeL2Gaps>>,
    /// It enforces host policies, so other nodes apply them to the pods that they masquerade.
    #[serde(skip_serializing_if = "is_default")]
    pub host_firewall: bool,
    /// Set for all nodes except VMs. Programs of 0.3.0 lead no exported host through a node without it.
    #[serde(skip_serializing_if = "is_default")]
    pub exports_hosts: bool,
    /// Always set. A peer of 0.3.0 gives no [spare tunnel address](crate::stand_in::Spares) to a node without it.
    #[serde(skip_serializing_if = "is_default")]
    pub takes_spare: bool,
    /// Port and epoch of `WireguardPubKey`, and the next key; `None` = Cilium's defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wireguard: Option<Box<NodeWireguard>>,
    /// Reasons not to choose it as an egress gateway; `None` = there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<Box<NodeEgress>>,
    /// Set by the server for a machine that has joined by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<Box<NodeMachine>>,
    /// In a copy: its addresses outside the ranges that are accepted for its cluster. Pods' packets to them stay outside the mesh.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unaccepted_addresses: Vec<IpAddr>,
    /// In a copy: packets to and from it are translated, so they need the tunnel.
    #[serde(skip_serializing_if = "is_default")]
    pub stand_in: bool,
    /// In a copy, beside `stand_in`. Without it, both clusters have their [fixed ranges](crate::stand_in::StandIns::fixed).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mapping: Option<Box<crate::stand_in::NodeMapping>>,
    /// Fields of newer writers, passed through.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

/// The settings in force on a node. From those of both ends, each pair of nodes derives how it talks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeSending {
    /// It has `routing = "direct"`.
    #[serde(skip_serializing_if = "is_default")]
    pub direct_routing: bool,
    /// The traffic that it encrypts.
    #[serde(skip_serializing_if = "is_default")]
    pub encryption: EncryptionSettings,
}

/// The part of a node record that only machines have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeMachine {
    /// SHA-256 of its certificate's public key, in hex. It tells the machine from earlier ones of its name.
    pub key_sha256: String,
    /// The zone that it declares itself. This is no label, because selectors grant access by labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// It has no session, and the server revokes it unless it answers the probes of nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub suspect: bool,
}

/// The places at which a node cannot answer ARP and NDP for the addresses of Services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeL2Gaps {
    /// Patterns in the `interfaces` of L2 announcements that match none of its devices with a link.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<String>,
    /// Networks in which none of its devices has a link.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<Cidr>,
}

/// An egress gateway that others should not choose for new connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeEgress {
    /// Its operator wants to switch it off. It keeps its open connections.
    #[serde(skip_serializing_if = "is_default")]
    pub drains: bool,
    /// Reason why it can serve no policy at all; empty = it can.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub fault: String,
    /// Reasons why it cannot serve single policies, by `NAMESPACE/NAME`, or `/NAME` for a policy of the whole cluster.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub policies: BTreeMap<String, String>,
}

impl NodeEgress {
    /// Reason why it cannot serve a policy.
    #[must_use]
    pub fn fault_of(&self, policy: &str) -> Option<&str> {
        let own = self.policies.get(policy).map(String::as_str);
        own.or_else(|| Some(self.fault.as_str()).filter(|fault| !fault.is_empty()))
    }
}

/// UDP port of WireGuard if a record names no other (Cilium's default).
pub const WIREGUARD_PORT_DEFAULT: u16 = 51_871;
/// `EncryptionKey` of a node that has not opted out of encrypting its own traffic, and `Key` of an address that is reached
/// through WireGuard (Cilium's).
pub const WIREGUARD_ENCRYPTION_KEY: u8 = 255;

/// Port and epoch of a node's WireGuard key, and its next key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeWireguard {
    /// UDP port of the device that has `WireguardPubKey`; 0 = [`WIREGUARD_PORT_DEFAULT`].
    pub port: u16,
    /// Number of the key. Two nodes pair their keys by these numbers.
    pub epoch: u32,
    /// Changes when the key gets a new device, as after a reboot; 0 in records that releases up to 0.2.0 have stored.
    #[serde(skip_serializing_if = "is_default")]
    pub device_id: u32,
    /// The next key, while keys are being changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<NextWireguardKey>,
    /// Fields of newer writers, passed through.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

/// A key that is about to be used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NextWireguardKey {
    /// The public key, base64.
    pub pub_key: String,
    /// UDP port of the device that has it.
    pub port: u16,
    /// Its epoch.
    pub epoch: u32,
    /// As [`NodeWireguard::device_id`].
    #[serde(skip_serializing_if = "is_default")]
    pub device_id: u32,
}

impl Node {
    /// Reads the JSON.
    ///
    /// # Errors
    /// Not JSON of this shape, or an address or mask in it that is none.
    pub fn decode(value: &[u8]) -> Result<Self, DecodeError> {
        json::decode(value)
    }

    /// The bytes to store.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        json::encode(self)
    }

    /// `None` for a node whose certificate an operator or Kubernetes vouches for.
    #[must_use]
    pub fn machine(&self) -> Option<&NodeMachine> {
        self.extension.as_ref()?.machine.as_deref()
    }

    /// The zone for preferences among backends. A label goes before a machine's own declaration.
    #[must_use]
    pub fn zone(&self) -> Option<&str> {
        let label = self.labels.get(ZONE_LABEL).map(String::as_str);
        label.or_else(|| self.machine()?.zone.as_deref())
    }

    /// Every pod CIDR, primary ones first.
    pub fn pod_cidrs(&self) -> impl Iterator<Item = Cidr> + '_ {
        self.ipv4_alloc_cidr
            .into_iter()
            .chain(self.ipv6_alloc_cidr)
            .chain(self.ipv4_secondary_alloc_cidrs.iter().copied())
            .chain(self.ipv6_secondary_alloc_cidrs.iter().copied())
    }

    /// See [`NodeExtension::exports_hosts`].
    #[must_use]
    pub fn exports_hosts(&self) -> bool {
        self.extension.as_ref().is_some_and(|own| own.exports_hosts)
    }

    /// See [`NodeExtension::pod_networks`].
    pub fn pod_networks(&self) -> impl Iterator<Item = Cidr> + '_ {
        self.extension
            .iter()
            .flat_map(|own| &own.pod_networks)
            .copied()
    }

    /// The end of the tunnel to this machine in one address family, chosen as Cilium does: InternalIP, then ExternalIP,
    /// then any other but the router address.
    #[must_use]
    pub fn tunnel_endpoint(&self, ipv4: bool) -> Option<IpAddr> {
        let rank = |address: &&NodeAddress| match address.address_type {
            AddressType::InternalIP => 0,
            AddressType::ExternalIP => 1,
            _ => 2,
        };
        self.ip_addresses
            .iter()
            .filter(|address| {
                address.ip.is_ipv4() == ipv4
                    && address.address_type != AddressType::CiliumInternalIP
            })
            .min_by_key(rank)
            .map(|address| address.ip)
    }

    /// The current and the next WireGuard key, as far as they are valid. Go ignores the unused bits of the last base64 character,
    /// so one key has four spellings.
    pub fn wireguard_keys(&self) -> impl Iterator<Item = [u8; 32]> + '_ {
        const BASE64: GeneralPurpose = GeneralPurpose::new(
            &base64::alphabet::STANDARD,
            GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
        );
        let extension = self.extension.as_ref();
        let next = extension.and_then(|own| own.wireguard.as_ref()?.next.as_ref());
        let texts = std::iter::once(&self.wireguard_pub_key).chain(next.map(|next| &next.pub_key));
        texts.filter_map(|text| BASE64.decode(text).ok()?.try_into().ok())
    }

    /// Addresses with this role.
    pub fn addresses_of(&self, address_type: &AddressType) -> impl Iterator<Item = IpAddr> {
        self.ip_addresses
            .iter()
            .filter(move |address| address.address_type == *address_type)
            .map(|address| address.ip)
    }
}
