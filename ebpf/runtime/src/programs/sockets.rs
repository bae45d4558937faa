//! Finds the process behind a socket. Network functions also run in interrupts, where the current task is unrelated.

use aya_ebpf::macros::map;
use aya_ebpf::maps::LruHashMap;
use clustermesh_ebpf_runtime::Field;
use clustermesh_ebpf_runtime::table::{POSITION, TRACK};

use crate::fetch::file_of;
use crate::kernel::{half, word, word_at};
use crate::maps::{PROCESSES, Scratch};
use crate::policy::subject;
use crate::privileges::note_privileges;
use crate::process::{describe, recall, report};

/// For the address of each tracked `sock`: its owner's first task, that one's PID, and the socket's network namespace.
#[map]
static SOCKETS: LruHashMap<u64, [u64; 3]> = LruHashMap::with_max_entries(32_768, 0);

/// Applies `Action::tracking` to the call in `Scratch::context`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn track_socket(slot: u32, tracking: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let sock = word_at(scratch.context + 8 * u64::from(tracking as u8 & POSITION));
    if sock == 0 || tracking as u8 & TRACK == 0 {
        let _ = SOCKETS.remove(&sock);
        return 0;
    }
    let task = word(subject(scratch), Field::TaskLeader);
    let owner = [
        task,
        half(task, Field::TaskTgid).into(),
        word(sock, Field::SockNamespace),
    ];
    let _ = SOCKETS.insert(&sock, &owner, 0);
    1
}

/// Returns the task that owns a tracked socket, or 0. Nothing keeps a socket or a task from being freed, so the address
/// of either may belong to another by now.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn owner_of(sock: u64) -> u64 {
    // SAFETY: the value of a map.
    let Some(&[task, pid, namespace]) = (unsafe { SOCKETS.get(&sock) }) else {
        return 0;
    };
    let pid = pid as u32;
    let is_same = word(sock, Field::SockNamespace) == namespace
        && half(task, Field::TaskTgid) == pid
        && PROCESSES.get_ptr(&pid).is_some();
    if is_same { task } else { 0 }
}

/// Writes the record of `Scratch::header` about a task of [`owner_of`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn report_owner(slot: u32, task: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    // This stays if the process has just exited.
    describe(slot, task);
    recall(scratch, half(task, Field::TaskTgid));
    note_privileges(slot, task);
    report(slot, task)
}

/// Returns 1 if the first argument of the current task's system call is a descriptor of this socket.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_of_caller(sock: u64, registers: u64) -> u32 {
    let file = file_of(half(registers, Field::RegistersFirst));
    let own = word(word(file, Field::FilePrivate), Field::SocketSock);
    // After an interrupt of user code, the number is -1 and the registers are that code's.
    let is_in_syscall = half(registers, Field::RegistersNumber) >> 31 == 0;
    (is_in_syscall && sock != 0 && sock == own).into()
}
