//! The maps, and the memory that the global functions of one program share.

use core::marker::PhantomPinned;

use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::macros::map;
use aya_ebpf::maps::lpm_trie::Key;
use aya_ebpf::maps::{HashMap, LpmTrie, PerCpuArray, RingBuf};
use clustermesh_ebpf_runtime::{
    ARGUMENT_BYTES_MAX, COUNTER_NAMES, Facts, Header, Hits, KEY_BYTES, Name, PATHS_MAX, PODS_MAX,
    PROCESSES_MAX, RING_BYTES, TABLES_MAX, Table,
};

#[map]
pub static PODS: HashMap<u64, u64> = HashMap::with_max_entries(PODS_MAX, BPF_F_NO_PREALLOC);

#[map]
pub static TABLES: HashMap<u64, Table> = HashMap::with_max_entries(TABLES_MAX, BPF_F_NO_PREALLOC);

#[map]
pub static PATHS: LpmTrie<[u8; KEY_BYTES], Hits> =
    LpmTrie::with_max_entries(PATHS_MAX, BPF_F_NO_PREALLOC);

/// The processes of pods, by PID.
#[map]
pub static PROCESSES: HashMap<u32, Process> =
    HashMap::with_max_entries(PROCESSES_MAX, BPF_F_NO_PREALLOC);

#[map]
pub static RECORDS: RingBuf = RingBuf::with_byte_size(RING_BYTES, 0);

#[map]
static COUNTERS: PerCpuArray<u64> = PerCpuArray::with_max_entries(COUNTER_NAMES.len() as u32, 0);

/// One slot for each program, because newer kernels may preempt one by another.
#[map]
static SCRATCH: PerCpuArray<Scratch> = PerCpuArray::with_max_entries(SEED + 1, 0);

/// The programs' slots in [`SCRATCH`].
pub const ON_EXEC: u32 = 0;
pub const ON_FORK: u32 = 1;
pub const ON_EXIT: u32 = 2;
pub const SEED: u32 = 3;

/// Masks that show the verifier a bound: of a path or a part of a record, and of a whole record.
pub const PART_MASK: usize = 4_095;
pub const RECORD_MASK: usize = 8_191;

#[repr(C)]
pub struct Process {
    pub facts: Facts,
    pub binary: Name,
    pub arguments: [u8; ARGUMENT_BYTES_MAX],
}

const _: () = assert!(
    size_of::<Header>() + 2 * (size_of::<Process>() + size_of::<Name>()) <= RECORD_MASK
        && size_of::<Process>() <= PART_MASK
);

#[repr(C)]
pub struct Scratch {
    pub header: Header,
    pub hits: Hits,
    /// The hits that do not depend on the executed file.
    pub other_hits: Hits,
    /// The place of a walk: a dentry and its `vfsmount`.
    pub dentry: u64,
    pub mount: u64,
    /// Start of the path in `walk`, which is filled from its end.
    pub cursor: usize,
    pub record_bytes: usize,
    pub key: Key<[u8; KEY_BYTES]>,
    /// The path that was resolved last, and that the next look-up takes.
    pub name: Name,
    pub filename: Name,
    pub script: Name,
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
        // SAFETY: a program stays on its CPU, and the kernel does not enter it twice there.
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
