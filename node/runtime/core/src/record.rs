//! Decodes the records of the ring buffer. A process chooses its paths and arguments, so they become harmless text here.

use std::fmt::Write as _;

use clustermesh_ebpf_runtime::{Facts, Header, NAME_BYTES_MAX, NAME_HEAD_BYTES, Selectors};

use crate::bytes::Bytes;

/// An exec or an exit.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// Its kind, time and verdict.
    pub header: Header,
    /// The process itself.
    pub process: Process,
    /// Its parent at that time.
    pub parent: Process,
    /// The first argument of `execve`.
    pub filename: String,
    /// The script that the binary interprets; empty if there is none.
    pub script: String,
}

/// A process in a record.
#[derive(Clone, Debug, Default)]
pub struct Process {
    /// Its numbers.
    pub facts: Facts,
    /// The resolved path.
    pub binary: String,
    /// Without the program's name. Those with a space are quoted, as Tetragon does.
    pub arguments: String,
}

impl Record {
    /// Returns `None` if the bytes end too early.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = &mut Bytes(bytes);
        Some(Self {
            header: Header {
                kind: bytes.u32()?,
                status: bytes.u32()?,
                time_ns: bytes.u64()?,
                table: bytes.u64()?,
                matched: selectors(bytes)?,
                matched_script: selectors(bytes)?,
            },
            process: process(bytes)?,
            parent: process(bytes)?,
            filename: name(bytes)?,
            script: name(bytes)?,
        })
    }
}

fn selectors(bytes: &mut Bytes<'_>) -> Option<Selectors> {
    Some([bytes.u64()?, bytes.u64()?, bytes.u64()?, bytes.u64()?])
}

fn process(bytes: &mut Bytes<'_>) -> Option<Process> {
    let facts = Facts {
        start_ns: bytes.u64()?,
        pod: bytes.u64()?,
        execs: bytes.u64()?,
        pid: bytes.u32()?,
        uid: bytes.u32()?,
        flags: bytes.u32()?,
        argument_bytes: bytes.u32()?,
    };
    Some(Process {
        facts,
        binary: name(bytes)?,
        arguments: arguments(bytes.take(facts.argument_bytes as usize)?),
    })
}

fn name(bytes: &mut Bytes<'_>) -> Option<String> {
    let whole = bytes.u32()? as usize;
    let kept = bytes.take(whole.min(NAME_BYTES_MAX))?;
    if whole <= NAME_BYTES_MAX {
        return Some(text(kept));
    }
    let (head, tail) = kept.split_at(NAME_HEAD_BYTES);
    Some(format!("{}...{}", text(head), text(tail)))
}

fn arguments(bytes: &[u8]) -> String {
    let all = bytes.strip_suffix(&[0]).unwrap_or(bytes);
    let shown = all.split(|byte| *byte == 0).skip(1).map(|argument| {
        match argument.is_empty() || argument.contains(&b' ') {
            true => format!("\"{}\"", text(argument)),
            false => text(argument),
        }
    });
    Vec::from_iter(shown).join(" ")
}

/// Writes `\xNN` for bytes that are not UTF-8, for control characters, and for those that reorder a line.
fn text(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let escape = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            // Writing to a string cannot fail.
            let _ = write!(text, "\\x{byte:02x}");
        }
    };
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            let reorders = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if character.is_control() || reorders {
                escape(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(character);
            }
        }
        escape(&mut text, chunk.invalid());
    }
    text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn arguments_stay_text() {
        let bytes = b"sh\0-c\0a b\0\0\x1b[2J\xff\xc3\xa9\xc2\x9b\0";
        assert_eq!(arguments(bytes), r#"-c "a b" "" \x1b[2J\xffé\xc2\x9b"#);
        assert_eq!(arguments(b""), "");
    }

    proptest! {
        #[test]
        fn no_bytes_yield_a_control_character(bytes in any::<Vec<u8>>()) {
            prop_assert!(!arguments(&bytes).contains(char::is_control));
        }
    }
}
