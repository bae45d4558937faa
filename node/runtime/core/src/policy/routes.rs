//! Chooses the points at which a hook is evaluated.

use std::rc::Rc;

use clustermesh_api::manifest::tracing::{
    Argument, Hook, Section, Selector, Subject, Target, Type, Values,
};
use clustermesh_ebpf_runtime::fetch::{Fetch, Form};
use clustermesh_ebpf_runtime::point;
use syscalls::Sysno;

use super::place::{Origin, Place};
use super::{Fit, Kernel, Test};
use crate::btf::{COMPAT, IS_ARM, Shape, Signature};

/// Functions, and the successors that have the same first parameters.
const RENAMED: [(&str, &str); 1] = [("security_bpf_map_alloc", "security_bpf_map_create")];

/// A point, and the sources of a hook's parameters there.
#[derive(Clone)]
pub(super) struct Route {
    pub point: u32,
    pub parameters: Vec<Origin>,
    pub returned: Origin,
    /// The types of those, if BTF has them.
    pub signature: Option<Rc<Signature>>,
    /// The point stands for the hook only if these hold.
    pub guards: Vec<Test>,
    /// The selectors that act here. The others have another route.
    pub acts: fn(&Selector) -> bool,
}

impl Route {
    pub const fn new(point: u32, parameters: Vec<Origin>) -> Self {
        Self {
            point,
            parameters,
            returned: Origin::Missing,
            signature: None,
            guards: Vec::new(),
            acts: |_| true,
        }
    }

    pub fn origin(&self, argument: &Argument) -> Origin {
        match argument.index {
            Some(index) => *self
                .parameters
                .get(index as usize)
                .unwrap_or(&Origin::Missing),
            None => self.returned,
        }
    }

    fn without_first_parameter(mut self) -> Self {
        self.parameters.remove(0);
        if let Some(signature) = self.signature.as_mut().and_then(Rc::get_mut) {
            signature.parameters.remove(0);
        }
        self
    }

    /// The route to a function or tracepoint itself. The return value follows the parameters.
    fn direct(kind: u32, signature: Signature) -> Self {
        let mut slots = (0..).map(|index| Origin::Stored(Place::argument(index)));
        let parameters = slots.by_ref().take(signature.parameters.len()).collect();
        let mut route = Self::new(kind | signature.id, parameters);
        route.returned = slots
            .next()
            .filter(|_| kind == point::RETURN)
            .unwrap_or(Origin::Missing);
        route.signature = Some(Rc::new(signature));
        route
    }
}

/// Newer kernels have a dentry before the only parameter of this check. A cluster may have kernels of both kinds.
fn expects_older_signature(name: &str, hook: &Hook, route: &Route) -> bool {
    let is_name =
        |of: &Argument| of.index == Some(0) && of.kind == Type::Text && of.resolve.is_empty();
    name == "security_inode_copy_up_xattr"
        && route.parameters.len() == 2
        && hook.arguments.iter().any(is_name)
}

/// Routes, and how they depart from the hook; that text is empty if they do not.
pub(super) type Routes = (Vec<Route>, &'static str);

pub(super) fn syscall_number(name: &str) -> Option<u32> {
    // These kernel functions are named differently from their system calls.
    let name = match name {
        "umount" => "umount2",
        "newuname" | "newstat" | "newlstat" | "newfstat" => &name[3..],
        _ => name,
    };
    name.parse::<Sysno>().ok()?.id().try_into().ok()
}

impl Kernel<'_> {
    pub(super) fn routes(&self, hook: &Hook, is_monitored: bool) -> Fit<Routes> {
        if let Some(routes) = self.at_exec(hook)? {
            return Ok(routes);
        }
        // As in Tetragon, a kprobe acts before the call, even if it reports the return value.
        let acts_first =
            hook.section == Section::Kprobe && hook.enforces() && !hook.compares_return();
        let at_return = hook.at_return && !acts_first;
        match &hook.target {
            Target::Syscall(name) if hook.overrides() && !is_monitored => {
                self.denied_syscall(name, hook.syscall_checks())
            }
            Target::Syscall(name) => Ok((vec![self.syscall(name, at_return)?], "")),
            Target::Syscalls => {
                let found = self.btf.tracepoint(&hook.name);
                let found = found.ok_or("this kernel has no tracepoints on system calls")?;
                let route = Route {
                    guards: vec![self.is_64_bits()?],
                    ..self.with_registers(point::TRACEPOINT | found.id, at_return)?
                };
                Ok((vec![route], "does not see 32-bit calls"))
            }
            Target::Tracepoint(name) => {
                let found = self
                    .btf
                    .tracepoint(name)
                    .ok_or("this kernel has no such tracepoint")?;
                Ok((vec![Route::direct(point::TRACEPOINT, found)], ""))
            }
            Target::Function(name) => match self.function(name) {
                Some(function) if self.is_full => {
                    let of_lsm = self.btf.function(&format!("bpf_lsm_{}", hook.name));
                    if hook.section == Section::Lsm
                        && hook.name != "mmap_file"
                        && of_lsm.is_some_and(|of| of.parameters != function.parameters)
                    {
                        return Err(format!(
                            "its arguments differ from those of {name}; use a kprobe on that"
                        ));
                    }
                    let can_deny = name.starts_with("security_")
                        && self.btf.shape(function.returned) == Shape::Integer(4);
                    let kind = match at_return {
                        _ if hook.overrides() && !can_deny => {
                            return Err(
                                "it returns no error, so Override cannot deny it".to_owned()
                            );
                        }
                        true => point::RETURN,
                        false if can_deny && hook.enforces() && !is_monitored => point::GATE,
                        false => point::ENTRY,
                    };
                    let route = Route::direct(kind, function);
                    Ok(match expects_older_signature(name, hook, &route) {
                        true => (
                            vec![route.without_first_parameter()],
                            "has a new first parameter in this kernel, which the indexes skip",
                        ),
                        false => (vec![route], ""),
                    })
                }
                _ if name == "security_socket_connect" && hook.overrides() && !is_monitored => {
                    let parameters = [
                        Origin::Sock(Place::argument(0).follow()?),
                        Origin::Object(Place::argument(1)),
                    ];
                    let routes = [point::CONNECT4, point::CONNECT6]
                        .map(|point| Route::new(point, parameters.to_vec()));
                    Ok((
                        routes.to_vec(),
                        "denies only TCP and UDP, always with EPERM, and may see a Service's backend",
                    ))
                }
                function => {
                    let lack = match function {
                        Some(_) => {
                            "this kernel lets no eBPF program attach to functions (fentry, fmod_ret)"
                        }
                        None => "this kernel has no such function",
                    };
                    let (mut routes, how) = self.substitute(name, at_return)?;
                    if routes.is_empty() {
                        return Err(format!("{lack}, and no tracepoint stands for it"));
                    }
                    if hook.overrides() && !is_monitored {
                        return Err(format!("{lack}, so Override cannot deny it; use Sigkill"));
                    }
                    let signature = function.map(Rc::new);
                    for route in &mut routes {
                        route.signature.clone_from(&signature);
                    }
                    Ok((routes, how))
                }
            },
        }
    }

    fn function(&self, name: &str) -> Option<Signature> {
        // Older kernels cannot attach to the first, which takes structs by value. The second is inlined. Both have a substitute.
        if name == "do_execveat_common" || name == "do_execve" {
            return None;
        }
        self.btf.function(name).or_else(|| {
            let (_, successor) = RENAMED.iter().find(|(known, _)| *known == name)?;
            self.btf.function(successor)
        })
    }

    pub(super) fn syscall(&self, name: &str, at_return: bool) -> Fit<Route> {
        let number = syscall_number(name).ok_or("this architecture has no such system call")?;
        let kind = match at_return {
            true => point::SYSCALL_EXIT,
            false => point::SYSCALL_ENTRY,
        };
        self.with_registers(kind | number, at_return)
    }

    /// The route to a point that has the arguments of `sys_enter` or `sys_exit`.
    fn with_registers(&self, point: u32, at_return: bool) -> Fit<Route> {
        let registers = (0..6).map(|index| self.register(index).map(Origin::Register));
        let parameters = registers.chain([self.call_number().map(Origin::Number)]);
        let mut route = Route::new(point, parameters.collect::<Fit<_>>()?);
        if at_return {
            route.returned = Origin::Stored(Place::argument(1));
        }
        Ok(route)
    }

    fn call_number(&self) -> Fit<Fetch> {
        let member = if IS_ARM { "syscallno" } else { "orig_ax" };
        Ok(self
            .member(Place::argument(0).follow()?, "pt_regs", member)?
            .integer(4))
    }

    /// The number of a 32-bit system call means another call.
    fn is_64_bits(&self) -> Fit<Test> {
        let member = if IS_ARM { "flags" } else { "status" };
        let status = self.member(Place::task(), "thread_info", member)?;
        Ok(Test::new(
            status.integer(4),
            true,
            Values::Mask(COMPAT.into()),
        ))
    }

    /// Few kernels let a program replace the result of a system call. So selectors with `Override` are evaluated at the
    /// checks within the call, on the same registers.
    fn denied_syscall(&self, name: &str, checks: &[&str]) -> Fit<Routes> {
        if !self.is_full || !self.has_registers() {
            return Err(
                "Override on a system call needs fmod_ret and Linux 5.15; use Sigkill".to_owned(),
            );
        }
        let entry = Route {
            acts: |selector| selector.error == 0,
            ..self.syscall(name, false)?
        };
        let number = u128::from(entry.point & point::NUMBER);
        let is_this_call = Values::Ranges(std::iter::once(number..=number).collect());
        let guards = vec![
            Test::new(self.call_number()?, false, is_this_call),
            self.is_64_bits()?,
        ];
        let mut routes = vec![entry.clone()];
        for check in checks {
            let found = self.btf.function(check);
            let found = found.ok_or(format!("this kernel lacks {check}, which Override needs"))?;
            routes.push(Route {
                point: point::GATE | point::IN_SYSCALL | found.id,
                guards: guards.clone(),
                acts: |selector| selector.error != 0,
                ..entry.clone()
            });
        }
        Ok((
            routes,
            "evaluates selectors with Override, also their signals, at the call's security check, and misses a call that ends before that",
        ))
    }

    /// Hooks on exec use `sched_process_exec` at both levels, unless they need the function itself. Its program always runs.
    fn at_exec(&self, hook: &Hook) -> Fit<Option<Routes>> {
        let is_path = |kind| matches!(kind, Type::Binprm | Type::File);
        let has_data = hook.arguments.iter().any(|of| of.is_of_task);
        let is_about_privileges = has_data
            || hook.conditions().any(|of| {
                matches!(
                    of.subject,
                    Subject::Capabilities(_)
                        | Subject::ChangedCapabilities(_)
                        | Subject::GainedCapabilities(_)
                        | Subject::ChangedNamespaces
                )
            });
        let is_simple = !hook.at_return && !is_about_privileges;
        let mut arguments = hook.arguments.iter();
        let filename = self.pointee(Place::argument(2).follow()?, "linux_binprm", "filename")?;
        let named = |point, form| Route::new(point, vec![Origin::Text(filename.read(form))]);
        match &hook.target {
            Target::Syscall(name) if name == "execve" && hook.section == Section::Kprobe => {
                let fits = is_simple
                    && !hook.overrides()
                    && arguments.all(|of| of.index == Some(0) && of.kind == Type::Text);
                Ok(fits.then(|| (vec![named(point::EXEC, Form::Text)], "")))
            }
            Target::Function(name)
                if name == "security_bprm_check" || name == "security_bprm_creds_from_file" =>
            {
                let fits =
                    is_simple && arguments.all(|of| is_path(of.kind) && of.resolve.is_empty());
                if hook.overrides() || (self.is_full && !fits) {
                    return match self.is_full {
                        true => Ok(None),
                        false => Err("this kernel lacks fmod_ret, which Override needs; Sigkill also stops a binary before it runs".to_owned()),
                    };
                }
                let memory = self.pointee(Place::task(), "task_struct", "mm")?;
                let path = self.member(
                    self.pointee(memory, "mm_struct", "exe_file")?,
                    "file",
                    "f_path",
                )?;
                let mut routes = vec![Route::new(
                    point::EXEC,
                    vec![Origin::Text(path.read(Form::Path)); 2],
                )];
                if name == "security_bprm_check" {
                    routes.push(named(point::SCRIPT, Form::RelativePath));
                }
                Ok(Some((
                    routes,
                    if is_about_privileges {
                        "sees the process and its capabilities after the exec"
                    } else {
                        ""
                    },
                )))
            }
            _ => Ok(None),
        }
    }
}
