//! An external client's packets get SNAT in the program that receives them, which then runs the stages of `from_host`. That spares them
//! two programs, a device and a queue.
//!
//! SYNs, fragments and ICMP errors still go by `cm_host`, and can be overtaken. The path of other packets depends only on their session, so
//! they stay in order.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{FORWARDED_MARK_BIT, OUTSIDE_DSR, OUTSIDE_FOREIGN, OUTSIDE_LOCAL};

use super::{FOUND, lb_rewrite, lb_select};
use crate::egress::snat::ipsec::snat_has_ipsec;
use crate::maps::CONFIG;
use crate::nat::NatScratch;
use crate::nat::session::nat_lookup;
use crate::nat64;
use crate::packet::frame::Frame;
use crate::packet::parse::Words;
use crate::policy::host;
use crate::verdict::Action;

/// The packet has had its NAT, and needs the stages of `from_host`.
pub const HANDED_ON: Action = Action::of_stage(1 << 17);

/// Results of [`lb_classify`], beside 0 for a packet that is for no service.
const BY_CM_HOST: u32 = 1;
/// Its session is to be opened or refreshed.
const UNSETTLED: u32 = 2;
/// Its session is in [`NatScratch::to`].
const SETTLED: u32 = 3;

/// Takes the whole packet that was read last. [`Action::REDIRECTED`]: the caller is to send it out of `cm_host`. That includes
/// all failures: `to_pods` meets them again, and counts the drop.
#[inline(always)]
pub(super) fn take(frame: Frame) -> Action {
    let has_session = match lb_classify() {
        0 => return Action::PASS,
        SETTLED => true,
        UNSETTLED => lb_select(frame.skb) == FOUND,
        _ => false,
    };
    if has_session && lb_may_hand_on(frame.skb) != 0 && lb_rewrite(frame.skb) == FOUND {
        HANDED_ON
    } else {
        Action::REDIRECTED
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lb_classify() -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if !scratch.find_service(false) {
        return 0;
    }
    let flags = scratch.frontend_flags;
    if scratch.begins() || flags & (OUTSIDE_LOCAL | OUTSIDE_DSR) != 0 {
        return if scratch.is_balanced() { BY_CM_HOST } else { 0 };
    }
    let now = scratch.recent_seconds();
    if nat_lookup() != 0
        && scratch.is_unchanged(now)
        // The host refuses UDP as soon as the last backend is gone.
        && (scratch.is_tcp() || flags & OUTSIDE_FOREIGN != 0 || scratch.list().1 != 0)
    {
        SETTLED
    } else if scratch.is_balanced() {
        UNSETTLED
    } else {
        0
    }
}

/// Not 0: neither NAT64, IPsec, strict mode nor the policies of a VM concern the session in [`NatScratch::to`]. It marks the packet as `to_pods`
/// does.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lb_may_hand_on(skb: *mut __sk_buff) -> u32 {
    let (Some(scratch), Some(config)) = (NatScratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    let own = Words(scratch.own);
    if !own.equals(&Words(scratch.to.source))
        || host::is_workload(config, &own)
        || nat64::is_translated(&Words(scratch.to.destination))
        // `cm_host` clears the IPsec state of a decrypted packet, for which a pod would drop it.
        || (scratch.has_local_pod() && snat_has_ipsec(skb) != 0)
    {
        return 0;
    }
    let frame = Frame { skb };
    frame.set_mark(frame.mark() | FORWARDED_MARK_BIT);
    1
}
