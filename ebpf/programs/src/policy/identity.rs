//! Checks the identity of a tunnel packet against the records of its node.
//!
//! The source address usually has that identity in the ipcache, which is looked up anyway. Otherwise another address of the node may
//! have it: the sender is a new replica, or a resolver that asks for a pod.
//!
//! If none has, the packet is forged or one side's records are behind, for as long as an outage of the control plane lasts. The receiver
//! cannot tell which. So such a packet needs the permissions of two identities: the one that it claims, and [`Seen::recorded_identity`].
//! That is the identity of its source address. An address without a record has only the permissions of all pods of its cluster.
//!
//! Reserved identities are no workload's, and every node may use them. A VM is a workload, so they gain it nothing either. Its probes
//! still pass, because no policy judges ICMP between hosts.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::maps::lpm_trie::Key;
use clustermesh_ebpf_abi::{
    CONFIG_IDENTITIES_OWN, CONFIG_IDENTITIES_PEERS, CONFIG_IDENTITIES_STRICT, DIRECTION_DENIES,
    DIRECTION_INGRESS, DIRECTION_PROXIED, DropReason, EGRESS_MARK_BIT, ENDPOINT_HOST, IpcacheValue,
    NODE_IDENTITY_BITS, NODE_MACHINE, NodeConfig, OTHER_IS_CLUSTER, POLICED_DENIES,
    POLICY_PORT_BITS, RESERVED_IDENTITY_MAX, all_of_cluster, proxy_mark,
};

use super::{machine, policed, policy_allows};
use crate::egress::Entry;
use crate::lookup::endpoint;
use crate::maps::{CONFIG, NODE_IDENTITIES, NODES};
use crate::packet::frame::Frame;
use crate::packet::parse::PROTOCOL_TCP;
use crate::scratch::{Scratch, Seen};
use crate::verdict::Action;

/// Compares the packet's identity with `source`, the entry of its source address. It may set [`Seen::recorded_identity`].
///
/// # Errors
/// `TunnelForgedIdentity`, in strict mode.
#[inline(always)]
pub fn check(seen: &Seen, source: &IpcacheValue) -> Result<(), DropReason> {
    let is_plain = seen.identity == source.identity && seen.identity > RESERVED_IDENTITY_MAX;
    if !is_plain && identity_check(source.node_index, source.identity) == 0 {
        return Err(DropReason::TunnelForgedIdentity);
    }
    Ok(())
}

/// 0 = the packet is to be dropped.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn identity_check(node_index: u32, of_source: u32) -> u32 {
    let (Some(Scratch { seen, .. }), Some(config), Some(node)) =
        (Scratch::here(), CONFIG.get(0), NODES.get(node_index))
    else {
        return 0;
    };
    let is_checked = if node.cluster_id == config.cluster_id {
        CONFIG_IDENTITIES_OWN
    } else {
        CONFIG_IDENTITIES_PEERS
    };
    let is_reserved = seen.identity <= RESERVED_IDENTITY_MAX;
    // A VM starts no pods, so neither an outage nor a large mesh leaves its record out.
    let is_trusted =
        node.flags & NODE_MACHINE == 0 && (is_reserved || config.flags & is_checked == 0);
    if is_trusted || runs(node_index, seen.identity) {
        return 1;
    }
    seen.recorded_identity = if of_source > RESERVED_IDENTITY_MAX {
        of_source
    } else if is_reserved {
        all_of_cluster(u32::from(node.cluster_id) << (config.identity_local_bits & 31))
    } else {
        all_of_cluster(seen.identity)
    };
    (is_reserved || config.flags & CONFIG_IDENTITIES_STRICT == 0).into()
}

#[inline(always)]
fn runs(node_index: u32, identity: u32) -> bool {
    let words = [NODE_IDENTITY_BITS, node_index, identity];
    // SAFETY: same size and layout, weaker alignment.
    let key: &Key<[u32; 2]> = unsafe { &*core::ptr::from_ref(&words).cast() };
    NODE_IDENTITIES.get(key).is_some()
}

/// Whether the entries that have allowed a packet also allow its recorded identity. Deny rules may name all workloads of the sending
/// node, so they leave an address without a record no permission.
#[inline(always)]
pub(super) fn allows(seen: &Seen, own: u32, how: u32, port: u32) -> bool {
    let recorded = seen.recorded_identity;
    recorded == 0
        || ((recorded & OTHER_IS_CLUSTER == 0 || how & POLICED_DENIES == 0)
            && policy_allows(own, recorded, how, port) != 0)
}

/// Ends the way of a tunnel packet that has got `action`. The proxy, egress SNAT and flow records get its recorded identity.
#[inline(always)]
pub fn confirm(frame: Frame, action: Action) -> Action {
    let is_in_doubt = Scratch::here().is_some_and(|all| all.seen.recorded_identity != 0);
    if is_in_doubt && action.is_sent() && identity_confirm(frame.skb) == 0 {
        return Action::refuse(DropReason::TunnelForgedIdentity);
    }
    action
}

/// 0 = the packet is to be dropped.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn identity_confirm(skb: *mut __sk_buff) -> u32 {
    let (Some(scratch), Some(config)) = (Scratch::here(), CONFIG.get(0)) else {
        return 0;
    };
    let frame = Frame { skb };
    let (claimed, recorded) = (scratch.seen.identity, scratch.seen.recorded_identity);
    let has_record = recorded & OTHER_IS_CLUSTER == 0;
    if scratch.seen.proxy_ifindex != 0 {
        // The proxy reads the identity of the SYN, and keeps it for all requests of the connection. Its other uses have bits of their own.
        let is_under_rules = scratch.seen.packet.protocol == PROTOCOL_TCP
            && scratch.connection.tcp_place().is_first
            && frame.mark() == proxy_mark(claimed);
        if is_under_rules && !(has_record && may_ask_proxy(scratch, config)) {
            return 0;
        }
        if has_record {
            frame.set_mark(frame.mark() ^ proxy_mark(claimed ^ recorded));
        }
    } else if frame.mark() & EGRESS_MARK_BIT != 0 {
        let entry = Entry::find(config, recorded, &scratch.seen.packet.destination);
        if !entry.is_served() {
            return 0;
        }
        entry.mark(frame);
    }
    if has_record {
        scratch.seen.identity = recorded;
    }
    1
}

/// Whether the entries of the proxy admit the recorded identity of a SYN.
#[inline(always)]
fn may_ask_proxy(scratch: &mut Scratch, config: &NodeConfig) -> bool {
    let (packet, keys) = (&scratch.seen.packet, &mut scratch.keys);
    let own = match endpoint(&packet.destination) {
        Some(pod) if pod.flags & ENDPOINT_HOST == 0 => pod.identity,
        _ => machine(config, &packet.destination),
    };
    let (recorded, how) = (scratch.seen.recorded_identity, policed(config, own));
    let what = u32::from(DIRECTION_INGRESS | DIRECTION_PROXIED)
        | (u32::from(PROTOCOL_TCP) << 8)
        | (u32::from(scratch.connection.tcp_place().port) << 16);
    keys.policy.prefix_len_bits = POLICY_PORT_BITS;
    keys.policy.own = own;
    !keys.name(packet, recorded, how, what | u32::from(DIRECTION_DENIES))
        && keys.name(packet, recorded, how, what)
}
