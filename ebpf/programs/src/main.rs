//! The eBPF programs: entry points in `hooks/`, and a directory for each subject.
//!
//! ```text
//! pod ─ veth ─▶ from_pod: may it use this source? ─▶ pod on this node: redirect_peer
//!                                                    other node: VXLAN (VNI = identity) or direct, redirect_neigh
//!                                                    encrypted node: the same packet, redirected into the WireGuard device
//! host ─ cm_host/cm_net ─▶ to_pods: marks what the host hands on; drops clear text of the mesh that came by another device
//!                                   than the underlay's
//!                          from_host: as from_pod, with identity 6 (remote node) or 2 (world); to its own pods 1 (host)
//! underlay ─▶ from_network: known node? does the source live there? does the identity? ─▶ decapsulate ─▶ redirect_peer
//! WireGuard ─▶ from_wireguard: the same questions. from_network drops what such a node sends in clear
//! host ─▶ to_network ─▶ network: traffic for encrypted nodes goes into WireGuard; strict mode lets no clear text out
//! network ─▶ from_network or from_world ─▶ `lb::shortcut` or to_pods, and back by from_pods: single packets for services (`lb`)
//! underlay ─▶ from_driver (XDP) or from_network ─▶ tunnel: direct server return (`lb::dsr`)
//! from_network or from_pods ─▶ external hosts, and back by from_network or from_world: egress SNAT (`egress::snat`)
//! pod of another CNI plugin ─▶ from_chained: policies; tunnel to other clusters, else the stack ─▶ to_chained: policies ─▶ pod
//! from_pod ─▶ a SID of a node or of a foreign router, and back by from_network: SRv6 (`forward::srv6`)
//! pod with a sidecar ─▶ from_pod: VIP to backend, and back on delivery (`lb::sidecar`)
//! from_pod, from_network or to_pods ─▶ to_nat64: IPv6 to IPv4, and back (`nat64`)
//! connect, sendmsg, recvmsg, getpeername ─▶ socket_*: VIP to backend, and back
//! ```
//!
//! **Stages.** A program is a short entry point in `hooks/` that calls stages ([`scratch`]) and ends in [`verdict`]. [`pipeline`] has
//! their order. New work belongs in a new stage, where it adds to the verifier's steps instead of multiplying them.
//!
//! **What the host's stack sees.** The programs pass pod packets on themselves, with three exceptions: packets for external
//! networks or the host itself, packets for DNAT by the host (kube-proxy), and packets that are too big for the path. The
//! agent's netfilter table masquerades the first two where the reply would not find back. The host
//! fragments or refuses the third. That table keeps them out of connection tracking, which would collect fragments and wait
//! for short ones that the programs have already sent on.
//!
//! **External networks with routes to pods** (direct routing, `masquerade = "off"`, `masquerade_except`). A source that nobody
//! in the mesh has gets identity 2 and may reach pods, but only through the host's stack. So the stack sees both directions.
//! Elsewhere no such packet reaches a pod.
//!
//! **Receive offload.** `cm_gro` and `cm_gro6` are VXLAN devices that accept nothing. The kernel coalesces tunnel packets on receive only
//! while a socket owns the port. Without it the programs would run for every segment.
//!
//! **Path MTU.** The agent probes each path (`node/core/src/health/path_mtu.rs`) and writes the result to the node map and to the
//! route of the node's pod CIDR. Larger packets go to the host, which answers them by that route. `NODE_NARROW` makes
//! `from_pod` lower the segment size in SYNs; without that flag a packet pays nothing. The probes' mark (`PROBE_MARK`) lets them
//! past the size check. The host's own packets to encrypted nodes have routes of their own, whose size leaves room for WireGuard.
//! WireGuard's datagrams skip these by their mark, or they would be cut too. Until the agent has made such a route,
//! `to_network` lowers the segment size in SYNs.
//!
//! **Without the agent** all of this goes on, since programs and maps are pinned. A pod's interface comes up after its program is
//! attached, and goes before the program is detached.
//!
//! **Checksums.** The outer UDP checksum is 0, over IPv6 too (RFC 6935), and is not checked on receive.
//!
//! **Upgrades.** Pinned maps carry the layout version in their names. An agent with another layout fills new maps, switches the
//! links, then removes the old maps. Both layouts share what sockets remember and the node's own pods where these look the same,
//! because they change meanwhile. If the server's store is new too, the agent switches only once that store has everything.
//!
//! Licence: Apache-2.0 OR GPL-2.0-only. The kernel knows no string for that pair, so the object carries the half that
//! the kernel takes. Helpers such as `bpf_fib_lookup` are for GPL-compatible programs only.
#![no_std]
#![no_main]
#![expect(
    unsafe_code,
    reason = "helpers, maps and packets are reached through raw pointers"
)]
#![expect(
    clippy::cast_possible_truncation,
    reason = "fields are cut out of words on purpose, and sizes of headers fit into anything"
)]
#![expect(
    clippy::needless_borrows_for_generic_args,
    reason = "a key or value that is passed itself is copied on the stack"
)]

mod answer;
mod conntrack;
mod egress;
mod features;
mod forward;
mod hooks;
mod lb;
mod lookup;
mod maps;
mod nat;
mod nat64;
mod packet;
mod pipeline;
mod policy;
mod scratch;
mod verdict;

/// Read by the kernel when a program is loaded.
#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
static LICENSE: [u8; 7] = *b"GPL v2\0";

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // Never reached: the verifier refuses a program in which it could be.
    loop {}
}
