//! The ancestry of a process: the binaries that it and its ancestors ran before. Each fork and exec passes it on.
//!
//! A lineage has paths instead of a bit for each selector, so a policy also knows the past of processes that are older than it.
//! It begins with the container's program. A process that is older than the tracing of its pod begins with its living ancestors.

use core::mem::offset_of;
use core::ptr::{from_ref, null};

use aya_ebpf::bindings::{BPF_ANY, BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::helpers::generated;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{HashMap, PerCpuArray};
use clustermesh_ebpf_runtime::table::UNKNOWN;
use clustermesh_ebpf_runtime::{
    CUT_PATH, EXECUTED, Field, Image, LINEAGE_BYTES, NAME_BYTES_MAX, PROCESSES_MAX, UNTRACKED,
};

use crate::kernel::{
    assign, binary_of, copy, fresh, half, masked, offset, pod_of, start_of, word, word_at,
};
use crate::maps::{ON_EXEC, ON_FORK, PART_MASK, Process, SEED, Scratch, count};
use crate::path::{self, path_of_text};
use crate::policy::{GENERATIONS, add_hits, hash_name, subject, use_value};
use crate::privileges::innermost_pid;
use crate::process::{append, login_uid, used_bytes};

/// Limits of the different binaries in a lineage. Further ones are [`UNKNOWN`], and so is a cut path.
const BINARIES_MAX: usize = 32;
const NAMES_BYTES: usize = 2_560;
const NAME_MASK: usize = 1_023;
/// The operand of `matchParentBinaries` without `followChildren`.
const ONLY_PARENT: u32 = 2;

#[repr(C)]
#[derive(Clone, Copy)]
struct Extent {
    binaries: u32,
    /// The place of the parent's binary among them.
    parent: u32,
}

#[repr(C)]
struct Lineage {
    image: Image,
    /// Of the entry in `CALLERS`.
    caller: Image,
    /// The task's start, which voids an entry that has missed an exit.
    start_ns: u64,
    /// A process cannot choose a name with the hash of another.
    hash_seed: u64,
    now: Extent,
    /// Selectors on an exec are about its caller.
    before_exec: Extent,
    used_bytes: u32,
    is_cut: u32,
    hashes: [u32; BINARIES_MAX],
    /// Start and length of each binary in `names`, which has the used parts of `Name`s.
    places: [[u16; 2]; BINARIES_MAX],
    names: [u8; NAMES_BYTES],
}

impl Lineage {
    #[inline(always)]
    const fn extent(&self, slot: u32) -> Extent {
        if slot == ON_EXEC {
            self.before_exec
        } else {
            self.now
        }
    }
}

const _: () = assert!(size_of::<Lineage>() == LINEAGE_BYTES);

#[repr(C)]
struct Draft {
    lineage: Lineage,
    /// The verifier adds the largest offset to the largest length.
    spare: [u8; PART_MASK + NAME_MASK + 2 - NAMES_BYTES],
}

/// By PID.
#[map]
static LINEAGES: HashMap<u32, Lineage> =
    HashMap::with_max_entries(PROCESSES_MAX, BPF_F_NO_PREALLOC);

/// The program that a process has replaced without a fork. Events name it as the parent.
#[map]
static CALLERS: HashMap<u32, Process> = HashMap::with_max_entries(PROCESSES_MAX, BPF_F_NO_PREALLOC);

/// By the slots of the programs on processes.
#[map]
static DRAFTS: PerCpuArray<Draft> = PerCpuArray::with_max_entries(SEED + 1, 0);

#[inline(always)]
fn with_draft(slot: u32) -> Option<(&'static mut Scratch, &'static mut Lineage)> {
    let scratch = Scratch::of(slot)?;
    let draft = DRAFTS.get_ptr_mut(slot)?;
    // SAFETY: as in `Scratch::of`.
    Some((scratch, unsafe { &mut (*draft).lineage }))
}

#[inline(always)]
fn lineage_of(task: u64) -> Option<&'static Lineage> {
    // SAFETY: the value of a map.
    unsafe { LINEAGES.get(&half(task, Field::TaskTgid)) }.filter(|of| of.start_ns == start_of(task))
}

#[inline(always)]
fn store(draft: &mut Lineage, task: u64, flags: u32) {
    draft.start_ns = start_of(task);
    let pid = half(task, Field::TaskTgid);
    if LINEAGES.insert(&pid, &*draft, flags.into()).is_err() && flags == BPF_ANY {
        count(UNTRACKED);
    }
}

#[inline(always)]
pub fn forget(pid: u32) {
    let _ = LINEAGES.remove(&pid);
    let _ = CALLERS.remove(&pid);
}

#[inline(always)]
pub fn caller_of(task: u64) -> Option<&'static Process> {
    let start_ns = lineage_of(task)?.caller.start_ns;
    // SAFETY: the value of a map.
    unsafe { CALLERS.get(&half(task, Field::TaskTgid)) }.filter(|of| of.facts.start_ns == start_ns)
}

/// Fills the draft with a task's lineage. That of task 0 is empty.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn draft_lineage(slot: u32, task: u64) -> u32 {
    let Some((_, draft)) = with_draft(slot) else {
        return 0;
    };
    if let Some(known) = lineage_of(task) {
        assign(draft, from_ref(known));
        return 1;
    }
    assign(draft, null());
    // SAFETY: it takes no arguments.
    draft.hash_seed = unsafe { generated::bpf_get_prandom_u32() }.into();
    let (pod, mut ancestor) = (pod_of(task), task);
    for _ in 1..GENERATIONS {
        ancestor = add_parent(slot, ancestor, pod);
        if ancestor == 0 {
            break;
        }
    }
    draft.now.parent = 0;
    1
}

/// Adds a task's parent to the draft and returns it, if it is in the pod.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn add_parent(slot: u32, task: u64, pod: u64) -> u64 {
    let parent = word(task, Field::TaskParent);
    if pod == 0 || pod_of(parent) != pod {
        return 0;
    }
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    add_binary(slot, path::of_file(slot, scratch, binary_of(parent)));
    parent
}

/// Makes `Scratch::name` the parent in the draft.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn add_binary(slot: u32, flags: u32) -> u32 {
    let Some((scratch, draft)) = with_draft(slot) else {
        return 0;
    };
    draft.now.parent = UNKNOWN.into();
    if flags & CUT_PATH != 0 {
        draft.is_cut = CUT_PATH;
        return 0;
    }
    let hash = hash_name(slot, draft.hash_seed) | 1;
    for place in 0..BINARIES_MAX {
        if fresh(&draft.hashes[place]) == hash {
            draft.now.parent = place as u32;
            return 1;
        }
    }
    let (place, start) = (draft.now.binaries as usize, draft.used_bytes as usize);
    let bytes = used_bytes(&scratch.name) + 1;
    if place >= BINARIES_MAX || start + bytes > NAMES_BYTES {
        draft.is_cut = CUT_PATH;
        return 0;
    }
    let to = draft
        .names
        .as_mut_ptr()
        .wrapping_add(masked(start, PART_MASK));
    copy(
        to,
        masked(bytes, NAME_MASK),
        (&raw const scratch.name) as u64,
    );
    draft.hashes[masked(place, BINARIES_MAX - 1)] = hash;
    draft.places[masked(place, BINARIES_MAX - 1)] = [start as u16, bytes as u16];
    draft.used_bytes += bytes as u32;
    draft.now.parent = place as u32;
    draft.now.binaries += 1;
    1
}

/// Gives a new process its lineage. `Scratch::process` is its parent.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn inherit_at_fork(parent: u64, child: u64) -> u32 {
    let Some((scratch, draft)) = with_draft(ON_FORK) else {
        return 0;
    };
    draft_lineage(ON_FORK, parent);
    assign(&mut scratch.name, &raw const scratch.process.binary);
    add_binary(ON_FORK, scratch.process.facts.flags);
    if draft.image.start_ns == scratch.process.facts.start_ns {
        draft.image.start_ns = start_of(child);
    }
    draft.caller.start_ns = 0;
    store(draft, child, BPF_ANY);
    1
}

/// Adds the caller of an exec to the lineage. `Scratch::process` is that caller, unless `Scratch::caller` is empty.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn inherit_at_exec(task: u64, binprm: u64, entered: u32) -> u32 {
    let Some((scratch, draft)) = with_draft(ON_EXEC) else {
        return 0;
    };
    draft_lineage(ON_EXEC, if entered == 0 { task } else { 0 });
    draft.before_exec = draft.now;
    draft.caller.start_ns = 0;
    if entered == 0 && scratch.caller.bytes != 0 {
        assign(&mut scratch.name, &raw const scratch.caller);
        add_binary(ON_EXEC, scratch.process.facts.flags);
        if scratch.process.facts.flags & EXECUTED != 0 {
            assign(&mut draft.caller, &raw const draft.image);
            let _ = CALLERS.insert(&scratch.process.facts.pid, &scratch.process, 0);
        }
    }
    let directory = word(task, Field::TaskFs) + offset(Field::FsDirectory);
    path_of_text(ON_EXEC, word(binprm, Field::BinprmFilename), directory);
    assign(&mut draft.image.called, &raw const scratch.name);
    let inode = word(binary_of(task), Field::FileInode);
    draft.image.start_ns = scratch.header.time_ns;
    draft.image.inode = word(inode, Field::InodeNumber);
    draft.image.links = half(inode, Field::InodeLinks);
    draft.image.is_privileged = half(binprm, Field::BinprmCleared);
    store(draft, task, BPF_ANY);
    1
}

/// Gives a running process a lineage, unless it has one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn seed_lineage(task: u64) -> u32 {
    if LINEAGES.get_ptr(&half(task, Field::TaskTgid)).is_some() {
        return 0;
    }
    let Some((_, draft)) = with_draft(SEED) else {
        return 0;
    };
    draft_lineage(SEED, task);
    store(draft, task, BPF_NOEXIST);
    1
}

/// Compares the ancestors that `Scratch::fetch` asks for, and removes them from it. Without a lineage, the living ones count.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn take_ancestors(slot: u32, index: usize) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let task = subject(scratch);
    let Some(lineage) = lineage_of(task) else {
        return 0;
    };
    let lacks_parent = lineage.extent(slot).parent == u32::from(UNKNOWN);
    if lineage.is_cut != 0 && (lacks_parent || scratch.fetch.operands[0] != ONLY_PARENT) {
        add_hits(slot, index as u32 + u32::from(UNKNOWN));
    }
    let pid = half(task, Field::TaskTgid);
    for place in 0..BINARIES_MAX {
        if take_ancestor(slot, index, pid, place) == 0 {
            break;
        }
    }
    scratch.fetch.operands[0] &= 1;
    1
}

/// Returns 0 after the last one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn take_ancestor(slot: u32, index: usize, pid: u32, place: usize) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    // SAFETY: the value of a map.
    let Some(lineage) = (unsafe { LINEAGES.get(&pid) }) else {
        return 0;
    };
    let extent = lineage.extent(slot);
    if place >= extent.binaries as usize {
        return 0;
    }
    if scratch.fetch.operands[0] != ONLY_PARENT || place == extent.parent as usize {
        let [start, bytes] = lineage.places[masked(place, BINARIES_MAX - 1)];
        let from = lineage
            .names
            .as_ptr()
            .wrapping_add(masked(start.into(), PART_MASK));
        let bytes = masked(
            usize::from(bytes).min(size_of_val(&scratch.name)),
            NAME_MASK,
        );
        copy((&raw mut scratch.name).cast(), bytes, from as u64);
        use_value(slot, index);
    }
    1
}

/// Appends the end of a record for one process. An unknown image is zeros.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn append_image(slot: u32, task: u64, of_caller: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let numbers = [word_at(innermost_pid(task).1) as u32, login_uid(task)];
    append(scratch, numbers.as_ptr() as u64, size_of_val(&numbers));
    let head = offset_of!(Image, called) + size_of::<u32>();
    let Some(lineage) = lineage_of(task) else {
        append(scratch, 0, head);
        return 0;
    };
    let image = if of_caller == 0 {
        &lineage.image
    } else {
        &lineage.caller
    };
    let bytes = (image.called.bytes as usize).min(NAME_BYTES_MAX);
    append(scratch, from_ref(image) as u64, head + bytes);
    1
}
