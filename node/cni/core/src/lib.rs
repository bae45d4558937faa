//! Pure: CNI messages and configurations, and pod addresses. The plugin, the agent and the set-up of its pod share them.

pub mod chain;
pub mod cni;
pub mod host_port;
pub mod ipam;
pub mod locations;
