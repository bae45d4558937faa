//! Describes processes, and writes records about them.

use core::ffi::c_void;
use core::mem::offset_of;
use core::ptr::{from_mut, from_ref};

use aya_ebpf::bindings::{
    BPF_RB_AVAIL_DATA, BPF_RB_CONS_POS, BPF_RB_FORCE_WAKEUP, BPF_RB_NO_WAKEUP,
};
use aya_ebpf::helpers::generated;
use clustermesh_ebpf_runtime::{
    ARGUMENT_BYTES_MAX, CGROUP_BYTES, CUT_ARGUMENTS, EXEC, EXIT, Facts, Field, Header, LOST,
    NAME_BYTES_MAX, NO_ARGUMENTS, Name, PRIVILEGES, RING_BYTES, UNTRACKED, WAKE_UP_BYTES,
};

use crate::kernel::{assign, cgroup_of, copy, current_task, half, masked, offset, pod_of, word};
use crate::lineage::{append_image, caller_of};
use crate::maps::{PART_MASK, PROCESSES, Process, RECORD_MASK, RECORDS, SHARES, Scratch, count};
use crate::path;
use crate::privileges::note_privileges;

/// Fills `Scratch::process` from a task, except for its arguments. Its binary is also left in `Scratch::name`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn describe(slot: u32, task: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    scratch.process.facts.pod = pod_of(task);
    scratch.process.facts.cgroup = 0;
    locate(slot, task);
    let binary = word(word(task, Field::TaskMemory), Field::MemoryBinary);
    let flags = path::of_file(slot, scratch, binary);
    assign(&mut scratch.process.binary, &raw const scratch.name);
    let facts = &mut scratch.process.facts;
    facts.flags = flags | NO_ARGUMENTS;
    facts.argument_bytes = 0;
    facts.execs = 0;
    facts.start_ns = word(word(task, Field::TaskLeader), Field::TaskStart);
    facts.pid = half(task, Field::TaskTgid);
    facts.parent_pid = half(word(task, Field::TaskParent), Field::TaskTgid);
    facts.uid = half(
        word(task, Field::TaskCredentials),
        Field::CredentialsEffectiveUid,
    );
    1
}

/// Updates the cgroup of `Scratch::process`, whose pod is set.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn locate(slot: u32, task: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let node = word(cgroup_of(task), Field::CgroupNode);
    let (id, pod) = (word(node, Field::NodeId), scratch.process.facts.pod);
    if id != scratch.process.facts.cgroup {
        scratch.process.facts.cgroup = id;
        path::of_cgroup(slot, scratch, node, pod);
        copy(
            scratch.process.cgroup.as_mut_ptr(),
            CGROUP_BYTES - 1,
            scratch.name.text.as_ptr() as u64,
        );
    }
    1
}

/// Adds the arguments to `Scratch::process`. `task` must be the current one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_arguments(slot: u32, task: u64) -> u32 {
    let Some(Scratch { process, .. }) = Scratch::of(slot) else {
        return 0;
    };
    let memory = word(task, Field::TaskMemory);
    let start = word(memory, Field::MemoryArguments);
    let all = word(memory, Field::MemoryArgumentsEnd).wrapping_sub(start) as usize;
    let bytes = masked(all.min(ARGUMENT_BYTES_MAX), PART_MASK);
    let to = process.arguments.as_mut_ptr().cast();
    // SAFETY: the verifier checks the target, and the helper survives any source.
    if unsafe { generated::bpf_probe_read_user(to, bytes as u32, start as *const c_void) } != 0 {
        return 0;
    }
    process.facts.argument_bytes = bytes as u32;
    process.facts.flags &= !NO_ARGUMENTS;
    if all > ARGUMENT_BYTES_MAX {
        process.facts.flags |= CUT_ARGUMENTS;
    }
    1
}

/// Loads `Scratch::process` from `PROCESSES`, except for its privileges. Most of an entry is unused, and is not copied.
#[inline(always)]
pub fn recall(scratch: &mut Scratch, pid: u32) -> Option<&'static Process> {
    // SAFETY: the value of a map. If another CPU reuses it meanwhile, the lengths still are those of the copy.
    let known = unsafe { PROCESSES.get(&pid) }?;
    load(scratch, known);
    Some(known)
}

#[inline(always)]
fn load(scratch: &mut Scratch, known: &Process) {
    let process = &mut scratch.process;
    let head = offset_of!(Process, binary) + offset_of!(Name, text);
    copy(from_mut(process).cast(), head, from_ref(known) as u64);
    let bytes = (process.binary.bytes as usize).min(NAME_BYTES_MAX);
    let (to, from) = (process.binary.text.as_mut_ptr(), known.binary.text.as_ptr());
    copy(to, masked(bytes, NAME_BYTES_MAX) + 1, from as u64);
    let bytes = (process.facts.argument_bytes as usize).min(ARGUMENT_BYTES_MAX);
    let (to, from) = (process.arguments.as_mut_ptr(), known.arguments.as_ptr());
    copy(to, masked(bytes, PART_MASK), from as u64);
}

/// Stores `Scratch::process` in `PROCESSES`.
#[inline(always)]
pub fn remember(scratch: &Scratch) {
    let process = &scratch.process;
    if PROCESSES.insert(&process.facts.pid, process, 0).is_err() {
        // Otherwise the next exec would see the wrong caller.
        let _ = PROCESSES.remove(&process.facts.pid);
        count(UNTRACKED);
    }
}

#[inline(always)]
pub fn append(scratch: &mut Scratch, from: u64, bytes: usize) {
    let record = scratch.record.as_mut_ptr();
    let to = record.wrapping_add(masked(scratch.record_bytes, RECORD_MASK));
    copy(to, masked(bytes, PART_MASK), from);
    scratch.record_bytes += bytes;
}

#[inline(always)]
pub fn used_bytes(name: &Name) -> usize {
    size_of::<u32>() + (name.bytes as usize).min(NAME_BYTES_MAX)
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn append_process(slot: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let bytes = size_of::<Facts>() + CGROUP_BYTES + used_bytes(&scratch.process.binary);
    let process = (&raw const scratch.process) as u64;
    append(scratch, process, bytes);
    let arguments = scratch.process.arguments.as_ptr() as u64;
    let bytes = scratch.process.facts.argument_bytes as usize;
    append(scratch, arguments, bytes);
    1
}

/// Writes the record of `Scratch::header` and `Scratch::process`, with the parent of `task`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn report(slot: u32, task: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    scratch.record_bytes = 0;
    let header = (&raw const scratch.header) as u64;
    append(scratch, header, size_of::<Header>());
    scratch.record_bytes += scratch.header.value_bytes as usize;
    let pod = scratch.process.facts.pod;
    append_process(slot);
    let has_caller = recall_caller(slot, task);
    let parent = if has_caller == 0 {
        word(task, Field::TaskParent)
    } else {
        task
    };
    let is_from_outside =
        has_caller == 0 && recall(scratch, half(parent, Field::TaskTgid)).is_none();
    if is_from_outside {
        describe(slot, parent);
    }
    append_process(slot);
    if scratch.header.kind != EXIT {
        append_state(slot, task);
    }
    append_image(slot, task, 0);
    append_image(slot, parent, has_caller);
    let mut flags = admit(pod, scratch.record_bytes as u64);
    // This may be a new container. The reader takes its name from its bundle, which is deleted right after its end.
    if flags != 0 && is_from_outside && scratch.header.kind == EXEC {
        flags = BPF_RB_FORCE_WAKEUP;
    }
    send(
        &scratch.record[..masked(scratch.record_bytes, RECORD_MASK)],
        flags,
    );
    1
}

/// Loads the program that the task has replaced without a fork into `Scratch::process`. Returns 0 if there is none.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn recall_caller(slot: u32, task: u64) -> u32 {
    let Some(caller) = caller_of(task) else {
        return 0;
    };
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    load(scratch, caller);
    1
}

#[inline(always)]
pub fn login_uid(task: u64) -> u32 {
    match offset(Field::TaskLogin) {
        0 => u32::MAX,
        _ => half(task, Field::TaskLogin),
    }
}

/// Appends the state of a thread.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn append_state(slot: u32, task: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    // An exec has just read them.
    if scratch.header.kind != EXEC {
        note_privileges(slot, task);
    }
    let privileges = scratch.process.privileges.as_ptr() as u64;
    append(scratch, privileges, size_of::<[u64; PRIVILEGES]>());
    // The IDs follow each other, because a kernel with BTF does not randomise its structs.
    let ids = word(task, Field::TaskCredentials) + offset(Field::CredentialsUid);
    append(scratch, ids, size_of::<[u32; 8]>());
    let numbers = [login_uid(task), half(task, Field::TaskThread)];
    append(scratch, numbers.as_ptr() as u64, size_of_val(&numbers));
    // An exiting thread has none.
    let directory = match word(task, Field::TaskFs) {
        0 => 0,
        of => of + offset(Field::FsDirectory),
    };
    path::of_path(slot, scratch, directory);
    let (name, bytes) = (&raw const scratch.name, used_bytes(&scratch.name));
    append(scratch, name as u64, bytes);
    1
}

/// Writes a record with the flags of [`admit`], or counts it as lost.
#[inline(always)]
pub fn send(record: &[u8], flags: u32) {
    if flags == 0 || RECORDS.output::<[u8]>(record, flags.into()).is_err() {
        count(LOST);
    }
}

/// Writes the record of `Scratch::header` about the current process.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn report_current(slot: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let task = current_task();
    if recall(scratch, half(task, Field::TaskTgid)).is_none() {
        describe(slot, task);
    }
    if scratch.process.facts.flags & NO_ARGUMENTS != 0 {
        read_arguments(slot, task);
    }
    report(slot, task)
}

/// Returns the flags with which the pod may write a record, or 0. The second half of the ring buffer is a reserve, of which
/// a pod gets an eighth of what is still free. So noisy pods leave room for the others.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn admit(pod: u64, bytes: u64) -> u32 {
    const RESERVE: u64 = RING_BYTES as u64 / 2;
    /// Limit of the kernel's header and padding.
    const OVERHEAD_BYTES: u64 = 16;
    let waiting = RECORDS.query(BPF_RB_AVAIL_DATA.into());
    // If CPUs race past one multiple, the next one wakes the reader.
    let flags = match waiting % WAKE_UP_BYTES + bytes + OVERHEAD_BYTES < WAKE_UP_BYTES {
        true => BPF_RB_NO_WAKEUP,
        false => BPF_RB_FORCE_WAKEUP,
    };
    let free = u64::from(RING_BYTES).saturating_sub(waiting);
    if free > RESERVE {
        return flags;
    }
    let round = RECORDS.query(BPF_RB_CONS_POS.into()) / RESERVE;
    // SAFETY: the value of a map. A race between CPUs only miscounts one record.
    let used = match unsafe { SHARES.get(&pod) } {
        Some(&[of, used]) if of == round => used,
        _ => 0,
    };
    if used > free / 8 {
        return 0;
    }
    let _ = SHARES.insert(&pod, &[round, used + bytes], 0);
    flags
}
