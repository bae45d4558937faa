//! Resets the connections of clients that get their backend by packets.
//!
//! An RST needs the exact sequence number (RFC 5961), which conntrack does not have. So the agent deletes the session. The client's
//! next packet then reaches a living backend, whose kernel answers with the right RST. A keep-alive makes an idle client send one.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_ebpf::abi::{
    CONNECTION_DSR, CONNECTION_ENDED, ConnectionKey, ConnectionValue, PROBE_MARK,
};
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::records::PROTOCOL_TCP;
use socket2::{Domain, Protocol, Socket, Type};
use tracing::info;

use super::LbFeature;
use crate::kernel::echo::checksum;

const TCP_BYTES: u8 = 20;
const TCP_ACK: u8 = 1 << 4;
const HOP_LIMIT: u8 = 64;
/// Time limit for room in the send buffer.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

impl LbFeature {
    pub(super) fn end_sessions(
        &self,
        sessions: &[(ConnectionKey, ConnectionValue)],
        target: &str,
    ) -> anyhow::Result<()> {
        let maps = &self.node.maps;
        let (mut entries, mut open) = (Vec::new(), Vec::new());
        for (key, value) in sessions {
            entries.push(*key);
            entries.extend((key.kind != CONNECTION_DSR).then(|| key.of_other_side(value)));
            open.extend((value.flags & CONNECTION_ENDED == 0).then_some(*key));
        }
        maps.kept_connections.delete(&entries)?;
        maps.connections.delete(&entries)?;
        if !open.is_empty() {
            self.metrics.reset_connections.inc_by(open.len() as u64);
            info!(
                count = open.len(),
                "reset connections of external clients to {target}"
            );
        }
        for is_v4 in [true, false] {
            let of_family = open.iter().filter(|key| ip(&key.source).is_ipv4() == is_v4);
            send_keep_alives(&Vec::from_iter(of_family), is_v4)
                .context("send keep-alives to idle clients")?;
        }
        Ok(())
    }
}

fn send_keep_alives(sessions: &[&ConnectionKey], is_v4: bool) -> std::io::Result<()> {
    if sessions.is_empty() {
        return Ok(());
    }
    let domain = if is_v4 { Domain::IPV4 } else { Domain::IPV6 };
    // Such a socket receives nothing, and takes the IP header from the message.
    let socket = Socket::new(domain, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)))?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    // A host policy would drop them otherwise.
    socket.set_mark(PROBE_MARK)?;
    for session in sessions {
        let client = SocketAddr::new(ip(&session.source), 0);
        // A client without a route is no reason to leave out the others.
        let _ = socket.send_to(&keep_alive(session), &client.into());
    }
    Ok(())
}

/// A segment from the frontend to the client. It is outside the client's window, which the client answers with an ACK (RFC 9293,
/// 3.10.7.4).
fn keep_alive(session: &ConnectionKey) -> Vec<u8> {
    let (header, addresses) = match (ip(&session.destination), ip(&session.source)) {
        // The kernel fills in the length and the checksum.
        (IpAddr::V4(from), IpAddr::V4(to)) => (
            vec![0x45, 0, 0, 0, 0, 0, 0x40, 0, HOP_LIMIT, PROTOCOL_TCP, 0, 0],
            [from.octets(), to.octets()].concat(),
        ),
        _ => (
            vec![0x60, 0, 0, 0, 0, TCP_BYTES, PROTOCOL_TCP, HOP_LIMIT],
            [session.destination, session.source].concat(),
        ),
    };
    let ports = [session.destination_port_be, session.source_port_be].concat();
    let segment = |sum: u16| {
        let control = [(TCP_BYTES / 4) << 4, TCP_ACK, 0, 0];
        [&ports[..], &[0; 8], &control, &sum.to_be_bytes(), &[0; 2]].concat()
    };
    let sum = checksum(
        &[
            &addresses[..],
            &[0, PROTOCOL_TCP, 0, TCP_BYTES],
            &segment(0),
        ]
        .concat(),
    );
    [header, addresses, segment(sum)].concat()
}
