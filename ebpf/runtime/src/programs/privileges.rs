//! Reads the namespaces and capabilities of a task, and compares them with those at its exec.

use clustermesh_ebpf_runtime::Field;
pub use clustermesh_ebpf_runtime::NAMESPACES;

use crate::kernel::{current_task, half, masked, offset, word, word_at};
use crate::maps::{HOST, HOST_NAMESPACES, PROCESSES, Scratch};

/// Index of the count of execs among the privileges.
const EXECS: u32 = 13;
/// Limit of ancestors of `clustermesh-runtime` itself.
const ANCESTORS_MAX: u32 = 64;

/// Returns the level of the process's PID namespace, and its `struct upid` there: a number, then the namespace.
#[inline(always)]
pub fn innermost_pid(task: u64) -> (u32, u64) {
    let pid = word(word(task, Field::TaskLeader), Field::TaskPid);
    let level = half(pid, Field::PidLevel);
    (
        level,
        pid + offset(Field::PidNumbers) + 16 * u64::from(level),
    )
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn privilege(task: u64, index: u32) -> u64 {
    let proxied = |field| word(word(task, Field::TaskNamespaces), field);
    let credential = |field| word(word(task, Field::TaskCredentials), field);
    let common = match index {
        0 => proxied(Field::ProxyUts) + offset(Field::UtsCommon),
        1 => proxied(Field::ProxyIpc) + offset(Field::IpcCommon),
        2 => proxied(Field::ProxyMount) + offset(Field::MountCommon),
        3 => word_at(innermost_pid(task).1 + 8) + offset(Field::PidCommon),
        4 => proxied(Field::ProxyPid) + offset(Field::PidCommon),
        5 => proxied(Field::ProxyNet) + offset(Field::NetCommon),
        6 => proxied(Field::ProxyTime) + offset(Field::TimeCommon),
        7 => proxied(Field::ProxyChildTime) + offset(Field::TimeCommon),
        8 => proxied(Field::ProxyCgroup) + offset(Field::CgroupCommon),
        9 => credential(Field::CredentialsNamespace) + offset(Field::UserCommon),
        10 => return credential(Field::CredentialsEffective),
        11 => return credential(Field::CredentialsInheritable),
        12 => return credential(Field::CredentialsPermitted),
        _ => return word(task, Field::TaskExecs),
    };
    half(common, Field::CommonInode).into()
}

/// Puts the task's privileges into `Scratch::process`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn note_privileges(slot: u32, task: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    for (index, value) in scratch.process.privileges.iter_mut().enumerate() {
        *value = privilege(task, index as u32);
    }
    1
}

/// Returns the bits in which a privilege differs from that at the exec. Within the next exec, nothing counts as changed.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn changed_bits(task: u64, index: u32) -> u64 {
    // SAFETY: the value of a map.
    let Some(process) = (unsafe { PROCESSES.get(&half(task, Field::TaskTgid)) }) else {
        return 0;
    };
    if process.privileges[EXECS as usize] != privilege(task, EXECS) {
        return 0;
    }
    let before = process
        .privileges
        .as_ptr()
        .wrapping_add(masked(index as usize, 15));
    word_at(before as u64) ^ privilege(task, index)
}

/// Returns the bit of a namespace if it has changed and is not ignored.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn changed_namespace(task: u64, index: u32, ignored: u64) -> u64 {
    let bit = (1u64 << (index & 63)) & !ignored;
    if bit != 0 && changed_bits(task, index) != 0 {
        bit
    } else {
        0
    }
}

/// Writes one of the host's namespaces into `HOST_NAMESPACES`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn note_host_namespace(index: u32) -> u32 {
    let inode = privilege(HOST.get(0).copied().unwrap_or(0), index);
    if let Some(to) = HOST_NAMESPACES.get_ptr_mut(index) {
        // SAFETY: the value of a map, which only this function writes.
        unsafe { *to = inode };
    }
    1
}

/// Fills `HOST`, and returns 1 if it was empty. In a container, `/proc/1` may be another process.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_host() -> u32 {
    // SAFETY: the value of a map, which only this function writes.
    let Some(host) = HOST
        .get_ptr_mut(0)
        .map(|host| unsafe { &mut *host })
        .filter(|host| **host == 0)
    else {
        return 0;
    };
    let mut task = current_task();
    for _ in 0..ANCESTORS_MAX {
        if half(task, Field::TaskTgid) == 1 {
            *host = word(task, Field::TaskLeader);
            return 1;
        }
        task = word(task, Field::TaskParent);
    }
    0
}
