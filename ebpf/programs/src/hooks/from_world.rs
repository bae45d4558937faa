//! Hook: ingress of an egress gateway's devices that lead off the machine, other than those of the underlay. Egress replies may
//! come by any of them.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;

use crate::egress::snat::reply;
use crate::packet::frame::Frame;
use crate::verdict::uncounted;

/// Entry point.
#[classifier]
pub fn from_world(context: TcContext) -> i32 {
    uncounted(reply::reverse(Frame::of(&context)))
}
