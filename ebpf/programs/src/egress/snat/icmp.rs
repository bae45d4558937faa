//! NAT for ICMP errors. Without them nobody would learn that a path takes less, or that a port is closed.
//!
//! An error travels against the packet that it quotes. So the quotation, turned round, is the key of the entry for the error's own
//! direction.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::{bpf_csum_diff, bpf_l3_csum_replace, bpf_l4_csum_replace};
use clustermesh_ebpf_abi::{
    CONNECTION_OF_BACKEND, CONNECTION_OF_CLIENT, CONNECTION_OUTWARDS, CONNECTION_SIDECAR,
    CONNECTION_SIDECAR_REPLY, CONNECTION_STACKS,
};

use super::{KNOWN, fragments, is_on};
use crate::conntrack::entry::lookup;
use crate::conntrack::seconds;
use crate::nat::rewrite::{ADDRESSES_BYTES, PORTS_BYTES};
use crate::nat::{ERROR, LATER_FRAGMENT, NatScratch};
use crate::packet::frame::{ETHERTYPE_IPV4, Frame, IPV4_BYTES, IPV6_BYTES};
use crate::packet::ip::{
    IP_OFFSET, V4_CHECKSUM, V4_PROTOCOL, V4_SOURCE, V6_DESTINATION, V6_PROTOCOL, V6_SOURCE,
};
use crate::packet::parse::{PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_TCP, PROTOCOL_UDP};
use crate::packet::transport::{ICMP_BYTES, is_icmp_error};

const ICMP_CHECKSUM_OFFSET: u32 = 2;

/// Rewrites an error of this host about a reply that it could not hand on to a pod. The packet is about to leave the machine.
#[inline(always)]
pub fn of_host(frame: Frame) {
    // A forwarded error is somebody else's, who could quote the connection of any pod.
    if !is_on() || frame.came_in_on() != 0 {
        return;
    }
    let (place, icmp) = if frame.protocol() == ETHERTYPE_IPV4 {
        (V4_PROTOCOL, PROTOCOL_ICMP)
    } else {
        (V6_PROTOCOL, PROTOCOL_ICMPV6)
    };
    let mut protocol = 0_u8;
    let kind = CONNECTION_OUTWARDS.into();
    if frame.load(IP_OFFSET + place, &mut protocol).is_ok()
        && protocol == icmp
        && fragments::snat_read_rare(frame.skb, kind) == u32::from(ERROR)
    {
        rewrite(frame.skb, CONNECTION_OUTWARDS, false);
    }
}

/// Rewrites the ICMP message whose IP header has just been read, by an entry of that kind; 0 = it is no error about such a
/// connection. With `is_pods` the sender must be the quoted packet's receiver: pods speak only for themselves.
#[inline(always)]
pub fn rewrite(skb: *mut __sk_buff, kind: u8, is_pods: bool) -> u32 {
    if !find(skb, kind, is_pods) {
        return 0;
    }
    snat_error(skb)
}

/// Whether [`rewrite`] would rewrite the message.
#[inline(always)]
pub fn find(skb: *mut __sk_buff, kind: u8, is_pods: bool) -> bool {
    snat_quotation(skb, kind.into()) != 0 && snat_quoted(is_pods.into()) != 0
}

/// Reads the quoted packet, turned round, in place of the error; 0 = there is none.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn snat_quotation(skb: *mut __sk_buff, kind: u32) -> u32 {
    NatScratch::here().map_or(0, |scratch| {
        scratch.read_quotation(Frame { skb }, kind).into()
    })
}

/// Copies the entry of the quoted packet's connection into `to`; 0 = there is none.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn snat_quoted(is_pods: u32) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if !scratch
        .reply_key
        .destination
        .equals(&scratch.packet.destination)
        || (is_pods != 0 && !scratch.reply_key.source.equals(&scratch.packet.source))
        || !lookup(&scratch.packet, &mut scratch.to)
        || scratch.to.flags & CONNECTION_STACKS != 0
        || scratch.has_expired(&scratch.to, seconds())
    {
        return 0;
    }
    1
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn snat_error(skb: *mut __sk_buff) -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    // The error's own new addresses. External routers keep theirs, except across a service, where each side knows only one address.
    scratch.back.destination = scratch.to.destination;
    scratch.back.source = if matches!(
        (scratch.packet.protocol >> 8) as u8,
        CONNECTION_OUTWARDS
            | CONNECTION_OF_CLIENT
            | CONNECTION_OF_BACKEND
            | CONNECTION_SIDECAR
            | CONNECTION_SIDECAR_REPLY
    ) {
        scratch.to.source
    } else {
        scratch.reply_key.source.0
    };
    scratch.fragment = ERROR;
    // All that is written has been read, so only a lack of memory makes this fail. The checksum is wrong then.
    scratch.rewrite_error(Frame { skb });
    KNOWN
}

impl NatScratch {
    /// Moves the error's own addresses to `reply_key`, and puts the quoted packet into `packet`, turned round. False if there is none.
    #[inline(always)]
    fn read_quotation(&mut self, frame: Frame, kind: u32) -> bool {
        let mut icmp = 0_u8;
        if self.transport_offset != self.icmp_offset()
            || frame.load(self.transport_offset, &mut icmp).is_err()
            || !is_icmp_error(self.is_v6 != 0, icmp)
        {
            return false;
        }
        self.reply_key = self.packet;
        let protocol = self.read_header(frame, self.transport_offset + ICMP_BYTES);
        if (protocol != PROTOCOL_TCP && protocol != PROTOCOL_UDP)
            || self.fragment == LATER_FRAGMENT
            || frame
                .load(self.transport_offset, &mut self.packet.ports)
                .is_err()
        {
            return false;
        }
        core::mem::swap(&mut self.packet.source, &mut self.packet.destination);
        self.packet.ports = self.packet.ports.rotate_right(16);
        self.packet.protocol = u32::from(protocol) | (kind << 8);
        true
    }

    #[inline(always)]
    const fn icmp_offset(&self) -> u32 {
        IP_OFFSET
            + if self.is_v6 == 0 {
                IPV4_BYTES
            } else {
                IPV6_BYTES
            } as u32
    }

    /// Gives the quotation the addresses and ports of `to`, turned round, and the error itself the addresses of `back`.
    #[inline(always)]
    fn rewrite_error(&mut self, frame: Frame) {
        let (skb, icmp) = (frame.skb, self.icmp_offset());
        let (checksum, quoted) = (icmp + ICMP_CHECKSUM_OFFSET, icmp + ICMP_BYTES);
        let (before, after) = (self.packet.ports.into(), self.to.ports.into());
        // SAFETY: the context is valid. In all these structs the two addresses lie next to each other.
        unsafe {
            let inner = difference(
                (&raw mut self.packet.source).cast(),
                &raw mut self.to.source,
            );
            let outer = difference(
                (&raw mut self.reply_key.source).cast(),
                &raw mut self.back.source,
            );
            bpf_l4_csum_replace(skb, checksum, before, after, PORTS_BYTES);
            let _ = frame.store(self.transport_offset, &self.to.ports.rotate_right(16));
            if self.is_v6 == 0 {
                // The sum over a whole IPv4 header stays the same, so that of ICMP needs nothing more.
                bpf_l3_csum_replace(skb, quoted + V4_CHECKSUM, 0, inner, 0);
                bpf_l3_csum_replace(skb, IP_OFFSET + V4_CHECKSUM, 0, outer, 0);
                let addresses = [self.to.destination[3], self.to.source[3]];
                let _ = frame.store(quoted + V4_SOURCE, &addresses);
                let addresses = [self.back.source[3], self.back.destination[3]];
                let _ = frame.store(IP_OFFSET + V4_SOURCE, &addresses);
            } else {
                bpf_l4_csum_replace(skb, checksum, 0, inner, 0);
                bpf_l4_csum_replace(skb, checksum, 0, outer, 0);
                let _ = frame.store(quoted + V6_SOURCE, &self.to.destination);
                let _ = frame.store(quoted + V6_DESTINATION, &self.to.source);
                let addresses = &*(&raw const self.back.source).cast::<[u32; 8]>();
                let _ = frame.store(IP_OFFSET + V6_SOURCE, addresses);
            }
        }
    }
}

/// By how much a checksum changes when one pair of addresses replaces another one.
///
/// # Safety
/// Each points to the first of two addresses.
#[inline(always)]
unsafe fn difference(before: *mut [u32; 4], after: *mut [u32; 4]) -> u64 {
    // SAFETY: see above.
    let sum = unsafe {
        bpf_csum_diff(
            before.cast(),
            ADDRESSES_BYTES,
            after.cast(),
            ADDRESSES_BYTES,
            0,
        )
    };
    (sum as u32).into()
}
