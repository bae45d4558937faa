//! The maps, and the memory that the global functions of one program share.

use core::marker::PhantomPinned;

use aya_ebpf::bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::helpers::generated;
use aya_ebpf::macros::map;
use aya_ebpf::maps::lpm_trie::Key;
use aya_ebpf::maps::{Array, HashMap, LpmTrie, LruHashMap, PerCpuArray, RingBuf};
use clustermesh_ebpf_runtime::fetch::Fetch;
use clustermesh_ebpf_runtime::point::SYSCALLS_MAX;
use clustermesh_ebpf_runtime::table::{FETCHES_MAX, Hits, KEY_BYTES, TEXTS_MAX, Table};
use clustermesh_ebpf_runtime::{
    ARGUMENT_BYTES_MAX, CGROUP_BYTES, CONTAINERS_MAX, COUNTER_NAMES, Facts, Header, Image,
    NAMESPACES, Name, PATHS_MAX, PODS_MAX, PRIVILEGES, PROCESS_BYTES, PROCESSES_MAX, RING_BYTES,
    TABLES_MAX,
};

#[map]
pub static PODS: HashMap<u64, u64> = HashMap::with_max_entries(PODS_MAX, BPF_F_NO_PREALLOC);

/// The pod of each container that lies outside that pod's cgroup.
#[map]
pub static STRAYS: LruHashMap<u64, u64> = LruHashMap::with_max_entries(CONTAINERS_MAX, 0);

#[map]
pub static TABLES: HashMap<[u64; 2], Table> =
    HashMap::with_max_entries(TABLES_MAX, BPF_F_NO_PREALLOC);

#[map]
pub static PATHS: LpmTrie<[u8; KEY_BYTES], Hits> =
    LpmTrie::with_max_entries(PATHS_MAX, BPF_F_NO_PREALLOC);

/// For each system call, the kinds of points that some table has.
#[map]
pub static SYSCALLS: Array<u32> = Array::with_max_entries(SYSCALLS_MAX, 0);

/// The address of the host's first task.
#[map]
pub static HOST: Array<u64> = Array::with_max_entries(1, 0);

/// The inodes of that task's namespaces, for user space.
#[map]
pub static HOST_NAMESPACES: Array<u64> = Array::with_max_entries(NAMESPACES, 0);

/// The time until which an event is not repeated, by its pod and its hash.
#[map]
pub static QUIET: LruHashMap<[u64; 2], u64> = LruHashMap::with_max_entries(16_384, 0);

/// The processes of pods, by PID.
#[map]
pub static PROCESSES: HashMap<u32, Process> =
    HashMap::with_max_entries(PROCESSES_MAX, BPF_F_NO_PREALLOC);

#[map]
pub static RECORDS: RingBuf = RingBuf::with_byte_size(RING_BYTES, 0);

/// For each pod: a round of the ring buffer's reader, and the bytes that the pod has put into the reserve in that round.
#[map]
pub static SHARES: LruHashMap<u64, [u64; 2]> = LruHashMap::with_max_entries(PODS_MAX, 0);

/// The slots of [`SCRATCH`] that are in use, by CPU and slot. Linux 5.10 has no atomic exchange, so an insertion is the lock.
#[map]
static CLAIMS: HashMap<[u32; 2], u8> = HashMap::with_max_entries(4_096, 0);

#[map]
static COUNTERS: PerCpuArray<u64> = PerCpuArray::with_max_entries(COUNTER_NAMES.len() as u32, 0);

/// The kernel may preempt a program by another. Those on processes have one slot each, and all others claim one.
#[map]
static SCRATCH: PerCpuArray<Scratch> = PerCpuArray::with_max_entries(SLOTS, 0);

/// The programs' slots in [`SCRATCH`].
pub const ON_EXEC: u32 = 0;
pub const ON_FORK: u32 = 1;
pub const ON_EXIT: u32 = 2;
pub const SEED: u32 = 3;
const SLOTS: u32 = 12;

/// Masks that show the verifier a bound: of a path or a part of a record, and of a whole record.
pub const PART_MASK: usize = 4_095;
pub const RECORD_MASK: usize = 16_383;

#[repr(C)]
pub struct Process {
    pub facts: Facts,
    /// The path of its cgroup below its pod's.
    pub cgroup: [u8; CGROUP_BYTES],
    pub binary: Name,
    pub arguments: [u8; ARGUMENT_BYTES_MAX],
    /// As of its last exec, or that of the ancestor that it was forked from.
    pub privileges: [u64; PRIVILEGES],
}

const _: () = assert!(
    size_of::<Header>()
        + 24 * (FETCHES_MAX - TEXTS_MAX)
        + TEXTS_MAX * (4 + size_of::<Name>())
        + 2 * (core::mem::offset_of!(Process, privileges) + 8 + size_of::<Image>())
        + (8 * PRIVILEGES + 40 + size_of::<Name>())
        <= RECORD_MASK
        && size_of::<Process>() <= PART_MASK
        && size_of::<Process>() == PROCESS_BYTES
);

#[repr(C)]
pub struct Scratch {
    pub header: Header,
    pub hits: Hits,
    /// The address of the point's arguments.
    pub context: u64,
    pub pod: u64,
    /// The task for which the point is evaluated; 0 for the current one.
    pub owner: u64,
    /// The fetch that is under way, and its address so far.
    pub fetch: Fetch,
    pub address: u64,
    /// By fetch.
    pub hashes: [u32; FETCHES_MAX],
    /// The verdict.
    pub signal: u32,
    pub error: u32,
    /// Not 0: a path that was compared is not known whole.
    pub is_cut: u32,
    /// The value that was read last, and that the next look-up takes.
    pub name: Name,
    /// The place of a walk: a dentry and its `vfsmount`.
    pub dentry: u64,
    pub mount: u64,
    /// Start of the path in `walk`, which is filled from its end.
    pub cursor: usize,
    pub record_bytes: usize,
    pub key: Key<[u8; KEY_BYTES]>,
    /// The binary that has called `execve`.
    pub caller: Name,
    pub process: Process,
    pub walk: [u8; PART_MASK + 1],
    /// The verifier adds the largest offset to the largest length, so this last field has spare bytes.
    pub record: [u8; RECORD_MASK + PART_MASK + 2],
    /// A global function uses this struct while its caller holds a `&mut` to it. The compiler assumes that such a reference
    /// is exclusive only for `Unpin` types.
    shared: PhantomPinned,
}

impl Scratch {
    #[inline(always)]
    pub fn of(slot: u32) -> Option<&'static mut Self> {
        // SAFETY: a program stays on its CPU, and has this slot to itself there.
        SCRATCH.get_ptr_mut(slot).map(|all| unsafe { &mut *all })
    }
}

#[inline(always)]
pub fn count(counter: u32) {
    if let Some(count) = COUNTERS.get_ptr_mut(counter) {
        // SAFETY: the value of a per-CPU array.
        unsafe { *count += 1 };
    }
}

#[inline(always)]
fn claim_key(slot: u32) -> [u32; 2] {
    // SAFETY: it takes no arguments.
    [unsafe { generated::bpf_get_smp_processor_id() }, slot]
}

/// Returns a free slot of [`SCRATCH`], which the caller must [`release`]. Returns 0 if preempted programs hold all.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn claim() -> u32 {
    let is_claimed = |slot: &u32| {
        CLAIMS
            .insert(&claim_key(*slot), &0, BPF_NOEXIST.into())
            .is_ok()
    };
    (SEED + 1..SLOTS).find(is_claimed).unwrap_or(0)
}

#[inline(always)]
pub fn release(slot: u32) {
    let _ = CLAIMS.remove(&claim_key(slot));
}
