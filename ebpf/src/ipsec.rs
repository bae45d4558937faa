//! Tells the eBPF programs where the kernel counts a network namespace's IPsec policies.

use std::sync::LazyLock;

use clustermesh_runtime_core::btf;

use crate::sys::probe;

const KERNEL_BTF: &str = "/sys/kernel/btf/vmlinux";
/// Offset of `XFRM_POLICY_OUT` in the array of counts.
const OUTGOING_BYTES: u32 = 4;

static OFFSETS: LazyLock<Option<[u32; 3]>> = LazyLock::new(|| {
    let members = [
        ("sk_buff", "dev"),
        ("net_device", "nd_net"),
        ("net", "xfrm"),
        ("netns_xfrm", "policy_count"),
    ];
    let types = std::fs::read(KERNEL_BTF).ok()?;
    let [device, namespace, xfrm, counts] = btf::offsets(&types, members).ok()?;
    probe::reads_kernel().then_some([device, namespace, xfrm + counts + OUTGOING_BYTES])
});

/// The constants of the object, by name. Zeros switch the check off.
pub(crate) fn constants() -> [(&'static str, u32); 3] {
    let [device, namespace, count] = OFFSETS.unwrap_or_default();
    [
        ("DEVICE_OFFSET", device),
        ("NAMESPACE_OFFSET", namespace),
        ("IPSEC_COUNT_OFFSET", count),
    ]
}

/// Returns whether egress SNAT notices IPsec policies by itself. That needs BTF, and no lockdown in confidentiality mode.
#[must_use]
pub fn programs_notice_ipsec() -> bool {
    OFFSETS.is_some()
}
