//! Makes a client retransmit a SYN that its backend has refused, so that the SYN can move.
//!
//! The RST gets an acknowledgement number that is off by one. The client must ignore it then (RFC 9293, 3.10.7.3). Linux 5.6 and later
//! also retransmit within two timer ticks, if they have not retransmitted yet. Other stacks wait for their timeout.
//!
//! Only the first refusal is treated so, even if it comes after the SYN has moved. If all backends refuse, the client therefore gets
//! the second RST.
//!
//! An RST has no socket, so [`FIRST_SYNS`] tells whose it is. A SYN that loses its slot there is refused as it would be without this.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_l4_csum_replace;
use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;
use clustermesh_ebpf_abi::{CONNECTION_MOVED_REPLY, FRONTEND_RETRIES, mixed};

use super::{SYN_BYTES_MAX, handshakes};
use crate::lb::socket::{TCP, backend_of, frontend_key, vip_of};
use crate::lb::socket_address::SocketAddress;
use crate::maps::{SUSPECTS, TCP_CHOICES};
use crate::nat::NatScratch;
use crate::packet::bytes::Bytes;
use crate::packet::frame::{ETHERNET_BYTES, Frame, IPV4_BYTES, IPV6_BYTES};
use crate::packet::parse::{Family, PROTOCOL_TCP, Packet};
use crate::packet::transport::{
    TCP_ACK, TCP_ACK_OFFSET, TCP_CHECKSUM_OFFSET, TCP_FLAGS_OFFSET, TCP_RST, TCP_SEQUENCE_OFFSET,
};

/// The latest first SYNs, by their fingerprints. Each load of the programs has its own.
#[map]
static FIRST_SYNS: Array<FirstSyn> = Array::with_max_entries(FIRST_SYNS_MAX, 0);

/// Slots of [`FIRST_SYNS`]. With 1,000 handshakes under way, three in a hundred lose theirs.
const FIRST_SYNS_MAX: u32 = 1 << 15;
/// The flags of a refusal.
const REFUSAL: u8 = TCP_RST | TCP_ACK;
/// A refusal has no options.
const REFUSAL_TCP_BYTES: usize = 20;

/// In place of a cookie: the SYN does not move with its first retransmission, so all its refusals are hidden for [`PATIENCE_US`].
pub const PATIENT: u64 = u64::MAX;
pub const PATIENCE_US: u32 = 5_000_000;

/// A first SYN.
#[repr(C)]
pub struct FirstSyn {
    /// Of its socket; 0 for a client that gets its backend by packets. [`super::direct`] has further values.
    pub cookie: u64,
    fingerprint: u32,
    /// See [`handshakes::now_us`]. Also 0 once the socket has retransmitted.
    pub sent_us: u32,
}

impl FirstSyn {
    /// Another CPU's clock may be a little ahead.
    #[inline(always)]
    pub fn age_us(&self) -> u32 {
        handshakes::clock_us()
            .wrapping_sub(self.sent_us)
            .cast_signed()
            .max(0)
            .cast_unsigned()
    }
}

/// A hash of a SYN as its backend gets it.
#[derive(Clone, Copy)]
pub struct Fingerprint(u32);

impl Fingerprint {
    #[inline(always)]
    pub const fn of(client: &[u32; 4], backend: &[u32; 4], ports: u32, sequence: u32) -> Self {
        Self(mixed(mixed(client[3] ^ ports) ^ backend[3] ^ sequence))
    }

    #[inline(always)]
    pub fn note(self, cookie: u64, sent_us: u32) {
        if let Some(slot) = FIRST_SYNS.get_ptr_mut(self.0 % FIRST_SYNS_MAX) {
            // SAFETY: whole words. If two CPUs write at once, a refusal is judged by the other socket's service.
            unsafe {
                *slot = FirstSyn {
                    cookie,
                    fingerprint: self.0,
                    sent_us,
                }
            };
        }
    }

    /// An answer to a retransmitted SYN gives no time (RFC 6298, 3).
    #[inline(always)]
    pub fn stop_timing(self, cookie: u64) {
        if self.find().is_some_and(|first| first.cookie == cookie) {
            self.note(cookie, 0);
        }
    }

    #[inline(always)]
    pub fn find(self) -> Option<&'static FirstSyn> {
        let slot = FIRST_SYNS.get(self.0 % FIRST_SYNS_MAX);
        slot.filter(|syn| syn.fingerprint == self.0)
    }

    #[inline(always)]
    pub fn forget(self) {
        if let Some(slot) = FIRST_SYNS.get_ptr_mut(self.0 % FIRST_SYNS_MAX) {
            // SAFETY: a whole word.
            unsafe { (*slot).fingerprint = 0 };
        }
    }
}

/// Looks at a packet for a pod or VM, before its reverse NAT.
#[inline(always)]
pub fn answer(frame: Frame, packet: &Packet) {
    let ip_bytes = match packet.family {
        Family::V4 => IPV4_BYTES,
        Family::V6 => IPV6_BYTES,
    };
    if packet.length_bytes as usize == ip_bytes + REFUSAL_TCP_BYTES
        && packet.protocol == PROTOCOL_TCP
        && refusal_of_socket(frame.skb, (ETHERNET_BYTES + ip_bytes) as u32) != 0
    {
        refusal_retry(frame.skb);
    }
    if packet.length_bytes <= SYN_BYTES_MAX && handshakes::are_counted() {
        handshakes::handshake_answered(frame.skb);
    }
}

/// Looks at a reply for a client that gets its backend by packets. [`NatScratch::packet`] has it.
#[inline(always)]
pub fn answer_of_session(skb: *mut __sk_buff) {
    if NatScratch::here().is_some_and(|scratch| scratch.tcp_flags == REFUSAL) {
        refusal_retry(skb);
    }
}

/// Not 0: the packet refuses a socket's first SYN to a service, and another backend can take that.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn refusal_of_socket(skb: *mut __sk_buff, transport_offset: u32) -> u32 {
    // An ACK without timestamps has the same length.
    let (frame, mut flags) = (Frame { skb }, 0_u8);
    let _ = frame.load(transport_offset + TCP_FLAGS_OFFSET, &mut flags);
    if flags != REFUSAL {
        return 0;
    }
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    if !scratch.read(frame, CONNECTION_MOVED_REPLY) {
        return 0;
    }
    let Some(syn) = scratch.read_answer(frame).find() else {
        return 0;
    };
    // SAFETY: the socket may be closed meanwhile. Then nobody reads the packet.
    let Some(choice) = (unsafe { TCP_CHOICES.get(&syn.cookie) }) else {
        return 0;
    };
    let count = scratch.list_at(&vip_of(choice));
    if count == 0 {
        return 0;
    }
    // The backend may have left while the SYN was under way. Then a list of one is enough.
    (scratch.list_flags & u32::from(FRONTEND_RETRIES) != 0
        || scratch.has_left(count, &backend_of(choice)))
    .into()
}

/// If the refusal in [`NatScratch::packet`] is of a first SYN, makes its client retransmit. The agent then probes the backend.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn refusal_retry(skb: *mut __sk_buff) -> u32 {
    let frame = Frame { skb };
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let syn = scratch.read_answer(frame);
    match syn.find() {
        Some(first) if first.cookie != PATIENT => syn.forget(),
        Some(first) if first.age_us() < PATIENCE_US => {}
        _ => return 0,
    }
    let before = scratch.sequence.wrapping_add(1).to_be();
    let after = scratch.sequence.to_be();
    let offset = scratch.transport_offset;
    if frame.store(offset + TCP_ACK_OFFSET, &after).is_ok() {
        let (checksum, bytes) = (offset + TCP_CHECKSUM_OFFSET, size_of::<u32>() as u64);
        // SAFETY: the context is valid. If it fails, the client drops the packet, and retransmits later.
        unsafe { bpf_l4_csum_replace(skb, checksum, before.into(), after.into(), bytes) };
    }
    suspect(scratch.packet.source.0, scratch.packet.ports as u16);
    1
}

/// Makes the agent probe a backend.
#[inline(always)]
pub fn suspect(address: [u32; 4], port: u16) {
    let backend = frontend_key(&SocketAddress { address, port }, TCP);
    // A lookup takes no lock, a write does.
    if SUSPECTS.get_ptr(&backend).is_none() {
        let _full = SUSPECTS.insert(&backend, &1_u32, 0);
    }
}

impl NatScratch {
    /// Reads `sequence` and `has_data` of the SYN in `packet`.
    #[inline(always)]
    pub fn read_syn(&mut self, frame: impl Bytes) {
        let mut words = [0_u32; 3];
        let _ = frame.load(self.transport_offset + TCP_SEQUENCE_OFFSET, &mut words);
        self.sequence = u32::from_be(words[0]);
        // The frame may be padded.
        let segment_bytes = if self.is_v6 == 0 {
            (u32::from_be(self.header[0]) & 0xffff).wrapping_sub(IPV4_BYTES as u32)
        } else {
            u32::from_be(self.header[1]) >> 16
        };
        self.has_data = segment_bytes.wrapping_sub((u32::from_be(words[2]) >> 28) * 4);
    }

    /// Reads `sequence` of the SYN that `packet` acknowledges.
    #[inline(always)]
    pub fn read_answer(&mut self, frame: Frame) -> Fingerprint {
        let mut acknowledged = 0_u32;
        let _ = frame.load(self.transport_offset + TCP_ACK_OFFSET, &mut acknowledged);
        self.sequence = u32::from_be(acknowledged).wrapping_sub(1);
        let (backend, client) = (&self.packet.source.0, &self.packet.destination.0);
        Fingerprint::of(
            client,
            backend,
            self.packet.ports.rotate_right(16),
            self.sequence,
        )
    }
}
