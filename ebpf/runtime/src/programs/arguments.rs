//! Reads the arguments that need more than offsets: packets, addresses with a length, dentries and vectors.

use core::ffi::c_void;

use aya_ebpf::helpers::generated;
use clustermesh_ebpf_runtime::fetch::part;
use clustermesh_ebpf_runtime::{CUT_PATH, Field, NAME_BYTES_MAX};

use crate::fetch::{AF_INET, AF_INET6, load, put_number};
use crate::kernel::{copy, masked, word, word_at};
use crate::maps::{PART_MASK, Scratch};
use crate::path::{finish_path, prepend_component};

/// Limit of IPv6 extension headers.
const EXTENSIONS_MAX: u32 = 8;
/// Limit of entries that are read from a vector.
const SEGMENTS_MAX: u64 = 16;
/// Limit of components in the path of a dentry.
const COMPONENTS_MAX: u32 = 512;
/// The end of `sockaddr_in6`'s address.
const SOCKADDR_BYTES: u64 = 24;

const HOP_BY_HOP: u8 = 0;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const AUTHENTICATION: u8 = 51;
const OPTIONS: u8 = 60;

#[inline(always)]
const fn number(value: u64) -> [u64; 2] {
    [0, value.to_be()]
}

#[inline(always)]
const fn mapped(v4: u64) -> [u64; 2] {
    [0, v4 << 32 | 0xffff_0000]
}

#[inline(always)]
const fn from_network(bytes: u64) -> u64 {
    u16::from_be(bytes as u16) as u64
}

/// Takes a header as its offset from `ip` times 256, plus its protocol. Returns the next one if this is an extension
/// header. A later fragment has no next header, so its offset is 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn skip_extension(ip: u64, header: u64) -> u64 {
    let offset = header >> 8;
    if offset == 0 {
        return header;
    }
    let start = load(ip + offset, 4, 0);
    let (next, length) = (start & 0xff, start >> 8 & 0xff);
    let bytes = match header as u8 {
        HOP_BY_HOP | ROUTING | OPTIONS => 8 * (length + 1),
        AUTHENTICATION => 4 * (length + 2),
        FRAGMENT if from_network(start >> 16) >> 3 != 0 => return next,
        FRAGMENT => 8,
        _ => return header,
    };
    (offset + bytes) << 8 | next
}

/// Returns the transport header in the form of [`skip_extension`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_transport(ip: u64) -> u64 {
    let start = word_at(ip);
    if start >> 4 & 15 == 4 {
        let is_first = from_network(start >> 48) & 0x1fff == 0;
        let offset = if is_first { 4 * (start & 15) } else { 0 };
        return offset << 8 | load(ip + 9, 1, 0);
    }
    let mut header = 40 << 8 | start >> 48 & 0xff;
    for _ in 0..EXTENSIONS_MAX {
        header = skip_extension(ip, header);
    }
    header
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_packet(slot: u32, packet: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 1;
    };
    let [wanted, head, network] = scratch.fetch.operands;
    let ip = word_at(packet + u64::from(head)) + load(packet + u64::from(network), 2, 0);
    let second = u64::from(wanted >= part::DESTINATION);
    let words = match (load(ip, 1, 0) >> 4, wanted) {
        (4, part::FAMILY) => number(AF_INET.into()),
        (6, part::FAMILY) => number(AF_INET6.into()),
        (4, part::SOURCE | part::DESTINATION) => mapped(load(ip + 12 + 4 * second, 4, 0)),
        (6, part::SOURCE | part::DESTINATION) => {
            let address = ip + 8 + 16 * second;
            [load(address, 8, 0), load(address + 8, 8, 0)]
        }
        (4 | 6, _) => {
            let header = find_transport(ip);
            number(match (header as u8, header >> 8) {
                (protocol, _) if wanted == part::PROTOCOL => protocol.into(),
                (TCP | UDP, offset @ 1..) => from_network(load(ip + offset + 2 * second, 2, 0)),
                _ => 0,
            })
        }
        _ => [0, 0],
    };
    put_number(scratch, words);
    0
}

/// The caller chooses the length. The bytes after it are left over on the kernel's stack, so they read as zeros here.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_sockaddr(slot: u32, address: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 1;
    };
    let [wanted, length, _] = scratch.fetch.operands;
    let bytes = load(scratch.context + u64::from(length), 4, 0).min(SOCKADDR_BYTES);
    let mut whole = [0u64; 4];
    copy(
        whole.as_mut_ptr().cast(),
        masked(bytes as usize, 31),
        address,
    );
    let words = match (wanted, whole[0] as u16) {
        (part::FAMILY, family) => number(family.into()),
        (part::SOURCE, AF_INET) => mapped(whole[0] >> 32),
        (part::SOURCE, AF_INET6) => [whole[1], whole[2]],
        (part::SOURCE_PORT, AF_INET | AF_INET6) => number(from_network(whole[0] >> 16)),
        _ => [0, 0],
    };
    put_number(scratch, words);
    0
}

/// Returns `CUT_PATH` or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_dentry(slot: u32, dentry: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return CUT_PATH;
    };
    (scratch.dentry, scratch.mount, scratch.cursor) = (dentry, 0, PART_MASK);
    let mut flags = CUT_PATH;
    for _ in 0..COMPONENTS_MAX {
        if prepend_dentry(slot) == 0 {
            flags = 0;
            break;
        }
    }
    if dentry != 0 && scratch.cursor == PART_MASK {
        scratch.cursor = PART_MASK - 1;
        scratch.walk[PART_MASK - 1] = b'/';
    }
    flags | finish_path(slot)
}

/// Returns 0 at the root of the file system. A path that is too long never gets there.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn prepend_dentry(slot: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    if word(scratch.dentry, Field::DentryParent) == scratch.dentry {
        return 0;
    }
    prepend_component(slot);
    1
}

/// Returns the register or argument that counts bytes or entries. A failed call returns a negative count.
#[inline(always)]
pub fn count_of(scratch: &Scratch) -> u64 {
    let [place, bytes, _] = scratch.fetch.operands;
    let count = match bytes {
        0 => word_at(word_at(scratch.context) + u64::from(place)),
        8 => word_at(scratch.context + u64::from(place)),
        _ => i64::from(load(scratch.context + u64::from(place), bytes, 0) as i32) as u64,
    };
    if count >> 63 == 0 { count } else { 0 }
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_vector(slot: u32, vector: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 1;
    };
    scratch.name.bytes = 0;
    scratch.name.text[0] = 0;
    let [bytes, pointer, segments] = scratch.fetch.operands;
    let member = |place: u32| word_at(vector + u64::from(place));
    let (vector, count) = match pointer {
        0 => (vector, count_of(scratch)),
        // An `iov_iter` points to one buffer of the caller, or to the kernel's copy of a vector.
        _ if member(pointer) >> 63 == 0 => {
            append_bytes(slot, member(pointer), member(bytes));
            return 0;
        }
        _ => (member(pointer), member(segments)),
    };
    for index in 0..SEGMENTS_MAX {
        append_segment(slot, vector, index, count);
    }
    0
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn append_segment(slot: u32, vector: u64, index: u64, count: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot).filter(|_| index < count) else {
        return 0;
    };
    let entry = vector + 16 * index;
    let is_user = scratch.fetch.is_user.into();
    append_bytes(slot, load(entry, 8, is_user), load(entry + 8, 8, is_user))
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn append_bytes(slot: u32, start: u64, length: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let used = masked(scratch.name.bytes as usize, NAME_BYTES_MAX);
    let bytes = masked((length as usize).min(NAME_BYTES_MAX - used), NAME_BYTES_MAX);
    let to = scratch.name.text.as_mut_ptr().wrapping_add(used).cast();
    // SAFETY: as in `copy`.
    unsafe { generated::bpf_probe_read_user(to, bytes as u32, start as *const c_void) };
    scratch.name.text[masked(used + bytes, NAME_BYTES_MAX)] = 0;
    scratch.name.bytes = (used + bytes) as u32;
    1
}
