//! Sends copies of handshakes directly, to find out whether the direct path works.

use std::io;
use std::net::SocketAddrV4;

use clustermesh_ebpf::abi::WIREGUARD_MARK;
use clustermesh_node_core::encryption::relay::packet_from_device;
use clustermesh_process::step::{Purpose, Step};
use socket2::{Domain, Protocol, Socket, Type};
use tracing::debug;

static OPEN: Step = Step::new(
    Purpose::KernelFeature,
    "cannot probe direct paths to nodes that are reached through a relay",
);

/// A raw socket. Its datagrams have the port of a WireGuard device, which no other socket can use. The other node
/// answers to the device.
#[derive(Debug)]
pub struct Direct(Option<Socket>);

impl Direct {
    /// Opens the socket. Without one, nodes stay with the relay until they hear the other one directly.
    pub fn open() -> Self {
        let socket = open();
        OPEN.note(&socket);
        Self(socket.ok())
    }

    /// Sends a datagram from the device's port. Success does not mean that it arrives.
    pub fn send(&self, from_port: u16, to: SocketAddrV4, datagram: &[u8]) {
        let Some(socket) = &self.0 else { return };
        let Some(packet) = packet_from_device(from_port, to, datagram) else {
            return;
        };
        if let Err(error) = socket.send_to(&packet, &to.into()) {
            debug!(%error, %to, "a direct handshake was not sent");
        }
    }
}

fn open() -> io::Result<Socket> {
    // With this protocol, the socket takes whole packets.
    let protocol = Protocol::from(libc::IPPROTO_RAW);
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(protocol))?;
    socket.set_nonblocking(true)?;
    // The eBPF programs take it for a datagram of the device.
    socket.set_mark(WIREGUARD_MARK)?;
    Ok(socket)
}
