//! The entry points of policies outside exec. User space loads a copy for each point, with the attach type of its kind.

use core::ffi::c_void;

use aya_ebpf::Global;
use aya_ebpf::bindings::bpf_sock_addr;
use aya_ebpf::helpers::generated;
use clustermesh_ebpf_runtime::{Field, LOST, point};

use crate::containers::plan_of;
use crate::fetch::{AF_INET, AF_INET6};
use crate::kernel::{argument, current_task, fresh, half, pod_of, word, word_at};
use crate::maps::{SYSCALLS, Scratch, TABLES, claim, count, release};
use crate::origin::is_exempt;
use crate::policy::judge;
use crate::sockets::{is_of_caller, owner_of};

const ENOMEM: u32 = 12;

/// The bit of [`Field::ThreadStatus`] that marks a 32-bit system call, whose number means another call.
#[unsafe(no_mangle)]
static COMPAT: Global<u32> = Global::new(1);

#[inline(always)]
fn own_point() -> u64 {
    let placeholder = u64::from(point::PLACEHOLDER);
    fresh(&placeholder)
}

/// Returns the address of the current system call's `pt_regs`. Older kernels lack the helpers, but their verifier knows the
/// point, and skips the branches of other variants. It does that only within an entry point.
#[inline(always)]
fn registers() -> u64 {
    // SAFETY: the first helper returns the argument of the second.
    let typed = unsafe { generated::bpf_task_pt_regs(generated::bpf_get_current_task_btf()) };
    // A copy is a number, which global functions take.
    word_at((&raw const typed) as u64)
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "tp_btf/syscall")]
pub fn on_syscall(context: *mut c_void) -> i32 {
    let kind = own_point();
    let number = half(argument(context, 0), Field::RegistersNumber);
    // Every system call of the host comes this far. A task begins with its `thread_info`.
    if SYSCALLS
        .get(number)
        .is_some_and(|kinds| u64::from(*kinds) & kind != 0)
        && half(current_task(), Field::ThreadStatus) & COMPAT.load() == 0
    {
        visit(context, kind | u64::from(number), 0);
    }
    0
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "tp_btf/call")]
pub fn on_call(context: *mut c_void) -> i32 {
    let own = own_point();
    let has = |flag: u32| own & u64::from(flag) != 0;
    let mut owner = 0;
    if has(point::OF_OWNER | point::OF_CALLER) {
        let mut sock = argument(context, own >> point::SOCKET_SHIFT & 15);
        if has(point::IN_PACKET) {
            sock = word(sock, Field::PacketSock);
        }
        if has(point::OF_OWNER) {
            owner = owner_of(sock);
        }
        if owner == 0 && (!has(point::OF_CALLER) || is_of_caller(sock, registers()) == 0) {
            return 0;
        }
    }
    visit(context, own, owner);
    0
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "tp_btf/gate")]
pub fn on_gate(context: *mut c_void) -> i64 {
    let (own, mut of_syscall) = (own_point(), 0u64);
    let mut arguments = context;
    if own & u64::from(point::IN_SYSCALL) != 0 {
        arguments = (&raw mut of_syscall).cast();
        // SAFETY: a local variable.
        unsafe { arguments.cast::<u64>().write_volatile(registers()) };
    }
    -i64::from(visit(arguments, own, 0) & 511)
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "cgroup/connect4")]
pub fn on_connect4(context: *mut c_void) -> i32 {
    gate_connect(context.cast(), false)
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "cgroup/connect6")]
pub fn on_connect6(context: *mut c_void) -> i32 {
    gate_connect(context.cast(), true)
}

/// Returns 1 to allow the call. The kernel makes `EPERM` of 0.
#[inline(always)]
fn gate_connect(context: *const bpf_sock_addr, is_v6: bool) -> i32 {
    // SAFETY: the program's context, and the only member of a union.
    let (of, sock) = unsafe { (&*context, (*context).__bindgen_anon_1.sk as u64) };
    let pair = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
    let v6 = |index: usize| pair(fresh(&of.user_ip6[index]), fresh(&of.user_ip6[index + 1]));
    let port = fresh(&of.user_port) << 16;
    let mut arguments = match is_v6 {
        false => [
            sock,
            pair(port | u32::from(AF_INET), fresh(&of.user_ip4)),
            0,
            0,
        ],
        true => [sock, pair(port | u32::from(AF_INET6), 0), v6(0), v6(2)],
    };
    i32::from(visit(arguments.as_mut_ptr().cast(), own_point(), 0) == 0)
}

/// Returns the positive error number with which a gate denies the call, or 0. See `Scratch::owner`.
#[inline(always)]
fn visit(context: *mut c_void, point: u64, owner: u64) -> u32 {
    let task = if owner == 0 { current_task() } else { owner };
    let pod = pod_of(task);
    if pod == 0 {
        return 0;
    }
    let plan = plan_of(task, pod);
    if TABLES.get_ptr(&[plan, point]).is_none() {
        return 0;
    }
    let slot = claim();
    let Some(scratch) = Scratch::of(slot).filter(|_| slot != 0) else {
        // Only enforcing policies use gates, and load must not open those.
        count(LOST);
        return ENOMEM;
    };
    scratch.context = context as u64;
    scratch.owner = owner;
    let error = match is_exempt(slot, pod, point) {
        0 => judge(slot, pod, plan, point),
        _ => 0,
    };
    release(slot);
    error
}
