//! `close()`: deletes the choice that is stored under the socket's cookie. If the connection was never answered or had
//! already ended, the backend is reported to the agent, because it may refuse connections.

use aya_ebpf::helpers::generated::bpf_get_socket_cookie;
use aya_ebpf::macros::cgroup_sock;
use aya_ebpf::programs::SockContext;

use crate::lb::socket::{ALLOW, TCP, UDP, backend_of, forget_choice, frontend_key};
use crate::maps::{SUSPECTS, TCP_CHOICES};

/// `TCP_SYN_SENT` of the kernel: nobody has answered yet.
const SYN_SENT: u32 = 2;
/// `TCP_CLOSE` of the kernel: refused, reset, or ended by both sides.
const CLOSED: u32 = 7;

#[cgroup_sock(sock_release)]
pub fn socket_release(ctx: SockContext) -> i32 {
    // SAFETY: the context is valid for as long as the program runs. Volatile: its fields are read one by one.
    let (protocol, state) = unsafe {
        (
            (&raw const (*ctx.sock).protocol).read_volatile(),
            (&raw const (*ctx.sock).state).read_volatile(),
        )
    };
    if protocol == TCP || protocol == UDP {
        // SAFETY: as above.
        let cookie = unsafe { bpf_get_socket_cookie(ctx.sock.cast()) };
        if protocol == TCP && (state == SYN_SENT || state == CLOSED) {
            suspect(cookie);
        }
        forget_choice(cookie);
    }
    ALLOW
}

/// Notes the backend that the socket had chosen, if it had one.
#[inline(always)]
fn suspect(cookie: u64) {
    // SAFETY: the value is copied at once; nobody else writes the entry of this socket now.
    let Some(choice) = (unsafe { TCP_CHOICES.get(&cookie) }).copied() else {
        return;
    };
    let key = frontend_key(&backend_of(&choice), TCP);
    // A lookup takes no lock, a write does.
    if SUSPECTS.get_ptr(&key).is_none() {
        let _full = SUSPECTS.insert(&key, &1_u32, 0);
    }
}
