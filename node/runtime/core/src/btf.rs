//! Finds functions, members of structs and values of enums in the kernel's BTF. aya does not expose them.

use std::collections::HashMap;

use clustermesh_ebpf_runtime::{FIELDS, Field};

use crate::bytes::Bytes;

const MAGIC: u32 = 0xeb9f;
const INTEGER: u32 = 1;
const POINTER: u32 = 2;
const ARRAY: u32 = 3;
const STRUCT: u32 = 4;
const UNION: u32 = 5;
const ENUM: u32 = 6;
const TYPEDEF: u32 = 8;
const FUNCTION: u32 = 12;
/// Limit of anonymous members that one search enters. It also ends a cycle.
const NESTED_MAX: usize = 256;

pub(crate) const IS_ARM: bool = cfg!(target_arch = "aarch64");
/// Value of the global `COMPAT`: `TIF_32BIT` or `TS_COMPAT`.
pub const COMPAT: u32 = if IS_ARM { 1 << 22 } else { 2 };

/// The BTF cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BtfError {
    /// It is cut off, or has a kind of type that is newer than this reader.
    #[error("the kernel's BTF has an unknown format")]
    Format,
    /// A struct lacks a member.
    #[error("the kernel's BTF has no {0}.{1}")]
    Missing(&'static str, &'static str),
}

/// The values of the eBPF programs' globals that depend on the kernel.
#[derive(Debug, PartialEq, Eq)]
pub struct KernelLayout {
    /// In the order of [`FIELDS`].
    pub offsets: Vec<u32>,
    /// A cgroup lists its ancestors by their IDs.
    pub has_ancestor_ids: bool,
    /// Index of the cgroup controller `pids`, if the kernel has it.
    pub pids_controller: Option<u32>,
    /// IDs of the tracepoints `sys_enter` and `sys_exit`.
    pub syscall_tracepoints: [Option<u32>; 2],
    /// ID of `security_file_open`, on which the loader also tries a gate.
    pub file_open: Option<u32>,
}

impl KernelLayout {
    /// Reads the contents of `/sys/kernel/btf/vmlinux`.
    ///
    /// # Errors
    /// They are malformed, or lack a member that the programs read.
    pub fn read(bytes: &[u8]) -> Result<Self, BtfError> {
        let btf = Btf::parse(bytes).ok_or(BtfError::Format)?;
        let ancestor_ids = btf.offset("cgroup", "ancestor_ids");
        let offsets = FIELDS.iter().map(|&(field, of, member)| {
            let renamed = match field {
                Field::CgroupAncestors => ancestor_ids,
                // A kernel without the audit subsystem lacks it.
                Field::TaskLogin => btf.offset(of, member).or(Some(0)),
                // Without it, gates miss the first exec of a container. `sched_process_exec` still covers that.
                Field::FsInExec => btf.offset(of, member).or(Some(0)),
                Field::NodeParent => btf.offset(of, "__parent"),
                Field::RegistersNumber if IS_ARM => btf.offset(of, "syscallno"),
                Field::RegistersFirst if IS_ARM => btf.offset(of, "orig_x0"),
                Field::ThreadStatus if IS_ARM => btf.offset(of, "flags"),
                // A kernel without these namespaces has null pointers to them.
                Field::TimeCommon | Field::IpcCommon => btf.offset(of, member).or(Some(0)),
                _ => None,
            };
            let found = renamed.or_else(|| btf.offset(of, member));
            found.ok_or(BtfError::Missing(of, member))
        });
        Ok(Self {
            offsets: offsets.collect::<Result<_, _>>()?,
            has_ancestor_ids: ancestor_ids.is_some(),
            syscall_tracepoints: ["sys_enter", "sys_exit"]
                .map(|name| Some(btf.tracepoint(name)?.id)),
            file_open: btf
                .function("security_file_open")
                .map(|function| function.id),
            pids_controller: btf.enumerator("cgroup_subsys_id", "pids_cgrp_id"),
        })
    }
}

/// Returns the offsets of members, each given with the name of its struct.
///
/// # Errors
/// The contents of `/sys/kernel/btf/vmlinux` are malformed, or lack a member.
pub fn offsets<const N: usize>(
    bytes: &[u8],
    members: [(&'static str, &'static str); N],
) -> Result<[u32; N], BtfError> {
    let btf = Btf::parse(bytes).ok_or(BtfError::Format)?;
    let mut found = [0; N];
    for (offset, (of, member)) in found.iter_mut().zip(members) {
        *offset = btf
            .offset(of, member)
            .ok_or(BtfError::Missing(of, member))?;
    }
    Ok(found)
}

/// A function or tracepoint, with the IDs of its types.
pub(crate) struct Signature {
    pub id: u32,
    pub parameters: Vec<u32>,
    pub returned: u32,
}

/// A type without its qualifiers and aliases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape<'a> {
    /// With its size in bytes.
    Integer(u32),
    Pointer(u32),
    Array,
    Struct(&'a [u8]),
    Other,
}

struct Type<'a> {
    name: u32,
    kind: u32,
    /// The type that it refers to, or its size.
    target: u32,
    /// Its members or enumerators.
    rest: &'a [u8],
}

pub(crate) struct Btf<'a> {
    /// Type 1 comes first.
    types: Vec<Type<'a>>,
    strings: &'a [u8],
    /// IDs by kind and name.
    index: HashMap<(u32, &'a [u8]), Vec<u32>>,
}

impl<'a> Btf<'a> {
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut header = Bytes(bytes);
        if header.u32()? & 0xffff != MAGIC {
            return None;
        }
        let body = bytes.get(header.u32()? as usize..)?;
        let mut section = || {
            body.get(header.u32()? as usize..)?
                .get(..header.u32()? as usize)
        };
        let (mut left, strings) = (Bytes(section()?), section()?);
        let mut types = Vec::new();
        while !left.0.is_empty() {
            let (name, info, target) = (left.u32()?, left.u32()?, left.u32()?);
            let (kind, count) = (info >> 24 & 0x1f, (info & 0xff_ffff) as usize);
            // The numbers are those of BTF_KIND_* in linux/btf.h.
            let rest = left.take(match kind {
                2 | 7..=12 | 16 | 18 => 0,
                1 | 14 | 17 => 4,
                3 => 12,
                ENUM | 13 => 8 * count,
                STRUCT | UNION | 15 | 19 => 12 * count,
                _ => return None,
            })?;
            types.push(Type {
                name,
                kind,
                target,
                rest,
            });
        }
        let mut index = HashMap::<_, Vec<u32>>::new();
        for (id, of) in (1..).zip(&types) {
            if of.name != 0 && matches!(of.kind, STRUCT | ENUM | TYPEDEF | FUNCTION) {
                index
                    .entry((of.kind, text(strings, of.name)))
                    .or_default()
                    .push(id);
            }
        }
        Some(Self {
            types,
            strings,
            index,
        })
    }

    fn get(&self, id: u32) -> Option<&Type<'a>> {
        self.types.get((id as usize).wrapping_sub(1))
    }

    fn plain(&self, id: u32) -> Option<&Type<'a>> {
        let chain = std::iter::successors(self.get(id), |of| self.get(of.target));
        chain
            .take(NESTED_MAX)
            .find(|of| !matches!(of.kind, TYPEDEF..=11 | 18))
    }

    pub fn shape(&self, id: u32) -> Shape<'a> {
        self.plain(id).map_or(Shape::Other, |of| match of.kind {
            INTEGER | ENUM => Shape::Integer(of.target),
            POINTER => Shape::Pointer(of.target),
            ARRAY => Shape::Array,
            STRUCT | UNION => Shape::Struct(text(self.strings, of.name)),
            _ => Shape::Other,
        })
    }

    /// Returns whether the type is this typedef, or an alias of it.
    pub fn is_alias(&self, id: u32, name: &str) -> bool {
        let chain = std::iter::successors(self.get(id), |of| self.get(of.target));
        let mut aliases = chain
            .take(NESTED_MAX)
            .take_while(|of| matches!(of.kind, TYPEDEF..=11 | 18));
        aliases.any(|of| self.is_named(of.name, name))
    }

    /// Returns the ID of a struct.
    pub fn structure(&self, name: &str) -> Option<u32> {
        self.ids(STRUCT, name).first().copied()
    }

    fn ids(&self, kind: u32, name: &str) -> Vec<u32> {
        self.index
            .get(&(kind, name.as_bytes()))
            .cloned()
            .unwrap_or_default()
    }

    pub fn function(&self, name: &str) -> Option<Signature> {
        let id = *self.ids(FUNCTION, name).first()?;
        self.signature(id, self.get(id)?.target, 0)
    }

    /// Its type is a pointer to a function, whose first parameter the programs do not get.
    pub fn tracepoint(&self, name: &str) -> Option<Signature> {
        let id = *self.ids(TYPEDEF, &format!("btf_trace_{name}")).first()?;
        self.signature(id, self.plain(id)?.target, 1)
    }

    fn signature(&self, id: u32, prototype: u32, skipped: usize) -> Option<Signature> {
        let prototype = self.get(prototype)?;
        let parameters = prototype.rest.chunks(8).skip(skipped);
        Some(Signature {
            id,
            parameters: parameters
                .map(|entry| Bytes(entry.get(4..)?).u32())
                .collect::<Option<_>>()?,
            returned: prototype.target,
        })
    }

    /// Returns the offset and the type of a member. A bit field has the type 0.
    pub fn member(&self, of: u32, name: &str) -> Option<(u32, u32)> {
        self.member_in(
            self.plain(of)
                .filter(|of| matches!(of.kind, STRUCT | UNION))?,
            name,
        )
    }

    fn is_named(&self, name: u32, wanted: &str) -> bool {
        text(self.strings, name) == wanted.as_bytes()
    }

    fn named(&self, kind: u32, name: &str) -> impl Iterator<Item = &Type<'a>> {
        self.ids(kind, name)
            .into_iter()
            .filter_map(|id| self.get(id))
    }

    /// Returns the offset in bytes. Drivers reuse the names of structs, so the first with such a member counts.
    pub fn offset(&self, of: &str, member: &str) -> Option<u32> {
        let mut structs = self.named(STRUCT, of);
        structs.find_map(|found| Some(self.member_in(found, member)?.0))
    }

    fn member_in(&self, outer: &Type<'a>, member: &str) -> Option<(u32, u32)> {
        let mut open = vec![(outer.rest, 0u32)];
        for _ in 0..NESTED_MAX {
            let (members, base) = open.pop()?;
            for entry in members.chunks(12) {
                let mut entry = Bytes(entry);
                let (name, of_type, bits) = (entry.u32()?, entry.u32()?, entry.u32()?);
                // The upper byte is the size of a bit field.
                let offset = base.checked_add((bits & 0xff_ffff) / 8)?;
                if self.is_named(name, member) {
                    return Some((offset, if bits >> 24 == 0 { of_type } else { 0 }));
                }
                let inner = self.get(of_type);
                let inner = inner.filter(|of| name == 0 && matches!(of.kind, STRUCT | UNION));
                open.extend(inner.map(|inner| (inner.rest, offset)));
            }
        }
        None
    }

    fn enumerator(&self, of: &str, name: &str) -> Option<u32> {
        let mut entries = self.named(ENUM, of).flat_map(|found| found.rest.chunks(8));
        entries.find_map(|entry| {
            let mut entry = Bytes(entry);
            self.is_named(entry.u32()?, name).then(|| entry.u32())?
        })
    }
}

fn text(strings: &[u8], name: u32) -> &[u8] {
    let rest = strings.get(name as usize..).unwrap_or_default();
    std::ffi::CStr::from_bytes_until_nul(rest)
        .unwrap_or_default()
        .to_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_found_within_anonymous_unions_and_a_cycle_ends() {
        let strings = b"\0file\0f_path\0f\0";
        let (file, f_path, f) = (1, 6, 13);
        let of_file = [file, STRUCT << 24 | 2, 32, f, 0, 0, 0, 2, 64];
        let union = [0, UNION << 24 | 2, 16, 0, 2, 0, f_path, 0, 32];
        let header = [MAGIC, 24, 0, 72, 72, 15];
        let words = header.iter().chain(&of_file).chain(&union);
        let mut bytes: Vec<u8> = words.flat_map(|word| word.to_ne_bytes()).collect();
        bytes.extend(strings);
        let btf = Btf::parse(&bytes).unwrap();
        assert_eq!(btf.offset("file", "f_path"), Some(12));
        assert_eq!(btf.offset("file", "f"), Some(0));
        assert_eq!(btf.offset("file", "f_pos"), None);
        let missing = BtfError::Missing("task_struct", "tgid");
        assert_eq!(KernelLayout::read(&bytes), Err(missing));
        assert_eq!(KernelLayout::read(&bytes[..80]), Err(BtfError::Format));
    }
}
