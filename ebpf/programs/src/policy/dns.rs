//! Redirects the DNS queries that rules with `rules.dns` select to the node's resolver.
//!
//! A query that the policies allow gets a mark and goes to the host, where netfilter applies DNAT. The resolver asks the original
//! server from the host's address. Its socket's mark names the pod's identity, so the server's own policies judge the pod.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::{bpf_sk_lookup_udp, bpf_sk_release};
use clustermesh_ebpf_abi::{
    CONFIG_DNS, CONFIG_DNS_STANDBY, DIRECTION_DNS, DIRECTION_DNS_ANY_NAME, DIRECTION_EGRESS,
    DNS_IDENTITY_SHIFT, DNS_MARK, DNS_PORT, DNS_STANDBY_MARK, DNS_UPSTREAM_MARK, DropReason,
    MARK_MASK, NodeConfig, POLICED_DNS, POLICED_DNS_OTHER_PORTS, POLICY_PORT_BITS,
};

use super::{IS_EGRESS, host};
use crate::conntrack::pod::{self, Standing};
use crate::lookup::is_own_host;
use crate::maps::CONFIG;
use crate::packet::frame::Frame;
use crate::packet::parse::{PROTOCOL_TCP, PROTOCOL_UDP, Words};
use crate::scratch::{Scratch, receiver_identity};

/// Results of [`redirect_dns`].
const DROPS: u32 = 0;
const PASSES: u32 = 1;

/// `BPF_F_CURRENT_NETNS`.
const OWN_NAMESPACE: u64 = u64::MAX;

/// Marks a packet that the policies allow, if it is a query for the resolver. `flags` are the sender's `POLICED_*` bits.
///
/// # Errors
/// `PolicyDenied` if only some names are allowed and no resolver can check them.
#[inline(always)]
pub fn redirect(frame: Frame, own: u32, flags: u32) -> Result<(), DropReason> {
    if flags & POLICED_DNS != 0 && redirect_dns(frame.skb, own, flags | IS_EGRESS) == DROPS {
        return Err(DropReason::PolicyDenied);
    }
    Ok(())
}

/// Returns the identity of the pod for which the resolver sends this packet, and removes the mark; 0 for all other packets.
///
/// # Errors
/// `PolicyDenied` for a redirected query that the host has routed back, because the resolver's nftables table is gone.
#[inline(always)]
pub fn take_asker(frame: Frame, config: &NodeConfig) -> Result<u32, DropReason> {
    let mark = frame.mark();
    match mark & MARK_MASK {
        DNS_UPSTREAM_MARK => frame.set_mark(0),
        DNS_MARK | DNS_STANDBY_MARK => return Err(DropReason::PolicyDenied),
        _ => return Ok(0),
    }
    let cluster = u32::from(config.cluster_id) << (config.identity_local_bits & 31);
    Ok(cluster | (mark >> DNS_IDENTITY_SHIFT))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn redirect_dns(skb: *mut __sk_buff, own: u32, how: u32) -> u32 {
    let (Some(scratch), Some(config)) = (Scratch::here(), CONFIG.get(0)) else {
        return DROPS;
    };
    let (frame, packet) = (Frame { skb }, &scratch.seen.packet);
    let mut port = 0_u16;
    if packet.later_fragment
        || frame.load(packet.transport_offset + 2, &mut port).is_err()
        || (port != DNS_PORT.to_be() && how & POLICED_DNS_OTHER_PORTS == 0)
    {
        return PASSES;
    }
    let what =
        u32::from(DIRECTION_EGRESS) | (u32::from(packet.protocol) << 8) | (u32::from(port) << 16);
    if has_egress_entry(own, how, what | u32::from(DIRECTION_DNS)) == 0 {
        return PASSES;
    }
    let router = host::router(config, &packet.destination);
    if packet.destination.equals(&router) || is_reply_to_dns_port(skb) != 0 {
        return PASSES;
    }
    // A machine that is itself a workload sends from the host, which has no redirect.
    let can_redirect = config.flags & CONFIG_DNS != 0
        && matches!(packet.protocol, PROTOCOL_TCP | PROTOCOL_UDP)
        && !is_own_host(config, &packet.source);
    let mut mark = DNS_MARK;
    if !can_redirect || !listens(frame, &router, config.dns_port_be) {
        if can_redirect && config.flags & CONFIG_DNS_STANDBY != 0 {
            mark = DNS_STANDBY_MARK;
        } else if has_egress_entry(own, how, what | u32::from(DIRECTION_DNS_ANY_NAME)) != 0 {
            // There is nothing to check. The answer allows no address, because no resolver sees it.
            return PASSES;
        } else if !can_redirect {
            return DROPS;
        }
    }
    frame.set_mark(mark);
    PASSES
}

/// Whether an entry of one kind names the packet in [`Scratch`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn has_egress_entry(own: u32, how: u32, what: u32) -> u32 {
    let other = receiver_identity();
    let Some(Scratch { seen, keys, .. }) = Scratch::here() else {
        return 0;
    };
    keys.policy.prefix_len_bits = POLICY_PORT_BITS;
    keys.policy.own = own;
    keys.name(&seen.packet, other, how, what).into()
}

/// Whether the packet in [`Scratch`] answers a client that has a DNS server's port as its own.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_reply_to_dns_port(skb: *mut __sk_buff) -> u32 {
    let Some(Scratch { connection, .. }) = Scratch::here() else {
        return 0;
    };
    let Ok(place) = pod::find(Frame { skb }, true) else {
        return 0;
    };
    let known = connection.known(place.is_first);
    (pod::standing(known.flags, place, true) == Standing::Reply).into()
}

/// Whether the host has a UDP socket at that address. The kernel closes it even if the agent is killed.
#[inline(always)]
fn listens(frame: Frame, address: &Words, port_be: [u8; 2]) -> bool {
    let [a, b, c, d] = address.0;
    let ports = u32::from_ne_bytes([0, 0, port_be[0], port_be[1]]);
    // `bpf_sock_tuple`: source, destination, and both ports. Its length tells the family.
    let mut tuple = [0, 0, 0, 0, a, b, c, d, ports];
    let (context, at) = (frame.skb.cast(), tuple.as_mut_ptr());
    // SAFETY: the tuple is as long as is said, and a socket that is found is released.
    unsafe {
        let socket = if address.is_mapped() {
            at.add(6).write(0);
            bpf_sk_lookup_udp(context, at.add(6).cast(), 12, OWN_NAMESPACE, 0)
        } else {
            bpf_sk_lookup_udp(context, at.cast(), 36, OWN_NAMESPACE, 0)
        };
        if socket.is_null() {
            return false;
        }
        bpf_sk_release(socket.cast());
    }
    true
}
