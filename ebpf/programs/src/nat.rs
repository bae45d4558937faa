//! NAT for services, egress gateways and mapped addresses.

pub mod mapped;
pub mod read;
pub mod session;
