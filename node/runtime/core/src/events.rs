//! Turns records into Tetragon's events.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clustermesh_api::manifest::tracing::Request;
use clustermesh_api::runtime::{
    self, InspectRequest, Observed, PodDetails, Redaction, RunningProcess,
};
use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_api::tetragon::kprobe_argument::Arg;
use clustermesh_api::tetragon::{
    Container, GetEventsResponse, Pod, Process, ProcessExec, ProcessExit, RateLimitInfo, Timestamp,
    TracingPolicyActionCounters,
};
use clustermesh_ebpf_runtime::{CUT_ARGUMENTS, CUT_PATH, EXEC, EXECUTED, EXIT, HOOK, NO_ARGUMENTS};
use prost::Message as _;
use prost::bytes::Bytes;

use crate::ancestry::Ancestry;
use crate::cgroup::{container_of, unit_of};
use crate::clients::Clients;
use crate::history::Entry;
use crate::profile::{Profiles, name_label};
use crate::recent::Recent;
use crate::record::{self, Privileges, Record};
use crate::table::Plan;
use crate::wire::{self, Family};

const NS_PER_SECOND: u64 = 1_000_000_000;
/// `workload_kind` of a VM.
const KIND_VM: &str = "VirtualMachine";
/// Tetragon keeps so many digits of a container's ID in `docker`.
const DOCKER_DIGITS: usize = 31;
const CONTAINERS_BYTES_MAX: usize = 2 << 20;
/// Limit of each cache of encoded parts.
const PARTS_BYTES_MAX: usize = 1 << 20;
/// Limit of processes in one answer. With the longest paths it stays below gRPC's 4 MiB.
const INSPECTED_MAX: usize = 1_024;
/// The parent of all kernel threads, which lie in the root cgroup of a VM.
const KTHREADD: u32 = 2;
const SIGKILL: u32 = 9;
/// A process that is killed so soon counts as forbidden, and is not learned. A policy with `NoPost` leaves no other trace.
const KILLED_WITHIN_NS: u64 = 5 * NS_PER_SECOND;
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
    /// The inodes of the host's namespaces.
    pub host_namespaces: Vec<u64>,
    /// Pods by the IDs of their cgroups.
    pub pods: BTreeMap<u64, Pod>,
    /// Plans by their IDs.
    pub plans: BTreeMap<u64, Plan>,
    /// Actions of each policy, by namespace and name.
    pub actions: BTreeMap<(String, String), TracingPolicyActionCounters>,
    /// Counts of matches by policy, the pod's namespace, and action.
    pub series: BTreeMap<[String; 3], u64>,
    /// Those of the matches so far. The caller takes and sends them.
    pub requests: Vec<Request>,
    /// By the IDs of the pods' cgroups.
    pub details: BTreeMap<u64, PodDetails>,
    /// Number of records that yield no event, such as the matches of a plan that only an earlier run knew.
    pub unreadable: u64,
    /// The processes behind connections.
    pub clients: Clients,
    /// By the IDs of their processes' cgroups.
    containers: Recent<u64, Container, CONTAINERS_BYTES_MAX>,
    /// Pod and container as a part of a process, by the IDs of their cgroups.
    places: Recent<[u64; 2], Bytes, PARTS_BYTES_MAX>,
    privileges: Recent<Privileges, Bytes, PARTS_BYTES_MAX>,
    ancestry: Ancestry,
    profiles: Profiles,
    redaction: Redaction,
}

impl Names {
    /// Names the pod with this cgroup.
    pub fn set_pod(&mut self, cgroup: u64, uid: String, pod: &runtime::Pod) {
        let named = Pod {
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            uid,
            pod_labels: pod.labels.clone(),
            workload: name_label(&pod.labels)
                .map_or(&pod.name, |(_, name)| name)
                .clone(),
            workload_kind: if pod.is_machine { KIND_VM } else { "Pod" }.to_owned(),
            container: None,
        };
        let details: PodDetails = serde_json::from_str(&pod.details).unwrap_or_default();
        if self.pods.get(&cgroup) != Some(&named) || self.details.get(&cgroup) != Some(&details) {
            self.details.insert(cgroup, details);
            self.pods.insert(cgroup, named);
            self.places = Recent::default();
        }
    }

    /// Sets the expressions for secrets. Returns whether they have changed; the ancestors are forgotten then.
    ///
    /// # Errors
    /// One is malformed.
    pub fn set_redaction(&mut self, patterns: &[String]) -> Result<bool, regex::Error> {
        let has_changed = !self.redaction.is_of(patterns);
        if has_changed {
            (self.redaction, self.ancestry) = (Redaction::new(patterns)?, Ancestry::default());
        }
        Ok(has_changed)
    }

    /// Calls `describe` with the ID of the process's container, unless that is known.
    pub fn learn_container(
        &mut self,
        process: &record::Process,
        describe: impl FnOnce(&str) -> Container,
    ) {
        if self.containers.get(&process.facts.cgroup).is_none()
            && let Some(id) = container_of(&process.cgroup)
        {
            let container = describe(id);
            let bytes = container.encoded_len();
            self.containers
                .insert(process.facts.cgroup, container, bytes);
        }
    }

    /// Takes note of a running process, whose exec this run may not have seen.
    pub fn note_running(&mut self, process: &record::Process) {
        if is_kernel_thread(process) {
            return;
        }
        let named = self.process(process);
        self.ancestry.note(&process.facts, &named);
        if let Some(pod) = self.pods.get(&process.facts.pod) {
            self.profiles
                .note(pod, &process.binary, process.facts.start_ns, 0);
        }
    }

    /// Returns the binaries of a workload, and its processes among `running`.
    #[must_use]
    pub fn inspect(
        &self,
        wanted: &InspectRequest,
        running: &[record::Process],
    ) -> Option<Observed> {
        let mut observed = self.profiles.of(&wanted.namespace, &wanted.workload)?;
        let mut processes = running
            .iter()
            .filter(|of| !is_kernel_thread(of))
            .filter_map(|process| {
                let (facts, pod) = (&process.facts, self.pods.get(&process.facts.pod)?);
                (pod.namespace == wanted.namespace && pod.workload == wanted.workload).then(|| {
                    RunningProcess {
                        pod: pod.name.clone(),
                        container: self.container(pod, process).unwrap_or_default().name,
                        pid: facts.pid,
                        parent_pid: facts.parent_pid,
                        uid: facts.uid,
                        binary: process.binary.clone(),
                        start_time: Some(self.time(facts.start_ns)),
                    }
                })
            });
        observed.processes = processes.by_ref().take(INSPECTED_MAX).collect();
        observed.is_incomplete |= processes.next().is_some();
        observed.node = format!("{}/{}", self.cluster, self.node);
        Some(observed)
    }

    /// Like [`Self::encode`], but returns the decoded events.
    pub fn events(&mut self, record: &Record) -> Vec<GetEventsResponse> {
        let mut entries = Vec::new();
        self.encode(record, &mut entries);
        entries.iter().map(|entry| entry.event.decoded()).collect()
    }

    /// Appends the events of a record: its exec or exit, or the matches of policies.
    pub fn encode(&mut self, record: &Record, to: &mut Vec<Entry>) {
        let (header, facts) = (&record.header, &record.process.facts);
        if let Some(connection) = record.connection {
            let unix_ns = self.boot_ns.saturating_add(header.time_ns);
            return self.clients.note(connection, unix_ns, &record.process);
        }
        if header.kind == EXIT && is_kernel_thread(&record.process) {
            return;
        }
        if header.kind == HOOK && !self.plans.contains_key(&header.table[0]) {
            self.unreadable += 1;
            return;
        }
        let (mut process, mut parent) =
            (self.process(&record.process), self.process(&record.parent));
        process.parent_exec_id.clone_from(&parent.exec_id);
        parent.tid = parent.pid;
        if header.kind == EXEC {
            process.binary_properties = wire::binary_properties(record).map(Box::new);
        }
        let mut privileges = Bytes::new();
        if let Some(thread) = &record.thread {
            process.cwd.clone_from(&thread.directory);
            (process.auid, process.tid) = (Some(thread.login_uid), Some(thread.id));
            privileges = self.privileges(&thread.privileges);
        }
        self.ancestry
            .note_parent(facts, &record.parent.facts, &parent);
        let events = match header.kind {
            EXEC => vec![self.exec(record, &process)],
            EXIT => vec![self.exit(record)],
            _ => self.redacted_matches(record),
        };
        let places = [&record.process, &record.parent].map(|of| self.place(of));
        if let Some((grandparent, _)) = self.ancestry.of(&record.parent.facts).next() {
            grandparent.clone_into(&mut parent.parent_exec_id);
        }
        let (process, parent) = (process.encode_to_vec(), parent.encode_to_vec());
        let family = Family {
            process: [&process, &places[0], &privileges],
            parent: [&parent, &places[1]],
            ancestors: self.ancestry.linked(&record.parent.facts),
        };
        let envelope = self.response(header.time_ns, None).encode_to_vec();
        let encoded = events
            .iter()
            .filter_map(|event| family.encode(event, &envelope));
        to.extend(encoded.map(|event| Entry {
            event,
            pod: facts.pod,
            time: self.time(header.time_ns),
        }));
    }

    fn exec(&mut self, record: &Record, process: &Process) -> Event {
        let facts = &record.process.facts;
        if let Some(pod) = self.pods.get(&facts.pod) {
            self.profiles
                .note(pod, &record.process.binary, record.header.time_ns, 1);
            self.ancestry.note(facts, process);
        }
        Event::ProcessExec(ProcessExec::default())
    }

    fn exit(&mut self, record: &Record) -> Event {
        let (header, facts) = (&record.header, &record.process.facts);
        self.ancestry.forget(facts.pid);
        if header.status == SIGKILL
            && facts.flags & EXECUTED != 0
            && header.time_ns.saturating_sub(facts.start_ns) < KILLED_WITHIN_NS
            && let Some(pod) = self.pods.get(&facts.pod)
        {
            self.profiles.retract(pod, &record.process.binary);
        }
        Event::ProcessExit(ProcessExit {
            signal: signal(header.status & 0x7f),
            status: header.status >> 8 & 0xff,
            time: Some(self.time(header.time_ns)),
            ..ProcessExit::default()
        })
    }

    fn redacted_matches(&mut self, record: &Record) -> Vec<Event> {
        let mut events = self.matches(record, &ProcessExec::default());
        for argument in events.iter_mut().flat_map(Event::values_mut) {
            match &mut argument.arg {
                Some(Arg::StringArg(text)) => *text = self.redaction.apply(text),
                Some(Arg::BytesArg(bytes)) => {
                    let text = String::from_utf8_lossy(bytes).into_owned();
                    let redacted = self.redaction.apply(&text);
                    if redacted != text {
                        *bytes = redacted.into();
                    }
                }
                _ => {}
            }
        }
        events
    }

    /// Returns the announcement of lost events.
    #[must_use]
    pub fn lost(&self, now_ns: u64, count: u64) -> Entry {
        Entry {
            event: (&self.response(now_ns, Some(lost(count)))).into(),
            pod: 0,
            time: self.time(now_ns),
        }
    }

    fn response(&self, time_ns: u64, event: Option<Event>) -> GetEventsResponse {
        GetEventsResponse {
            event,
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

    fn container_details(&self, process: &record::Process) -> Option<&runtime::ContainerDetails> {
        let name = &self.containers.get(&process.facts.cgroup)?.name;
        self.details.get(&process.facts.pod)?.containers.get(name)
    }

    /// Returns the members of `pod.container` that differ by process. Decoders merge them with the rest.
    fn within_container(&self, process: &record::Process) -> Option<Pod> {
        self.pods.get(&process.facts.pod)?;
        self.containers.get(&process.facts.cgroup)?;
        let is_probe = |command: &u32| {
            self.container_details(process)
                .is_some_and(|of| of.probes.contains(command))
        };
        let container = Container {
            pid: process.namespace_pid,
            maybe_exec_probe: process.commands.iter().any(is_probe),
            ..Container::default()
        };
        Some(Pod {
            container: Some(container),
            ..Pod::default()
        })
    }

    fn container(&self, pod: &Pod, process: &record::Process) -> Option<Container> {
        if pod.workload_kind != KIND_VM {
            let mut container = self.containers.get(&process.facts.cgroup)?.clone();
            if let (Some(image), Some(details)) =
                (&mut container.image, self.container_details(process))
            {
                image.id.clone_from(&details.image_id);
            }
            return Some(container);
        }
        unit_of(&process.cgroup).map(|unit| Container {
            id: format!("systemd://{unit}"),
            name: unit.to_owned(),
            ..Container::default()
        })
    }

    /// Returns the part of a process that has its pod and container.
    fn place(&mut self, process: &record::Process) -> Bytes {
        let key = [process.facts.pod, process.facts.cgroup];
        if let Some(known) = self.places.get(&key) {
            return known.clone();
        }
        let mut place = Process {
            pod: self.pods.get(&process.facts.pod).map(|pod| Pod {
                container: self.container(pod, process),
                ..pod.clone()
            }),
            docker: container_of(&process.cgroup)
                .map_or("", |id| &id[..DOCKER_DIGITS])
                .to_owned(),
            ..Process::default()
        };
        let owner = self
            .details
            .get(&process.facts.pod)
            .and_then(|of| of.owner.clone());
        if let (Some(pod), Some(owner)) = (&mut place.pod, owner) {
            (pod.workload_kind, pod.workload) = owner;
        }
        let encoded = Bytes::from(place.encode_to_vec());
        self.places.insert(key, encoded.clone(), encoded.len());
        encoded
    }

    fn privileges(&mut self, privileges: &Privileges) -> Bytes {
        if let Some(known) = self.privileges.get(privileges) {
            return known.clone();
        }
        let encoded = Bytes::from(wire::of_privileges(privileges, &self.host_namespaces));
        self.privileges
            .insert(*privileges, encoded.clone(), encoded.len());
        encoded
    }

    /// Returns a process without its place and privileges.
    fn process(&self, process: &record::Process) -> Process {
        let facts = &process.facts;
        let flags = [
            (EXECUTED, "execve"),
            (NO_ARGUMENTS, "errorArgs"),
            (CUT_ARGUMENTS, "truncArgs"),
            (CUT_PATH, "truncFilename"),
        ];
        let flags = flags.iter().filter(|(flag, _)| facts.flags & flag != 0);
        let called = process
            .image
            .as_ref()
            .map_or(&process.binary, |image| &image.called);
        Process {
            exec_id: STANDARD.encode(format!("{}:{}:{}", self.node, facts.start_ns, facts.pid)),
            pid: Some(facts.pid),
            uid: Some(facts.uid),
            cwd: self.ancestry.directory(facts).to_owned(),
            binary: called.clone(),
            resolved_binary: if *called == process.binary {
                String::new()
            } else {
                process.binary.clone()
            },
            auid: process.login_uid,
            pod: self.within_container(process),
            arguments: self.redaction.apply(&process.arguments),
            flags: Vec::from_iter(flags.map(|(_, name)| *name)).join(" "),
            start_time: Some(self.time(facts.start_ns)),
            ..Process::default()
        }
    }
}

const fn is_kernel_thread(process: &record::Process) -> bool {
    let facts = &process.facts;
    facts.pid == KTHREADD || (facts.parent_pid == KTHREADD && facts.flags & EXECUTED == 0)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_even_where_expressions_overlap() {
        let mut names = Names::default();
        let patterns = [r"-u (\S+ \S+)", r"-p (\S+)", r"key-\d+", r"=(.)", r"(key)"];
        assert_eq!(names.set_redaction(&patterns.map(str::to_owned)), Ok(true));
        let mut record = Record::default();
        record.header.kind = EXEC;
        record.process.arguments = "key-12 -u me -p sécret a=éb".to_owned();
        record.parent.arguments = "-p x".to_owned();
        let events = names.events(&record);
        let parts = events[0].parts().unwrap();
        assert_eq!(parts.process.arguments, "***** -u ***** ***** a=*****b");
        assert_eq!(parts.parent.arguments, "-p *****");
    }

    #[test]
    fn an_event_has_the_current_labels_of_its_pod() {
        let (mut names, mut record) = (Names::default(), Record::default());
        (record.header.kind, record.process.facts.pod) = (EXEC, 7);
        for app in ["old", "new"] {
            let pod = runtime::Pod {
                labels: [("app".to_owned(), app.to_owned())].into(),
                ..runtime::Pod::default()
            };
            names.set_pod(7, String::new(), &pod);
            let events = names.events(&record);
            let named = events[0].parts().unwrap().process.pod.as_ref().unwrap();
            assert_eq!((&*named.workload, &named.pod_labels), (app, &pod.labels));
        }
    }

    #[test]
    fn a_match_of_an_unknown_plan_is_counted() {
        let (mut names, mut record) = (Names::default(), Record::default());
        record.header.kind = HOOK;
        assert_eq!((names.events(&record).len(), names.unreadable), (0, 1));
    }

    #[test]
    fn signals_have_their_names() {
        let names = [0, 9, 19, 31, 34].map(signal);
        assert_eq!(names, ["", "SIGKILL", "SIGSTOP", "SIGSYS", "SIG34"]);
    }
}
