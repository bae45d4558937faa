//! Pure: the parts of a WireGuard device that need no socket, clock or random source.
//!
//! Time comes in as [`core::time::Duration`] since some start. The protocol is that of "WireGuard: Next Generation Kernel
//! Network Tunnel" (J. A. Donenfeld, NDSS 2017), here "the paper". A *peer* is WireGuard's: the device at the other end of a
//! tunnel. Handshakes and sessions are not here: boringtun runs them, and it reads the clock.

pub mod allowed_ips;
pub mod backlog;
pub mod checksum;
pub mod config;
pub mod control;
pub mod control_client;
pub mod difference;
pub mod endpoint;
pub mod key;
pub mod merge;
pub mod message;
pub mod packet;
pub mod secret_text;
pub mod source_limit;
pub mod split;
#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
pub mod timers;
pub mod vnet;

#[cfg(test)]
mod offload_tests;
