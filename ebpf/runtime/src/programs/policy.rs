//! Evaluates a pod's table, and acts on its matches. Each loop's body is a global function, which is verified only once.

use aya_ebpf::helpers::generated;
use clustermesh_ebpf_runtime::fetch::Form;
use clustermesh_ebpf_runtime::table::{
    FETCHES_MAX, KEY_BYTES, KEY_TEXT, PLANES, REVERSED, SELECTORS_MAX, SILENT, Table, WORDS,
};
use clustermesh_ebpf_runtime::{Field, HOOK, Header, KILL_FAILED, KILLED, NAME_BYTES_MAX};

use crate::fetch;
use crate::kernel::{assign, copy, current_task, fresh, half, masked, now_ns, pod_of, word};
use crate::lineage::take_ancestors;
use crate::maps::{PATHS, QUIET, Scratch, TABLES, count};
use crate::process::{append, report_current, used_bytes};
use crate::sockets::{report_owner, track_socket};

const TEXT_BYTES: usize = KEY_BYTES - KEY_TEXT;
const SIGKILL: u32 = 9;
pub const GENERATIONS: u32 = 16;
const NS_PER_SECOND: u64 = 1_000_000_000;

#[inline(always)]
fn with_table(slot: u32) -> Option<(&'static mut Scratch, &'static Table)> {
    let scratch = Scratch::of(slot)?;
    // SAFETY: user space deletes a table only seconds after its last use, and never changes one.
    let table = unsafe { TABLES.get(&scratch.header.table) }?;
    Some((scratch, table))
}

/// Returns the task that selectors and events are about.
#[inline(always)]
pub fn subject(scratch: &Scratch) -> u64 {
    match scratch.owner {
        0 => current_task(),
        owner => owner,
    }
}

/// Applies a plan to the call in `Scratch::context`. Returns the positive error number for a gate, or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn judge(slot: u32, pod: u64, plan: u64, point: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    scratch.header.table = [plan, point];
    scratch.pod = pod;
    scratch.hits = [[0; WORDS]; PLANES];
    scratch.record_bytes = size_of::<Header>();
    (scratch.is_cut, scratch.signal, scratch.error) = (0, 0, 0);
    take_values(slot, 0);
    if (0..WORDS).fold(0u64, |any, word| any | evaluate(slot, word)) == 0 {
        return 0;
    }
    take_values(slot, 1);
    scratch.header.time_ns = now_ns();
    for selector in 0..SELECTORS_MAX {
        if act(slot, selector) == 0 {
            break;
        }
    }
    // The verdict comes before all that can run out of space.
    // SAFETY: it takes a number.
    let is_sent = scratch.signal != 0 && unsafe { generated::bpf_send_signal(scratch.signal) } == 0;
    if scratch.signal == SIGKILL {
        count(if is_sent { KILLED } else { KILL_FAILED });
    }
    if scratch
        .header
        .matched
        .iter()
        .fold(0u64, |any, word| any | word)
        != 0
    {
        scratch.header.kind = HOOK;
        scratch.header.status = is_sent.into();
        scratch.header.value_bytes = (scratch.record_bytes - size_of::<Header>()) as u64;
        match scratch.owner {
            0 => report_current(slot),
            owner => report_owner(slot, owner),
        };
    }
    scratch.error
}

#[inline(always)]
fn take_values(slot: u32, has_matched: u32) {
    for index in 0..FETCHES_MAX {
        if take_value(slot, index, has_matched) == 0 {
            break;
        }
    }
}

/// Reads, compares and records a value. One that is only shown waits for a match. Returns 0 if none is left.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn take_value(slot: u32, index: usize, has_matched: u32) -> u32 {
    let Some((scratch, table)) = with_table(slot) else {
        return 0;
    };
    let index = masked(index, FETCHES_MAX - 1);
    let compared = table.compared | table.reversed;
    let due = if has_matched == 0 {
        compared
    } else {
        table.shown & !compared
    } >> index;
    if due & 1 == 0 {
        return (due != 0).into();
    }
    assign(&mut scratch.fetch, &raw const table.fetches[index]);
    if scratch.fetch.form == Form::Binary && scratch.fetch.operands[0] > 1 {
        take_ancestors(slot, index);
    }
    let mut task = subject(scratch);
    for generation in 0..GENERATIONS {
        task = take_of_task(slot, index, task, generation);
        if task == 0 {
            break;
        }
    }
    (due > 1).into()
}

/// Returns the task's parent if the fetch also asks for that, or else 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn take_of_task(slot: u32, index: usize, task: u64, generation: u32) -> u64 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let generations = match scratch.fetch.form {
        Form::Binary | Form::Pid | Form::NamespacePid => {
            scratch.fetch.operands[0] >> (generation & 31)
        }
        _ => 1,
    };
    if generations & 1 != 0 {
        let is_cut = fetch::read(slot, scratch, task);
        scratch.is_cut |= is_cut;
        use_value(slot, index);
    }
    if generations <= 1 {
        return 0;
    }
    let parent = word(task, Field::TaskParent);
    if pod_of(parent) == scratch.pod {
        parent
    } else {
        0
    }
}

/// Adds `Scratch::name` to the hits, the record and the hashes, as far as the table asks for that.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn use_value(slot: u32, index: usize) -> u32 {
    let Some((scratch, table)) = with_table(slot) else {
        return 0;
    };
    let bit = 1u64 << (index & 63);
    if table.compared & bit != 0 {
        // Bytes after the value do not matter, because no key goes on there.
        let text = scratch.key.data[KEY_TEXT..].as_mut_ptr();
        copy(text, TEXT_BYTES, scratch.name.text.as_ptr() as u64);
        add_hits(slot, index as u32);
    }
    if table.reversed & bit != 0 {
        reverse_name(slot);
        add_hits(slot, index as u32 + u32::from(REVERSED));
    }
    if table.shown & bit != 0 {
        let (tag, name, bytes) = (
            index as u32,
            &raw const scratch.name,
            used_bytes(&scratch.name),
        );
        append(scratch, (&raw const tag) as u64, size_of_val(&tag));
        append(scratch, name as u64, bytes);
    }
    if table.hashed & bit != 0 {
        let hash = hash_name(slot, scratch.header.table[0]);
        scratch.hashes[masked(index, FETCHES_MAX - 1)] = hash;
    }
    1
}

#[inline(always)]
const fn mix(hash: u64, value: u64) -> u64 {
    (hash ^ value)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .rotate_left(31)
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn hash_name(slot: u32, seed: u64) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let mut hash = seed;
    for place in 0..NAME_BYTES_MAX {
        if place >= fresh(&scratch.name.bytes) as usize {
            break;
        }
        hash = mix(hash, scratch.name.text[place].into());
    }
    hash as u32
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
    copy(scratch.key.data.as_mut_ptr(), KEY_TEXT - 1, table);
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

/// Writes a word of the matching selectors into the header, and returns it. If a path is not known whole, every
/// enforcing selector might match, so all of them do.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn evaluate(slot: u32, word: usize) -> u64 {
    let Some((scratch, table)) = with_table(slot) else {
        return 0;
    };
    let word = masked(word, WORDS - 1);
    let mut matched = table.first_matches(&scratch.hits, word) & table.recorded[word];
    if scratch.is_cut != 0 {
        matched |= table.enforcing[word];
    }
    scratch.header.matched[word] = matched;
    matched
}

/// Adds a matching selector to the verdict. Its rate limit only removes it from the record. Returns 0 after a failure.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn act(slot: u32, selector: usize) -> u32 {
    let Some(scratch) = Scratch::of(slot) else {
        return 0;
    };
    let bit = 1u64 << (selector % 64);
    if scratch.header.matched[masked(selector / 64, WORDS - 1)] & bit == 0 {
        return 1;
    }
    let Some((scratch, table)) = with_table(slot) else {
        return 0;
    };
    let action = &table.actions[masked(selector, SELECTORS_MAX - 1)];
    if scratch.signal == 0 || u32::from(action.signal) == SIGKILL {
        scratch.signal = action.signal.into();
    }
    if scratch.error == 0 {
        scratch.error = action.error.into();
    }
    if action.tracking != 0 {
        track_socket(slot, action.tracking.into());
    }
    if action.tracking & SILENT != 0 {
        scratch.header.matched[masked(selector / 64, WORDS - 1)] &= !bit;
        return 1;
    }
    if action.quiet_seconds == 0 {
        return 1;
    }
    let thread = match scratch.owner {
        // SAFETY: it takes no arguments.
        0 => unsafe { generated::bpf_get_current_pid_tgid() },
        owner => u64::from(half(owner, Field::TaskTgid)) << 32,
    };
    let actor = thread >> (action.scope_shift & 63);
    let [plan, point] = scratch.header.table;
    let mut hash = mix(mix(mix(plan, point), selector as u64), actor);
    for (index, value) in scratch.hashes.iter().enumerate() {
        hash = mix_value(hash, *value, action.distinct >> index);
    }
    let (key, now_ns) = ([scratch.pod, hash], scratch.header.time_ns);
    // SAFETY: the value of a map.
    if unsafe { QUIET.get(&key) }.is_some_and(|until| now_ns < *until) {
        scratch.header.matched[masked(selector / 64, WORDS - 1)] &= !bit;
    } else {
        let _ = QUIET.insert(
            &key,
            &(now_ns + u64::from(action.quiet_seconds) * NS_PER_SECOND),
            0,
        );
    }
    1
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn mix_value(hash: u64, value: u32, wanted: u64) -> u64 {
    if wanted & 1 == 0 {
        hash
    } else {
        mix(hash, value.into())
    }
}
