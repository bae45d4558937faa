//! Reads kernel structs by the offsets that the loader has found. Addresses are plain numbers, and a bad one reads as zeros.

use core::ffi::c_void;

use aya_ebpf::Global;
use aya_ebpf::helpers::generated;
use clustermesh_ebpf_runtime::{CGROUP_LEVEL_MAX, FIELDS, Field, UNIFIED};

use crate::maps::{PODS, STRAYS};

#[unsafe(no_mangle)]
static OFFSETS: [Global<u32>; FIELDS.len()] = [const { Global::new(1) }; FIELDS.len()];

/// See [`UNIFIED`].
#[unsafe(no_mangle)]
static CONTROLLER: Global<u32> = Global::new(UNIFIED);

/// Not 0: `cgroup.ancestors` holds IDs instead of pointers, as before Linux 6.1.
#[unsafe(no_mangle)]
static ANCESTOR_IDS: Global<u32> = Global::new(1);

#[inline(always)]
pub fn offset(field: Field) -> u64 {
    OFFSETS[field as usize].load().into()
}

/// Copies from the kernel's memory, which includes the maps.
#[inline(always)]
pub fn copy(to: *mut u8, bytes: usize, from: u64) {
    // SAFETY: the verifier checks the target, and the helper survives any source.
    unsafe { generated::bpf_probe_read_kernel(to.cast(), bytes as u32, from as *const c_void) };
}

/// Assigns a struct that is too large for the compiler's inline copy.
#[inline(always)]
pub fn assign<T>(to: &mut T, from: *const T) {
    copy(core::ptr::from_mut(to).cast(), size_of::<T>(), from as u64);
}

/// Masks a length or offset. The volatile read keeps the compiler from dropping a mask that only the verifier needs.
#[inline(always)]
pub fn masked(value: usize, mask: usize) -> usize {
    // SAFETY: a local variable.
    (unsafe { core::ptr::read_volatile(&raw const value) }) & mask
}

#[inline(always)]
pub fn word_at(address: u64) -> u64 {
    let mut value = 0u64;
    copy((&raw mut value).cast(), size_of::<u64>(), address);
    value
}

/// Reads an argument as a number. A direct load would give a typed pointer, which global functions do not take.
#[inline(always)]
pub fn argument(context: *mut c_void, index: u64) -> u64 {
    word_at(context as u64 + 8 * index)
}

/// Reads a value anew. The compiler then cannot make it a constant or a loop's bound, which Linux 6.1 cannot follow.
#[inline(always)]
pub fn fresh<T: Copy>(value: &T) -> T {
    // SAFETY: a reference.
    unsafe { core::ptr::read_volatile(value) }
}

/// Reads a pointer or a 64-bit member.
#[inline(always)]
pub fn word(of: u64, field: Field) -> u64 {
    word_at(of + offset(field))
}

/// Reads a 32-bit member.
#[inline(always)]
pub fn half(of: u64, field: Field) -> u32 {
    let mut value = 0u32;
    copy(
        (&raw mut value).cast(),
        size_of::<u32>(),
        of + offset(field),
    );
    value
}

#[inline(always)]
pub fn now_ns() -> u64 {
    // SAFETY: it takes no arguments.
    unsafe { generated::bpf_ktime_get_ns() }
}

#[inline(always)]
pub fn current_task() -> u64 {
    // SAFETY: it takes no arguments.
    unsafe { generated::bpf_get_current_task() }
}

#[inline(always)]
pub fn start_of(task: u64) -> u64 {
    word(word(task, Field::TaskLeader), Field::TaskStart)
}

#[inline(always)]
pub fn binary_of(task: u64) -> u64 {
    word(word(task, Field::TaskMemory), Field::MemoryBinary)
}

#[inline(always)]
pub fn cgroup_of(task: u64) -> u64 {
    let set = word(task, Field::TaskCgroups);
    match CONTROLLER.load() {
        UNIFIED => word(set, Field::SetUnified),
        index => {
            let state = word(set + 8 * u64::from(index), Field::SetControllers);
            word(state, Field::ControllerCgroup)
        }
    }
}

/// Returns the task's key in `PODS`, or 0. The search begins at the root, so nested cgroups cannot hide a process.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn pod_of(task: u64) -> u64 {
    pod_around(cgroup_of(task))
}

#[inline(always)]
pub fn pod_around(cgroup: u64) -> u64 {
    let depth = half(cgroup, Field::CgroupLevel).into();
    // `pod_at` compares the depth. Here the compiler would make it the loop's bound, which Linux 6.1 cannot follow.
    for level in 0..CGROUP_LEVEL_MAX + 1 {
        let pod = pod_at(cgroup, level, depth);
        if pod != 0 {
            return pod;
        }
    }
    0
}

/// Returns the pod if the cgroup's ancestor at this level is one or is its stray, or else 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn pod_at(cgroup: u64, level: u64, depth: u64) -> u64 {
    if level > depth {
        return 0;
    }
    let ancestor = word(cgroup + 8 * level, Field::CgroupAncestors);
    let id = match ANCESTOR_IDS.load() {
        0 => word(word(ancestor, Field::CgroupNode), Field::NodeId),
        _ => ancestor,
    };
    // SAFETY: the value of a map.
    let id = unsafe { STRAYS.get(&id) }.copied().unwrap_or(id);
    PODS.get_ptr(&id).map_or(0, |_| id)
}
