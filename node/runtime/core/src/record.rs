//! Decodes the records of the ring buffer. A process chooses its paths and arguments, so they become harmless text here.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use clustermesh_api::runtime::command_digest;
use clustermesh_ebpf_runtime::{
    CGROUP_BYTES, CLIENT_BYTES_MAX, CONNECT, ENTERED, EXIT, Facts, HOOK, Header, NAME_BYTES_MAX,
    NAME_HEAD_BYTES, NAMESPACES, NEW_CONTAINER, Name, PRIVILEGES, table::Selectors,
};

use crate::bytes::Bytes;

const AF_INET6: u32 = 10;
/// These binaries choose their command by the name under which they are called.
const MULTI_CALL: [&str; 3] = ["busybox", "toybox", "coreutils"];

/// Something that a process did.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// Its kind, time and verdict.
    pub header: Header,
    /// The process itself.
    pub process: Process,
    /// Its parent at that time.
    pub parent: Process,
    /// Set for an exec and a hook.
    pub thread: Option<Thread>,
    /// Set for [`CONNECT`], which has only PID and binary of its process.
    pub connection: Option<Connection>,
    /// Of a [`HOOK`]: the values as the programs wrote them.
    pub values: Vec<u8>,
}

/// The state of the thread that has acted.
#[derive(Clone, Debug, Default)]
pub struct Thread {
    /// In the initial PID namespace.
    pub id: u32,
    /// `u32::MAX` outside a login session.
    pub login_uid: u32,
    /// The working directory.
    pub directory: String,
    /// Its privileges at that time.
    pub privileges: Privileges,
}

/// The namespaces and credentials of a thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Privileges {
    /// Inodes; 0 for a namespace that the kernel lacks.
    pub namespaces: [u32; NAMESPACES as usize],
    /// Effective, inheritable and permitted.
    pub capabilities: [u64; 3],
    /// UID and GID, each real, saved, effective and for the file system.
    pub ids: [u32; 8],
}

/// A TCP connection, with the addresses of its SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The local end.
    pub source: SocketAddr,
    /// The backend, if the socket load balancer has translated a Service's address.
    pub destination: SocketAddr,
}

/// A process in a record.
#[derive(Clone, Debug, Default)]
pub struct Process {
    /// Its numbers.
    pub facts: Facts,
    /// The path of its cgroup below the traced one; empty if it is in that one, or outside.
    pub cgroup: String,
    /// The resolved path.
    pub binary: String,
    /// Without the program's name. Those with a space are quoted, as Tetragon does.
    pub arguments: String,
    /// Unknown for a process that is older than the tracing of its pod.
    pub image: Option<Image>,
    /// In its own PID namespace.
    pub namespace_pid: Option<u32>,
    /// `u32::MAX` outside a login session.
    pub login_uid: Option<u32>,
    /// If the container runtime has executed it: the digests of its command, also without a script's interpreter and its option.
    pub commands: Vec<u32>,
}

/// The file of a process's last exec.
#[derive(Clone, Debug, Default)]
pub struct Image {
    /// The path under which it was called.
    pub called: String,
    /// Its inode, if no directory has it.
    pub unlinked: Option<u64>,
    /// It is setuid or setgid, or has capabilities.
    pub is_privileged: bool,
}

impl Process {
    /// Decodes its values of the maps `PROCESSES` and `LINEAGES`. The second may be empty.
    #[must_use]
    pub fn decode(bytes: &[u8], lineage: &[u8]) -> Option<Self> {
        let mut process = process(&mut Bytes(bytes), |bytes| {
            name(&mut Bytes(bytes.take(size_of::<Name>())?))
        })?;
        process.read_image(&mut Bytes(lineage));
        Some(process)
    }

    fn read_image(&mut self, bytes: &mut Bytes<'_>) -> Option<()> {
        let (start_ns, inode, links) = (bytes.u64()?, bytes.u64()?, bytes.u32()?);
        let (is_privileged, called) = (bytes.u32()? != 0, name(bytes)?);
        if start_ns != self.facts.start_ns || called.is_empty() {
            return Some(());
        }
        // The command of a multi-call binary stays in the arguments only if the called path hides it.
        let [own, command] =
            [&self.binary, &called].map(|path| path.rsplit('/').next().unwrap_or_default());
        let (first, rest) = self
            .arguments
            .split_once(' ')
            .unwrap_or((&self.arguments, ""));
        if MULTI_CALL.contains(&own) && command != own && first == command {
            self.arguments = rest.to_owned();
        }
        self.image = Some(Image {
            called: cleaned(called),
            unlinked: (links == 0).then_some(inode),
            is_privileged,
        });
        Some(())
    }
}

/// Removes `.`, `..` and repeated slashes from an absolute path, so that `/usr/../tmp/a` begins with `/tmp`.
fn cleaned(path: String) -> String {
    if !path.contains("/.") && !path.contains("//") {
        return path;
    }
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => _ = names.pop(),
            _ => names.push(name),
        }
    }
    format!("/{}", names.join("/"))
}

/// Returns whether this is a record of [`NEW_CONTAINER`].
#[must_use]
pub fn is_new_container(bytes: &[u8]) -> bool {
    bytes.starts_with(&NEW_CONTAINER.to_ne_bytes())
}

impl Record {
    /// Returns the value of the fetch with this index, as the used part of a [`Name`].
    pub(crate) fn value(&self, index: usize) -> Option<Bytes<'_>> {
        let mut left = Bytes(&self.values);
        loop {
            let found = left.u32()? as usize;
            let length = (Bytes(left.0).u32()? as usize).min(NAME_BYTES_MAX);
            let value = left.take(size_of::<u32>() + length)?;
            if found == index {
                return Some(Bytes(value));
            }
        }
    }

    /// Returns `None` if the bytes end too early.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = &mut Bytes(bytes);
        let kind = bytes.u32()?;
        if kind == CONNECT {
            return connect(bytes);
        }
        let header = Header {
            kind,
            status: bytes.u32()?,
            time_ns: bytes.u64()?,
            value_bytes: bytes.u64()?,
            table: [bytes.u64()?, bytes.u64()?],
            matched: selectors(bytes)?,
        };
        let values = &mut Bytes(bytes.take(header.value_bytes.try_into().ok()?)?);
        let mut record = Self {
            header,
            values: if header.kind == HOOK {
                values.0.to_vec()
            } else {
                Vec::new()
            },
            connection: None,
            process: process(bytes, name)?,
            parent: process(bytes, name)?,
            thread: if kind == EXIT { None } else { thread(bytes) },
        };
        for process in [&mut record.process, &mut record.parent] {
            (process.namespace_pid, process.login_uid) = (bytes.u32(), bytes.u32());
            process.read_image(bytes);
        }
        Some(record)
    }
}

fn connect(bytes: &mut Bytes<'_>) -> Option<Record> {
    let mut record = Record::default();
    record.header.kind = CONNECT;
    (record.process.facts.pid, record.header.time_ns) = (bytes.u32()?, bytes.u64()?);
    record.connection = Some(connection(bytes)?);
    let whole = bytes.u32()? as usize;
    record.process.binary = text(bytes.take(whole.min(CLIENT_BYTES_MAX))?);
    if whole > CLIENT_BYTES_MAX {
        record.process.binary.push_str("...");
    }
    Some(record)
}

fn thread(bytes: &mut Bytes<'_>) -> Option<Thread> {
    let mut privileges = Privileges::default();
    let numbered = &mut Bytes(bytes.take(size_of::<[u64; PRIVILEGES]>())?);
    for inode in &mut privileges.namespaces {
        *inode = numbered.u64()?.try_into().ok()?;
    }
    for set in &mut privileges.capabilities {
        *set = numbered.u64()?;
    }
    for id in &mut privileges.ids {
        *id = bytes.u32()?;
    }
    Some(Thread {
        privileges,
        login_uid: bytes.u32()?,
        id: bytes.u32()?,
        directory: name(bytes)?,
    })
}

fn connection(bytes: &mut Bytes<'_>) -> Option<Connection> {
    let family = bytes.u32()?;
    let v4 = [bytes.array::<4>()?, bytes.array()?].map(IpAddr::from);
    let v6 = [bytes.array::<16>()?, bytes.array()?].map(IpAddr::from);
    let is_v6 = family == AF_INET6 && v6[0].to_canonical().is_ipv6();
    let [remote, local] = if is_v6 { v6 } else { v4 };
    Some(Connection {
        destination: SocketAddr::new(remote, u32::from_be(bytes.u32()?).try_into().ok()?),
        source: SocketAddr::new(local, bytes.u32()?.try_into().ok()?),
    })
}

fn selectors(bytes: &mut Bytes<'_>) -> Option<Selectors> {
    Some([bytes.u64()?, bytes.u64()?, bytes.u64()?, bytes.u64()?])
}

fn process(bytes: &mut Bytes<'_>, name: fn(&mut Bytes<'_>) -> Option<String>) -> Option<Process> {
    let facts = Facts {
        start_ns: bytes.u64()?,
        pod: bytes.u64()?,
        cgroup: bytes.u64()?,
        execs: bytes.u64()?,
        pid: bytes.u32()?,
        uid: bytes.u32()?,
        flags: bytes.u32()?,
        argument_bytes: bytes.u32()?,
        parent_pid: bytes.u32()?,
    };
    let _padding = bytes.u32()?;
    let cgroup = text(bytes.take(CGROUP_BYTES)?.split(|byte| *byte == 0).next()?);
    let binary = name(bytes)?;
    let all = bytes.take(facts.argument_bytes as usize)?;
    let words = || {
        all.strip_suffix(&[0])
            .unwrap_or(all)
            .split(|byte| *byte == 0)
    };
    let starts = if facts.flags & ENTERED == 0 { 0 } else { 3 };
    Some(Process {
        arguments: arguments(&binary, all),
        commands: (0..starts)
            .map(|start| command_digest(words().skip(start)))
            .collect(),
        facts,
        cgroup,
        binary,
        ..Process::default()
    })
}

pub(crate) fn name(bytes: &mut Bytes<'_>) -> Option<String> {
    let whole = bytes.u32()? as usize;
    let kept = bytes.take(whole.min(NAME_BYTES_MAX))?;
    if whole <= NAME_BYTES_MAX {
        return Some(text(kept));
    }
    let (head, tail) = kept.split_at(NAME_HEAD_BYTES);
    Some(format!("{}...{}", text(head), text(tail)))
}

fn arguments(binary: &str, bytes: &[u8]) -> String {
    let mut all = bytes
        .strip_suffix(&[0])
        .unwrap_or(bytes)
        .split(|byte| *byte == 0);
    let called = all
        .next()
        .and_then(|path| path.rsplit(|byte| *byte == b'/').next());
    let own = binary.rsplit('/').next().unwrap_or_default();
    // Otherwise each command of an Alpine image would be `/bin/busybox`.
    let command =
        called.filter(|of| MULTI_CALL.contains(&own) && !of.is_empty() && *of != own.as_bytes());
    let mut shown = String::with_capacity(bytes.len());
    for argument in command.into_iter().chain(all) {
        if !shown.is_empty() {
            shown.push(' ');
        }
        let quote = (argument.is_empty() || argument.contains(&b' ')).then_some('"');
        shown.extend(quote);
        push_text(&mut shown, argument);
        shown.extend(quote);
    }
    shown
}

fn text(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    push_text(&mut text, bytes);
    text
}

/// Writes `\xNN` for bytes that are not UTF-8, for control characters, and for those that reorder a line.
fn push_text(text: &mut String, bytes: &[u8]) {
    if bytes.iter().all(|byte| matches!(byte, b' '..=b'~'))
        && let Ok(plain) = str::from_utf8(bytes)
    {
        return text.push_str(plain);
    }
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
                escape(text, character.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(character);
            }
        }
        escape(text, chunk.invalid());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn arguments_stay_text() {
        let bytes = b"sh\0-c\0a b\0\0\x1b[2J\xff\xc3\xa9\xc2\x9b\0";
        assert_eq!(
            arguments("/bin/dash", bytes),
            r#"-c "a b" "" \x1b[2J\xffé\xc2\x9b"#
        );
        assert_eq!(arguments("/bin/busybox", b""), "");
    }

    #[test]
    fn a_multi_call_binary_keeps_its_command() {
        for called in [&b"/bin/ls\0-l\0"[..], b"busybox\0ls\0-l\0"] {
            assert_eq!(arguments("/bin/busybox", called), "ls -l");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_yield_a_control_character(bytes in any::<Vec<u8>>()) {
            prop_assert!(!arguments("/bin/busybox", &bytes).contains(char::is_control));
        }
    }
}
