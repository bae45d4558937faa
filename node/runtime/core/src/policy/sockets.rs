//! Decides whose call it is when a hook on a socket may run in an interrupt.

use clustermesh_api::manifest::tracing::{Argument, Hook, Selector, Tracking, Type};
use clustermesh_ebpf_runtime::point::{IN_PACKET, OF_CALLER, OF_OWNER, SOCKET_SHIFT};
use clustermesh_ebpf_runtime::table::{POSITION, TRACK, UNTRACK};

use super::place::Origin;
use super::routes::Route;
use super::{Fit, Kernel};

/// Returns the position of a socket among the arguments of the point.
fn position(route: &Route, argument: &Argument) -> Fit<u8> {
    let position = match route.origin(argument) {
        Origin::Stored(place) if argument.resolve.is_empty() => place.position(),
        _ => None,
    };
    let position = position.filter(|position| *position <= POSITION);
    Ok(position.ok_or("the socket is no argument of the point that this kernel has for it")?)
}

/// Returns the selector's `Action::tracking`.
pub(super) fn tracking(selector: &Selector, hook: &Hook, route: &Route) -> Fit<u8> {
    let (action, place) = match selector.tracking {
        Some(Tracking::Track(place)) => (TRACK, place),
        Some(Tracking::Untrack(place)) => (UNTRACK, place),
        None => return Ok(0),
    };
    Ok(action | position(route, &hook.arguments[place])?)
}

impl Kernel<'_> {
    /// Returns the routes for reports and for signals, and how they depart from the hook. A signal always goes to the
    /// current task, so it needs proof that this task uses the socket.
    pub(super) fn attribute(
        &self,
        hook: &Hook,
        routes: Vec<Route>,
        tracks_sockets: bool,
    ) -> Fit<(Vec<Route>, Vec<&'static str>)> {
        let Some(socket) = hook.socket().filter(|_| !hook.is_of_process()) else {
            return Ok((routes, Vec::new()));
        };
        if (tracks_sockets || hook.enforces()) && !self.has_registers() {
            return Err("signals and tracked sockets need Linux 5.15 at this hook".to_owned());
        }
        let mut notes = Vec::new();
        if !hook.selectors.iter().all(Selector::enforces) {
            notes.push(match tracks_sockets {
                true => "is seen only for tracked sockets whose process lives, and within a system call on the socket",
                false => "counts for the interrupted pod if it runs in an interrupt; TrackSock prevents that",
            });
        }
        if hook.enforces() {
            notes.push("signals, and reports that, only within a system call whose first argument is the socket; not for received packets, close, io_uring or timers");
        }
        let in_packet = if socket.kind == Type::Packet {
            IN_PACKET
        } else {
            0
        };
        let mut all = Vec::new();
        for mut route in routes {
            let located = u32::from(position(&route, socket)?) << SOCKET_SHIFT | in_packet;
            all.push(Route {
                point: route.point | located | OF_CALLER,
                acts: Selector::enforces,
                ..route.clone()
            });
            if tracks_sockets {
                route.point |= located | OF_OWNER | OF_CALLER;
            }
            route.acts = |selector| !selector.enforces();
            all.push(route);
        }
        Ok((all, notes))
    }
}
