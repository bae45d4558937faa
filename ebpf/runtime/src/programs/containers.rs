//! Finds the container of a task, and the plan of that container.
//!
//! A container is a child of its pod's cgroup, or a *stray*. If only kubelet uses the systemd driver, the container runtime
//! creates `SLICE:cri-containerd:ID` below its own cgroup. The first fork or exec there assigns that cgroup to the pod.

use core::ffi::c_void;
use core::mem::MaybeUninit;

use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::helpers::generated;
use aya_ebpf::macros::map;
use aya_ebpf::maps::lpm_trie::Key;
use aya_ebpf::maps::{HashMap, LpmTrie};
use clustermesh_ebpf_runtime::hold::waiting_key;
use clustermesh_ebpf_runtime::{CGROUP_BYTES, CGROUP_LEVEL_MAX, CONTAINERS_MAX, Field, PODS_MAX};

use crate::hold::announce;
use crate::kernel::{cgroup_of, pod_of, word};
use crate::maps::{PODS, STRAYS};

/// The pod for each beginning of a stray's name.
#[map]
static STRAY_NAMES: LpmTrie<[u8; CGROUP_BYTES], u64> =
    LpmTrie::with_max_entries(PODS_MAX, BPF_F_NO_PREALLOC);

/// Plans by a container's cgroup and its pod's plan. A pod with a `containerSelector` also has an entry for its own cgroup.
/// The pod's plan has the policies of all containers, so a container that user space has not yet seen fails closed.
#[map]
static CONTAINERS: HashMap<[u64; 2], u64> =
    HashMap::with_max_entries(CONTAINERS_MAX, BPF_F_NO_PREALLOC);

/// Returns the pod that the name of this `kernfs_node` refers to, or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn named_pod(node: u64) -> u64 {
    let mut key = MaybeUninit::<Key<[u8; CGROUP_BYTES]>>::uninit();
    let (key, name) = (
        key.as_mut_ptr(),
        word(node, Field::NodeName) as *const c_void,
    );
    // SAFETY: both members are written. Bytes after the NUL do not matter, because no key goes on there.
    let key = unsafe {
        (*key).prefix_len = 8 * CGROUP_BYTES as u32;
        generated::bpf_probe_read_kernel_str(
            (&raw mut (*key).data).cast(),
            CGROUP_BYTES as u32,
            name,
        );
        &*key
    };
    STRAY_NAMES.get(key).copied().unwrap_or(0)
}

/// Returns the task's pod, after it has looked for a new stray. Names within a pod count for nothing.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn adopt(task: u64) -> u64 {
    let pod = pod_of(task);
    if pod != 0 {
        return pod;
    }
    let own = word(cgroup_of(task), Field::CgroupNode);
    // crun adds a level.
    if adopt_node(word(own, Field::NodeParent)) == 0 && adopt_node(own) == 0 {
        return 0;
    }
    pod_of(task)
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn adopt_node(node: u64) -> u64 {
    let pod = named_pod(node);
    if pod != 0 {
        let _ = STRAYS.insert(&word(node, Field::NodeId), &pod, 0);
    }
    pod
}

#[inline(always)]
pub fn is_stray(node: u64, pod: u64) -> bool {
    // SAFETY: the value of a map.
    unsafe { STRAYS.get(&word(node, Field::NodeId)) }.is_some_and(|of| *of == pod)
}

/// Returns 1 if this `kernfs_node` is the top cgroup of one of the pod's containers.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_container(node: u64, pod: u64) -> u32 {
    (word(word(node, Field::NodeParent), Field::NodeId) == pod || is_stray(node, pod)).into()
}

/// Returns the address of the NUL after a cgroup's name.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn name_end(name: u64) -> u64 {
    const STEP_BYTES: usize = 64;
    let (mut buffer, mut end) = (MaybeUninit::<[u8; STEP_BYTES]>::uninit(), name);
    for _ in 0..4 {
        let to = buffer.as_mut_ptr().cast();
        // SAFETY: as in `copy`. This read only measures the text.
        let read = unsafe {
            generated::bpf_probe_read_kernel_str(to, STEP_BYTES as u32, end as *const c_void)
        };
        end = end.wrapping_add(read as u64).wrapping_sub(1);
    }
    end
}

/// Returns the plan of a task in this pod, or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn plan_of(task: u64, pod: u64) -> u64 {
    // SAFETY: the value of a map.
    let Some(&plan) = (unsafe { PODS.get(&pod) }) else {
        return 0;
    };
    if CONTAINERS.get_ptr(&[pod, plan]).is_none() {
        return plan;
    }
    let mut node = word(cgroup_of(task), Field::CgroupNode);
    for _ in 0..CGROUP_LEVEL_MAX {
        // SAFETY: the value of a map.
        if let Some(&own) = unsafe { CONTAINERS.get(&[word(node, Field::NodeId), plan]) } {
            return own;
        }
        node = word(node, Field::NodeParent);
    }
    plan
}

/// Returns 1 if the task's container lacks a plan of its own, and waits for it. `daemon` is 0 while user space is down.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn must_wait(task: u64, pod: u64, daemon: u64) -> u32 {
    // SAFETY: the value of a map.
    let Some(&plan) = (unsafe { PODS.get(&pod) }) else {
        return 0;
    };
    let key = if daemon == 0 {
        waiting_key(pod, plan)
    } else {
        [pod, plan]
    };
    if CONTAINERS.get_ptr(&key).is_none() {
        return 0;
    }
    let mut node = word(cgroup_of(task), Field::CgroupNode);
    if is_container(node, pod) == 0 {
        // crun adds a level.
        node = word(node, Field::NodeParent);
    }
    if CONTAINERS
        .get_ptr(&[word(node, Field::NodeId), plan])
        .is_some()
    {
        return 0;
    }
    is_container(node, pod)
}

/// Wakes user space for a new cgroup, so that the container has its plan before its set-up ends. `outer` is the pod around
/// it, or 0. The cgroup may be of another v1 hierarchy, whose IDs mean nothing here, so this stores no ID.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn announce_container(node: u64, outer: u64) -> u32 {
    let pod = match outer {
        0 => named_pod(node),
        _ if is_container(node, outer) != 0 => outer,
        _ => return 0,
    };
    // SAFETY: the value of a map.
    let Some(&plan) = (unsafe { PODS.get(&pod) }) else {
        return 0;
    };
    if CONTAINERS.get_ptr(&[pod, plan]).is_some() {
        announce();
    }
    1
}
