//! Fits a TracingPolicy to a kernel: finds the points for each hook, and the way to each value there.
//!
//! The *full* level attaches to the functions that a policy names. The *base* level has only tracepoints, and uses
//! substitutes for the common functions. A policy notes each way in which it departs from its text.

mod place;
mod routes;
mod sockets;
mod substitutes;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use clustermesh_api::manifest::TracingPolicyManifest;
use clustermesh_api::manifest::tracing::{
    Condition, Hook, SYSCALL_NUMBER, Subject, Target, Type, Values,
};
use clustermesh_ebpf_runtime::fetch::{Fetch, Form};
use clustermesh_ebpf_runtime::point;
use clustermesh_ebpf_runtime::table::PLANES;

use crate::btf::{Btf, BtfError};
use crate::table::blocks;
use routes::{Route, syscall_number};

/// Limit of one policy's entries in `PATHS`. A few thousand ranges could otherwise fill that map, and this process's memory.
const ENTRIES_MAX: usize = clustermesh_ebpf_runtime::PATHS_MAX as usize / 4;

/// An error is the reason why a policy is refused.
type Fit<T> = Result<T, String>;

/// The kernel that policies are fitted to.
pub struct Kernel<'a> {
    btf: Btf<'a>,
    is_full: bool,
}

impl<'a> Kernel<'a> {
    /// Reads the contents of `/sys/kernel/btf/vmlinux`. `is_full` says that programs may attach to functions.
    ///
    /// # Errors
    /// They are malformed.
    pub fn new(btf: &'a [u8], is_full: bool) -> Result<Self, BtfError> {
        let btf = Btf::parse(btf).ok_or(BtfError::Format)?;
        Ok(Self { btf, is_full })
    }

    /// Returns whether any program can read the registers of the current system call, as from Linux 5.15 on.
    fn has_registers(&self) -> bool {
        self.btf.function("bpf_task_pt_regs").is_some()
    }

    fn lacks(&self, target: &Target) -> bool {
        match target {
            Target::Function(name) => self.btf.function(name).is_none(),
            Target::Syscall(name) => syscall_number(name).is_none(),
            Target::Syscalls => false,
            Target::Tracepoint(name) => self.btf.tracepoint(name).is_none(),
        }
    }
}

/// A policy that a kernel can evaluate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Policy {
    /// Empty for a policy of the whole cluster.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Signals and denials are only reported.
    pub is_monitored: bool,
    /// Its hooks.
    pub hooks: Vec<Hook>,
    /// The ways in which it is approximate; empty if it is exact.
    pub notes: BTreeSet<String>,
    pub(crate) sites: Vec<Site>,
}

/// A hook at one point.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Site {
    pub point: u32,
    /// Place in [`Policy::hooks`].
    pub hook: usize,
    /// By selector.
    pub tests: Vec<Vec<Test>>,
    /// By selector: its `Action::tracking`, or `None` if it acts at another point. Here it then only hides later selectors.
    pub acting: Vec<Option<u8>>,
    /// The parts of each argument; none if this point lacks it.
    pub shown: Vec<Vec<Fetch>>,
}

/// A condition at one point.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Test {
    pub fetch: Fetch,
    pub is_negated: bool,
    pub values: Values,
}

impl Test {
    /// A mask goes into the fetch, so that the trie has only to tell zero from all else.
    fn new(mut fetch: Fetch, is_negated: bool, values: Values) -> Self {
        if let Values::Mask(mask) = values {
            fetch.ignored |= !mask;
            return Self::new(
                fetch,
                !is_negated,
                Values::Ranges(std::iter::once(0..=0).collect()),
            );
        }
        Self {
            fetch,
            is_negated,
            values,
        }
    }

    fn entries(&self) -> usize {
        match &self.values {
            Values::Texts(_, texts) => texts.len(),
            Values::Ranges(ranges) => ranges.iter().flat_map(blocks).count(),
            Values::Mask(_) => 0,
        }
    }
}

impl Policy {
    /// Reads a manifest.
    ///
    /// # Errors
    /// This release or this kernel cannot enforce it, although the server has accepted it.
    pub fn read(manifest: &TracingPolicyManifest, kernel: &Kernel<'_>) -> Result<Self, String> {
        let mut policy = Self {
            namespace: manifest.limited_to().unwrap_or_default().to_owned(),
            name: manifest.metadata.name.clone(),
            is_monitored: manifest.is_monitored(),
            ..Self::default()
        };
        let mut hooks = manifest
            .hooks()
            .map_err(|(field, fault)| format!("{field}: {fault}"))?;
        let absent = hooks.extract_if(.., |hook| hook.is_optional && kernel.lacks(&hook.target));
        policy.notes.extend(absent.map(|hook| {
            format!(
                "{} is left out, because the kernel without its modules lacks it",
                hook.name
            )
        }));
        if hooks.is_empty() {
            return Err("this kernel has none of its hooks".to_owned());
        }
        let tracks_sockets = hooks.iter().any(Hook::tracks_sockets);
        for hook in hooks {
            policy
                .add(&hook, kernel, tracks_sockets)
                .map_err(|reason| format!("{}: {reason}", hook.name))?;
            policy.hooks.push(hook);
        }
        let tests = policy.sites.iter().flat_map(|site| &site.tests).flatten();
        let entries: usize = tests.map(Test::entries).sum();
        if entries > ENTRIES_MAX {
            return Err(format!(
                "its values need {entries} map entries, and a policy can have {ENTRIES_MAX}; use fewer ranges"
            ));
        }
        Ok(policy)
    }

    /// Returns whether it has a signal or a denial, in either mode.
    #[must_use]
    pub fn can_enforce(&self) -> bool {
        self.hooks.iter().any(Hook::enforces)
    }

    /// Returns its points, each with the name of a hook.
    pub fn points(&self) -> impl Iterator<Item = (u32, &str)> {
        self.sites
            .iter()
            .map(|site| (site.point, self.hooks[site.hook].name.as_str()))
    }

    fn add(&mut self, hook: &Hook, kernel: &Kernel<'_>, tracks_sockets: bool) -> Fit<()> {
        let (routes, how) = kernel.routes(hook, self.is_monitored)?;
        let (routes, whose) = kernel.attribute(hook, routes, tracks_sockets)?;
        let mut note = |text: &str| self.notes.insert(format!("{} {text}", hook.name));
        let caveats = hook.selectors.iter().filter_map(|of| of.caveat);
        for text in caveats
            .chain([how])
            .chain(whose)
            .filter(|text| !text.is_empty())
        {
            note(text);
        }
        for (field, reason) in &hook.misfits {
            note(&format!("does not show {field}: {reason}"));
        }
        if hook.enforces() && hook.compares_return() {
            note("has matchReturnArgs, so all its signals come after the call");
        }
        let is_bytes = |kind| matches!(kind, Type::Buffer(_) | Type::Iterator);
        if matches!(hook.target, Target::Function(_))
            && hook.arguments.iter().any(|of| is_bytes(of.kind))
        {
            note("shows 511 bytes of a buffer, and only if that is the caller's memory");
        }
        for route in routes {
            if !hook.selectors.iter().any(route.acts) {
                continue;
            }
            let mut shown = Vec::new();
            for argument in &hook.arguments {
                if !self.namespace.is_empty() && kernel.shows_address(&route, argument) {
                    return Err("an integer stands for a pointer of the kernel, which only a TracingPolicy may see; use the type nop".to_owned());
                }
                let parts = kernel.argument(&route, argument)?;
                if parts.is_empty() {
                    note(
                        &argument
                            .index
                            .map_or("shows no return value".to_owned(), |index| {
                                format!("does not show argument {index}")
                            }),
                    );
                }
                shown.push(parts);
            }
            let mut tests = Vec::new();
            for selector in &hook.selectors {
                let own = selector
                    .conditions
                    .iter()
                    .map(|of| test(of, hook, &route, &shown));
                let all = own
                    .chain(route.guards.iter().cloned().map(Ok))
                    .collect::<Fit<Vec<_>>>()?;
                if all.len() > PLANES {
                    return Err("a selector has too many conditions for this kernel".to_owned());
                }
                tests.push(all);
            }
            if tests.iter().flatten().any(|test| test.fetch.is_user) {
                note("compares the caller's memory, which the caller can change or page out");
            }
            let acting = hook.selectors.iter().map(|selector| {
                let tracking = sockets::tracking(selector, hook, &route)?;
                Ok((route.acts)(selector).then_some(tracking))
            });
            self.sites.push(Site {
                acting: acting.collect::<Fit<_>>()?,
                point: route.point,
                hook: self.hooks.len(),
                tests,
                shown,
            });
        }
        self.notes.extend(hook.conditions().filter_map(|condition| match condition.subject {
            Subject::Pid(all) | Subject::NamespacePid(all) if all.count_ones() > 1 => {
                Some("followForks sees 15 living ancestors in the pod".to_owned())
            }
            Subject::ChangedNamespaces | Subject::ChangedCapabilities(_) => {
                Some("a change of namespaces or capabilities matches until the next exec, not only once".to_owned())
            }
            _ => None,
        }));
        Ok(())
    }
}

fn test(condition: &Condition, hook: &Hook, route: &Route, shown: &[Vec<Fetch>]) -> Fit<Test> {
    let of_process = |form, operand: u32| Fetch {
        form,
        operands: [operand, 0, 0],
        ..Fetch::default()
    };
    let fetch = match condition.subject {
        Subject::Argument(place, part) => {
            let found = shown[place].get(part.map_or(0, |part| part as usize));
            *found
                .ok_or("a selector compares a value that this kernel's tracepoints do not have")?
        }
        Subject::Binary(generations) => of_process(Form::Binary, generations.into()),
        Subject::Pid(generations) => of_process(Form::Pid, generations.into()),
        Subject::NamespacePid(generations) => of_process(Form::NamespacePid, generations.into()),
        Subject::Namespace(kind) => of_process(Form::Namespace, kind.into()),
        Subject::Capabilities(set) => of_process(Form::Capabilities, set.into()),
        _ if route.point & point::KIND == 0 => {
            return Err(
                "changes are counted from the last exec; use the tracepoint sys_enter_execve"
                    .to_owned(),
            );
        }
        Subject::ChangedNamespaces => of_process(Form::ChangedNamespaces, 0),
        Subject::ChangedCapabilities(set) => of_process(Form::ChangedCapabilities, set.into()),
        Subject::GainedCapabilities(set) => of_process(Form::GainedCapabilities, set.into()),
    };
    let values = match (condition.subject, &condition.values) {
        (Subject::Argument(place, _), Values::Texts(_, names))
            if hook.arguments[place].index == Some(SYSCALL_NUMBER)
                && hook.arguments[place].kind.is_integer() =>
        {
            syscall_numbers(names)?
        }
        (_, values) => values.clone(),
    };
    Ok(Test::new(fetch, condition.is_negated, values))
}

fn syscall_numbers(names: &[String]) -> Fit<Values> {
    let ranges = names.iter().map(|name| {
        let number = syscall_number(name).or(name.parse().ok()).map(u128::from);
        let number = number.ok_or(format!("this architecture has no system call {name:?}"))?;
        Ok(number..=number)
    });
    ranges.collect::<Fit<_>>().map(Values::Ranges)
}
