//! IP headers in both families (RFC 7915, 4.1 and 5.1). The same code translates a packet and the one that an ICMP error quotes.

use aya_ebpf::bindings::BPF_F_RECOMPUTE_CSUM;
use aya_ebpf::helpers::generated::{bpf_get_prandom_u32, bpf_skb_store_bytes};
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use clustermesh_ebpf_abi::{DropReason, Nat64Config, is_alias};

use super::{alias, embedded, has_prefix};
use crate::packet::checksum::{fold, sum};
use crate::packet::encap::UDP_BYTES;
use crate::packet::frame::{Frame, IPV4_BYTES, IPV6_BYTES};
use crate::packet::ip::V6_FRAGMENT_BYTES;
use crate::packet::parse::{
    EXTENSION_HEADERS_MAX, FRAGMENT, PROTOCOL_ICMP, PROTOCOL_ICMPV6, PROTOCOL_SCTP, PROTOCOL_TCP,
    PROTOCOL_UDP, Words,
};

/// The packet that the translator works on; as in [`crate::scratch`].
#[map]
static NAT64_SCRATCH: PerCpuArray<Work> = PerCpuArray::with_max_entries(1, 0);

const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const DESTINATION_OPTIONS: u8 = 60;

const V4_DONT_FRAGMENT: u32 = 0x4000;
const V4_MORE_FRAGMENTS: u32 = 0x2000;
const V4_OFFSET_MASK: u32 = 0x1fff;
/// In [`Header::fragment`].
pub const OFFSET_MASK: u32 = 0xfff8;
const MORE_FRAGMENTS: u32 = 1;
/// An IPv6 sender never goes below 1,280 bytes. So IPv4 routers must be free to fragment packets up to this size.
const FRAGMENTABLE_BYTES_MAX: u32 = 1_260;

/// Bytes that one call of a helper adds up.
pub const CHUNK_BYTES: u32 = 256;

/// The translator's per-CPU memory; see [`crate::scratch`].
#[repr(C)]
pub struct Work {
    pub outer: Header,
    /// Of an ICMP error's quotation. For other packets both of its sizes are 0.
    pub inner: Header,
    /// The new header of an ICMP error.
    pub icmp: [u32; 2],
    pub chunk: [u32; CHUNK_BYTES as usize / 4],
}

impl Work {
    /// This CPU's.
    #[inline(always)]
    pub fn here() -> Result<&'static mut Self, DropReason> {
        let work = NAT64_SCRATCH.get_ptr_mut(0);
        // SAFETY: as for `Scratch`. No caller of a stage holds a reference.
        Ok(unsafe { &mut *work.ok_or(DropReason::NotConfigured)? })
    }
}

/// An IP header on its way into the other family.
#[repr(C)]
pub struct Header {
    /// The new addresses. An IPv4 address is the last word, after zeros.
    pub source: Words,
    pub destination: Words,
    /// The old header while it is read, then the new one.
    words: [u32; 10],
    /// Not 0: the old header is IPv6.
    was_v6: u32,
    /// With options or extension headers.
    pub old_bytes: u32,
    pub new_bytes: u32,
    pub payload_bytes: u32,
    /// The old transport protocol.
    pub protocol: u32,
    tos: u32,
    pub ttl: u32,
    /// Offset and "more fragments" as IPv6 has them, in host order; 0 = the packet is whole.
    pub fragment: u32,
    id: u32,
    /// The sum of the old addresses.
    pub old_sum: u32,
}

impl Header {
    #[inline(always)]
    pub const fn was_v6(&self) -> bool {
        self.was_v6 != 0
    }

    /// Whether the payload is ICMP of either family.
    #[inline(always)]
    pub const fn is_icmp(&self) -> bool {
        matches!(self.protocol as u8, PROTOCOL_ICMP | PROTOCOL_ICMPV6)
    }

    /// The sum of the new addresses.
    #[inline(always)]
    pub fn new_sum(&self) -> u64 {
        sum(&self.source.0) + sum(&self.destination.0)
    }

    /// Reads the IPv4 header at `offset`. Options are left out; the host has refused source routes before.
    ///
    /// # Errors
    /// `Malformed`, `Untranslatable`.
    #[inline(always)]
    pub fn read_v4(
        &mut self,
        frame: Frame,
        settings: &Nat64Config,
        offset: u32,
        is_quoted: bool,
    ) -> Result<(), DropReason> {
        frame.load(offset, self.first::<5>())?;
        let [first, second, third, source, destination] = *self.first::<5>();
        let (first, second, third) = (first.swap_bytes(), second.swap_bytes(), third.swap_bytes());
        let (header_bytes, total_bytes) = (((first >> 24) & 0xf) * 4, first & 0xffff);
        if first >> 28 != 4 || header_bytes < IPV4_BYTES as u32 || total_bytes < header_bytes {
            return Err(DropReason::Malformed);
        }
        self.was_v6 = 0;
        (self.old_bytes, self.payload_bytes) = (header_bytes, total_bytes - header_bytes);
        (self.tos, self.ttl) = ((first >> 16) & 0xff, third >> 24);
        (self.protocol, self.id) = ((third >> 16) & 0xff, second >> 16);
        self.fragment = ((second & V4_OFFSET_MASK) << 3) | ((second & V4_MORE_FRAGMENTS) >> 13);
        self.new_bytes = IPV6_BYTES as u32;
        if self.fragment != 0 {
            self.new_bytes += V6_FRAGMENT_BYTES;
        }
        self.old_sum = fold(u64::from(source) + u64::from(destination)).into();
        // A quoted packet went the other way.
        let ((alias, aliased), (real, other)) = if is_quoted {
            (
                (source, &mut self.source),
                (destination, &mut self.destination),
            )
        } else {
            (
                (destination, &mut self.destination),
                (source, &mut self.source),
            )
        };
        *other = embedded(settings, real);
        if is_alias(u32::from_be(real)) || !alias::resolve(alias, aliased) {
            return Err(DropReason::Untranslatable);
        }
        self.check_protocol(PROTOCOL_ICMP)
    }

    /// Reads the IPv6 header at `offset`, and its extension headers.
    ///
    /// # Errors
    /// `Malformed`, `Untranslatable`, `AliasesFull`.
    #[inline(always)]
    pub fn read_v6(
        &mut self,
        frame: Frame,
        settings: &Nat64Config,
        offset: u32,
        is_quoted: bool,
    ) -> Result<(), DropReason> {
        frame.load(offset, self.first::<10>())?;
        let (first, second) = (self.words[0].swap_bytes(), self.words[1].swap_bytes());
        if first >> 28 != 6 {
            return Err(DropReason::Malformed);
        }
        self.was_v6 = 1;
        (self.old_bytes, self.new_bytes) = (IPV6_BYTES as u32, IPV4_BYTES as u32);
        (self.tos, self.ttl) = ((first >> 20) & 0xff, second & 0xff);
        (self.payload_bytes, self.protocol) = (second >> 16, (second >> 8) & 0xff);
        (self.fragment, self.id) = (0, 0);
        let w = &self.words;
        self.source = Words([w[2], w[3], w[4], w[5]]);
        self.destination = Words([w[6], w[7], w[8], w[9]]);
        self.old_sum = fold(self.new_sum()).into();
        self.skip_extensions(frame, offset)?;
        self.check_protocol(PROTOCOL_ICMPV6)?;
        let (aliased, other) = if is_quoted {
            (&mut self.destination, &mut self.source)
        } else {
            (&mut self.source, &mut self.destination)
        };
        if !has_prefix(settings, other) || has_prefix(settings, aliased) {
            return Err(DropReason::Untranslatable);
        }
        // The sender of an error may quote any address, so that gets no new alias.
        let alias = alias::of(aliased, !is_quoted);
        (*aliased, *other) = (Words([0, 0, 0, alias]), Words([0, 0, 0, other.0[3]]));
        match alias {
            0 if is_quoted => Err(DropReason::Untranslatable),
            0 => Err(DropReason::AliasesFull),
            _ => Ok(()),
        }
    }

    #[inline(always)]
    fn skip_extensions(&mut self, frame: Frame, offset: u32) -> Result<(), DropReason> {
        for _ in 0..EXTENSION_HEADERS_MAX {
            let kind = self.protocol as u8;
            if !matches!(kind, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION_OPTIONS) {
                break;
            }
            frame.load(offset + self.old_bytes, self.first::<2>())?;
            let first = self.words[0].swap_bytes();
            // The lowest byte is the number of segments that are left.
            if kind == ROUTING && first & 0xff != 0 {
                return Err(DropReason::Untranslatable);
            }
            let bytes = match kind {
                FRAGMENT => V6_FRAGMENT_BYTES,
                _ => (((first >> 16) & 0xff) + 1) * 8,
            };
            let left = self.payload_bytes.checked_sub(bytes);
            self.payload_bytes = left.ok_or(DropReason::Malformed)?;
            self.old_bytes += bytes;
            self.protocol = first >> 24;
            if kind == FRAGMENT {
                self.fragment = first & (OFFSET_MASK | MORE_FRAGMENTS);
                self.id = self.words[1].swap_bytes() & 0xffff;
                // Offsets count from here, so a further header cannot be left out.
                break;
            }
        }
        Ok(())
    }

    /// Other protocols may cover the addresses with a checksum or signature. The checksum of ICMPv6 covers the message's length,
    /// which no fragment tells.
    #[inline(always)]
    const fn check_protocol(&self, icmp: u8) -> Result<(), DropReason> {
        match self.protocol as u8 {
            PROTOCOL_TCP | PROTOCOL_UDP | PROTOCOL_SCTP => Ok(()),
            other if other == icmp && self.fragment == 0 => Ok(()),
            _ => Err(DropReason::Untranslatable),
        }
    }

    /// Writes the new header at `offset`, where the caller has made room for it.
    ///
    /// # Errors
    /// `Malformed`.
    #[inline(always)]
    pub fn write(&mut self, frame: Frame, offset: u32) -> Result<(), DropReason> {
        let protocol = match self.protocol as u8 {
            PROTOCOL_ICMP => PROTOCOL_ICMPV6.into(),
            PROTOCOL_ICMPV6 => PROTOCOL_ICMP.into(),
            _ => self.protocol,
        };
        if self.was_v6() {
            self.write_v4(frame, offset, protocol)
        } else {
            self.write_v6(frame, offset, protocol)
        }
    }

    #[inline(always)]
    fn write_v4(&mut self, frame: Frame, offset: u32, protocol: u32) -> Result<(), DropReason> {
        let total_bytes = self.payload_bytes + IPV4_BYTES as u32;
        // Each segment of an offloaded packet gets these flags. UDP has the shortest header.
        let sent_bytes = match frame.segment_bytes() {
            0 => total_bytes,
            segment => segment + (IPV4_BYTES + UDP_BYTES) as u32,
        };
        let second = if self.fragment != 0 {
            (self.id << 16) | (self.fragment >> 3) | ((self.fragment & MORE_FRAGMENTS) << 13)
        } else if sent_bytes > FRAGMENTABLE_BYTES_MAX {
            V4_DONT_FRAGMENT
        } else {
            // SAFETY: takes nothing.
            (unsafe { bpf_get_prandom_u32() }) << 16
        };
        let mut words = [
            (0x4500_0000 | (self.tos << 16) | (total_bytes & 0xffff)).to_be(),
            second.to_be(),
            ((self.ttl << 24) | (protocol << 16)).to_be(),
            self.source.0[3],
            self.destination.0[3],
        ];
        words[2] |= u32::from(!fold(sum(&words))) << 16;
        put(frame, offset, &words)
    }

    #[inline(always)]
    fn write_v6(&mut self, frame: Frame, offset: u32, protocol: u32) -> Result<(), DropReason> {
        let (mut next, mut bytes) = (protocol, self.payload_bytes);
        if self.fragment != 0 {
            (next, bytes) = (FRAGMENT.into(), bytes + V6_FRAGMENT_BYTES);
            let header = [((protocol << 24) | self.fragment).to_be(), self.id.to_be()];
            put(frame, offset + IPV6_BYTES as u32, &header)?;
        }
        let ([a, b, c, d], [e, f, g, h]) = (self.source.0, self.destination.0);
        let first = (0x6000_0000 | (self.tos << 20)).to_be();
        let second = ((bytes << 16) | (next << 8) | self.ttl).to_be();
        *self.first::<10>() = [first, second, a, b, c, d, e, f, g, h];
        put(frame, offset, self.first::<10>())
    }

    #[inline(always)]
    fn first<const WORDS: usize>(&mut self) -> &mut [u32; WORDS] {
        const { assert!(WORDS <= 10) };
        // SAFETY: the beginning of an array that is long enough.
        unsafe { &mut *self.words.as_mut_ptr().cast() }
    }
}

/// As [`Frame::store`]. It also updates the sum over the whole frame that some cards supply (`CHECKSUM_COMPLETE`).
///
/// # Errors
/// `Malformed`.
#[inline(always)]
pub fn put<T: Copy>(frame: Frame, offset: u32, from: &T) -> Result<(), DropReason> {
    let (bytes, flags) = (size_of::<T>() as u32, BPF_F_RECOMPUTE_CSUM.into());
    let from = core::ptr::from_ref(from).cast();
    // SAFETY: the source has the size that is passed.
    match unsafe { bpf_skb_store_bytes(frame.skb.cast(), offset, from, bytes, flags) } {
        0 => Ok(()),
        _ => Err(DropReason::Malformed),
    }
}
