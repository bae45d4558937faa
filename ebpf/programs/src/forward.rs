//! Forwarding between pods, the host and other nodes.

mod classify;
pub mod deliver;
pub mod fib;
pub mod ingress;
pub mod route;
