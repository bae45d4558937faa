//! Reads the value that `Scratch::fetch` describes into `Scratch::name`.

use core::ffi::c_void;

use aya_ebpf::helpers::generated;
use clustermesh_ebpf_runtime::fetch::{DESCRIPTOR, Form};
use clustermesh_ebpf_runtime::{Field, NAME_BYTES_MAX};

use crate::arguments::{count_of, read_dentry, read_packet, read_sockaddr, read_vector};
use crate::kernel::{assign, copy, current_task, fresh, half, masked, offset, word, word_at};
use crate::maps::{HOST, ON_EXEC, PART_MASK, Scratch};
use crate::path::{self, path_of_text};
use crate::privileges::{NAMESPACES, changed_bits, changed_namespace, innermost_pid, privilege};

pub const AF_INET: u16 = 2;
pub const AF_INET6: u16 = 10;

/// Returns `CUT_PATH` or 0.
#[inline(always)]
pub fn read(slot: u32, scratch: &mut Scratch, task: u64) -> u32 {
    let address = find_value(slot, task);
    match scratch.fetch.form {
        Form::Address => read_address(slot, address),
        Form::Packet => read_packet(slot, address),
        Form::Sockaddr => read_sockaddr(slot, address),
        Form::Dentry => read_dentry(slot, address),
        Form::Vector => read_vector(slot, address),
        form if form.is_text() => read_text(slot, task, address),
        _ => {
            let number = read_number(slot, task, address) & !scratch.fetch.ignored;
            put_number(scratch, [0, number.to_be()]);
            0
        }
    }
}

#[inline(always)]
pub fn put_number(scratch: &mut Scratch, words: [u64; 2]) {
    scratch.name.bytes = size_of_val(&words) as u32;
    copy(
        scratch.name.text.as_mut_ptr(),
        size_of_val(&words),
        words.as_ptr() as u64,
    );
}

/// Returns the value's address, or 0 if a pointer on the way is null.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_value(slot: u32, task: u64) -> u64 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    scratch.address = if scratch.fetch.is_of_task {
        task
    } else {
        scratch.context
    };
    for (index, step) in scratch.fetch.steps.iter().enumerate() {
        if take_step(slot, index as u32, *step) == 0 {
            break;
        }
    }
    match scratch.address {
        0 => 0,
        address => address + u64::from(scratch.fetch.offset),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn take_step(slot: u32, index: u32, step: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    if index >= u32::from(scratch.fetch.depth) {
        return 0;
    }
    scratch.address = if step == DESCRIPTOR {
        file_of(scratch.address as u32)
    } else {
        word_at(scratch.address + u64::from(step))
    };
    1
}

/// Returns the `struct file` of a descriptor of the current process, or 0.
#[inline(always)]
pub fn file_of(descriptor: u32) -> u64 {
    let table = word(word(current_task(), Field::TaskFiles), Field::FilesTable);
    match descriptor < half(table, Field::TableSize) {
        true => word_at(word(table, Field::TableFiles) + 8 * u64::from(descriptor)),
        false => 0,
    }
}

/// Reads at most 8 bytes. More than the value has could reach into a page that is not mapped.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn load(address: u64, bytes: u32, is_user: u32) -> u64 {
    let mut value = 0u64;
    let (to, bytes) = (
        &raw mut value,
        masked((bytes as usize).wrapping_sub(1), 7) + 1,
    );
    if is_user == 0 {
        copy(to.cast(), bytes, address);
    } else {
        // SAFETY: as in `copy`.
        unsafe {
            generated::bpf_probe_read_user(to.cast(), bytes as u32, address as *const c_void)
        };
    }
    value
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_number(slot: u32, task: u64, address: u64) -> u64 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let fetch = &scratch.fetch;
    let operand = fetch.operands[0];
    match fetch.form {
        Form::Integer => load(address, operand, fetch.is_user.into()),
        Form::Port => u16::from_be(load(address, 2, fetch.is_user.into()) as u16).into(),
        Form::Pid => half(task, Field::TaskTgid).into(),
        Form::NamespacePid => match innermost_pid(task) {
            (0, _) => 0,
            (_, number) => load(number, 4, 0),
        },
        Form::Namespace => {
            let inode = privilege(task, operand);
            let of_host = privilege(HOST.get(0).copied().unwrap_or(0), operand);
            inode | u64::from(inode == of_host) << 32
        }
        Form::ChangedNamespaces => (0..NAMESPACES).fold(0, |all, index| {
            all | changed_namespace(task, index, fetch.ignored)
        }),
        Form::Capabilities => privilege(task, NAMESPACES + operand),
        Form::ChangedCapabilities => changed_bits(task, NAMESPACES + operand),
        Form::GainedCapabilities => {
            changed_bits(task, NAMESPACES + operand) & privilege(task, NAMESPACES + operand)
        }
        _ => operand.into(),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_address(slot: u32, address: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 1;
    };
    let [family, v4, v6] = scratch.fetch.operands;
    let is_user = scratch.fetch.is_user.into();
    let at = |offset: u32, bytes| load(address + u64::from(offset), bytes, is_user);
    let words = match at(family, 2) as u16 {
        AF_INET => [0, at(v4, 4) << 32 | 0xffff_0000],
        AF_INET6 => [at(v6, 8), at(v6 + 8, 8)],
        _ => [0, 0],
    };
    put_number(scratch, words);
    0
}

/// Returns `CUT_PATH` or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn read_text(slot: u32, task: u64, address: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    scratch.name.bytes = 0;
    scratch.name.text[0] = 0;
    match scratch.fetch.form {
        Form::Binary if slot == ON_EXEC && task == current_task() => {
            assign(&mut scratch.name, &raw const scratch.caller);
            0
        }
        Form::Binary => path::of_file(
            slot,
            scratch,
            word(word(task, Field::TaskMemory), Field::MemoryBinary),
        ),
        Form::Path => path::of_path(slot, scratch, address),
        Form::Buffer => {
            let bytes = masked(
                (count_of(scratch) as usize).min(NAME_BYTES_MAX),
                NAME_BYTES_MAX,
            );
            let to = scratch.name.text.as_mut_ptr().cast();
            // SAFETY: as in `copy`.
            unsafe { generated::bpf_probe_read_user(to, bytes as u32, address as *const c_void) };
            scratch.name.text[masked(bytes, NAME_BYTES_MAX)] = 0;
            scratch.name.bytes = bytes as u32;
            0
        }
        Form::RelativePath => path_of_text(
            slot,
            address,
            word(task, Field::TaskFs) + offset(Field::FsDirectory),
        ),
        _ => {
            // The spare end of the record holds the string, so that it cannot change between two reads.
            let spare = scratch.record.len() - PART_MASK - 1;
            let (to, from) = (
                scratch.record[spare..].as_mut_ptr(),
                address as *const c_void,
            );
            // SAFETY: as in `copy`. A failure leaves an empty string.
            unsafe {
                match scratch.fetch.is_user {
                    true => {
                        generated::bpf_probe_read_user_str(to.cast(), PART_MASK as u32 + 1, from)
                    }
                    false => {
                        generated::bpf_probe_read_kernel_str(to.cast(), PART_MASK as u32 + 1, from)
                    }
                }
            };
            // The verifier forgets that a pointer is one when it has been in a map.
            scratch.address = to as u64;
            path_of_text(slot, fresh(&scratch.address), 0)
        }
    }
}
