//! Conntrack operations for the redirection to the proxy.

use super::{Connection, IS_MTLS, IS_UPSTREAM, Known, Place, UNKNOWN, stored};

use crate::maps::{CONNECTIONS, OVERFLOW};
use crate::packet::parse::PROTOCOL_TCP;
use crate::packet::transport::{TCP_ACK, TCP_RST, TCP_SYN};

impl Known {
    /// Whether the connection has an entry that is not too old.
    #[inline(always)]
    pub const fn is_there(&self) -> bool {
        self.flags & UNKNOWN == 0
    }
}

impl Connection {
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
