//! Finds the destination that a connection had before DNAT. `SO_ORIGINAL_DST` does that for TCP only.

use std::io;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};

use libc::NETLINK_NETFILTER;
use netlink_sys::Socket;

use super::{MESSAGE_GET, NETFILTER_BYTES, REPLY_TUPLE, TUPLE, put, tuple};
use crate::NetlinkError;
use crate::raw::{self, find, nested, number};

/// Attribute of a tuple whose zone holds for its direction only.
const TUPLE_ZONE: u16 = 3;

/// The original direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Original {
    /// The address to which the client sent.
    pub destination: SocketAddr,
    /// The conntrack zone of this direction alone; 0 if it has none.
    pub zone: u16,
}

/// Looks up single conntrack entries. It needs `CAP_NET_ADMIN`, and opens its socket at the first call.
#[derive(Default)]
pub struct Originals(Mutex<Option<Socket>>);

impl Originals {
    /// Returns the original direction of the connection whose packets arrive at `local` from `remote`; `None` if it is not tracked.
    /// The kernel answers within the request's system call, so this does not wait.
    ///
    /// # Errors
    /// The kernel refused it.
    pub fn find(
        &self,
        protocol: u8,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> Result<Option<Original>, NetlinkError> {
        let family = match local {
            SocketAddr::V4(_) => put::FAMILY_V4,
            SocketAddr::V6(_) => put::FAMILY_V6,
        };
        let reply = nested(REPLY_TUPLE, &put::tuple(local, remote, protocol));
        let request = [vec![family, 0, 0, 0], reply].concat();
        let ask = || -> io::Result<Option<Original>> {
            let mut held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let socket = held
                .take()
                .map_or_else(|| raw::open(NETLINK_NETFILTER), Ok)?;
            let mut found = None;
            let note = |message: &[u8]| found = original(message);
            match raw::ask(&socket, MESSAGE_GET, 0, &request, note) {
                // The socket is dropped, because a late answer would be taken for that of the next request.
                Err(error) if error.raw_os_error() != Some(libc::ENOENT) => return Err(error),
                _ => *held = Some(socket),
            }
            Ok(found)
        };
        ask().map_err(|error| NetlinkError::other(format!("look up {remote} in conntrack"), error))
    }
}

fn original(message: &[u8]) -> Option<Original> {
    let first = find(message.get(NETFILTER_BYTES..)?, TUPLE)?;
    Some(Original {
        destination: tuple(first)?.1,
        zone: number(find(first, TUPLE_ZONE), u16::from_be_bytes).unwrap_or_default(),
    })
}
