//! The filter of ports that moved connections have (array map). Only packets with a marked port look for a session.
//!
//! A slot counts the agent's scans of conntrack until it is free. The programs mark slots, and the agent counts them down.

/// Slots for ports. Four ports share one.
const PORT_SLOTS: u32 = 1 << 14;
/// The slot that is marked while any other is.
pub const MOVED_ANY_SLOT: u32 = PORT_SLOTS;
/// Entries of the map.
pub const MOVED_SLOTS: u32 = PORT_SLOTS + 1;
/// The value of a slot that has just been marked.
pub const MOVED_SLOT_SCANS: u32 = 4;
/// Seconds without a packet until a session expires that is not established. Its marks must last longer.
pub const MOVED_IDLE_SECONDS: u32 = 120;

/// The slot of a port, whose bytes are read as they stand in the packet.
#[must_use]
pub const fn moved_slot(port: u16) -> u32 {
    u16::from_be(port) as u32 % PORT_SLOTS
}
