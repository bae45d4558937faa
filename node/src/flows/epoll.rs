//! Lets tasks wait for the ring of flow records.
#![expect(unsafe_code, reason = "tokio cannot know that a descriptor stays open")]

use std::io;

use clustermesh_ebpf::FlowReader;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers the ring with the runtime's epoll.
pub(super) fn wait_for(ring: FlowReader) -> io::Result<AsyncFd<FlowReader>> {
    // SAFETY: the reader owns the map's descriptor, closes it only when it is dropped, and always returns the same one.
    let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }?;
    Ok(ring)
}
