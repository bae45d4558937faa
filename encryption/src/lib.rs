//! WireGuard devices behind one trait: the kernel's, and our own in user space.
//!
//! [`userspace`] opens a TUN device with segmentation offload and runs boringtun's implementation of the protocol on
//! it; it is the program `clustermesh-wireguard`. [`process`] starts that program, or finds it running. It speaks to
//! the program over the cross-platform control socket. The device outlives the process that started it.

pub mod close_range;
pub mod device;
pub mod kernel;
pub mod launcher;
pub mod link;
pub mod process;
pub mod program;
mod socket_client;
pub mod userspace;

pub use device::{Backend, Device, DeviceError, DeviceStatus, Origin, Others};
