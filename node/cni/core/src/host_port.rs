//! A pod's `hostPort`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A port of this node that leads to a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    /// IP protocol number.
    pub protocol: u8,
    /// Port of the node.
    pub port: u16,
    /// Port of the pod.
    pub pod_port: u16,
    /// The node's address that has the port. `None` stands for all, and an unspecified address for all of its family.
    pub address: Option<IpAddr>,
}

impl HostPort {
    /// Returns whether both need the same port of the same address.
    #[must_use]
    pub fn clashes_with(&self, other: &Self) -> bool {
        let have_same_address = match (self.address, other.address) {
            (Some(one), Some(other)) => {
                let is_any = one.is_unspecified() || other.is_unspecified();
                one == other || (is_any && one.is_ipv4() == other.is_ipv4())
            }
            _ => true,
        };
        (self.protocol, self.port) == (other.protocol, other.port) && have_same_address
    }
}
