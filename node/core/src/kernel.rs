//! The wanted contents of the eBPF maps, and the ordered steps that lead there.

pub mod identities;
pub mod plan;
pub mod tables;
