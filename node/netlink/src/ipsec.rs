//! Asks whether the host has IPsec policies for what it sends (`linux/xfrm.h`).

use std::io;

use netlink_sys::protocols::NETLINK_XFRM;
use netlink_sys::{Socket, SocketAddr};

use super::NetlinkError;

/// `XFRM_MSG_GETSPDINFO`, and the type of its answer.
const COUNT_POLICIES: u16 = 0x25;
const POLICY_COUNTS: u16 = 0x24;
const REQUEST: u16 = 1;
/// Netlink's header and a word of flags.
const REQUEST_BYTES: u32 = 20;
/// Offset of the count of outgoing policies: behind these, the header of the first attribute, and the count of incoming ones.
const OUTGOING_OFFSET: usize = REQUEST_BYTES as usize + 8;

/// Returns whether the host may encrypt some packets after it has routed them.
///
/// # Errors
/// The kernel knows IPsec, and refuses the question.
pub fn has_ipsec_policies() -> Result<bool, NetlinkError> {
    let ask = || -> io::Result<bool> {
        let socket = match Socket::new(NETLINK_XFRM) {
            Err(error) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) => return Ok(false),
            socket => socket?,
        };
        socket.connect(&SocketAddr::new(0, 0))?;
        let mut request = REQUEST_BYTES.to_ne_bytes().to_vec();
        request.extend(COUNT_POLICIES.to_ne_bytes());
        request.extend(REQUEST.to_ne_bytes());
        request.resize(REQUEST_BYTES as usize, 0);
        socket.send(&request, 0)?;
        let (answer, _) = socket.recv_from_full()?;
        match (
            answer.get(4..6),
            answer.get(OUTGOING_OFFSET..OUTGOING_OFFSET + 4),
        ) {
            (Some(kind), Some(count)) if kind == POLICY_COUNTS.to_ne_bytes() => Ok(count != [0; 4]),
            _ => Err(io::Error::other("the kernel refuses it")),
        }
    };
    ask().map_err(|error| NetlinkError::other("count IPsec policies", error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::in_own_namespace;

    #[test]
    fn only_policies_for_outgoing_packets_count() {
        in_own_namespace(async {
            assert!(!has_ipsec_policies().unwrap());
            for (direction, counts) in [("in", false), ("out", true)] {
                let line =
                    format!("xfrm policy add dst 203.0.113.0/24 dir {direction} action block");
                let mut ip = std::process::Command::new("ip");
                // A kernel without IPsec takes none.
                let is_added = ip.args(line.split(' ')).status().unwrap().success();
                assert_eq!(has_ipsec_policies().unwrap(), is_added && counts);
            }
        });
    }
}
