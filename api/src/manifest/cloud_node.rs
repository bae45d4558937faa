//! The kind `CloudNode`: a node's machine in a cloud, and the addresses that the cloud delivers to it.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::check::at_most;
use super::descriptor::joined;
use super::{ApiKind, Definition, Descriptor, Fault, Listing, Object, Receivers, Scope, Stored};

/// `kind` of a CloudNode, which belongs to no namespace.
pub const KIND_CLOUD_NODE: &str = "CloudNode";
/// Interfaces of one machine.
pub const CLOUD_INTERFACES_MAX: usize = 32;
/// Prefixes of one interface.
const PREFIXES_MAX: usize = 1_024;
/// Subnets, and reserved addresses, of one machine.
const SUBNETS_MAX: usize = 128;

/// A CloudNode manifest. It has the name of its node. The Kubernetes controller writes it.
pub type CloudNodeManifest = Object<CloudNodeSpec>;
/// The value of `clustermesh.io/cloudnodes/v1/<node>`.
pub type StoredCloudNode = Stored<CloudNodeSpec, CloudNodeStatus>;

/// The controller's findings about a node's machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CloudNodeSpec {
    /// As in the Kubernetes Node.
    #[serde(rename = "providerID")]
    pub provider_id: String,
    /// Whether pods may get the addresses.
    pub phase: CloudPhase,
    /// A new pod CIDR must lie in one of these. Empty: anywhere in the cluster's range.
    pub subnets: Vec<IpNetwork>,
    /// A new pod CIDR must contain none of these, which the cloud keeps for itself.
    pub reserved: Vec<IpAddr>,
    /// The machine can have only floating addresses of this subnet. `None`: it can have any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub floating_subnet: Option<IpNetwork>,
    /// As the cloud has listed them. The primary one comes first.
    pub interfaces: Vec<CloudInterface>,
    /// Why the machine lacks addresses; empty if nothing is wrong.
    pub problem: String,
}

/// The life of a [`CloudNodeSpec`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloudPhase {
    /// The node has a pod CIDR, but has not yet connected from this machine. The controller changes nothing in the cloud.
    #[default]
    Pending,
    /// The node runs on this machine. Pods get those addresses of the pod CIDR that the interfaces have.
    Ready,
    /// The node gives out no more addresses. Its pod CIDR stays reserved until the cloud has taken it back.
    Releasing,
}

/// A network interface of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudInterface {
    /// Its own IPv4 address.
    pub address: IpAddr,
    /// Its hardware address, where the cloud tells it.
    #[serde(default)]
    pub mac: Option<[u8; 6]>,
    /// The router of its subnet. If it is set, packets from the prefixes must go there, by this interface.
    #[serde(default)]
    pub gateway: Option<IpAddr>,
    /// Parts of the pod CIDR, and floating addresses.
    #[serde(default)]
    pub prefixes: Vec<IpNetwork>,
}

/// The server's decision for a CloudNode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudNodeStatus {
    /// No other node gets it while the CloudNode exists.
    #[serde(rename = "podCIDR")]
    pub pod_cidr: IpNetwork,
}

impl CloudNodeSpec {
    /// The address of the machine's primary interface.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.interfaces.first().map(|primary| primary.address)
    }

    /// The prefixes of all interfaces.
    pub fn prefixes(&self) -> impl Iterator<Item = IpNetwork> {
        let interfaces = self.interfaces.iter();
        interfaces.flat_map(|interface| interface.prefixes.iter().copied())
    }
}

impl StoredCloudNode {
    /// The parts of the pod CIDR that an interface has.
    pub fn parts_on(&self, interface: &CloudInterface) -> impl Iterator<Item = IpNetwork> {
        let cidr = self.status.pod_cidr;
        let prefixes = interface.prefixes.iter();
        prefixes.filter_map(move |prefix| match prefix.prefix() >= cidr.prefix() {
            true => cidr.contains(prefix.network()).then_some(*prefix),
            false => prefix.contains(cidr.network()).then_some(cidr),
        })
    }

    /// How many addresses of the pod CIDR the cloud delivers, and how many it has.
    #[must_use]
    pub fn delivered(&self) -> (u64, u64) {
        let size = |cidr: IpNetwork| 1_u64 << 32_u8.saturating_sub(cidr.prefix());
        let interfaces = self.object.spec.interfaces.iter();
        let parts = interfaces.flat_map(|interface| self.parts_on(interface));
        (parts.map(size).sum(), size(self.status.pod_cidr))
    }

    /// The machine's addresses outside its pod CIDR.
    fn floating(&self) -> Vec<IpAddr> {
        let addresses = self.object.spec.prefixes().map(|prefix| prefix.network());
        addresses
            .filter(|ip| !self.status.pod_cidr.contains(*ip))
            .collect()
    }
}

impl Definition for CloudNodeManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/cloudnodes/v1/",
        kinds: &[ApiKind {
            name: KIND_CLOUD_NODE,
            plural: "cloudnodes",
            scope: Scope::Cluster,
            summary: "The record of a node's cloud addresses. The cloud keeps them assigned",
            ..ApiKind::BASE
        }],
        receivers: Receivers::OwnNode,
        listing: Some(Listing {
            summary: "Addresses that the cloud delivers to each node",
            columns: &[
                "NAME",
                "PHASE",
                "POD CIDR",
                "DELIVERED",
                "INTERFACES",
                "FLOATING",
                "PROBLEM",
            ],
        }),
    };
    type Stored = StoredCloudNode;

    fn faults(&self) -> Vec<(String, Fault)> {
        let spec = &self.spec;
        let prefixes = spec.interfaces.iter().map(|of| of.prefixes.len()).max();
        let counts = [
            ("spec.subnets", spec.subnets.len(), SUBNETS_MAX),
            ("spec.reserved", spec.reserved.len(), 2 * SUBNETS_MAX),
            (
                "spec.interfaces",
                spec.interfaces.len(),
                CLOUD_INTERFACES_MAX,
            ),
            (
                "spec.interfaces[].prefixes",
                prefixes.unwrap_or_default(),
                PREFIXES_MAX,
            ),
        ];
        let mut faults: Vec<_> = counts
            .into_iter()
            .filter_map(|(field, count, limit)| at_most(field, count, limit).err())
            .collect();
        if spec.interfaces.is_empty() {
            faults.push(("spec.interfaces".to_owned(), Fault::Empty));
        }
        faults
    }

    fn cells(stored: &StoredCloudNode) -> Vec<String> {
        let (spec, (delivered, all)) = (&stored.object.spec, stored.delivered());
        vec![
            stored.object.metadata.name.clone(),
            format!("{:?}", spec.phase),
            stored.status.pod_cidr.to_string(),
            format!("{delivered}/{all}"),
            spec.interfaces.len().to_string(),
            joined(stored.floating(), ","),
            spec.problem.clone(),
        ]
    }

    fn details(stored: &StoredCloudNode) -> impl Serialize {
        let (spec, (delivered, all)) = (&stored.object.spec, stored.delivered());
        json!({
            "providerID": spec.provider_id, "phase": spec.phase, "podCIDR": stored.status.pod_cidr, "addresses": all,
            "delivered": delivered, "interfaces": spec.interfaces, "floating": stored.floating(), "problem": spec.problem,
        })
    }
}
