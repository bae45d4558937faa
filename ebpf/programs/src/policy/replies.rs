//! Judges an open connection by one of its replies. A server could otherwise go on sending to a client that a new policy denies.
//!
//! The entry remembers the version of the policies that has allowed it, so most replies cost no lookup in the trie.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    POLICED_EGRESS, POLICED_INGRESS, REFERRAL_PORT, RESERVED_IDENTITY_MAX, policy_stamp,
};

use super::{IS_EGRESS, policy_allows};
use crate::maps::POLICY_VERSION;
use crate::packet::frame::Frame;
use crate::packet::parse::Family;
use crate::packet::transport::TCP_FLAGS_OFFSET;
use crate::scratch::{Scratch, receiver_identity};

/// These bits are zero in the identity that stands for all pods of a cluster, however the mesh divides identities.
const WITHIN_CLUSTER: u32 = (1 << 15) - 1;

/// Not 0: the entries would allow a request on the connection of the reply in [`Scratch`]. `how` is that of the reply.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn policy_still_allows(own: u32, how: u32) -> u32 {
    let (
        Some(Scratch {
            seen, connection, ..
        }),
        Some(version),
    ) = (Scratch::here(), POLICY_VERSION.get(0))
    else {
        return 1;
    };
    let (how, client, stamp) = (
        how ^ IS_EGRESS,
        connection.client(),
        policy_stamp(*version, own),
    );
    let (is_judged, port) = if how & IS_EGRESS == 0 {
        // The address does not tell a gateway from its node. Without the identity, the client's next packet decides.
        (
            how & POLICED_INGRESS != 0 && client != 0,
            connection.pod_port(),
        )
    } else {
        // A VM's agent asks for its servers whatever the policies say.
        let port = connection.other_port();
        (
            how & POLICED_EGRESS != 0 && port != REFERRAL_PORT.to_be(),
            port,
        )
    };
    if !is_judged || connection.judged() == stamp {
        return 1;
    }
    // The record of a new client's address may still be that of its predecessor, so the first reply goes by the request.
    let client = match connection.judged() {
        0 => client,
        _ => policy_client_now(client),
    };
    core::mem::swap(&mut seen.packet.source, &mut seen.packet.destination);
    let allows = policy_allows(own, client, how, port.into());
    core::mem::swap(&mut seen.packet.source, &mut seen.packet.destination);
    connection.set_judged(if allows == 0 { !stamp } else { stamp });
    allows
}

/// The identity that a client has now, which a change of its labels alters. `opened_as` holds where the address tells no workload.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn policy_client_now(opened_as: u32) -> u32 {
    let now = receiver_identity();
    let is_workload = |identity| identity > RESERVED_IDENTITY_MAX;
    if is_workload(opened_as) && is_workload(now) && now & WITHIN_CLUSTER != 0 {
        return now;
    }
    opened_as
}

/// Not 0: the TCP segment in [`Scratch`] has a payload, IP options or extension headers.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn policy_has_data(skb: *mut __sk_buff) -> u32 {
    let Some(Scratch { seen, .. }) = Scratch::here() else {
        return 1;
    };
    let (packet, mut data_offset) = (&seen.packet, 0_u8);
    let at = packet.transport_offset + TCP_FLAGS_OFFSET - 1;
    if (Frame { skb }).load(at, &mut data_offset).is_err() {
        return 1;
    }
    let ip_bytes = if packet.family == Family::V4 { 20 } else { 40 };
    (packet.length_bytes > ip_bytes + u32::from(data_offset >> 4) * 4).into()
}
