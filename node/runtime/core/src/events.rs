//! Turns records into Tetragon's events.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clustermesh_api::manifest::{ExecArgument, ExecHook};
use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_api::tetragon::kprobe_argument::Arg;
use clustermesh_api::tetragon::{
    GetEventsResponse, KprobeAction, KprobeArgument, KprobeFile, KprobeLinuxBinprm, Pod, Process,
    ProcessExec, ProcessExit, ProcessKprobe, ProcessLsm, RateLimitInfo, Timestamp,
    TracingPolicyActionCounters,
};
use clustermesh_ebpf_runtime::{CUT_ARGUMENTS, CUT_PATH, EXECUTED, EXIT, NO_ARGUMENTS};

use crate::record::{self, Record};
use crate::table::Plan;

const NS_PER_SECOND: u64 = 1_000_000_000;
/// Signals 1 to 31, without `SIG`.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT \
    STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";

/// Everything that gives a record's numbers their names.
#[derive(Debug, Default)]
pub struct Names {
    /// This node's cluster.
    pub cluster: String,
    /// This node.
    pub node: String,
    /// Unix time at which `CLOCK_MONOTONIC` was zero.
    pub boot_ns: u64,
    /// Pods by the IDs of their cgroups.
    pub pods: BTreeMap<u64, Pod>,
    /// Plans by their IDs.
    pub plans: BTreeMap<u64, Plan>,
    /// Actions of each policy, by namespace and name.
    pub actions: BTreeMap<(String, String), TracingPolicyActionCounters>,
}

impl Names {
    /// Returns the events of a record: an exit, or an exec and then the matches of policies.
    pub fn events(&mut self, record: &Record) -> Vec<GetEventsResponse> {
        let header = &record.header;
        let parent = self.process(&record.parent);
        let process = Some(Process {
            parent_exec_id: parent.exec_id.clone(),
            ..self.process(&record.process)
        });
        let parent = Some(parent);
        if header.kind == EXIT {
            let exit = ProcessExit {
                process,
                parent,
                signal: signal(header.status & 0x7f),
                status: header.status >> 8 & 0xff,
                time: Some(self.time(header.time_ns)),
            };
            return vec![self.response(header.time_ns, Event::ProcessExit(exit))];
        }
        let exec = ProcessExec { process, parent };
        let mut events = vec![Event::ProcessExec(exec.clone())];
        let plan = self.plans.get(&header.table);
        for (set, file) in [
            (header.matched_script, &record.script),
            (header.matched, &record.process.binary),
        ] {
            for (policy, hook, selector) in plan.iter().flat_map(|plan| plan.selected(set)) {
                let name = (policy.namespace.clone(), policy.name.clone());
                let actions = self.actions.entry(name).or_default();
                let has_killed = selector.kills && !policy.is_monitored && header.status != 0;
                actions.signal += u64::from(has_killed);
                actions.monitor_signal += u64::from(selector.kills && policy.is_monitored);
                actions.post += u64::from(selector.posts);
                if selector.posts {
                    let paths = (file.as_str(), record.filename.as_str());
                    events.push(matched(exec.clone(), &policy.name, hook, paths, has_killed));
                }
            }
        }
        let events = events.into_iter();
        events
            .map(|event| self.response(header.time_ns, event))
            .collect()
    }

    /// Returns the announcement of lost events.
    #[must_use]
    pub fn lost(&self, now_ns: u64, count: u64) -> GetEventsResponse {
        self.response(now_ns, lost(count))
    }

    fn response(&self, time_ns: u64, event: Event) -> GetEventsResponse {
        GetEventsResponse {
            event: Some(event),
            node_name: self.node.clone(),
            time: Some(self.time(time_ns)),
            cluster_name: self.cluster.clone(),
        }
    }

    fn time(&self, monotonic_ns: u64) -> Timestamp {
        let unix_ns = self.boot_ns.saturating_add(monotonic_ns);
        Timestamp {
            seconds: (unix_ns / NS_PER_SECOND).cast_signed(),
            nanos: i32::try_from(unix_ns % NS_PER_SECOND).unwrap_or(0),
        }
    }

    fn process(&self, process: &record::Process) -> Process {
        let facts = &process.facts;
        let flags = [
            (EXECUTED, "execve"),
            (NO_ARGUMENTS, "errorArgs"),
            (CUT_ARGUMENTS, "truncArgs"),
            (CUT_PATH, "truncFilename"),
        ];
        let flags = flags.iter().filter(|(flag, _)| facts.flags & flag != 0);
        Process {
            exec_id: STANDARD.encode(format!("{}:{}:{}", self.node, facts.start_ns, facts.pid)),
            pid: Some(facts.pid),
            uid: Some(facts.uid),
            binary: process.binary.clone(),
            arguments: process.arguments.clone(),
            flags: Vec::from_iter(flags.map(|(_, name)| *name)).join(" "),
            start_time: Some(self.time(facts.start_ns)),
            pod: self.pods.get(&facts.pod).cloned(),
            parent_exec_id: String::new(),
        }
    }
}

pub(crate) const fn lost(count: u64) -> Event {
    Event::RateLimitInfo(RateLimitInfo {
        number_of_dropped_process_events: count,
    })
}

fn signal(number: u32) -> String {
    let Some(index) = number.checked_sub(1) else {
        return String::new();
    };
    match SIGNALS.split(' ').nth(index as usize) {
        Some(name) => format!("SIG{name}"),
        None => format!("SIG{number}"),
    }
}

fn matched(
    ProcessExec { process, parent }: ProcessExec,
    policy: &str,
    hook: &ExecHook,
    (file, filename): (&str, &str),
    has_killed: bool,
) -> Event {
    let args = hook.arguments.iter().map(|(argument, label)| {
        let path = file.to_owned();
        let arg = match argument {
            ExecArgument::Binprm => Arg::LinuxBinprmArg(KprobeLinuxBinprm { path }),
            ExecArgument::File => Arg::FileArg(KprobeFile { path }),
            ExecArgument::Filename => Arg::StringArg(filename.to_owned()),
        };
        KprobeArgument {
            arg: Some(arg),
            label: label.clone(),
        }
    });
    let action = match has_killed {
        true => KprobeAction::Sigkill,
        false => KprobeAction::Post,
    };
    // The two messages have the same fields under other numbers.
    macro_rules! event {
        ($kind:ident) => {
            Event::$kind($kind {
                process,
                parent,
                function_name: hook.name.clone(),
                args: args.collect(),
                action: action.into(),
                policy_name: policy.to_owned(),
                message: hook.message.clone(),
                tags: hook.tags.clone(),
            })
        };
    }
    match hook.is_lsm {
        true => event!(ProcessLsm),
        false => event!(ProcessKprobe),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use clustermesh_ebpf_runtime::EXEC;

    use super::*;
    use crate::table::Policy;
    use crate::table::tests::{KILL_ALL, policy};

    #[test]
    fn a_monitored_policy_reports_no_kill_even_if_another_one_kills() {
        let monitored = Policy {
            is_monitored: true,
            ..policy("", "trial", vec![vec![KILL_ALL]])
        };
        let enforced = policy("", "deny", vec![vec![KILL_ALL]]);
        let plan = Plan::new(vec![Arc::new(monitored), Arc::new(enforced)]);
        let mut record = Record::default();
        (record.header.kind, record.header.status) = (EXEC, 1);
        (record.header.table, record.header.matched[0]) = (plan.id, 0b11);
        let mut names = Names::default();
        names.plans.insert(plan.id, plan);
        let events = names.events(&record).into_iter();
        let actions = events.filter_map(|response| match response.event? {
            Event::ProcessKprobe(of) => Some(format!("{} {:?}", of.policy_name, of.action())),
            _ => None,
        });
        assert_eq!(Vec::from_iter(actions), ["deny Sigkill", "trial Post"]);
        let trial = names.actions[&(String::new(), "trial".to_owned())];
        assert_eq!((trial.signal, trial.monitor_signal), (0, 1));
    }

    #[test]
    fn signals_have_their_names() {
        let names = [0, 9, 19, 31, 34].map(signal);
        assert_eq!(names, ["", "SIGKILL", "SIGSTOP", "SIGSYS", "SIG34"]);
    }
}
