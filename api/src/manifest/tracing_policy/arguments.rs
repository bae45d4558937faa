//! Checks the `args`, `data` and `returnArg` of a hook.

use super::fields::{Fields, Read, printable, refused};
use super::hooks::is_identifier;
use super::selectors::Placed;
use super::tracing::{self, Hook, SYSCALL_NUMBER, Section, Target, Type};
use super::{Argument, functions};

/// In the format of a system call's tracepoint, four common fields come first, and then the call's number.
const NUMBER_FIELD: u32 = 4;
const FIRST_FIELD: u32 = 5;

const TYPES: &[(&str, Type)] = &[
    ("int", Type::Signed(4)),
    ("int8", Type::Signed(1)),
    ("int16", Type::Signed(2)),
    ("int32", Type::Signed(4)),
    ("int64", Type::Signed(8)),
    ("sint8", Type::Signed(1)),
    ("sint16", Type::Signed(2)),
    ("sint32", Type::Signed(4)),
    ("sint64", Type::Signed(8)),
    ("long", Type::Signed(8)),
    ("uint8", Type::Unsigned(1)),
    ("uint16", Type::Unsigned(2)),
    ("uint32", Type::Unsigned(4)),
    ("uint64", Type::Unsigned(8)),
    ("ulong", Type::Unsigned(8)),
    ("size_t", Type::Unsigned(8)),
    ("capability", Type::Capability),
    ("string", Type::Text),
    ("char_buf", Type::Buffer(None)),
    ("char_iovec", Type::Vector(0)),
    ("fd", Type::Descriptor),
    ("file", Type::File),
    ("path", Type::Path),
    ("linux_binprm", Type::Binprm),
    ("filename", Type::Filename),
    ("module", Type::Module),
    ("load_info", Type::LoadInfo),
    ("iov_iter", Type::Iterator),
    ("sock", Type::Sock),
    ("socket", Type::Socket),
    ("sockaddr", Type::Sockaddr),
    ("cred", Type::Credentials),
    ("user_namespace", Type::UserNamespace),
    ("kernel_cap_t", Type::CapabilitySet(None)),
    ("cap_effective", Type::CapabilitySet(Some(0))),
    ("cap_inheritable", Type::CapabilitySet(Some(1))),
    ("cap_permitted", Type::CapabilitySet(Some(2))),
    ("syscall64", Type::Syscall),
    ("skb", Type::Packet),
    ("net_device", Type::Device),
    ("dentry", Type::Dentry),
    ("kiocb", Type::Kiocb),
    ("bpf_cmd", Type::BpfCommand),
    ("bpf_attr", Type::BpfAttributes),
    ("bpf_prog", Type::BpfProgram),
    ("bpf_map", Type::BpfMap),
    ("perf_event", Type::PerfEvent),
];

/// The field that declares an argument.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Parameter,
    Task,
    Result,
}

/// Returns the target's parameter that the policy's index means, or `None` for the return value.
fn parameter(field: &str, index: u32, hook: &Hook) -> Read<Option<u32>> {
    match (&hook.section, &hook.target) {
        (Section::Tracepoint(_), Target::Syscall(_) | Target::Syscalls) => {
            match (index, hook.at_return, &hook.target) {
                (NUMBER_FIELD, ..) => Ok(Some(SYSCALL_NUMBER)),
                (FIRST_FIELD, true, _) => Ok(None),
                (FIRST_FIELD, false, _) | (FIRST_FIELD..=10, false, Target::Syscall(_)) => {
                    Ok(Some(index - FIRST_FIELD))
                }
                _ => refused(
                    field,
                    "index 4 is the number of a system call; 5 is its first argument, or its return value",
                ),
            }
        }
        // This LSM hook has the protection twice: as requested, and as applied.
        (Section::Lsm, _) if hook.name == "mmap_file" && index > 1 => Ok(Some(index - 1)),
        _ => Ok(Some(index)),
    }
}

fn type_of(field: &str, argument: &Argument, hook: &Hook) -> Read<Type> {
    let name = match (argument.r#type.as_str(), &hook.target) {
        ("" | "auto", Target::Syscalls) if argument.index == FIRST_FIELD && !hook.at_return => {
            "uint64"
        }
        ("" | "auto", Target::Syscalls) => "int64",
        // The kernel makes its `struct filename` from this string.
        ("filename", Target::Syscall(_)) => "string",
        (name, _) => name,
    };
    match TYPES.iter().find(|(known, _)| *known == name) {
        Some((_, kind)) => Ok(*kind),
        None => {
            let known = Vec::from_iter(TYPES.iter().map(|(name, _)| *name)).join(", ");
            refused(
                format!("{field}.type"),
                format!("{name:?} is not supported; use nop, {known}"),
            )
        }
    }
}

/// Adds it to the hook, unless it is a `nop` or does not fit the call.
pub(super) fn add_argument(
    field: &str,
    argument: &Argument,
    source: Source,
    hook: &mut Hook,
) -> Read<Placed> {
    let mut fields = Fields::new(field, &argument.other);
    let resolve: String = fields.take("resolve")?;
    let size_index: u32 = fields.take("sizeArgIndex")?;
    let is_copied_at_return = fields.take::<bool>("returnCopy")? && hook.section == Section::Kprobe;
    // It raises a limit of Tetragon. Nodes report ours in the policy's state.
    fields.take::<bool>("maxData")?;
    let is_of_task = source == Source::Task;
    if is_of_task && (fields.take::<String>("source")? != "current_task" || resolve.is_empty()) {
        return refused(field, "needs source: current_task, and resolve");
    }
    fields.finish()?;
    if argument.r#type == "nop" {
        return Ok(None);
    }
    // `sizeArgIndex` counts from 1.
    let size = size_index
        .checked_sub(1)
        .map(|index| parameter(field, index, hook));
    let kind = match (type_of(field, argument, hook)?, size.transpose()?.flatten()) {
        (Type::Buffer(_), None) if !is_copied_at_return => Type::Text,
        (Type::Buffer(_), size) => Type::Buffer(size),
        (Type::Vector(_), Some(size)) if !is_copied_at_return => Type::Vector(size),
        (Type::Vector(_), _) => {
            return refused(field, "char_iovec needs sizeArgIndex, and no returnCopy");
        }
        (kind, _) => kind,
    };
    if !resolve.is_empty() && !is_identifier(&resolve.replace('.', "")) {
        return refused(
            format!("{field}.resolve"),
            "must be names of members, with dots between them",
        );
    }
    let read = tracing::Argument {
        index: match source {
            Source::Parameter => parameter(field, argument.index, hook)?,
            Source::Task => Some(0),
            Source::Result => None,
        },
        is_of_task,
        resolve,
        kind,
        label: printable(&argument.label),
    };
    if let Err(reason) = check_type(&hook.target, &read, &argument.r#type) {
        if source != Source::Parameter || !read.resolve.is_empty() {
            return refused(field, reason);
        }
        hook.misfits.push((field.to_owned(), reason));
        return Ok(None);
    }
    hook.at_return |= is_copied_at_return;
    let place = hook.arguments.len();
    // `raw_syscalls` has all six parameters in one field.
    let is_array = hook.target == Target::Syscalls && read.index == Some(0);
    let others = (1..SYSCALL_NUMBER).filter(|_| is_array);
    hook.arguments.push(read.clone());
    hook.arguments.extend(others.map(|index| tracing::Argument {
        index: Some(index),
        ..read.clone()
    }));
    Ok((!is_array).then_some((place, kind)))
}

fn check_type(target: &Target, argument: &tracing::Argument, name: &str) -> Result<(), String> {
    let kind = argument.kind;
    let is_bytes = matches!(kind, Type::Buffer(_) | Type::Vector(_));
    let is_plain = argument.resolve.is_empty();
    let is_integer = kind.is_integer() || kind == Type::Descriptor;
    let fails = |reason: &str| Err(reason.to_owned());
    match (target, argument.index) {
        _ if argument.is_of_task && !is_bytes => Ok(()),
        (Target::Syscalls, _) if kind.is_integer() && is_plain => Ok(()),
        (Target::Syscalls, _) => fails("raw_syscalls has only integers"),
        (Target::Syscall(_), _)
            if is_plain
                && (is_integer || is_bytes || matches!(kind, Type::Text | Type::Sockaddr)) =>
        {
            Ok(())
        }
        // The caller chooses these pointers, so they must never be followed into the kernel's memory.
        (Target::Syscall(_), _) => fails(
            "a system call has integers, string, char_buf, char_iovec, fd and sockaddr, without resolve",
        ),
        (Target::Function(_), Some(_)) if is_plain && matches!(kind, Type::Buffer(_)) => Ok(()),
        _ if is_bytes => {
            fails("only system calls have char_iovec, and only those and functions have char_buf")
        }
        (Target::Function(function), Some(index)) if is_plain => {
            let Some(signature) = functions::signature(function) else {
                return Ok(());
            };
            let fits = |known: &&str| {
                ["nop", name].contains(known)
                    || (*known == "int" && is_integer)
                    || (*known, name) == ("filename", "string")
            };
            if signature.get(index as usize).is_some_and(fits) {
                return Ok(());
            }
            let known = signature.iter().enumerate();
            let known =
                Vec::from_iter(known.map(|(index, of)| format!("index {index} of type {of}")));
            Err(format!(
                "index {index} of type {name:?} is not supported; this hook has {}",
                known.join(" and ")
            ))
        }
        _ => Ok(()),
    }
}
