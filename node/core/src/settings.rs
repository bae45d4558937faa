//! Settings of the node that the model needs: names, addresses, paths, and encryption.

use std::net::IpAddr;

pub use clustermesh_api::encryption::{EncryptionMode, EncryptionSettings};
use clustermesh_ebpf_abi::IdentitySplit;

use crate::records::ClusterName;

/// The path to other nodes, for one family of the underlay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnderlayPath {
    /// Device that leads to the nodes; 0 = let the kernel's routes decide.
    pub egress_ifindex: u32,
    /// Largest inner packet, bytes; 0 = not known.
    pub mtu_bytes: u16,
    /// The same for packets that are encrypted.
    pub encrypted_mtu_bytes: u16,
}

/// Another program's VPN device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VpnDevice {
    /// Its index.
    pub ifindex: u32,
    /// Its MTU, bytes.
    pub mtu_bytes: u16,
}

/// Settings of the node that the model needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Own cluster.
    pub cluster: ClusterName,
    /// Its id.
    pub cluster_id: u16,
    /// Own node name.
    pub node: Box<str>,
    /// Own underlay addresses.
    pub underlay: Vec<IpAddr>,
    /// How identities are split.
    pub split: IdentitySplit,
    /// Traffic to other nodes is routed, not encapsulated.
    pub direct_routing: bool,
    /// Path over IPv4, if the node has it.
    pub path_v4: Option<UnderlayPath>,
    /// Path over IPv6, if the node has it.
    pub path_v6: Option<UnderlayPath>,
    /// Entries of the ipcache that are wanted at most: [`crate::IPCACHE_WANTED_MAX`] of the whole map.
    pub ipcache_wanted_max: usize,
    /// Its settings for encryption.
    pub encryption: EncryptionSettings,
}
