//! The kernel's side of [`clustermesh_ebpf_runtime::hold`].

use aya_ebpf::bindings::{BPF_F_NO_PREALLOC, BPF_RB_FORCE_WAKEUP};
use aya_ebpf::helpers::generated;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap};
use clustermesh_ebpf_runtime::hold::{ANNOUNCED, DAEMON, LEVEL, NAMESPACE, SEEN};
use clustermesh_ebpf_runtime::{Field, NEW_CONTAINER, PODS_MAX};

use crate::containers::{adopt, must_wait};
use crate::kernel::{current_task, half, now_ns, word_at};
use crate::maps::RECORDS;
use crate::origin::{is_marked, is_setting_up};
use crate::privileges::innermost_pid;

const SIGSTOP: u32 = 19;
/// Size of `struct upid`.
const UPID_BYTES: u64 = 16;

#[map]
static HOLD: Array<u64> = Array::with_max_entries(NAMESPACE + 1, 0);

/// For the PID of each stopped process, the one that user space sees. It is 0 until the signal is sent.
#[map]
static HELD: HashMap<u32, u32> = HashMap::with_max_entries(PODS_MAX, BPF_F_NO_PREALLOC);

#[inline(always)]
fn get(index: u32) -> u64 {
    HOLD.get(index).copied().unwrap_or(0)
}

#[inline(always)]
fn set(index: u32, value: u64) {
    if let Some(place) = HOLD.get_ptr_mut(index) {
        // SAFETY: the value of a map.
        unsafe { *place = value };
    }
}

#[inline(always)]
fn wake_daemon() {
    let record = NEW_CONTAINER;
    let _ = RECORDS.output::<u64>(&record, BPF_RB_FORCE_WAKEUP.into());
}

#[inline(always)]
pub fn announce() {
    set(ANNOUNCED, now_ns());
    wake_daemon();
}

#[inline(always)]
pub fn has_new_containers() -> bool {
    get(ANNOUNCED) != get(SEEN)
}

/// Takes the current process for `clustermesh-runtime`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn note_daemon() -> u32 {
    let task = current_task();
    let (level, upid) = innermost_pid(task);
    set(LEVEL, level.into());
    set(NAMESPACE, word_at(upid + 8));
    set(DAEMON, half(task, Field::TaskTgid).into());
    level
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn note_exit(pid: u32) -> u32 {
    if get(DAEMON) == u64::from(pid) {
        set(DAEMON, 0);
    }
    HELD.remove(&pid).is_ok().into()
}

/// Stops the current task if it sets up a container without a plan.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn hold(task: u64) -> u32 {
    if !is_marked(task) {
        return 0;
    }
    let pod = adopt(task);
    if pod == 0 || must_wait(task, pod, get(DAEMON)) == 0 || !is_setting_up(task, pod) {
        return 0;
    }
    let (level, innermost) = innermost_pid(task);
    let (level, of_daemon) = (u64::from(level), get(LEVEL));
    let upid = innermost.wrapping_sub(level.wrapping_sub(of_daemon).wrapping_mul(UPID_BYTES));
    // User space could not continue a process that it does not see, or that does not fit into the map.
    if level < of_daemon || word_at(upid + 8) != get(NAMESPACE) {
        return 0;
    }
    let pid = half(task, Field::TaskTgid);
    if HELD.insert(&pid, &0, 0).is_err() {
        return 0;
    }
    let Some(entry) = HELD.get_ptr_mut(&pid) else {
        return 0;
    };
    // SAFETY: it takes a number, and the entry is the value of a map. This order keeps `SIGCONT` from coming first.
    unsafe {
        generated::bpf_send_signal(SIGSTOP);
        entry.write_volatile(word_at(upid) as u32);
    }
    wake_daemon();
    1
}
