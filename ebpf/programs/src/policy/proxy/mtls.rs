//! Transparent mTLS. It is a layer below the policies: to them, the proxy's tunnels are the wire.
//!
//! ```text
//! client ─▶ egress rules ─▶ mtls_leave ─▶ proxy ─▶ mtls_tunnel ═══ port 15008 ═══╗
//! server ◀─ ingress rules ◀─ mtls_inner ◀─ proxy ◀─ mtls_enter ◀═════════════════╝
//! ```
//!
//! So the rules of both ends see the inner port, and may lead the connection through the proxy once more for HTTP. No rule is asked
//! about a tunnel. Replies take the same stages in the other direction.
//!
//! Both kinds of connection have a conntrack entry under [a key of their own](Connection::set_mtls). That of a tunnel has
//! [`CONNECTION_PROXIED`]. The SYN decides, and the entry remembers it.

use aya_ebpf::bindings::__sk_buff;
use clustermesh_ebpf_abi::{
    CONFIG_MTLS, CONNECTION_ASKED, CONNECTION_FROM_POD, CONNECTION_PROXIED, DIRECTION_EGRESS,
    DIRECTION_INGRESS, DIRECTION_MTLS, DropReason, ENDPOINT_HOST, IDENTITY_ANY, IDENTITY_HOST,
    IDENTITY_WORLD, MTLS_PORT, NodeConfig, POLICED_MTLS, POLICED_MTLS_LABELLED,
    POLICED_MTLS_STRICT, POLICY_PORT_BITS, PROXY_MTLS_EGRESS_MARK, PROXY_MTLS_MARK_BIT,
    RESERVED_IDENTITY_MAX, TrafficPath, identity_of_proxy_mark, mtls_tunnel_mark, proxy_mark,
};

use super::outgoing::socket_mark;
use super::{device, with_tcp, workload_at};
use crate::conntrack::pod::{self, Connection};
use crate::forward::deliver::to_proxy;
use crate::lookup::endpoint;
use crate::packet::frame::Frame;
use crate::packet::parse::PROTOCOL_TCP;
use crate::policy::{IS_EGRESS, has_entry};
use crate::scratch::{Scratch, receiver_identity};
use crate::verdict::Action;

/// Results of [`mtls_kind`].
const NONE: u32 = 0;
const INNER: u32 = 1;
const TUNNEL: u32 = 2;

/// Results of [`mtls_role`].
const UNKNOWN: u32 = 0;
const CLIENT: u32 = 1;
const SERVER: u32 = 2;

/// Redirects a packet that the egress rules have allowed, if a tunnel carries its connection. [`Action::PASS`] for clear text.
#[inline(always)]
pub fn leave(frame: Frame, own: u32, flags: u32) -> Action {
    if flags & POLICED_MTLS == 0 {
        return Action::PASS;
    }
    Action::of_stage(mtls_leave(frame.skb, own, flags | IS_EGRESS))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_leave(skb: *mut __sk_buff, own: u32, how: u32) -> u32 {
    with_tcp(Action::PASS, |_, connection| {
        let frame = Frame { skb };
        let place = pod::find_tcp(frame, true)?;
        let other = receiver_identity();
        if other == IDENTITY_HOST || frame.is_for_resolver() {
            return Ok(Action::PASS);
        }
        if place.is_first || mtls_kind() != INNER {
            let role = if place.is_first {
                CLIENT
            } else {
                mtls_role(other)
            };
            // The entry of a tunnelled connection may have expired. A late reply must not leave in clear text.
            if role != CLIENT && refuses_clear_text(connection, own, other, how) {
                return Err(DropReason::MtlsRequired);
            }
            // With its SVID from the Workload API, the pod could open a tunnel to ports that its egress rules deny.
            if role == CLIENT && place.port == MTLS_PORT.to_be() && other > RESERVED_IDENTITY_MAX {
                return Err(DropReason::MtlsPort);
            }
            if role == SERVER || mtls_is_due(own, other, how) == 0 {
                if role != SERVER && mtls_lacks_server(how) != 0 {
                    return Err(DropReason::MtlsRequired);
                }
                if place.is_first {
                    mtls_forget();
                }
                return Ok(Action::PASS);
            }
            // The proxy's kernel resets a connection that has begun in clear text.
            connection.admit(place)?;
        }
        let ifindex = device();
        if ifindex == 0 {
            return Err(DropReason::NoProxy);
        }
        mtls_note(1, 0);
        frame.set_mark(proxy_mark(other) | PROXY_MTLS_EGRESS_MARK);
        to_proxy(frame, ifindex);
        Ok(Action::forward(TrafficPath::ToHost))
    })
}

/// Refuses the clear text that a resolver without a proxy sends for a strict pod, if the pod itself would use a tunnel.
#[inline(always)]
pub fn of_resolver(frame: Frame, own: u32, flags: u32) -> Action {
    if flags & POLICED_MTLS_STRICT == 0 {
        return Action::PASS;
    }
    Action::of_stage(mtls_resolver(frame.skb, own, flags | IS_EGRESS))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_resolver(skb: *mut __sk_buff, own: u32, how: u32) -> u32 {
    with_tcp(Action::PASS, |_, _| {
        pod::find_tcp(Frame { skb }, true)?;
        if mtls_is_due(own, receiver_identity(), how) == 0 {
            Ok(Action::PASS)
        } else {
            Err(DropReason::MtlsRequired)
        }
    })
}

/// Whether a packet for a pod is that of a tunnel. It then goes to the proxy, by [`Seen::proxy_ifindex`](crate::scratch::Seen).
///
/// # Errors
/// `MtlsRequired`, `MtlsPort`, `NoProxy`, `ConnectionsFull`.
#[inline(always)]
pub fn is_tunnel(frame: Frame, own: u32, flags: u32) -> Result<bool, DropReason> {
    if flags & POLICED_MTLS == 0 {
        return Ok(false);
    }
    let action = Action::of_stage(mtls_enter(frame.skb, own, flags));
    if action == Action::PASS {
        Ok(false)
    } else if action == Action::REDIRECTED {
        Ok(true)
    } else if action == Action::refuse(DropReason::MtlsPort) {
        Err(DropReason::MtlsPort)
    } else if action == Action::refuse(DropReason::NoProxy) {
        Err(DropReason::NoProxy)
    } else if action == Action::refuse(DropReason::ConnectionsFull) {
        Err(DropReason::ConnectionsFull)
    } else {
        Err(DropReason::MtlsRequired)
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_enter(skb: *mut __sk_buff, own: u32, how: u32) -> u32 {
    with_tcp(Action::PASS, |seen, connection| {
        let (frame, other) = (Frame { skb }, seen.identity);
        if other == IDENTITY_HOST {
            return Ok(Action::PASS);
        }
        let place = pod::find_tcp(frame, false)?;
        if place.is_first && place.port != MTLS_PORT.to_be() {
            if refuses_clear_text(connection, own, other, how)
                || mtls_was_due(mtls_sender(), how) != 0
            {
                return Err(DropReason::MtlsRequired);
            }
            mtls_forget();
            seen.is_audited = (how & POLICED_MTLS_LABELLED != 0).into();
            return Ok(Action::PASS);
        }
        if place.is_first {
            if other <= RESERVED_IDENTITY_MAX {
                return Err(DropReason::MtlsPort);
            }
            if connection.admit(place).is_err() {
                return Err(DropReason::ConnectionsFull);
            }
        } else {
            match mtls_kind() {
                TUNNEL => {}
                // Clear text with the ports of a connection that a tunnel carries.
                INNER => return Err(DropReason::MtlsRequired),
                _ if mtls_role(other) != CLIENT
                    && refuses_clear_text(connection, own, other, how) =>
                {
                    return Err(DropReason::MtlsRequired);
                }
                _ => return Ok(Action::PASS),
            }
        }
        seen.proxy_ifindex = device();
        if seen.proxy_ifindex == 0 {
            return Err(DropReason::NoProxy);
        }
        mtls_note(0, CONNECTION_PROXIED);
        frame.set_mark(proxy_mark(other) | PROXY_MTLS_MARK_BIT);
        Ok(Action::REDIRECTED)
    })
}

/// Handles a packet of the proxy. [`Action::PASS`]: it is a tunnel's, and leaves as a packet of its pod. [`Action::TO_STACK`]: it is
/// none of mTLS. [`Action::ARRIVED`]: it has come out of a tunnel, and needs the ingress rules and then [`mtls_settle`].
#[inline(always)]
pub fn from_proxy(frame: Frame, config: &NodeConfig) -> Action {
    if config.flags & CONFIG_MTLS == 0 {
        return Action::TO_STACK;
    }
    let action = Action::of_stage(mtls_tunnel(frame.skb));
    if action != Action::TO_STACK {
        return action;
    }
    Action::of_stage(mtls_inner(frame.skb))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_tunnel(skb: *mut __sk_buff) -> u32 {
    with_tcp(Action::IGNORE, |seen, _| {
        let own = workload_at(&seen.packet.source);
        if own == 0 {
            return Ok(Action::TO_STACK);
        }
        let place = pod::find_tcp(Frame { skb }, true)?;
        let mark = socket_mark(skb);
        let names_pod = mark & PROXY_MTLS_EGRESS_MARK == PROXY_MTLS_EGRESS_MARK;
        let is_tunnel = if place.is_first {
            names_pod
        } else {
            mtls_kind() == TUNNEL
        };
        if !is_tunnel {
            return Ok(Action::TO_STACK);
        }
        seen.identity = own;
        // The proxy may not know yet that the address is a later pod's. Packets without such a socket have no data.
        if names_pod
            && let Some(pod) = endpoint(&seen.packet.source)
            && pod.flags & ENDPOINT_HOST == 0
            && mark != mtls_tunnel_mark(pod.ifindex)
        {
            return Err(DropReason::SourceNotOwn);
        }
        mtls_note(1, CONNECTION_PROXIED);
        Ok(Action::PASS)
    })
}

/// Identifies the sender of a packet out of a tunnel.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_inner(skb: *mut __sk_buff) -> u32 {
    with_tcp(Action::IGNORE, |seen, _| {
        let frame = Frame { skb };
        let own = workload_at(&seen.packet.destination);
        if own == 0 {
            return Ok(Action::TO_STACK);
        }
        let is_first = pod::find_tcp(frame, false)?.is_first;
        let mark = socket_mark(skb);
        if is_first && mark & PROXY_MTLS_EGRESS_MARK != PROXY_MTLS_MARK_BIT {
            mtls_forget();
            return Ok(Action::TO_STACK);
        }
        if !is_first && mtls_kind() != INNER {
            return Ok(Action::TO_STACK);
        }
        // The SYN counts under the verified identity. Later packets follow the client's labels, as those of any connection do.
        let present = if is_first { 0 } else { mtls_sender() };
        seen.identity = if present > RESERVED_IDENTITY_MAX {
            present
        } else {
            identity_of_proxy_mark(mark)
        };
        mtls_note(0, 0);
        seen.endpoint.identity = own;
        Ok(Action::ARRIVED)
    })
}

/// If the listener for HTTP rules answers a SYN, a client on this node may have had these ports in a tunnel before.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn mtls_settle(skb: *mut __sk_buff) -> u32 {
    with_tcp(Action::PASS, |seen, _| {
        if seen.proxy_ifindex != 0 && pod::find_tcp(Frame { skb }, true)?.is_first {
            mtls_forget();
        }
        Ok(Action::PASS)
    })
}

/// The identity at the source of the packet in [`Scratch`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_sender() -> u32 {
    Scratch::here().map_or(0, |Scratch { seen, keys, .. }| {
        keys.identity_of(&seen.packet.source)
    })
}

/// Whether the pod refuses clear text from `other` at its port of the connection.
#[inline(always)]
fn refuses_clear_text(connection: &Connection, own: u32, other: u32, how: u32) -> bool {
    how & POLICED_MTLS_STRICT != 0
        || mtls_has_entry(
            own,
            other,
            how,
            what(DIRECTION_INGRESS, connection.pod_port()),
        ) != 0
}

/// Not 0: the pod's connection to `other` goes into a tunnel.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_is_due(own: u32, other: u32, how: u32) -> u32 {
    let Some(Scratch {
        connection, keys, ..
    }) = Scratch::here()
    else {
        return 1;
    };
    let place = connection.tcp_place();
    if mtls_has_entry(own, other, how, what(DIRECTION_EGRESS, place.port)) != 0 {
        return 1;
    }
    if how & POLICED_MTLS_LABELLED == 0 {
        return 0;
    }
    let key = &mut keys.policy;
    key.prefix_len_bits = POLICY_PORT_BITS;
    key.own = IDENTITY_ANY;
    key.other = other;
    key.direction_protocol_port = what(DIRECTION_INGRESS, place.port);
    if has_entry(key) {
        return 1;
    }
    // Two permissive pods keep their open connections, and do without a proxy.
    let may_do_without = how & POLICED_MTLS_STRICT == 0 && (!place.is_first || device() == 0);
    key.direction_protocol_port = what(DIRECTION_EGRESS, place.port);
    (!may_do_without && has_entry(key)).into()
}

/// Not 0: a strict pod sends into a node's pod CIDR, to an address without a record. The pod there may have the label.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_lacks_server(how: u32) -> u32 {
    if how & POLICED_MTLS_STRICT == 0 {
        return 0;
    }
    let Some(Scratch { seen, keys, .. }) = Scratch::here() else {
        return 1;
    };
    let server = &seen.packet.destination;
    let known = keys.ipcache.of(server);
    (known.is_some_and(|of| of.identity == IDENTITY_WORLD) && endpoint(server).is_none()).into()
}

/// Not 0: `client` is strict, and should have opened a tunnel to this labelled pod. Its node has no record of the pod, or a stale one.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_was_due(client: u32, how: u32) -> u32 {
    if how & POLICED_MTLS_LABELLED == 0 {
        return 0;
    }
    let Some(Scratch { keys, .. }) = Scratch::here() else {
        return 1;
    };
    let key = &mut keys.policy;
    key.prefix_len_bits = POLICY_PORT_BITS;
    key.own = IDENTITY_ANY;
    key.other = client;
    // The first entry says that it is strict, and the second that a tunnel can work.
    key.direction_protocol_port = what(DIRECTION_INGRESS, 0);
    if !has_entry(key) {
        return 0;
    }
    key.direction_protocol_port = what(DIRECTION_EGRESS, 0);
    has_entry(key).into()
}

#[inline(always)]
fn what(direction: u8, port: u16) -> u32 {
    u32::from(direction | DIRECTION_MTLS) | (u32::from(PROTOCOL_TCP) << 8) | (u32::from(port) << 16)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_has_entry(own: u32, other: u32, how: u32, what: u32) -> u32 {
    let Some(Scratch { seen, keys, .. }) = Scratch::here() else {
        return 1;
    };
    keys.policy.prefix_len_bits = POLICY_PORT_BITS;
    keys.policy.own = own;
    keys.name(&seen.packet, other, how, what).into()
}

/// The kind of the connection that was found last.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_kind() -> u32 {
    let Some(Scratch { connection, .. }) = Scratch::here() else {
        return NONE;
    };
    connection.set_mtls();
    let known = connection.known(true);
    if !known.is_there() {
        NONE
    } else if known.flags & CONNECTION_PROXIED == 0 {
        INNER
    } else {
        TUNNEL
    }
}

/// The pod's role in that connection, by its other conntrack entries.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_role(other: u32) -> u32 {
    let Some(Scratch { connection, .. }) = Scratch::here() else {
        return UNKNOWN;
    };
    connection.set_plain();
    let plain = connection.known(false);
    if plain.is_there() && plain.flags & CONNECTION_FROM_POD != 0 {
        // Policies take any packet of an unknown connection for its beginning.
        let is_guess = plain.flags & CONNECTION_ASKED != 0 && !connection.is_of_handshake();
        // No tunnel can have carried one with a peer that is no workload, so the pod keeps its old connections to those.
        let is_unknown = is_guess && other > RESERVED_IDENTITY_MAX;
        return if is_unknown { UNKNOWN } else { CLIENT };
    }
    // Under egress rules for HTTP, the proxy connects for the pod.
    connection.set_upstream();
    if connection.known(true).flags & CONNECTION_FROM_POD != 0 {
        CLIENT
    } else if plain.is_there() {
        SERVER
    } else {
        UNKNOWN
    }
}

/// Notes the packet in the entry of mTLS. `more` are its `CONNECTION_*` bits.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_note(is_egress: u32, more: u32) -> u32 {
    if let Some(Scratch { connection, .. }) = Scratch::here() {
        connection.set_mtls();
        let (place, known) = (connection.tcp_place(), connection.known(true));
        let standing = pod::standing(known.flags, place, is_egress != 0);
        connection.note_with(place, is_egress != 0, standing, known, more);
    }
    0
}

/// Deletes that entry, which an earlier connection with the same ports may have left.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn mtls_forget() -> u32 {
    if let Some(Scratch { connection, .. }) = Scratch::here() {
        connection.set_mtls();
        connection.forget();
    }
    0
}
