//! The parts of the endpoint life cycle that need no kernel: CNI messages, IPAM and readiness.

pub mod chain;
pub mod cni;
pub mod ipam;
pub mod locations;
pub mod readiness;
