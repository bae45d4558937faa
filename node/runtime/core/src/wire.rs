//! Puts events together from encoded parts.
//!
//! Protobuf reads two concatenated messages as one with the fields of both. So the parts that many events share, such as a
//! pod with its labels, are encoded once and then only copied.

use clustermesh_api::runtime::EncodedEvent;
use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_api::tetragon::{
    BinaryProperties, Capabilities, EventType, FileProperties, InodeProperties, Namespace,
    Namespaces, Process, ProcessCredentials, ProcessPrivilegesChanged as Raised,
};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::record::{Privileges, Record};

/// Numbers of fields in each event about a process.
const PROCESS: u32 = 1;
const PARENT: u32 = 2;
/// Number of the field in `Process`.
const PARENT_EXEC_ID: u32 = 12;
/// Limit of a field's key and length.
const PREFIX_BYTES_MAX: usize = 8;

/// The processes of an event, each in parts.
pub(crate) struct Family<'a> {
    pub process: [&'a [u8]; 3],
    pub parent: [&'a [u8]; 2],
    /// Each with the `exec_id` of its own parent, if that is known.
    pub ancestors: Vec<(&'a [u8], Option<&'a str>)>,
}

fn put(to: &mut Vec<u8>, field: u32, parts: &[&[u8]]) {
    encode_key(field, WireType::LengthDelimited, to);
    encode_varint(parts.iter().map(|part| part.len() as u64).sum(), to);
    parts.iter().for_each(|part| to.extend_from_slice(part));
}

impl Family<'_> {
    /// Adds these processes to an event that has none. `envelope` has the other fields of the response.
    pub fn encode(&self, event: &Event, envelope: &[u8]) -> Option<EncodedEvent> {
        let (kind, ancestors, own) = match event {
            Event::ProcessExec(of) => (EventType::ProcessExec, 3, of.encode_to_vec()),
            Event::ProcessExit(of) => (EventType::ProcessExit, 6, of.encode_to_vec()),
            Event::ProcessKprobe(of) => (EventType::ProcessKprobe, 13, of.encode_to_vec()),
            Event::ProcessTracepoint(of) => (EventType::ProcessTracepoint, 11, of.encode_to_vec()),
            Event::ProcessLsm(of) => (EventType::ProcessLsm, 10, of.encode_to_vec()),
            Event::ProcessThrottle(_) | Event::RateLimitInfo(_) => return None,
        };
        let (mut all, mut link) = (Vec::with_capacity(1_000), Vec::new());
        put(&mut all, PROCESS, &self.process);
        put(&mut all, PARENT, &self.parent);
        for (ancestor, parent) in &self.ancestors {
            link.clear();
            if let Some(parent) = parent {
                put(&mut link, PARENT_EXEC_ID, &[parent.as_bytes()]);
            }
            put(&mut all, ancestors, &[ancestor, &link]);
        }
        let mut whole =
            Vec::with_capacity(PREFIX_BYTES_MAX + all.len() + own.len() + envelope.len());
        // A type has the number of its field.
        put(&mut whole, kind as u32, &[&all, &own]);
        whole.extend_from_slice(envelope);
        Some(EncodedEvent(whole))
    }
}

/// Returns the properties of an exec's file, if it has changed privileges or lies in no directory.
pub(crate) fn binary_properties(record: &Record) -> Option<BinaryProperties> {
    let (image, privileges) = (
        record.process.image.as_ref()?,
        &record.thread.as_ref()?.privileges,
    );
    let [uid, gid, _, _, euid, egid, ..] = privileges.ids;
    let changed =
        |real: u32, effective: u32| (image.is_privileged && real != effective).then_some(effective);
    let (setuid, setgid) = (changed(uid, euid), changed(gid, egid));
    // Such a file clears the ambient set, so it is the only source of a user's capabilities.
    let has_capabilities =
        image.is_privileged && uid != 0 && euid != 0 && privileges.capabilities[2] != 0;
    let raised = [
        has_capabilities.then_some(Raised::PrivilegesRaisedExecFileCap),
        (setuid == Some(0)).then_some(Raised::PrivilegesRaisedExecFileSetuid),
        (setgid == Some(0)).then_some(Raised::PrivilegesRaisedExecFileSetgid),
    ];
    let properties = BinaryProperties {
        setuid,
        setgid,
        privileges_changed: raised.into_iter().flatten().map(i32::from).collect(),
        file: image.unlinked.map(|number| FileProperties {
            inode: Some(InodeProperties {
                number,
                links: Some(0),
            }),
            path: record.process.binary.clone(),
        }),
    };
    (properties != BinaryProperties::default()).then_some(properties)
}

/// Returns the part of a process that has its privileges.
pub(crate) fn of_privileges(privileges: &Privileges, host_namespaces: &[u64]) -> Vec<u8> {
    let namespace = |index: usize| {
        let inum = privileges.namespaces[index];
        let is_host = host_namespaces.get(index) == Some(&inum.into());
        (inum != 0).then_some(Namespace { inum, is_host })
    };
    let [
        uts,
        ipc,
        mnt,
        pid,
        pid_for_children,
        net,
        time,
        time_for_children,
        cgroup,
        user,
    ] = std::array::from_fn(namespace);
    let set = |bits: u64| Vec::from_iter((0..64i32).filter(|bit| bits >> bit & 1 == 1));
    let [effective, inheritable, permitted] = privileges.capabilities.map(set);
    let [uid, gid, suid, sgid, euid, egid, fsuid, fsgid] = privileges.ids.map(Some);
    let process = Process {
        cap: Some(Box::new(Capabilities {
            permitted,
            effective,
            inheritable,
        })),
        ns: Some(Box::new(Namespaces {
            uts,
            ipc,
            mnt,
            pid,
            pid_for_children,
            net,
            time,
            time_for_children,
            cgroup,
            user,
        })),
        process_credentials: Some(Box::new(ProcessCredentials {
            uid,
            gid,
            euid,
            egid,
            suid,
            sgid,
            fsuid,
            fsgid,
            caps: None,
        })),
        ..Process::default()
    };
    process.encode_to_vec()
}

#[cfg(test)]
mod tests {
    use clustermesh_api::tetragon::{
        GetEventsResponse, ProcessExec, ProcessExit, ProcessKprobe, ProcessLsm, ProcessTracepoint,
    };

    use super::*;

    #[test]
    fn the_parts_decode_as_one_event_of_each_type() {
        let process = |binary: &str, cwd: &str, parent: &str| Process {
            binary: binary.to_owned(),
            cwd: cwd.to_owned(),
            parent_exec_id: parent.to_owned(),
            ..Process::default()
        };
        let long = "l".repeat(20_000);
        let [child, shell, init] =
            [&*long, "sh", "init"].map(|of| process(of, "", "").encode_to_vec());
        let directory = process("", "/", "").encode_to_vec();
        let family = Family {
            process: [&child, &[], &directory],
            parent: [&shell, &directory],
            ancestors: vec![(&shell, Some("id")), (&init, None)],
        };
        let envelope = GetEventsResponse {
            node_name: "n1".to_owned(),
            ..GetEventsResponse::default()
        };
        macro_rules! check {
            ($($kind:ident),+) => {$(
                let encoded = family.encode(&Event::$kind($kind::default()), &envelope.encode_to_vec()).unwrap();
                let mut whole = $kind::default();
                (whole.process, whole.parent) = (Some(process(&long, "/", "")), Some(process("sh", "/", "")));
                whole.ancestors = vec![process("sh", "", "id"), process("init", "", "")];
                let expected = GetEventsResponse { event: Some(Event::$kind(whole)), ..envelope.clone() };
                assert_eq!(encoded.decoded(), expected);
                assert!(!encoded.is_loss());
                assert_eq!(EncodedEvent::decode(encoded.encode_to_vec().as_slice()), Ok(encoded));
            )+};
        }
        check!(
            ProcessExec,
            ProcessExit,
            ProcessKprobe,
            ProcessTracepoint,
            ProcessLsm
        );
    }
}
