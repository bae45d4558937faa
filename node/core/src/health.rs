//! Decides from probes which nodes are dead, which pods have ended, and which MTU each path has.

pub mod ended_pods;
pub mod focus;
pub mod path_mtu;
pub mod reachability;
