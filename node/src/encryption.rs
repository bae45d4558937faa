//! Encryption between nodes: this node's keys and WireGuard devices, kept in step with the records.
//!
//! The agent owns keys and peers, never packets. The device is the kernel's or a process of its own. The agent finds it
//! again by its control socket and changes only what differs.
//!
//! The model (`clustermesh_node_core::model`) learns what the device is ready for. It writes one flag and one device
//! number per node. A peer is added to the device first, and then the kernel sends to it. Removal runs in reverse.
//!
//! One device can assign an address to one key only. So keys are counted by epochs, in step over the whole mesh. While
//! keys change, every node has two devices, and each pair of nodes changes on its own. A node whose state is uncertain
//! keeps the old key.

mod change;
mod devices;
mod feature;
mod handles;
mod handshakes;
pub mod keys;
mod link;
mod metrics;
mod peers;
pub mod relay;
pub mod report;
pub mod strict_mode;
mod task;
pub mod verify;
mod warnings;

pub use clustermesh_ebpf::abi::WIREGUARD_MARK as MARK;
pub use devices::{DEVICE_NAMES, Encryption, left_over, remove_devices};
pub use feature::EncryptionFeature;
pub use report::RelayablePeer;
