//! Tells the container runtime's processes in a pod's cgroup from those of its containers. Policies skip the former.
//!
//! A process gets a mark when it forks or execs outside all pods, and its children inherit that. The first exec in a
//! container removes the mark, before the policies see that exec. Nothing inside a container creates one. So a full `MARKS`,
//! a skipped eBPF program and a container from before an upgrade all fail closed.

use core::mem::{MaybeUninit, offset_of};

use aya_ebpf::Global;
use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::macros::map;
use aya_ebpf::maps::HashMap;
use clustermesh_ebpf_runtime::hold::{MARK_TIME, MARK_WORDS};
use clustermesh_ebpf_runtime::{
    CONTAINER_ID_BYTES, ENTERED, Field, PODS_MAX, PROCESSES_MAX, UNTRACKED, point,
};

use crate::containers::{is_container, name_end};
use crate::kernel::{
    binary_of, cgroup_of, copy, half, now_ns, offset, pod_of, start_of, word, word_at,
};
use crate::maps::{PROCESSES, Scratch, count};
use crate::policy::subject;
use crate::privileges::{innermost_pid, privilege};

/// The role of a process to which policies apply.
const WORKLOAD: u64 = 0;
/// A process of the host, such as `runc init` or conmon.
const RUNTIME: u64 = 1;
/// An OCI hook `createContainer`, or its descendant.
const OCI_HOOK: u64 = 2;
/// The sandbox's own program. Containers that share its PID namespace can reach it, so it passes no mark on.
const PAUSE: u64 = 3;
/// Within an exec that may be runc's restart from a sealed copy of itself. No mark has this role.
const RESTARTING: u64 = 4;

/// Indexes of [`privilege`].
const MOUNT_NAMESPACE: u32 = 2;
const PID_NAMESPACE: u32 = 3;
const NET_NAMESPACE: u32 = 5;
const PERMITTED: u32 = 12;
const CAP_SYS_ADMIN: u64 = 1 << 21;
const PF_FORKNOEXEC: u32 = 0x40;
const FMODE_EXEC: u32 = 0x20;

/// A WebAssembly workload runs within the runtime's process, so no exec ends its set-up. [`end_setup`] or these limits do. The first is
/// kubelet's timeout for the runtime. The second holds once the set-up has dropped its privileges, which it does last.
const SETUP_NS_MAX: u64 = 120_000_000_000;
const UNPRIVILEGED_SETUP_NS_MAX: u64 = 5_000_000_000;

#[repr(C)]
struct Mark {
    /// The process's start and its count of execs. They void a mark that has missed an exit or an exec.
    start_ns: u64,
    execs: u64,
    /// The address of its `exe_file`. CRIU restores a container without an exec, but replaces that.
    binary: u64,
    marked_ns: u64,
    role: u64,
}

const _: () =
    assert!(size_of::<Mark>() == 8 * MARK_WORDS && offset_of!(Mark, marked_ns) == 8 * MARK_TIME);

/// By PID.
#[map]
static MARKS: HashMap<u32, Mark> = HashMap::with_max_entries(PROCESSES_MAX, BPF_F_NO_PREALLOC);

/// For each pod, a time at which it was in `PODS`. Its containers seemed to be outside before, so older marks are void.
/// A VM has no entry, and policies skip none of its processes.
#[map]
static TRACED_SINCE: HashMap<u64, u64> = HashMap::with_max_entries(PODS_MAX, BPF_F_NO_PREALLOC);

/// The pod of each sandbox, by the ID from CNI ADD.
#[map]
static SANDBOXES: HashMap<[u8; CONTAINER_ID_BYTES], u64> =
    HashMap::with_max_entries(PODS_MAX, BPF_F_NO_PREALLOC);

/// The numbers of `execve` and `execveat`, and the BTF ID of `security_file_open`.
#[unsafe(no_mangle)]
static EXEC_STARTS: [Global<u32>; 3] = [const { Global::new(1) }; 3];

#[inline(always)]
fn root_of(task: u64) -> u64 {
    let root = word(task, Field::TaskFs) + offset(Field::FsRoot);
    word(root, Field::PathDentry)
}

#[inline(always)]
fn share(task: u64, other: u64, namespace: u32) -> bool {
    privilege(task, namespace) == privilege(other, namespace)
}

/// Compares the kernel's text with a word that NULs fill up.
#[inline(always)]
fn starts_with(text: u64, prefix: [u8; 8]) -> bool {
    let prefix = u64::from_le_bytes(prefix);
    word_at(text) & (u64::MAX >> (prefix.leading_zeros() & !7)) == prefix
}

#[inline(always)]
pub fn is_marked(task: u64) -> bool {
    MARKS.get_ptr(&half(task, Field::TaskTgid)).is_some()
}

/// Returns whether the task is the container runtime's, in the cgroup of a container.
#[inline(always)]
pub fn is_setting_up(task: u64, pod: u64) -> bool {
    marked_role(task, pod, 0) == RUNTIME && cgroup_role(task, pod) == WORKLOAD
}

#[inline(always)]
pub fn unmark(pid: u32) {
    let _ = MARKS.remove(&pid);
}

#[inline(always)]
fn mark(task: u64, role: u64, marked_ns: u64) {
    let mark = Mark {
        start_ns: start_of(task),
        execs: word(task, Field::TaskExecs),
        binary: binary_of(task),
        marked_ns,
        role,
    };
    let pid = half(task, Field::TaskTgid);
    if MARKS.insert(&pid, &mark, 0).is_err() {
        count(UNTRACKED);
    }
}

/// Passes the parent's role on to a new process.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn mark_fork(parent: u64, child: u64) -> u32 {
    // The time precedes the look-up, because the pod may become traced between the two.
    let mut time_ns = now_ns();
    let pod = pod_of(parent);
    let role = match pod {
        0 => RUNTIME,
        pod => role_of(parent, pod, 0),
    };
    if role != RUNTIME && role != OCI_HOOK {
        return 0;
    }
    // A fork does not prolong a container's set-up.
    if pod != 0 && cgroup_role(parent, pod) == WORKLOAD {
        // SAFETY: the value of a map.
        time_ns = unsafe { MARKS.get(&half(parent, Field::TaskTgid)) }.map_or(0, |of| of.marked_ns);
    }
    mark(child, role, time_ns);
    1
}

/// Renews or removes the mark after an exec. Returns 1 if policies skip the new program.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn mark_exec(task: u64, binprm: u64) -> u32 {
    let time_ns = now_ns();
    let mut role = match pod_of(task) {
        0 => RUNTIME,
        pod => marked_role(task, pod, 0),
    };
    if role == RESTARTING {
        let name = word(binprm, Field::BinprmFilename);
        let is_copy = starts_with(name, *b"/proc/\0\0") || starts_with(name, *b"/dev/fd/");
        role = if is_copy { RUNTIME } else { WORKLOAD };
    }
    if role == WORKLOAD {
        unmark(half(task, Field::TaskTgid));
        return 0;
    }
    mark(task, role, time_ns);
    1
}

/// Returns 1 if policies skip the call in `Scratch::context`. The exec of a container's program belongs to the container
/// from its system call on, so that a gate can deny it.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_exempt(slot: u32, pod: u64, at: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let (task, at) = (subject(scratch), at as u32);
    if role_of(task, pod, 0) == WORKLOAD {
        return 0;
    }
    // The kernel opens the binary before it sets `in_exec`.
    let is_in_exec = at == point::SYSCALL_ENTRY | EXEC_STARTS[0].load()
        || at == point::SYSCALL_ENTRY | EXEC_STARTS[1].load()
        || (at & !point::KIND == EXEC_STARTS[2].load()
            && half(word_at(scratch.context), Field::FileFlags) & FMODE_EXEC != 0)
        || (offset(Field::FsInExec) != 0 && half(word(task, Field::TaskFs), Field::FsInExec) != 0);
    (!is_in_exec || role_of(task, pod, 1) != WORKLOAD).into()
}

#[inline(always)]
fn role_of(task: u64, pod: u64, is_in_exec: u32) -> u64 {
    match marked_role(task, pod, is_in_exec) {
        WORKLOAD => earlier_role(task, pod),
        role => role,
    }
}

#[inline(always)]
fn mark_of(task: u64, pod: u64) -> Option<&'static Mark> {
    // SAFETY: the value of a map.
    let mark = unsafe { MARKS.get(&half(task, Field::TaskTgid)) }?;
    // SAFETY: the value of a map.
    let since = *unsafe { TRACED_SINCE.get(&pod) }?;
    (mark.role != WORKLOAD && mark.marked_ns > since && mark.start_ns == start_of(task))
        .then_some(mark)
}

/// Returns [`ENTERED`] if the caller of this exec came from outside the pod, or else 0. Call it before [`mark_exec`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn entered_flag(task: u64, pod: u64) -> u32 {
    mark_of(task, pod).map_or(0, |_| ENTERED)
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_overdue(task: u64, pod: u64, marked_ns: u64) -> u32 {
    let limit_ns = match privilege(task, PERMITTED) & CAP_SYS_ADMIN {
        0 => UNPRIVILEGED_SETUP_NS_MAX,
        _ => SETUP_NS_MAX,
    };
    (now_ns() > marked_ns.wrapping_add(limit_ns) && cgroup_role(task, pod) == WORKLOAD).into()
}

/// Ends a set-up that takes a new name within the container's root. crun does that right before it runs a workload in its own
/// process. The names of runc's and youki's stages only keep a mark that the process has already.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn end_setup(task: u64, name: u64) -> u32 {
    let pod = pod_of(task);
    // An exec renames too, after it has replaced the binary.
    if mark_of(task, pod).is_none_or(|mark| mark.binary != binary_of(task))
        || starts_with(name, *b"runc:[\0\0")
        || starts_with(name, *b"youki:[\0")
        || root_of(task) == root_of(word(task, Field::TaskParent))
        || !is_setting_up(task, pod)
    {
        return 0;
    }
    unmark(half(task, Field::TaskTgid));
    cover_shared_sandbox(task, pod)
}

/// Ends the exemption of a sandbox for good if this task of a container shares its PID namespace. The task could then
/// inject code by `ptrace` or `/proc/1/mem`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn cover_shared_sandbox(task: u64, pod: u64) -> u32 {
    let first = word(word_at(innermost_pid(task).1 + 8), Field::PidReaper);
    if cgroup_of(first) == cgroup_of(task) || cgroup_role(first, pod) != PAUSE {
        return 0;
    }
    mark(first, WORKLOAD, 0);
    1
}

/// Within an exec, this returns the role of the new program.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn marked_role(task: u64, pod: u64, is_in_exec: u32) -> u64 {
    let Some(mark) = mark_of(task, pod) else {
        return WORKLOAD;
    };
    if is_overdue(task, pod, mark.marked_ns) != 0 {
        return WORKLOAD;
    }
    let has_same_binary = binary_of(task) == mark.binary;
    match word(task, Field::TaskExecs).wrapping_sub(mark.execs) {
        // The exec that has started pause goes on for a moment after its tracepoint.
        0 if has_same_binary && (is_in_exec == 0 || mark.role == PAUSE) => mark.role,
        0 | 1 if mark.role != PAUSE => role_after_exec(task, pod, mark.role),
        _ => WORKLOAD,
    }
}

/// Finds a sandbox or monitor that is older than the tracing of its pod. It must have kept its cgroup and binary since.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn earlier_role(task: u64, pod: u64) -> u64 {
    // SAFETY: the value of a map.
    let Some(&since) = (unsafe { TRACED_SINCE.get(&pod) }) else {
        return WORKLOAD;
    };
    if start_of(task) >= since {
        return WORKLOAD;
    }
    // SAFETY: the value of a map.
    if unsafe { MARKS.get(&half(task, Field::TaskTgid)) }.is_some_and(|of| of.role == WORKLOAD) {
        return WORKLOAD;
    }
    let cgroup = word(word(cgroup_of(task), Field::CgroupNode), Field::NodeId);
    // SAFETY: the value of a map.
    let known = unsafe { PROCESSES.get(&half(task, Field::TaskTgid)) };
    if known.is_some_and(|of| of.facts.start_ns >= since || of.facts.cgroup != cgroup) {
        return WORKLOAD;
    }
    cgroup_role(task, pod)
}

/// Decides on the exec of a marked process. A container's program has another root and mount namespace than the runtime.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn role_after_exec(task: u64, pod: u64, role: u64) -> u64 {
    let parent = word(task, Field::TaskParent);
    let has_own_mounts = !share(task, parent, MOUNT_NAMESPACE);
    match cgroup_role(task, pod) {
        WORKLOAD if has_own_mounts => return WORKLOAD,
        WORKLOAD => {}
        PAUSE if has_own_mounts => return PAUSE,
        _ => return RUNTIME,
    }
    if cgroup_of(task) != cgroup_of(parent) {
        let is_on_host = (pod_of(parent) == 0 || cgroup_role(parent, pod) == RUNTIME)
            && share(task, parent, PID_NAMESPACE)
            && share(task, parent, NET_NAMESPACE);
        return if is_on_host { RESTARTING } else { WORKLOAD };
    }
    // The container's first process starts hooks in the new mount namespace, before `pivot_root` and its own exec.
    let runtime = word(parent, Field::TaskParent);
    let is_hook = role == OCI_HOOK
        || (half(word(parent, Field::TaskLeader), Field::TaskFlags) & PF_FORKNOEXEC != 0
            && !share(task, runtime, MOUNT_NAMESPACE));
    if is_hook && root_of(task) == root_of(runtime) {
        OCI_HOOK
    } else {
        WORKLOAD
    }
}

/// Returns [`PAUSE`] in the sandbox's cgroup, and [`RUNTIME`] in that of CRI-O's monitor. Only a child of the pod's cgroup
/// counts, because a container can name those below its own.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn cgroup_role(task: u64, pod: u64) -> u64 {
    let is_child = |node| is_container(node, pod) != 0;
    let mut node = word(cgroup_of(task), Field::CgroupNode);
    if !is_child(node) {
        // crun adds a level.
        node = word(node, Field::NodeParent);
        if !is_child(node) {
            return WORKLOAD;
        }
    }
    let name = word(node, Field::NodeName);
    if starts_with(name, *b"crio-con") && starts_with(name + 4, *b"-conmon-") {
        return RUNTIME;
    }
    let mut end = name_end(name);
    if starts_with(end.wrapping_sub(6), *b".scope\0\0") {
        end = end.wrapping_sub(6);
    }
    let id = end.wrapping_sub(CONTAINER_ID_BYTES as u64);
    if id < name {
        return WORKLOAD;
    }
    let mut buffer = MaybeUninit::<[u8; CONTAINER_ID_BYTES]>::uninit();
    let to = buffer.as_mut_ptr();
    copy(to.cast(), CONTAINER_ID_BYTES, id);
    // SAFETY: the copy has filled the key, and the result is the value of a map.
    match unsafe { SANDBOXES.get(&*to) } {
        Some(&owner) if owner == pod => PAUSE,
        _ => WORKLOAD,
    }
}
