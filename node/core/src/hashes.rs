//! Hashes on which all nodes agree.

use std::net::IpAddr;

use crate::kernel::tables;

/// The same after each start of the agent (FNV-1a).
pub(crate) fn hash<'a>(names: impl IntoIterator<Item = &'a str>) -> u32 {
    let names = names.into_iter();
    let bytes = names.flat_map(|name| name.bytes().chain([0]));
    bytes.fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

/// A node's weight for an address. Agents of different releases must agree on it.
pub(crate) fn weight(node: &str, address: IpAddr) -> u64 {
    // The finalizer of SplitMix64.
    let mix = |mut bits: u64| {
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    };
    let bytes = tables::address(address);
    let words = bytes.as_chunks::<8>().0.iter();
    words.fold(hash([node]).into(), |sum, word| {
        mix(sum ^ u64::from_be_bytes(*word))
    })
}
