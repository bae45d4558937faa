//! Reports the process behind each TCP connection. No tracepoint runs between the choice of the source port and the SYN.

use core::mem::{MaybeUninit, offset_of};

use aya_ebpf::bindings::BPF_SOCK_OPS_TCP_CONNECT_CB;
use aya_ebpf::macros::sock_ops;
use aya_ebpf::programs::SockOpsContext;
use clustermesh_ebpf_runtime::{CLIENT_BYTES_MAX, CONNECT, Connect, Field};

use crate::kernel::{copy, current_task, half, masked, now_ns};
use crate::maps::PROCESSES;
use crate::process::{admit, send};

/// It fits on the stack, so this program claims no scratch memory.
#[repr(C)]
struct Record {
    start: Connect,
    binary: MaybeUninit<[u8; CLIENT_BYTES_MAX + 1]>,
}

#[sock_ops]
pub fn on_connect(context: SockOpsContext) -> u32 {
    if context.op() != BPF_SOCK_OPS_TCP_CONNECT_CB {
        return 1;
    }
    let pid = half(current_task(), Field::TaskTgid);
    // SAFETY: the value of a map.
    let Some(process) = (unsafe { PROCESSES.get(&pid) }) else {
        return 1;
    };
    let mut record = Record {
        start: Connect {
            kind: CONNECT,
            pid,
            time_ns: now_ns(),
            // SAFETY: these members follow each other. The verifier allows only loads of one at a time.
            ends: core::array::from_fn(|index| unsafe {
                (&raw const (*context.ops).family)
                    .add(index)
                    .read_volatile()
            }),
            binary_bytes: 0,
        },
        binary: MaybeUninit::uninit(),
    };
    // The length and the beginning of the path lie as they do in a `Name`.
    let (all, name) = (&raw mut record, offset_of!(Connect, binary_bytes));
    let (to, from) = (
        all.cast::<u8>().wrapping_add(name),
        &raw const process.binary,
    );
    copy(to, size_of::<Record>() - name, from as u64);
    let used = (record.start.binary_bytes as usize).min(CLIENT_BYTES_MAX);
    let flags = admit(process.facts.pod, (size_of::<Connect>() + used) as u64);
    let bytes = size_of::<Connect>() + masked(used, CLIENT_BYTES_MAX);
    // SAFETY: the record has no padding, and the copy has filled its end.
    send(
        unsafe { core::slice::from_raw_parts(all.cast(), bytes) },
        flags,
    );
    1
}
