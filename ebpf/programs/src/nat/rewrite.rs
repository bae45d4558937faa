//! Writes the result of NAT into a packet, in tc.

use aya_ebpf::bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR};
use aya_ebpf::helpers::generated::{
    bpf_csum_diff, bpf_csum_update, bpf_l3_csum_replace, bpf_l4_csum_replace,
};

use crate::nat::{LATER_FRAGMENT, NatScratch};
use crate::packet::frame::Frame;
use crate::packet::ip::{IP_OFFSET, V4_CHECKSUM, V4_SOURCE, V6_SOURCE};
use crate::packet::transport::{TCP_CHECKSUM_OFFSET, UDP_CHECKSUM_OFFSET};

/// Both ports.
pub const PORTS_BYTES: u64 = 4;
/// Source and destination, mapped.
pub const ADDRESSES_BYTES: u32 = 32;

impl NatScratch {
    /// Puts the addresses and ports of `to` into the packet, and makes its checksums fit.
    #[inline(always)]
    pub fn rewrite(&mut self, frame: Frame) -> bool {
        let (checksum_offset, kind) = if self.is_tcp() {
            (TCP_CHECKSUM_OFFSET, 0)
        } else {
            // A datagram without a checksum stays so.
            (UDP_CHECKSUM_OFFSET, u64::from(BPF_F_MARK_MANGLED_0))
        };
        let has_ports = self.fragment != LATER_FRAGMENT;
        let transport_offset = self.transport_offset;
        let offset = transport_offset + checksum_offset;
        let (before, after) = (&raw mut self.packet.source, &raw mut self.to.source);
        let (ports_before, ports_after) = (u64::from(self.packet.ports), u64::from(self.to.ports));
        // SAFETY: the context is valid. In both structs the two addresses lie next to each other.
        unsafe {
            let difference = bpf_csum_diff(
                before.cast(),
                ADDRESSES_BYTES,
                after.cast(),
                ADDRESSES_BYTES,
                0,
            );
            let (difference, flags) = (difference as u32, kind | u64::from(BPF_F_PSEUDO_HDR));
            if has_ports
                && (bpf_l4_csum_replace(frame.skb, offset, 0, difference.into(), flags) != 0
                    || bpf_l4_csum_replace(
                        frame.skb,
                        offset,
                        ports_before,
                        ports_after,
                        kind | PORTS_BYTES,
                    ) != 0)
            {
                return false;
            }
            if self.is_v6 == 0
                && bpf_l3_csum_replace(frame.skb, IP_OFFSET + V4_CHECKSUM, 0, difference.into(), 0)
                    != 0
            {
                return false;
            }
            if self.is_v6 != 0 {
                // The kernel has changed the sum that a network card made of the packet as if an IP header's checksum were to
                // follow. Without such a sum this does nothing.
                bpf_csum_update(frame.skb, difference);
            }
        }
        let is_stored = if self.is_v6 == 0 {
            let addresses = [self.to.source[3], self.to.destination[3]];
            frame.store(IP_OFFSET + V4_SOURCE, &addresses)
        } else {
            // SAFETY: as above.
            let addresses = unsafe { &*after.cast::<[u32; 8]>() };
            frame.store(IP_OFFSET + V6_SOURCE, addresses)
        };
        is_stored.is_ok() && (!has_ports || frame.store(transport_offset, &self.to.ports).is_ok())
    }
}
