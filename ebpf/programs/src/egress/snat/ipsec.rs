//! Notices the host's IPsec policies. A redirect bypasses them, so their packets would leave in clear.
//!
//! No helper looks up such policies. This reads the kernel's own count, which is right from the first packet on, also
//! while no agent runs. The loader finds the offsets in BTF.

use aya_ebpf::Global;
use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_probe_read_kernel;

/// Of `dev` in `struct sk_buff`. With 0 the verifier removes the reads, which some kernels refuse.
#[unsafe(no_mangle)]
static DEVICE_OFFSET: Global<u32> = Global::new(0);
/// Of `nd_net` in `struct net_device`.
#[unsafe(no_mangle)]
static NAMESPACE_OFFSET: Global<u32> = Global::new(0);
/// Of `xfrm.policy_count[XFRM_POLICY_OUT]` in `struct net`.
#[unsafe(no_mangle)]
static IPSEC_COUNT_OFFSET: Global<u32> = Global::new(0);

/// Not 0: the host has policies for outgoing packets.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn snat_has_ipsec(skb: *mut __sk_buff) -> u32 {
    let device_offset = DEVICE_OFFSET.load();
    if device_offset == 0 {
        return 0;
    }
    // At run time the context is the kernel's `struct sk_buff`.
    let device: u64 = read(skb as u64, device_offset);
    let namespace: u64 = read(device, NAMESPACE_OFFSET.load());
    read(namespace, IPSEC_COUNT_OFFSET.load())
}

#[inline(always)]
fn read<T: Default>(object: u64, offset: u32) -> T {
    let mut value = T::default();
    let from = object.wrapping_add(offset.into()) as *const _;
    // SAFETY: the helper checks the address, and fills a number of that size.
    unsafe { bpf_probe_read_kernel((&raw mut value).cast(), size_of::<T>() as u32, from) };
    value
}
