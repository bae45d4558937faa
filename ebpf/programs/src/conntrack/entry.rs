//! Conntrack entries of NAT sessions.

use core::sync::atomic::{Ordering, compiler_fence};

use clustermesh_ebpf_abi::{
    CONNECTION_DSR, CONNECTION_KEPT, ConnectionKey, ConnectionValue, QUOTA_SLOT_NAT, connection_tag,
};

use crate::conntrack;
use crate::maps::{CONNECTIONS, KEPT};
use crate::packet::parse::{PROTOCOL_TCP, Words};

/// A `ConnectionKey`, written by words.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Key {
    pub source: Words,
    pub destination: Words,
    /// The sender's, then the receiver's, as they stand in memory.
    pub ports: u32,
    /// IP protocol number, and above it the kind.
    pub protocol: u32,
}

/// A `ConnectionValue`, written by words.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Value {
    pub tag: u32,
    /// As in [`Key`].
    pub ports: u32,
    pub source: [u32; 4],
    pub destination: [u32; 4],
    pub ifindex: u32,
    pub seen_seconds: u32,
    /// See `ConnectionValue::by_kind`.
    pub by_kind: u32,
    pub flags: u32,
}

impl Key {
    /// Short form of the key, which also stands in its value.
    #[inline(always)]
    pub fn tag(&self) -> u32 {
        let ([a, b, c, d], [e, f, g, h]) = (self.source.0, self.destination.0);
        connection_tag([a, b, c, d, e, f, g, h, self.ports, self.protocol])
    }

    #[inline(always)]
    fn as_key(&self) -> &ConnectionKey {
        // SAFETY: same size and layout, weaker alignment, any bytes are valid.
        unsafe { &*core::ptr::from_ref(self).cast() }
    }
}

impl Value {
    #[inline(always)]
    pub fn list_id(&self) -> u32 {
        self.as_value().list_id()
    }

    #[inline(always)]
    pub const fn set_list_id(&mut self, list_id: u32) {
        self.by_kind = list_id;
    }

    #[inline(always)]
    pub fn unreported_bytes(&self) -> u32 {
        self.as_value().unreported_bytes()
    }

    #[inline(always)]
    pub const fn set_unreported_bytes(&mut self, bytes: u32) {
        self.by_kind = bytes;
    }

    #[inline(always)]
    fn as_value(&self) -> &ConnectionValue {
        // SAFETY: same size and layout, any bytes are valid.
        unsafe { &*core::ptr::from_ref(self).cast() }
    }
}

/// Copies what is remembered of a connection; false if there is nothing. The kernel may use the entry for another connection
/// meanwhile, which the tag shows: it is written first and read last.
#[inline(always)]
pub fn lookup(key: &Key, into: &mut Value) -> bool {
    lookup_entry(key, into).is_some()
}

/// As [`lookup`], and gives the entry itself.
#[inline(always)]
pub fn lookup_entry(key: &Key, into: &mut Value) -> Option<*mut Value> {
    // Entries of direct server return never move among the established ones.
    let may_be_kept =
        key.protocol as u8 == PROTOCOL_TCP && (key.protocol >> 8) as u8 != CONNECTION_DSR;
    let value = conntrack::entry(key.as_key(), may_be_kept)?.cast::<Value>();
    // SAFETY: the entry is there; same size and layout. `into` lies outside the conntrack table.
    unsafe {
        // An assignment allows for overlap, so it would pass most words through the stack.
        core::ptr::copy_nonoverlapping(value, into, 1);
        compiler_fence(Ordering::Acquire);
        ((&raw const (*value).tag).read_volatile() == key.tag()).then_some(value)
    }
}

/// Writes the entry of a connection that is not established; false without memory, or if `flags` forbid it.
#[inline(always)]
pub fn write(key: &Key, value: &Value, flags: u64) -> bool {
    CONNECTIONS
        .insert(key.as_key(), value.as_value(), flags)
        .is_ok()
}

/// Deletes the entry that [`lookup`] has copied into `held`.
#[inline(always)]
pub fn forget(key: &Key, held: &Value) {
    let _ = CONNECTIONS.remove(key.as_key());
    if held.flags & CONNECTION_KEPT != 0 {
        conntrack::release(key.as_key(), QUOTA_SLOT_NAT);
    }
}

/// Notes that a packet passed, in the entry that [`lookup`] has copied into `held`. It moves to the map that `flags` name.
#[inline(always)]
pub fn note(key: &Key, held: &mut Value, now: u32, mut flags: u32) {
    let was_established = held.flags & CONNECTION_KEPT != 0;
    held.seen_seconds = now;
    held.flags = flags;
    let entry = match (was_established, flags & CONNECTION_KEPT != 0) {
        (true, true) => KEPT.get_ptr_mut(key.as_key()),
        (false, false) => CONNECTIONS.get_ptr_mut(key.as_key()),
        (false, true) => {
            if conntrack::establish(key.as_key(), held.as_value(), QUOTA_SLOT_NAT) {
                return;
            }
            // It is established even if that map is full.
            flags &= !CONNECTION_KEPT;
            held.flags = flags;
            CONNECTIONS.get_ptr_mut(key.as_key())
        }
        (true, false) => {
            // In this order, packets on other CPUs always find one of both.
            write(key, held, 0);
            conntrack::release(key.as_key(), QUOTA_SLOT_NAT);
            return;
        }
    };
    if let Some(value) = entry {
        // SAFETY: whole words; of two CPUs that write at once either may win.
        unsafe {
            (*value).seen_seconds = now;
            (*value).flags = flags;
        }
    }
}
