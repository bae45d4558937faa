//! Conntrack operations for the redirection to the proxy.

use super::{Connection, IS_MTLS, IS_UPSTREAM, Known, Place, UNKNOWN, stored};
use clustermesh_ebpf_abi::DropReason;

use crate::maps::{CONNECTIONS, OVERFLOW};
use crate::packet::bytes::Bytes;
use crate::packet::parse::{PROTOCOL_TCP, Packet};
use crate::packet::transport::{TCP_ACK, TCP_FLAGS_OFFSET, TCP_RST, TCP_SYN};

impl Known {
    /// Whether the connection has an entry that is not too old.
    #[inline(always)]
    pub const fn is_there(&self) -> bool {
        self.flags & UNKNOWN == 0
    }
}

impl Connection {
    /// As [`super::find`] for TCP alone, which spares the verifier the other protocols.
    ///
    /// # Errors
    /// `Malformed` if the header is cut off.
    #[inline(always)]
    pub fn find_tcp(
        &mut self,
        frame: impl Bytes,
        packet: &Packet,
        is_egress: bool,
    ) -> Result<Place, DropReason> {
        self.begin(packet, is_egress);
        self.load::<1>(frame, packet.transport_offset)?;
        frame.load(
            packet.transport_offset + TCP_FLAGS_OFFSET,
            &mut self.tcp_flags,
        )?;
        self.set_ports(self.read[0], is_egress);
        Ok(self.tcp_place())
    }

    /// The place of the TCP packet that was found last.
    #[inline(always)]
    pub const fn tcp_place(&self) -> Place {
        Place {
            is_first: self.tcp_flags & (TCP_SYN | TCP_ACK) == TCP_SYN,
            is_error: false,
            port: (self.read[0] >> 16) as u16,
        }
    }

    /// Makes the key that of the proxy's own connection with the same addresses and ports.
    #[inline(always)]
    pub const fn set_upstream(&mut self) {
        self.key.protocol |= IS_UPSTREAM;
    }

    /// Deletes the entry of that connection.
    #[inline(always)]
    pub fn forget_upstream(&mut self) {
        self.set_upstream();
        self.forget();
    }

    /// Makes the key that of mTLS for the same addresses and ports.
    #[inline(always)]
    pub const fn set_mtls(&mut self) {
        self.key.protocol = PROTOCOL_TCP as u32 | IS_MTLS;
    }

    /// Makes the key that of the pod's own connection again.
    #[inline(always)]
    pub const fn set_plain(&mut self) {
        self.key.protocol = PROTOCOL_TCP as u32;
    }

    /// The pod's port, as it stands in memory.
    #[inline(always)]
    pub const fn pod_port(&self) -> u16 {
        self.key.ports as u16
    }

    /// Whether the TCP packet that was found last has SYN or RST. No other one precedes the end of a handshake.
    #[inline(always)]
    pub const fn is_of_handshake(&self) -> bool {
        self.tcp_flags & (TCP_SYN | TCP_RST) != 0
    }

    /// Deletes the entry of the present key.
    #[inline(always)]
    pub fn forget(&mut self) {
        stored::conntrack_release();
        let _ = OVERFLOW.remove(self.as_key());
        let _ = CONNECTIONS.remove(self.as_key());
    }
}
