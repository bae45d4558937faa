//! Waits for the ring buffer.
#![expect(
    unsafe_code,
    reason = "tokio must trust that a registered descriptor stays open"
)]

use std::io;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::datapath::Ring;

/// Registers the ring with tokio's epoll.
pub fn wait_for(ring: Ring) -> io::Result<AsyncFd<Ring>> {
    // SAFETY: the ring owns the map's descriptor, closes it only when it is dropped, and always returns the same one.
    Ok(unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }?)
}
