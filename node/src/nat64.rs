//! NAT46 and NAT64: the translator's device, routes and aliases. `ebpf/programs/src/nat64.rs` describes the path of a packet.

mod config;
mod feature;
mod host;

pub use config::Nat64;
pub use feature::Nat64Feature;
pub use host::{guards, ranges, routes};
