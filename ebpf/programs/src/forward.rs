//! Forwarding between pods, the host and other nodes.

pub mod classify;
pub mod deliver;
pub mod fib;
pub mod next_hop;
pub mod srv6;
