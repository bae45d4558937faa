//! Pure: everything of a WireGuard device that needs no socket, clock or random source.
//!
//! Time comes in as [`core::time::Duration`] since some start, randomness as bytes; packets go out as bytes. The protocol
//! is that of "WireGuard: Next Generation Kernel Network Tunnel" (J. A. Donenfeld, NDSS 2017), here "the paper". A *peer* is
//! WireGuard's: the device at the other end of a tunnel.
//!
//! **What is our own, and why.** Transport messages are, on `ring`: sealed and opened in place, in batches, with a
//! replay window of 8,128 messages. boringtun's `Tunn` costs 3 to 25 % more per packet. It seals 1,400 bytes in 0.76 to
//! 0.92 µs and opens them in 0.75 to 1.05; `ring` needs 0.74 and 0.70. Its interface is the larger obstacle:
//!
//! * It takes one packet per call behind `&mut self`, so both directions of a peer exclude each other.
//! * It cannot seal a packet next to its neighbour in the buffer that is sent.
//! * It reads the clock, does not hand out session keys, pads nothing, and ends no session by its number of messages.
//! * Its replay window of 1,024 messages is smaller than a few full batches.
//!
//! The handshake is the library `snow`'s, with randomness passed in. The timers are ours: they look at four times per peer every
//! 100 ms instead of being armed by each packet. boringtun's `RateLimiter` answers floods of handshakes. Its device and
//! wireguard-go are the references in tests.

pub mod allowed_ips;
pub mod backlog;
pub mod checksum;
pub mod config;
pub mod control;
pub mod control_client;
mod curve25519;
pub mod difference;
pub mod endpoint;
pub mod engine;
pub mod key;
pub mod mac;
pub mod merge;
pub mod message;
pub mod noise;
pub mod packet;
pub mod replay;
pub mod secret_text;
pub mod session;
pub mod source_limit;
pub mod split;
#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
pub mod vnet;

#[cfg(test)]
mod offload_tests;
