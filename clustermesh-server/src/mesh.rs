//! Everything about the mesh: records, the agents of nodes, and other clusters.

pub mod agents;
pub mod api;
pub mod conditions;
pub mod controllers;
pub mod gossip;
pub mod leader_faults;
pub mod peering;
pub mod planner;
pub mod reader;
pub mod relay;
mod removals;
pub mod replica_health;
pub mod roster;
pub mod store_copy;
pub mod tunnel;
