//! Machines and subnets, as the cloud lists them.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::Error;

/// A virtual machine, as the cloud lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// Empty if the machine is in no availability zone.
    pub zone: String,
    /// The primary interface comes first.
    pub interfaces: Vec<Interface>,
}

impl Machine {
    /// All of the mesh's prefixes that the cloud delivers to this machine.
    pub fn prefixes(&self) -> impl Iterator<Item = IpNetwork> {
        let interfaces = self.interfaces.iter();
        interfaces.flat_map(|interface| interface.prefixes.iter().copied())
    }

    /// Whether the cloud delivers every address of `prefix` to this machine.
    #[must_use]
    pub fn has(&self, prefix: IpNetwork) -> bool {
        crate::prefix::is_covered(prefix, &self.prefixes().collect::<Vec<_>>())
    }
}

/// A network interface of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// The provider's ID or name.
    pub id: String,
    /// GCP's API does not tell it.
    pub mac: Option<[u8; 6]>,
    /// The interface's own primary IPv4 address, if it has one.
    pub addresses: Vec<IpAddr>,
    /// The ID of its subnet, in the form of [`crate::Settings::subnets`]. Azure's IDs may differ in case.
    pub subnet: String,
    /// The subnet's IPv4 range. Only AWS has it set, since only there a subnet has one zone.
    pub network: Option<IpNetwork>,
    /// The subnet's IPv4 router. Only AWS has it set, since only there prefixes land on other interfaces than the primary one.
    pub gateway: Option<IpAddr>,
    /// Sorted, and only those within [`crate::Settings::ranges`]. Routes count for the primary interface.
    pub prefixes: Vec<IpNetwork>,
}

/// A subnet from which pods can have addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subnet {
    /// As in [`crate::Settings::subnets`].
    pub id: String,
    /// Only machines in this zone can use it. `None`: the subnet spans the region.
    pub zone: Option<String>,
    /// Its CIDRs. On GCP these are the primary range and the secondary ranges.
    pub cidrs: Vec<IpNetwork>,
}

/// The outcome of [`crate::Cloud::assign`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assigned {
    /// As listed after the change. Pods may use only addresses within its prefixes.
    pub machine: Machine,
    /// Why some addresses are missing: `Taken`, `MachineFull`, `SubnetFull` or `Quota`.
    pub shortfall: Option<Error>,
}
