//! Hook: ingress of `cm_host`, that is, what pods send to the host. Attached only where packets need NAT.
//! The program sees pods' replies to balanced clients, and their packets to services that the socket balancer has not
//! resolved. On an egress gateway it sees what is to leave.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;

use crate::egress::snat;
use crate::lb;
use crate::packet::frame::Frame;
use crate::verdict::{Action, uncounted};

/// Entry point.
#[classifier]
pub fn from_pods(context: TcContext) -> i32 {
    let frame = Frame::of(&context);
    if frame.is_for_resolver() {
        return uncounted(Action::PASS);
    }
    uncounted(match lb::from_pods(frame) {
        Action::PASS => snat::leave(frame),
        action => action,
    })
}
