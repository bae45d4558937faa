//! A BGP session (RFC 4271) that announces routes and learns none. It reads no clock and no socket.
//!
//! It opens the TCP connection itself, and speaks eBGP and iBGP for IPv4 and IPv6 (RFC 4760). It has 4-byte AS numbers
//! (RFC 6793), route refresh (RFC 2918), and graceful restart as the restarting side (RFC 4724).

mod fault;
mod session;
mod wire;

pub use session::{Session, State};
