//! Asks the kernel for a route to a peer. Its WireGuard counts only what it could send, so no counter shows a missing one.

use std::net::SocketAddr;

use clustermesh_ebpf::abi::WIREGUARD_MARK;
use socket2::{Domain, Socket, Type};

/// Sends nothing.
pub(super) fn has_route(endpoint: SocketAddr) -> bool {
    let endpoint = SocketAddr::new(endpoint.ip().to_canonical(), endpoint.port());
    Socket::new(Domain::for_address(endpoint), Type::DGRAM, None).is_ok_and(|socket| {
        // Without the right to mark, the main table answers.
        let _ = socket.set_mark(WIREGUARD_MARK);
        socket.connect(&endpoint.into()).is_ok()
    })
}
