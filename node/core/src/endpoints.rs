//! The parts of the endpoint life cycle that need no kernel: CNI messages, IPAM and readiness.

pub mod readiness;

pub use clustermesh_cni_core::{chain, cni, ipam, locations};
