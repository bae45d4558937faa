//! Hashes on which all nodes agree.

use std::net::IpAddr;

pub(crate) use clustermesh_api::names::hash;

use crate::kernel::tables;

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
