//! The entry points.

use core::ffi::c_void;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::BPF_NOEXIST;
use aya_ebpf::macros::btf_tracepoint;
use aya_ebpf::programs::BtfTracePointContext;
use clustermesh_ebpf_runtime::{EXEC, EXECUTED, EXIT, Field, NAMESPACES, NO_ARGUMENTS, point};

use crate::containers::{adopt, announce_container, plan_of};
use crate::hold::{has_new_containers, hold, note_daemon, note_exit};
use crate::kernel::{argument, assign, current_task, half, now_ns, pod_around, word};
use crate::lineage::{forget, inherit_at_exec, inherit_at_fork, seed_lineage};
use crate::maps::{ON_EXEC, ON_EXIT, ON_FORK, PROCESSES, SEED, Scratch};
use crate::origin::{
    cover_shared_sandbox, end_setup, entered_flag, is_marked, mark_exec, mark_fork, unmark,
};
use crate::policy::judge;
use crate::privileges::{find_host, note_host_namespace, note_privileges};
use crate::process::{describe, locate, read_arguments, recall, remember, report};

#[btf_tracepoint(function = "sched_process_exec")]
pub fn on_exec(context: BtfTracePointContext) -> i32 {
    let task = argument(context.as_ptr(), 0);
    let binprm = argument(context.as_ptr(), 2);
    let pod = adopt(task);
    let entered = entered_flag(task, pod);
    let is_exempt = mark_exec(task, binprm) != 0;
    if pod == 0 || handle_exec(task, binprm, entered) == 0 || is_exempt {
        return 0;
    }
    cover_shared_sandbox(task, pod);
    let plan = plan_of(task, pod);
    if plan != 0
        && let Some(scratch) = Scratch::of(ON_EXEC)
    {
        scratch.context = context.as_ptr() as u64;
        if word(binprm, Field::BinprmInterpreter) != word(binprm, Field::BinprmFilename) {
            judge(ON_EXEC, pod, plan, point::SCRIPT.into());
        }
        judge(ON_EXEC, pod, plan, point::EXEC.into());
    }
    0
}

/// Remembers and reports the new binary. Returns 0 if another build has done that.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn handle_exec(task: u64, binprm: u64, entered: u32) -> u32 {
    let Some(scratch) = Scratch::of(ON_EXEC) else {
        return 0;
    };
    let execs = word(task, Field::TaskExecs);
    if recall(scratch, half(task, Field::TaskTgid)).is_some() {
        let facts = &scratch.process.facts;
        if facts.flags & EXECUTED != 0 && facts.execs == execs {
            return 0;
        }
        assign(&mut scratch.caller, &raw const scratch.process.binary);
    } else {
        // The container runtime has moved this process into the pod. Its binary matches no value.
        scratch.caller.bytes = 0;
        scratch.caller.text[0] = 0;
    }
    scratch.header.kind = EXEC;
    scratch.header.time_ns = now_ns();
    scratch.header.value_bytes = 0;
    inherit_at_exec(task, binprm, entered);
    describe(ON_EXEC, task);
    read_arguments(ON_EXEC, task);
    note_privileges(ON_EXEC, task);
    scratch.process.facts.flags |= EXECUTED | entered;
    scratch.process.facts.execs = execs;
    scratch.process.facts.start_ns = scratch.header.time_ns;
    remember(scratch);
    report(ON_EXEC, task);
    1
}

#[btf_tracepoint(function = "sched_process_fork")]
pub fn on_fork(context: BtfTracePointContext) -> i32 {
    let (parent, child) = (argument(context.as_ptr(), 0), argument(context.as_ptr(), 1));
    let is_thread = word(child, Field::TaskLeader) != child;
    if is_thread {
        return 0;
    }
    let pod = adopt(child);
    mark_fork(parent, child);
    let Some(scratch) = Scratch::of(ON_FORK).filter(|_| pod != 0) else {
        return 0;
    };
    let known = recall(scratch, half(parent, Field::TaskTgid));
    if let Some(known) = known {
        assign(&mut scratch.process.privileges, &raw const known.privileges);
    } else {
        note_privileges(ON_FORK, parent);
    }
    if known.is_none() || scratch.process.facts.flags & NO_ARGUMENTS != 0 {
        describe(ON_FORK, parent);
        read_arguments(ON_FORK, parent);
        if scratch.process.facts.pod != 0 {
            remember(scratch);
        }
    }
    inherit_at_fork(parent, child);
    let facts = &mut scratch.process.facts;
    facts.flags &= !EXECUTED;
    facts.pod = pod;
    facts.pid = half(child, Field::TaskTgid);
    facts.parent_pid = half(word(child, Field::TaskParent), Field::TaskTgid);
    facts.uid = half(
        word(child, Field::TaskCredentials),
        Field::CredentialsEffectiveUid,
    );
    facts.start_ns = word(child, Field::TaskStart);
    locate(ON_FORK, child);
    remember(scratch);
    0
}

#[btf_tracepoint(function = "sched_process_exit")]
pub fn on_exit(context: BtfTracePointContext) -> i32 {
    let task = argument(context.as_ptr(), 0);
    let (pid, signal) = (half(task, Field::TaskTgid), word(task, Field::TaskSignal));
    let is_last_thread = half(signal, Field::SignalLive) == 0;
    let Some(scratch) = Scratch::of(ON_EXIT).filter(|_| is_last_thread) else {
        return 0;
    };
    unmark(pid);
    note_exit(pid);

    // Two threads can both seem to be the last. Only one of them deletes the entry.
    if recall(scratch, pid).is_none() || PROCESSES.remove(&pid).is_err() {
        return 0;
    }
    scratch.header.kind = EXIT;
    scratch.header.time_ns = now_ns();
    scratch.header.status = match half(signal, Field::SignalExitCode) {
        0 => half(task, Field::TaskExitCode),
        status => status,
    };
    report(ON_EXIT, task);
    forget(pid);
    0
}

#[btf_tracepoint(function = "cgroup_mkdir")]
pub fn on_mkdir(context: BtfTracePointContext) -> i32 {
    let cgroup = argument(context.as_ptr(), 0);
    announce_container(word(cgroup, Field::CgroupNode), pod_around(cgroup));
    0
}

#[btf_tracepoint(function = "task_rename")]
pub fn on_rename(context: BtfTracePointContext) -> i32 {
    let task = argument(context.as_ptr(), 0);
    if is_marked(task) {
        end_setup(task, argument(context.as_ptr(), 1));
    }
    0
}

/// Every system call of the host comes here while a pod has a `containerSelector`.
#[btf_tracepoint(function = "sys_exit")]
pub fn on_return(_context: BtfTracePointContext) -> i32 {
    if has_new_containers() {
        hold(current_task());
    }
    0
}

/// Adds the processes that ran before their pod was traced. User space runs it over all tasks.
#[unsafe(no_mangle)]
#[unsafe(link_section = "iter/task")]
pub fn seed(context: *mut c_void) -> i32 {
    if find_host() != 0 {
        note_daemon();
        for index in 0..NAMESPACES {
            note_host_namespace(index);
        }
    }
    let task = argument(context, 1);
    let is_alive = task != 0 && word(task, Field::TaskMemory) != 0;
    let pod = if is_alive { adopt(task) } else { 0 };
    if pod == 0 {
        return 0;
    }
    seed_lineage(task);
    cover_shared_sandbox(task, pod);
    if PROCESSES.get_ptr(&half(task, Field::TaskTgid)).is_none()
        && let Some(scratch) = Scratch::of(SEED)
    {
        describe(SEED, task);
        note_privileges(SEED, task);
        let process = &scratch.process;
        let _ = PROCESSES.insert(&process.facts.pid, process, BPF_NOEXIST.into());
    }
    0
}
