//! The stage that reads the conntrack key of a packet at a tc hook.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::DropReason;

use super::Place;
use crate::packet::frame::Frame;
use crate::scratch::Scratch;

/// Bits of the result of [`conntrack_find`], whose upper half is the port.
const PLACE_FIRST: u32 = 1;
const PLACE_ERROR: u32 = 1 << 1;
const PLACE_MALFORMED: u32 = 1 << 2;

/// Makes [`Scratch::connection`] that of the packet there, which is no later fragment, and returns the packet's place.
///
/// # Errors
/// `Malformed` if the transport header is cut off.
#[inline(always)]
pub fn find(frame: Frame, is_egress: bool) -> Result<Place, DropReason> {
    let found = conntrack_find(frame.skb, is_egress.into());
    if found & PLACE_MALFORMED != 0 {
        return Err(DropReason::Malformed);
    }
    Ok(Place {
        is_first: found & PLACE_FIRST != 0,
        is_error: found & PLACE_ERROR != 0,
        port: (found >> 16) as u16,
    })
}

/// As [`find`] for a TCP packet, which spares the verifier the paths of ICMP errors.
///
/// # Errors
/// `Malformed` if the header is cut off.
#[inline(always)]
pub fn find_tcp(frame: Frame, is_egress: bool) -> Result<Place, DropReason> {
    Ok(Place {
        is_error: false,
        ..find(frame, is_egress)?
    })
}

/// A stage, because the verifier would otherwise walk the rest of each caller once for every protocol.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn conntrack_find(skb: *mut __sk_buff, is_egress: u32) -> u32 {
    let Some(Scratch {
        seen, connection, ..
    }) = Scratch::here()
    else {
        return PLACE_MALFORMED;
    };
    match connection.read_place(Frame { skb }, &seen.packet, is_egress != 0) {
        Ok(place) => {
            (u32::from(place.port) << 16)
                | if place.is_first { PLACE_FIRST } else { 0 }
                | if place.is_error { PLACE_ERROR } else { 0 }
        }
        Err(_) => PLACE_MALFORMED,
    }
}
