//! Single conntrack entries of UDP flows, by the addresses that their senders use.

use std::io;
use std::net::SocketAddr;

use libc::NETLINK_NETFILTER;
use netlink_sys::Socket;

use super::{MESSAGE_DELETE, MESSAGE_GET, NETFILTER_BYTES, REPLY_TUPLE, TUPLE, put, tuple};
use crate::raw::{self, ACK, find, nested};
use crate::sock_diag::UDP;

/// The flows of one network namespace.
pub struct UdpFlows(Socket);

impl UdpFlows {
    /// Opens those of the calling thread's namespace.
    ///
    /// # Errors
    /// The kernel gives no such socket.
    pub fn open() -> io::Result<Self> {
        raw::open(NETLINK_NETFILTER).map(Self)
    }

    /// Returns source and destination of a flow after NAT; `None` if it is not tracked.
    ///
    /// # Errors
    /// The kernel refused it.
    pub fn after_nat(
        &self,
        from: SocketAddr,
        to: SocketAddr,
    ) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
        let mut reply = None;
        self.ask(MESSAGE_GET, 0, (from, to), |message| {
            reply = message
                .get(NETFILTER_BYTES..)
                .and_then(|all| tuple(find(all, REPLY_TUPLE)?));
        })?;
        Ok(reply.map(|(receiver, sender, _)| (sender, receiver)))
    }

    /// Deletes the entry of a flow, if it has one. Its next packet passes the NAT rules again.
    ///
    /// # Errors
    /// The kernel refused it.
    pub fn forget(&self, from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        self.ask(MESSAGE_DELETE, ACK, (from, to), |_| {})
    }

    fn ask(
        &self,
        kind: u16,
        flags: u16,
        (from, to): (SocketAddr, SocketAddr),
        note: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let family = if from.is_ipv4() {
            put::FAMILY_V4
        } else {
            put::FAMILY_V6
        };
        let request = [
            vec![family, 0, 0, 0],
            nested(TUPLE, &put::tuple(from, to, UDP)),
        ]
        .concat();
        match raw::ask(&self.0, kind, flags, &request, note) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
            outcome => outcome,
        }
    }
}
