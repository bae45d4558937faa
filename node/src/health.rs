//! Probes of other nodes: reachability, path MTU, and pods that have ended.

pub mod ended_pods;
pub mod path_mtu;
pub mod reachability;
