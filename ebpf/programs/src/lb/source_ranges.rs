//! `loadBalancerSourceRanges`.

use aya_ebpf::maps::lpm_trie::Key;
use clustermesh_ebpf_abi::SOURCE_RANGE_BASE_BITS;

use crate::maps::SOURCE_RANGES;
use crate::nat::NatScratch;

/// Not 0: a source range of the service has the packet's sender.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn lb_admits() -> u32 {
    let Some(scratch) = NatScratch::here() else {
        return 0;
    };
    let ([a, b, c, d, _], [e, f, g, h]) = (scratch.service, scratch.packet.source.0);
    let words = [SOURCE_RANGE_BASE_BITS + 128, a, b, c, d, e, f, g, h];
    // SAFETY: same size and layout, weaker alignment.
    let key: &Key<[u32; 8]> = unsafe { &*core::ptr::from_ref(&words).cast() };
    SOURCE_RANGES.get(key).is_some().into()
}
