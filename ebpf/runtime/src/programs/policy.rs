//! Evaluates a pod's table.

use clustermesh_ebpf_runtime::{
    KEY_BYTES, KEY_TEXT, KILLS, NAME_BYTES_MAX, REVERSED, SCRIPTS, WORDS, first_matches,
};

use crate::kernel::{copy, masked};
use crate::maps::{PATHS, Scratch, TABLES};

const TEXT_BYTES: usize = KEY_BYTES - KEY_TEXT;

/// Adds the conditions on `subject` that `Scratch::name` matches to `Scratch::hits`.
#[inline(always)]
pub fn look_up(slot: u32, scratch: &mut Scratch, subject: u8) {
    if scratch.header.table == 0 {
        return;
    }
    // Bytes after the NUL do not matter, because no value goes on after one.
    let text = scratch.key.data[KEY_TEXT..].as_mut_ptr();
    copy(text, TEXT_BYTES, scratch.name.text.as_ptr() as u64);
    add_hits(slot, subject.into());
    reverse_name(slot);
    add_hits(slot, (subject + REVERSED).into());
}

/// Writes the end of `Scratch::name` backwards into the key.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn reverse_name(slot: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    // The index wraps around after the first byte. The NUL below makes the rest of the key irrelevant.
    let bytes = masked(
        (scratch.name.bytes as usize).min(NAME_BYTES_MAX),
        NAME_BYTES_MAX,
    );
    for place in 0..TEXT_BYTES {
        let from = masked(bytes.wrapping_sub(place + 1), NAME_BYTES_MAX);
        scratch.key.data[KEY_TEXT + place] = scratch.name.text[from];
    }
    let end = (KEY_TEXT + bytes).min(KEY_BYTES - 1);
    scratch.key.data[masked(end, KEY_BYTES - 1)] = 0;
    1
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn add_hits(slot: u32, subject: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    scratch.key.prefix_len = 8 * KEY_BYTES as u32;
    let table = (&raw const scratch.header.table) as u64;
    copy(scratch.key.data.as_mut_ptr(), size_of::<u64>(), table);
    scratch.key.data[KEY_TEXT - 1] = subject as u8;
    let Some(found) = PATHS.get(&scratch.key) else {
        return 0;
    };
    for (hits, found) in scratch.hits.iter_mut().zip(found) {
        for word in 0..WORDS {
            hits[word] |= found[word];
        }
    }
    1
}

/// Writes the selectors that match by `Scratch::hits` into the header, and returns 1 if one kills. If `is_cut` is not 0,
/// a path is not known whole. Every selector that kills might then match, so any of them kills.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn evaluate(slot: u32, is_script: u32, is_cut: u32) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    // SAFETY: user space deletes a table only seconds after its last use, and never changes one.
    let Some(table) = (unsafe { TABLES.get(&scratch.header.table) }) else {
        return 0;
    };
    let first = first_matches(table, &scratch.hits);
    let mut kills = 0;
    for (word, mut matched) in first.into_iter().enumerate() {
        if is_cut != 0 {
            matched |= table[KILLS][word];
        }
        if is_script == 0 {
            scratch.header.matched[word] = matched;
        } else {
            matched &= table[SCRIPTS][word];
            scratch.header.matched_script[word] = matched;
        }
        kills |= matched & table[KILLS][word];
    }
    (kills != 0).into()
}
