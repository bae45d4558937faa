//! Connections to the server and from the CNI plugin, and the commands that act on a node. They name no feature.

pub mod cni;
pub mod command;
pub mod servers;
pub mod session;
pub mod stream;
pub mod uninstall;
pub mod workloads;
