//! Turns the matches of TracingPolicies into Tetragon's events.

use std::net::Ipv6Addr;

use clustermesh_api::manifest::tracing::{
    CAPABILITIES, FAMILIES, Hook, MAP_TYPES, PERF_TYPES, PROGRAM_TYPES, PROTOCOLS, Request,
    SOCKET_TYPES, STATES, Section, Selector, Target, Type,
};
use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_api::tetragon::kprobe_argument::Arg;
use clustermesh_api::tetragon::{
    Capabilities, KernelModule, KprobeAction, KprobeArgument, KprobeBpfAttr, KprobeBpfMap,
    KprobeBpfProg, KprobeCapability, KprobeFile, KprobeLinuxBinprm, KprobeNetDev, KprobePath,
    KprobePerfEvent, KprobeSkb, KprobeSock, KprobeSockaddr, Namespace, ProcessCredentials,
    ProcessExec, ProcessKprobe, ProcessLsm, ProcessTracepoint, SyscallId, UserNamespace,
};
use clustermesh_ebpf_runtime::HOOK;

use crate::btf::IS_ARM;
use crate::bytes::Bytes;
use crate::events::Names;
use crate::record::{self, Record};

const ABI: &str = if IS_ARM { "arm64" } else { "x64" };
/// Limit of counted series. Further matches count without policy and namespace.
const SERIES_MAX: usize = 1_024;

impl Names {
    /// Returns an event for each selector that the record has matched, and counts the actions.
    pub(crate) fn matches(&mut self, record: &Record, exec: &ProcessExec) -> Vec<Event> {
        let (header, mut events) = (&record.header, Vec::new());
        let (HOOK, Some(plan), Ok(point)) = (
            header.kind,
            self.plans.get(&header.table[0]),
            header.table[1].try_into(),
        ) else {
            return events;
        };
        for (policy, site, selector) in plan.selected(point, header.matched) {
            let name = (policy.namespace.clone(), policy.name.clone());
            let actions = self.actions.entry(name).or_default();
            let (signals, denies) = (selector.signal != 0, selector.error != 0);
            let has_signalled = signals && !policy.is_monitored && header.status != 0;
            let has_denied = denies && !policy.is_monitored;
            actions.signal += u64::from(has_signalled);
            actions.r#override += u64::from(has_denied);
            actions.monitor_signal += u64::from(signals && policy.is_monitored);
            actions.monitor_override += u64::from(denies && policy.is_monitored);
            let is_monitored = policy.is_monitored && selector.enforces();
            let (action, label) = match (
                has_signalled || (signals && is_monitored),
                denies,
                selector.requests.last(),
            ) {
                (true, ..) if selector.signal == Selector::SIGKILL => {
                    (KprobeAction::Sigkill, "sigkill")
                }
                (true, ..) => (KprobeAction::Signal, "signal"),
                (_, true, _) => (KprobeAction::Override, "override"),
                (.., Some(Request::Get { .. })) => (KprobeAction::Geturl, "post"),
                (.., Some(Request::Lookup(_))) => (KprobeAction::Dnslookup, "post"),
                (.., None) => (KprobeAction::Post, "post"),
            };
            let label = if is_monitored { "monitor" } else { label };
            let pod = self.pods.get(&record.process.facts.pod);
            let mut series = [
                policy.name.as_str(),
                pod.map_or("", |pod| &pod.namespace),
                label,
            ]
            .map(str::to_owned);
            if self.series.len() >= SERIES_MAX && !self.series.contains_key(&series) {
                series = ["", "", label].map(str::to_owned);
            }
            *self.series.entry(series).or_default() += 1;
            self.requests.extend(selector.requests.iter().cloned());
            if !selector.posts {
                continue;
            }
            actions.post += 1;
            let hook = &policy.hooks[site.hook];
            let arguments = hook
                .arguments
                .iter()
                .zip(&site.shown)
                .map(|(argument, parts)| KprobeArgument {
                    arg: shown(argument.kind, |part| {
                        record.value(plan.index(site, parts.get(part)?).into())
                    }),
                    label: argument.label.clone(),
                });
            events.push(event(
                exec.clone(),
                &policy.name,
                hook,
                arguments.collect(),
                action,
                is_monitored,
            ));
        }
        events
    }
}

fn event(
    exec: ProcessExec,
    policy: &str,
    hook: &Hook,
    mut args: Vec<KprobeArgument>,
    action: KprobeAction,
    monitored: bool,
) -> Event {
    // The three messages have these fields under other numbers.
    macro_rules! event {
        ($kind:ident { $($own:tt)* }) => {
            Event::$kind($kind {
                $($own)*,
                process: exec.process,
                parent: exec.parent,
                args,
                action: action.into(),
                monitored,
                policy_name: policy.to_owned(),
                message: hook.message.clone(),
                tags: hook.tags.clone(),
                ancestors: Vec::new(),
            })
        };
    }
    let name = hook.name.clone();
    match &hook.section {
        Section::Kprobe => {
            let returned = args.pop_if(|_| {
                hook.arguments
                    .last()
                    .is_some_and(|last| last.index.is_none())
            });
            let name = match &hook.target {
                Target::Syscall(call) => format!("__{ABI}_sys_{call}"),
                _ => name,
            };
            let of_task = hook.arguments.iter().filter(|of| of.is_of_task).count();
            let data = args.split_off(args.len() - of_task);
            event!(ProcessKprobe {
                function_name: name,
                data,
                r#return: returned
            })
        }
        Section::Lsm => event!(ProcessLsm {
            function_name: name
        }),
        Section::Tracepoint(subsystem) => event!(ProcessTracepoint {
            subsys: subsystem.clone(),
            event: name
        }),
    }
}

/// Writes a file's mode as `ls -l` does.
fn permission(mode: u32) -> String {
    let kind = b"?pc?d?b?-?l?s???"[(mode >> 12 & 15) as usize];
    let mut text = String::from(char::from(kind));
    for (shift, letters) in [(2, b"-xSs"), (1, b"-xSs"), (0, b"-xTt")] {
        let (bits, special) = (mode >> (3 * shift), mode >> (9 + shift) & 1);
        text.push(if bits & 4 == 0 { '-' } else { 'r' });
        text.push(if bits & 2 == 0 { '-' } else { 'w' });
        text.push(letters[(2 * special + (bits & 1)) as usize].into());
    }
    text
}

/// Puts an argument together from its parts, which `policy::place` lists.
fn shown<'a>(kind: Type, part: impl Fn(usize) -> Option<Bytes<'a>>) -> Option<Arg> {
    let text_at = |index| record::name(&mut part(index)?);
    let text = || text_at(0);
    let bytes = |index| part(index)?.0.get(size_of::<u32>()..);
    let wide = |index| Some(u128::from_be_bytes(bytes(index)?.try_into().ok()?));
    let long = |index| u64::try_from(wide(index)?).ok();
    let number = |index| u32::try_from(wide(index)?).ok();
    let address = |index| Some(Ipv6Addr::from(wide(index)?).to_canonical().to_string());
    let set = |index| {
        long(index).map(|bits| Vec::from_iter((0..64i32).filter(|bit| bits >> bit & 1 == 1)))
    };
    Some(match kind {
        Type::Signed(8) => Arg::LongArg(long(0)?.cast_signed()),
        Type::Signed(size) => {
            let unused = 32 - 8 * size;
            Arg::IntArg((number(0)? << unused).cast_signed() >> unused)
        }
        Type::Unsigned(8) => Arg::SizeArg(long(0)?),
        Type::Unsigned(_) => Arg::UintArg(number(0)?),
        Type::Capability => Arg::CapabilityArg(KprobeCapability {
            value: number(0).map(u32::cast_signed),
            name: CAPABILITIES.name(number(0)?),
        }),
        Type::Text | Type::Filename => Arg::StringArg(text()?),
        Type::Buffer(_) | Type::Vector(_) | Type::Iterator => {
            Arg::BytesArg(bytes(0)?.to_vec().into())
        }
        Type::File | Type::Descriptor | Type::Kiocb => Arg::FileArg(KprobeFile {
            path: text()?,
            permission: number(1).map(permission).unwrap_or_default(),
        }),
        Type::Path | Type::Dentry => Arg::PathArg(KprobePath {
            path: text()?,
            permission: number(1).map(permission).unwrap_or_default(),
        }),
        Type::Binprm => Arg::LinuxBinprmArg(KprobeLinuxBinprm { path: text()? }),
        Type::Device => Arg::NetDevArg(KprobeNetDev { name: text()? }),
        Type::Module | Type::LoadInfo => Arg::ModuleArg(KernelModule {
            name: text()?,
            signature_ok: number(1).map(|ok| ok != 0),
        }),
        Type::Sockaddr => Arg::SockaddrArg(KprobeSockaddr {
            family: FAMILIES.name(number(0)?),
            addr: address(1)?,
            port: number(2)?,
        }),
        Type::Sock | Type::Socket => Arg::SockArg(KprobeSock {
            family: FAMILIES.name(number(0)?),
            saddr: address(1)?,
            sport: number(2)?,
            daddr: address(3)?,
            dport: number(4)?,
            protocol: PROTOCOLS.name(number(5)?),
            state: STATES.name(number(6)?),
            r#type: SOCKET_TYPES.name(number(7)?),
        }),
        Type::Packet => Arg::SkbArg(KprobeSkb {
            family: FAMILIES.name(number(0)?),
            saddr: address(1)?,
            sport: number(2)?,
            daddr: address(3)?,
            dport: number(4)?,
            proto: number(5)?,
            protocol: PROTOCOLS.name(number(5)?),
            len: number(6)?,
            hash: number(7)?,
            priority: number(8)?,
            mark: number(9)?,
        }),
        Type::Syscall => Arg::SyscallId(SyscallId {
            id: number(0)?,
            abi: ABI.to_owned(),
        }),
        Type::BpfCommand => Arg::BpfCmdArg(number(0)?.cast_signed()),
        Type::BpfAttributes => Arg::BpfAttrArg(KprobeBpfAttr {
            prog_type: PROGRAM_TYPES.name(number(0)?),
            insn_cnt: number(1)?,
            prog_name: text_at(2)?,
        }),
        Type::BpfProgram => Arg::BpfProgArg(KprobeBpfProg {
            prog_type: PROGRAM_TYPES.name(number(0)?),
            insn_cnt: number(1)?,
            prog_name: text_at(2)?,
        }),
        Type::BpfMap => Arg::BpfMapArg(KprobeBpfMap {
            map_type: MAP_TYPES.name(number(0)?),
            key_size: number(1)?,
            value_size: number(2)?,
            max_entries: number(3)?,
            map_name: text_at(4)?,
        }),
        Type::PerfEvent => Arg::PerfEventArg(KprobePerfEvent {
            r#type: PERF_TYPES.name(number(0)?),
            config: long(1)?,
            probe_offset: long(2)?,
            kprobe_func: text_at(3)?,
        }),
        Type::CapabilitySet(set) => {
            let digits = format!("{:016x}", long(0)?);
            match set {
                None => Arg::KernelCapTArg(digits),
                Some(0) => Arg::CapEffectiveArg(digits),
                Some(1) => Arg::CapInheritableArg(digits),
                Some(_) => Arg::CapPermittedArg(digits),
            }
        }
        Type::Credentials => {
            let [uid, gid, euid, egid, suid, sgid, fsuid, fsgid] = std::array::from_fn(number);
            let caps = Some(Capabilities {
                permitted: set(8)?,
                effective: set(9)?,
                inheritable: set(10)?,
            });
            Arg::ProcessCredentialsArg(ProcessCredentials {
                uid,
                gid,
                euid,
                egid,
                suid,
                sgid,
                fsuid,
                fsgid,
                caps,
            })
        }
        Type::UserNamespace => Arg::UserNsArg(UserNamespace {
            level: number(0).map(u32::cast_signed),
            uid: number(1),
            gid: number(2),
            ns: Some(Namespace {
                inum: number(3)?,
                is_host: number(0)? == 0,
            }),
        }),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use clustermesh_ebpf_runtime::point::EXEC;

    use super::*;
    use crate::policy::Policy;
    use crate::table::Plan;
    use crate::table::tests::{KILL_ALL, policy};

    #[test]
    fn a_mode_is_written_as_by_ls() {
        assert_eq!(
            [0o104_754, 0o41_776].map(permission),
            ["-rwsr-xr--", "drwxrwxrwT"]
        );
    }

    #[test]
    fn a_monitored_policy_reports_no_kill_even_if_another_one_kills() {
        let monitored = Policy {
            is_monitored: true,
            ..policy("", "trial", vec![vec![KILL_ALL]])
        };
        let enforced = policy("", "deny", vec![vec![KILL_ALL]]);
        let plan = Plan::new(vec![Arc::new(monitored), Arc::new(enforced)]);
        let mut record = Record::default();
        (record.header.kind, record.header.status) = (HOOK, 1);
        (record.header.table, record.header.matched[0]) = ([plan.id, EXEC.into()], 0b11);
        let mut names = Names::default();
        names.plans.insert(plan.id, plan);
        let events = names.events(&record).into_iter();
        let actions = events.filter_map(|response| match response.event? {
            Event::ProcessKprobe(of) => Some(format!(
                "{} {:?} {}",
                of.policy_name,
                of.action(),
                of.monitored
            )),
            _ => None,
        });
        assert_eq!(
            Vec::from_iter(actions),
            ["deny Sigkill false", "trial Sigkill true"]
        );
        assert_eq!(
            Vec::from_iter(names.series.keys().map(|of| of.join("/"))),
            ["deny//sigkill", "trial//monitor"]
        );
        let trial = names.actions[&(String::new(), "trial".to_owned())];
        assert_eq!((trial.signal, trial.monitor_signal), (0, 1));
    }
}
