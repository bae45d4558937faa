//! Describes processes, and writes records about them.

use core::ffi::c_void;

use aya_ebpf::helpers::generated;
use clustermesh_ebpf_runtime::{
    ARGUMENT_BYTES_MAX, CUT_ARGUMENTS, Facts, Field, Header, LOST, NAME_BYTES_MAX, NO_ARGUMENTS,
    Name, UNTRACKED,
};

use crate::kernel::{assign, copy, half, masked, pod_of, word};
use crate::maps::{PART_MASK, PROCESSES, RECORD_MASK, RECORDS, Scratch, count};
use crate::path;

/// Fills `Scratch::process` from a task, except for its arguments. Its binary is also left in `Scratch::name`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn describe(slot: u32, task: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let binary = word(word(task, Field::TaskMemory), Field::MemoryBinary);
    let flags = path::of_file(slot, scratch, binary);
    assign(&mut scratch.process.binary, &raw const scratch.name);
    let facts = &mut scratch.process.facts;
    facts.flags = flags | NO_ARGUMENTS;
    facts.argument_bytes = 0;
    facts.execs = 0;
    facts.start_ns = word(word(task, Field::TaskLeader), Field::TaskStart);
    facts.pid = half(task, Field::TaskTgid);
    facts.uid = half(word(task, Field::TaskCredentials), Field::CredentialsUid);
    facts.pod = pod_of(task);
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

/// Loads `Scratch::process` from `PROCESSES`. Returns false if the process is not there.
#[inline(always)]
pub fn recall(scratch: &mut Scratch, pid: u32) -> bool {
    let known = PROCESSES.get_ptr(&pid);
    known.is_some_and(|known| {
        assign(&mut scratch.process, known);
        true
    })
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
fn append(scratch: &mut Scratch, from: u64, bytes: usize) {
    let record = scratch.record.as_mut_ptr();
    let to = record.wrapping_add(masked(scratch.record_bytes, RECORD_MASK));
    copy(to, masked(bytes, PART_MASK), from);
    scratch.record_bytes += bytes;
}

#[inline(always)]
fn used_bytes(name: &Name) -> usize {
    size_of::<u32>() + (name.bytes as usize).min(NAME_BYTES_MAX)
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn append_process(slot: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let bytes = size_of::<Facts>() + used_bytes(&scratch.process.binary);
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
    append_process(slot);
    let parent = word(task, Field::TaskParent);
    if !recall(scratch, half(parent, Field::TaskTgid)) {
        describe(slot, parent);
    }
    append_process(slot);
    let (filename, bytes) = (&raw const scratch.filename, used_bytes(&scratch.filename));
    append(scratch, filename as u64, bytes);
    let (script, bytes) = (&raw const scratch.script, used_bytes(&scratch.script));
    append(scratch, script as u64, bytes);
    let record = &scratch.record[..masked(scratch.record_bytes, RECORD_MASK)];
    if RECORDS.output::<[u8]>(record, 0).is_err() {
        count(LOST);
    }
    1
}
