//! Builds paths from their end, by a walk of dentries and mounts. Tracepoints may not call `bpf_d_path`.
//!
//! A walk ends at the root of the mount namespace, so `chroot` does not change a path.

use core::ffi::c_void;

use aya_ebpf::helpers::generated;
use clustermesh_ebpf_runtime::{
    CONTAINER_ID_BYTES, CUT_PATH, Field, NAME_BYTES_MAX, NAME_HEAD_BYTES,
};

use crate::containers::{is_stray, name_end};
use crate::kernel::{copy, half, masked, offset, word};
use crate::maps::{PART_MASK, Scratch};

/// Limit of components and mounts in a path.
const STEPS_MAX: u32 = 512;
/// The end of each path in `Scratch::walk`.
const END: usize = PART_MASK;
/// Results of a step, besides [`CUT_PATH`].
const DONE: u32 = 0;
const MORE: u32 = 1;

/// Puts the path of a `struct file` into `Scratch::name`. Returns [`CUT_PATH`] or 0.
#[inline(always)]
pub fn of_file(slot: u32, scratch: &mut Scratch, file: u64) -> u32 {
    let path = if file == 0 {
        0
    } else {
        file + offset(Field::FilePath)
    };
    of_path(slot, scratch, path)
}

/// The same for a `struct path`. A null pointer gives an empty text.
#[inline(always)]
pub fn of_path(slot: u32, scratch: &mut Scratch, path: u64) -> u32 {
    scratch.cursor = END;
    if path == 0 {
        return finish_path(slot);
    }
    let flags = prepend_path(slot, path);
    if scratch.cursor == END {
        prepend_slash(scratch);
    }
    flags | finish_path(slot)
}

/// Puts a string of the kernel into `Scratch::name`. If `directory` is not 0, a relative path is appended to that
/// `struct path`. Returns [`CUT_PATH`] or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn path_of_text(slot: u32, text: u64, directory: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return CUT_PATH;
    };
    let mut start = [0u8; 2];
    copy(start.as_mut_ptr(), start.len(), text);
    let is_joined = directory != 0 && start[0] != b'/';
    let text = if is_joined && start[0] == b'.' && start[1] == b'/' {
        text + 2
    } else {
        text
    };
    let walk = scratch.walk.as_mut_ptr();
    // SAFETY: as in `copy`. This read only measures the text.
    let read = unsafe {
        generated::bpf_probe_read_kernel_str(walk.cast(), END as u32 + 1, text as *const c_void)
    };
    let bytes = masked((read as usize).wrapping_sub(1), PART_MASK);
    let cursor = masked(END - bytes, PART_MASK);
    copy(walk.wrapping_add(cursor), bytes, text);
    scratch.cursor = cursor;
    let flags = match (is_joined, cursor) {
        (false, _) => 0,
        (true, 0) => CUT_PATH,
        (true, _) => {
            prepend_slash(scratch);
            prepend_path(slot, directory)
        }
    };
    flags | finish_path(slot)
}

#[inline(always)]
fn prepend_slash(scratch: &mut Scratch) {
    scratch.cursor -= 1;
    scratch.walk[masked(scratch.cursor, PART_MASK)] = b'/';
}

/// Prepends a `struct path`. Returns [`CUT_PATH`] or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn prepend_path(slot: u32, path: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return CUT_PATH;
    };
    scratch.mount = word(path, Field::PathMount);
    scratch.dentry = word(path, Field::PathDentry);
    for _ in 0..STEPS_MAX {
        let step = prepend_component(slot);
        if step != MORE {
            return step;
        }
    }
    CUT_PATH
}

/// Goes up by one dentry or one mount.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn prepend_component(slot: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return CUT_PATH;
    };
    let dentry = scratch.dentry;
    if dentry == word(scratch.mount, Field::VfsmountRoot) {
        let mount = scratch.mount - offset(Field::MountVfsmount);
        let parent = word(mount, Field::MountParent);
        scratch.dentry = word(mount, Field::MountPoint);
        scratch.mount = parent + offset(Field::MountVfsmount);
        return if parent == mount { DONE } else { MORE };
    }
    let name = dentry + offset(Field::DentryName);
    let (text, bytes) = (word(name, Field::NameText), half(name, Field::NameLength));
    if bytes as usize >= scratch.cursor {
        return CUT_PATH;
    }
    scratch.cursor -= bytes as usize;
    let walk = scratch.walk.as_mut_ptr();
    let to = walk.wrapping_add(masked(scratch.cursor, PART_MASK));
    copy(to, masked(bytes as usize, PART_MASK), text);
    prepend_slash(scratch);
    scratch.dentry = word(dentry, Field::DentryParent);
    // A file without a directory, such as a memfd, is its own parent.
    if scratch.dentry == dentry { DONE } else { MORE }
}

/// Puts the path from the cgroup with the ID `top` down to this `kernfs_node` into `Scratch::name`.
#[inline(always)]
pub fn of_cgroup(slot: u32, scratch: &mut Scratch, node: u64, top: u64) {
    scratch.cursor = END;
    scratch.dentry = node;
    for _ in 0..STEPS_MAX {
        if prepend_cgroup(slot, top) != MORE {
            break;
        }
    }
    finish_path(slot);
}

/// Goes up by one cgroup.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn prepend_cgroup(slot: u32, top: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return DONE;
    };
    let node = scratch.dentry;
    if top == 0 || node == 0 || word(node, Field::NodeId) == top {
        return DONE;
    }
    let (to, mut text) = (scratch.name.text.as_mut_ptr(), word(node, Field::NodeName));
    scratch.dentry = word(node, Field::NodeParent);
    if is_stray(node, top) {
        text = name_end(text)
            .wrapping_sub(CONTAINER_ID_BYTES as u64)
            .max(text);
        scratch.dentry = 0;
    }
    // SAFETY: as in `copy`. This read only measures the text.
    let read = unsafe {
        generated::bpf_probe_read_kernel_str(
            to.cast(),
            NAME_HEAD_BYTES as u32,
            text as *const c_void,
        )
    };
    let bytes = masked((read as usize).wrapping_sub(1), NAME_HEAD_BYTES - 1);
    // Only the beginning of the path is kept, so a long one may lose its end.
    if bytes >= scratch.cursor {
        scratch.cursor = END;
    }
    scratch.cursor -= bytes;
    let walk = scratch.walk.as_mut_ptr();
    copy(
        walk.wrapping_add(masked(scratch.cursor, PART_MASK)),
        bytes,
        text,
    );
    prepend_slash(scratch);
    MORE
}

/// Moves the walked path to `Scratch::name`. Returns [`CUT_PATH`] or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn finish_path(slot: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return CUT_PATH;
    };
    let bytes = END - scratch.cursor;
    let head = bytes.min(NAME_HEAD_BYTES);
    let tail = bytes.min(NAME_BYTES_MAX) - head;
    let walk = scratch.walk.as_ptr();
    let last = |bytes: usize| walk.wrapping_add(masked(END - bytes, PART_MASK)) as u64;
    let text = scratch.name.text.as_mut_ptr();
    copy(text, masked(head, NAME_BYTES_MAX), last(bytes));
    let rest = text.wrapping_add(masked(head, NAME_BYTES_MAX));
    copy(rest, masked(tail, NAME_BYTES_MAX), last(tail));
    scratch.name.text[masked(head + tail, NAME_BYTES_MAX)] = 0;
    scratch.name.bytes = bytes as u32;
    0
}
