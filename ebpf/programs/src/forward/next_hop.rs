//! The link addresses of the balancer's tunnel packets, which each CPU remembers until the kernel's next tick (1 to 10 ms).
//!
//! A busy CPU so asks the host's routes and neighbours once per tick and node. No answer outlasts its tick, so nothing has to be
//! invalidated. Routing rules that select by mark or protocol are not heeded.

use aya_ebpf::bindings::{
    __sk_buff, BPF_FIB_LKUP_RET_SUCCESS, BPF_FIB_LOOKUP_OUTPUT, bpf_fib_lookup,
};
use aya_ebpf::helpers::generated::{bpf_jiffies64, bpf_redirect};
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use clustermesh_ebpf_abi::{NODE_ENCRYPTED, NODE_TUNNEL_ADDRESS, TrafficPath};

use crate::features;
use crate::forward::fib;
use crate::maps::NODES;
use crate::packet::frame::Frame;
use crate::packet::parse::{Family, Words};
use crate::scratch::stage;
use crate::verdict::Action;

/// By the lowest bits of a node's index; as in [`crate::scratch`].
#[map]
static NEXT_HOPS: PerCpuArray<NextHop> = PerCpuArray::with_max_entries(NEXT_HOPS_MAX, 0);

const NEXT_HOPS_MAX: u32 = 256;
/// With a packet in every tick, these take 1 to 10 s.
const LOOKUPS_PER_PROBE: u32 = 1_024;
/// Beside the index of a device: tc has asked. It gets the routes of the host's own packets, and XDP those of forwarded ones.
const OF_TC: u32 = 1 << 31;

/// An answer of the host's routes.
#[repr(C)]
pub struct NextHop {
    tick: u64,
    endpoint: Words,
    device: u32,
    /// The route takes packets of that length; 0 = there is none.
    bytes: u32,
    /// Destination and source of the frame.
    pub addresses: [u32; 3],
    /// Lookups of XDP.
    lookups: u32,
}

impl NextHop {
    /// This CPU's slot for a node. Other nodes share it.
    #[inline(always)]
    pub fn slot(node_index: u32) -> Option<&'static mut Self> {
        // SAFETY: as in `Scratch::here`.
        NEXT_HOPS
            .get_ptr_mut(node_index % NEXT_HOPS_MAX)
            .map(|slot| unsafe { &mut *slot })
    }

    /// Whether it is of this tick.
    #[inline(always)]
    pub fn is_fresh(&self) -> bool {
        // SAFETY: takes nothing.
        self.tick == unsafe { bpf_jiffies64() }
    }

    /// Whether it leads so many bytes to that end of the tunnel, by that device.
    #[inline(always)]
    pub const fn leads_to(&self, endpoint: &Words, device: u32, bytes: u32) -> bool {
        self.device == device && self.bytes >= bytes && self.endpoint.equals(endpoint)
    }

    /// Counts a lookup of XDP, and says whether to leave its packet to tc. Only a packet that the kernel sends makes it probe a
    /// stale neighbour.
    #[inline(always)]
    pub const fn is_due_for_probe(&mut self) -> bool {
        self.lookups = self.lookups.wrapping_add(1);
        self.lookups.is_multiple_of(LOOKUPS_PER_PROBE)
    }

    /// Notes the answer of a lookup.
    #[inline(always)]
    pub fn note(&mut self, endpoint: &Words, device: u32, bytes: u32, route: &bpf_fib_lookup) {
        // SAFETY: the helper takes nothing. Source and destination are the last three words of a route.
        let (tick, [first, middle, last]) = unsafe {
            let source_first = *(&raw const route.smac).cast::<[u32; 3]>();
            (bpf_jiffies64(), source_first)
        };
        (self.tick, self.endpoint) = (tick, *endpoint);
        (self.device, self.bytes) = (device, bytes);
        self.addresses = [
            (middle >> 16) | (last << 16),
            (last >> 16) | (first << 16),
            (first >> 16) | (middle << 16),
        ];
    }
}

/// Spares a packet the kernel's lookups, if `action` has sent it into the tunnel. The first one of each tick still has them, which keeps
/// the neighbour's entry alive.
#[inline(always)]
pub fn apply(frame: Frame, action: Action) {
    if !features::srv6() && action == Action::forward(TrafficPath::TunnelOut) {
        next_hop_apply(frame.skb);
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn next_hop_apply(skb: *mut __sk_buff) -> u32 {
    stage(|config, seen| {
        let (frame, index) = (Frame { skb }, seen.node_index);
        let (Some(node), Some(hop)) = (NODES.get(index), NextHop::slot(index)) else {
            return Ok(Action::PASS);
        };
        if node.flags & (NODE_ENCRYPTED | NODE_TUNNEL_ADDRESS) != 0 {
            return Ok(Action::PASS);
        }
        let (endpoint, device) = (Words::from_value(&node.endpoint), node.egress_ifindex);
        if !hop.is_fresh() {
            let (family, own) = if endpoint.is_mapped() {
                (Family::V4, Words::from_value(&config.underlay_v4))
            } else {
                (Family::V6, Words::from_value(&config.underlay_v6))
            };
            let flags = BPF_FIB_LOOKUP_OUTPUT;
            let (status, route) = fib::lookup(frame, device, family, Some(&own), &endpoint, flags);
            // Older kernels report success for a neighbour that is not resolved yet.
            let [a, b, c, d, e, f] = route.dmac;
            let is_found = status == i64::from(BPF_FIB_LKUP_RET_SUCCESS)
                && route.ifindex == device
                && a | b | c | d | e | f != 0;
            // The size was checked against the node's path MTU, so only 0 matters.
            hop.note(&endpoint, device | OF_TC, is_found.into(), &route);
        } else if hop.leads_to(&endpoint, device | OF_TC, 1)
            && let Some(addresses) = frame.at::<[u32; 3]>(0)
        {
            // SAFETY: `at` has checked the bounds. The helper takes two numbers, and the last redirect counts.
            unsafe {
                *addresses = hop.addresses;
                bpf_redirect(device, 0);
            }
        }
        Ok(Action::PASS)
    })
}
