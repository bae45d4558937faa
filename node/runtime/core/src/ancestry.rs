//! The living processes of pods, to name ancestors. A record itself has only a process and its parent.

use clustermesh_api::tetragon::Process;
use clustermesh_ebpf_runtime::Facts;
use prost::Message as _;

use crate::recent::Recent;

/// Limit of ancestors in an event.
const ANCESTORS_MAX: usize = 8;
/// An ancestor's longer arguments are cut off.
const ARGUMENT_BYTES_MAX: usize = 256;
const BYTES_MAX: usize = 8 << 20;

#[derive(Debug)]
struct Known {
    facts: Facts,
    exec_id: String,
    /// The working directory at its exec, which only that record has.
    directory: String,
    /// The encoded `Process`.
    brief: Vec<u8>,
}

/// Processes by PID. The key with `true` is the program that a process has replaced without a fork.
#[derive(Debug, Default)]
pub(crate) struct Ancestry(Recent<(u32, bool), Known, BYTES_MAX>);

impl Ancestry {
    /// Keeps a process of a pod. Others have no exit record that would remove them.
    pub fn note(&mut self, facts: &Facts, process: &Process) {
        self.insert((facts.pid, false), facts, process);
    }

    /// Keeps the parent in a record about `child`.
    pub fn note_parent(&mut self, child: &Facts, facts: &Facts, process: &Process) {
        self.insert((facts.pid, facts.pid == child.pid), facts, process);
    }

    fn insert(&mut self, key: (u32, bool), facts: &Facts, process: &Process) {
        let known = self
            .0
            .get(&key)
            .map(|of| (of.facts.start_ns, of.facts.flags));
        if facts.pod == 0 || known == Some((facts.start_ns, facts.flags)) {
            return;
        }
        let end = process.arguments.floor_char_boundary(ARGUMENT_BYTES_MAX);
        let brief = Process {
            exec_id: process.exec_id.clone(),
            pid: process.pid,
            uid: process.uid,
            binary: process.binary.clone(),
            arguments: process.arguments[..end].to_owned(),
            start_time: process.start_time,
            ..Process::default()
        };
        let known = Known {
            facts: *facts,
            brief: brief.encode_to_vec(),
            exec_id: brief.exec_id,
            directory: process.cwd.clone(),
        };
        let bytes = known.brief.len() + known.exec_id.len() + known.directory.len();
        self.0.insert(key, known, bytes);
    }

    /// Returns the working directory of a process whose exec was noted.
    pub fn directory(&self, facts: &Facts) -> &str {
        let known = [false, true].map(|is_replaced| self.0.get(&(facts.pid, is_replaced)));
        let same = known
            .into_iter()
            .flatten()
            .find(|of| of.facts.start_ns == facts.start_ns);
        same.map_or("", |of| &of.directory)
    }

    pub fn forget(&mut self, pid: u32) {
        self.0.remove(&(pid, false));
        self.0.remove(&(pid, true));
    }

    /// Returns the ancestors of this process within its pod, its parent first. Each has its `exec_id`, and is encoded.
    pub fn of(&self, facts: &Facts) -> impl Iterator<Item = (&str, &[u8])> {
        let parent_of = move |child: &Facts| {
            // A younger process has only reused the PID, or has executed another binary since.
            let keys = [
                (child.pid, true),
                (child.parent_pid, false),
                (child.parent_pid, true),
            ];
            keys.into_iter()
                .filter_map(|key| self.0.get(&key))
                .find(|of| of.facts.pod == child.pod && of.facts.start_ns < child.start_ns)
        };
        let chain = std::iter::successors(parent_of(facts), move |child| parent_of(&child.facts));
        chain.map(|of| (of.exec_id.as_str(), of.brief.as_slice()))
    }

    /// Returns as many as an event has, each with the `exec_id` of its own parent.
    pub fn linked(&self, facts: &Facts) -> Vec<(&[u8], Option<&str>)> {
        let mut chain = self.of(facts).peekable();
        let linked = std::iter::from_fn(|| Some((chain.next()?.1, chain.peek().map(|of| of.0))));
        linked.take(ANCESTORS_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_ends_at_its_limit_at_an_exit_and_at_a_reused_pid() {
        let facts = |pid: u32| Facts {
            pid,
            parent_pid: pid - 1,
            start_ns: pid.into(),
            pod: 1,
            ..Facts::default()
        };
        let process = |pid| Process {
            pid: Some(pid),
            ..Process::default()
        };
        let pid = |(brief, _): (&[u8], Option<&str>)| Process::decode(brief).unwrap().pid;
        let pids =
            |of: &Ancestry| Vec::from_iter(of.linked(&facts(20)).into_iter().filter_map(pid));
        let mut ancestry = Ancestry::default();
        (1..20).for_each(|pid| ancestry.note(&facts(pid), &process(pid)));
        assert_eq!(pids(&ancestry), [19, 18, 17, 16, 15, 14, 13, 12]);
        ancestry.forget(17);
        assert_eq!(pids(&ancestry), [19, 18]);
        ancestry.note(
            &Facts {
                start_ns: 99,
                ..facts(17)
            },
            &process(17),
        );
        assert_eq!(pids(&ancestry), [19, 18]);
    }
}
