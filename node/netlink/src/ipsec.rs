//! Asks whether the host has IPsec policies for what it sends (`linux/xfrm.h`).

use std::io;

use libc::NETLINK_XFRM;

use super::{NetlinkError, raw};

/// `XFRM_MSG_GETSPDINFO`.
const COUNT_POLICIES: u16 = 0x25;
/// The count of outgoing policies follows a word of flags, the header of the first attribute, and the count of incoming ones.
const OUTGOING: std::ops::Range<usize> = 12..16;

/// Returns whether the host may encrypt some packets after it has routed them.
///
/// # Errors
/// The kernel knows IPsec, and refuses the question.
pub fn has_ipsec_policies() -> Result<bool, NetlinkError> {
    let ask = || -> io::Result<bool> {
        let socket = match raw::open(NETLINK_XFRM) {
            Err(error) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) => return Ok(false),
            socket => socket?,
        };
        let mut count = None;
        raw::ask(&socket, COUNT_POLICIES, 0, &[0; 4], |body| {
            count = raw::number(body.get(OUTGOING), u32::from_ne_bytes);
        })?;
        Ok(count.ok_or_else(raw::too_short)? != 0)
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
