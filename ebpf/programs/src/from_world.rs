//! Hook: ingress of an egress gateway's devices that lead off the machine, other than those of the underlay. Answers from outside may
//! come by any of them.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;

use crate::balance::outwards::home;
use crate::frame::Frame;

/// Entry point.
#[classifier]
pub fn from_world(context: TcContext) -> i32 {
    home::come_back(Frame::of(&context))
}
