//! The `lists` and `enforcers` of a policy, which name calls.

use serde::Deserialize;

use super::fields::{Fields, Read, refused};
use super::tracing::Target;
use crate::manifest::check::at_most;

/// Limit of calls in a list, and in all enforcers.
const MAX_CALLS: usize = 1_024;
const SYSCALL_PREFIXES: [&str; 5] = [
    "sys_",
    "__x64_sys_",
    "__arm64_sys_",
    "x64/sys_",
    "arm64/sys_",
];
const PREFIXES_OF_32_BITS: [&str; 3] = ["__ia32_", "i386/", "arm32/"];

#[derive(Default, Deserialize)]
#[serde(default)]
struct List {
    name: String,
    values: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Enforcer {
    #[serde(alias = "syscalls")]
    calls: Vec<String>,
}

pub(super) struct Lists {
    lists: Vec<List>,
    enforced: Vec<Target>,
}

/// Returns the meaning of a kprobe's `call`.
pub(super) fn target(call: &str) -> Target {
    match SYSCALL_PREFIXES.iter().find_map(|of| call.strip_prefix(of)) {
        Some(name) => Target::Syscall(name.to_owned()),
        None => Target::Function(call.to_owned()),
    }
}

impl Lists {
    pub fn take(fields: &mut Fields<'_>) -> Read<Self> {
        let mut all = Self {
            lists: fields.take("lists")?,
            enforced: Vec::new(),
        };
        for list in &all.lists {
            at_most("spec.lists (values)", list.values.len(), MAX_CALLS)?;
        }
        // The second name is that of Tetragon 1.0.
        for section in ["enforcers", "killers"] {
            let (field, enforcers): (_, Vec<Enforcer>) =
                (format!("spec.{section}"), fields.take(section)?);
            for call in enforcers.iter().flat_map(|of| &of.calls) {
                let calls = all.calls(call).or_else(|reason| refused(&field, reason))?;
                let targets = Vec::from_iter(calls.into_iter().map(target));
                all.enforced.extend(targets);
                at_most(&field, all.enforced.len(), MAX_CALLS)?;
            }
        }
        Ok(all)
    }

    /// Returns the call itself, or those of `list:NAME`.
    pub fn calls<'a>(&'a self, call: &'a str) -> Result<Vec<&'a str>, String> {
        let Some(name) = call.strip_prefix("list:") else {
            return Ok(vec![call]);
        };
        let mut lists = self.lists.iter();
        match lists.find(|list| list.name == name && !list.values.is_empty()) {
            Some(list) => Ok(list.values.iter().map(String::as_str).collect()),
            None => Err(format!(
                "lists has no {name:?} with values; generated lists are not supported"
            )),
        }
    }

    /// Returns the names or digits that a value stands for. No hook sees 32-bit calls, so it leaves those out.
    pub fn syscalls(&self, value: &str) -> Result<Vec<String>, String> {
        let calls = self.calls(value)?.into_iter();
        let calls = calls.filter(|call| !PREFIXES_OF_32_BITS.iter().any(|of| call.starts_with(of)));
        let names = calls.map(|call| match target(call) {
            Target::Syscall(name) => Ok(name),
            _ if call.parse::<u16>().is_ok() => Ok(call.to_owned()),
            _ => Err(format!("{call:?} is not a system call such as sys_dup")),
        });
        match names.collect::<Result<Vec<_>, _>>()? {
            names if names.is_empty() => Err("32-bit system calls are not supported".to_owned()),
            names => Ok(names),
        }
    }

    pub fn enforces(&self, target: &Target) -> bool {
        self.enforced.contains(target)
    }
}
