//! Finds backends on other nodes whose pod is gone, by echo requests, before any server says so.
//!
//! A node with our programs answers in the place of a pod that it does not have. Only such an answer counts. Silence
//! may have other reasons, such as a policy, or a node that is not ours.

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::IpAddr;

use crate::health::reachability::Probe;

/// Each pod is probed this often, milliseconds.
pub const PROBE_EVERY_MS: u64 = 1_000;
/// Requests that one call of [`EndedPodProbes::poll`] gives at most.
pub const PROBES_PER_POLL_MAX: usize = 25;

#[derive(Debug, Default)]
struct Pod {
    /// Sequence of the last request.
    asked: Option<u16>,
    is_absent: bool,
}

/// Backends on other nodes that are probed, and which of them have no pod.
#[derive(Debug, Default)]
pub struct EndedPodProbes {
    pods: HashMap<IpAddr, Pod>,
    /// Next requests with their times. All pods wait equally long, so the queue is sorted by time.
    due: VecDeque<(u64, IpAddr)>,
    /// The last request to each pod, by sequence number.
    waiting: HashMap<u16, IpAddr>,
    next_sequence: u16,
}

impl EndedPodProbes {
    /// Sets the backends on other nodes, and forgets all others.
    pub fn set_targets(&mut self, targets: &HashSet<IpAddr>) {
        self.pods.retain(|address, _| targets.contains(address));
        self.due.retain(|(_, address)| targets.contains(address));
        self.waiting.retain(|_, address| targets.contains(address));
        for address in targets {
            if !self.pods.contains_key(address) {
                self.pods.insert(*address, Pod::default());
                self.due.push_front((0, *address));
            }
        }
    }

    /// Returns the requests to send now.
    pub fn poll(&mut self, now_ms: u64) -> Vec<Probe> {
        let mut probes = Vec::new();
        while probes.len() < PROBES_PER_POLL_MAX
            && let Some((due_ms, address)) = self.due.pop_front()
        {
            if due_ms > now_ms {
                self.due.push_front((due_ms, address));
                break;
            }
            let sequence = self.next_sequence;
            self.next_sequence = sequence.wrapping_add(1);
            let Some(pod) = self.pods.get_mut(&address) else {
                continue;
            };
            if let Some(before) = pod.asked.replace(sequence) {
                self.waiting.remove(&before);
            }
            self.waiting.insert(sequence, address);
            self.due.push_back((now_ms + PROBE_EVERY_MS, address));
            probes.push(Probe { address, sequence });
        }
        probes
    }

    /// Takes an answer from `address`. `is_absent` says that the node answered, because it has no such pod. True if
    /// that is a change.
    pub fn heard(&mut self, sequence: u16, address: IpAddr, is_absent: bool) -> bool {
        if self.waiting.get(&sequence) != Some(&address) {
            return false;
        }
        let pod = self.pods.get_mut(&address);
        pod.is_some_and(|pod| std::mem::replace(&mut pod.is_absent, is_absent) != is_absent)
    }

    /// Backends without a pod.
    #[must_use]
    pub fn absent(&self) -> HashSet<IpAddr> {
        let pods = self.pods.iter().filter(|(_, pod)| pod.is_absent);
        pods.map(|(address, _)| *address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(numbers: std::ops::Range<u8>) -> HashSet<IpAddr> {
        numbers.map(|number| [10, 1, 1, number].into()).collect()
    }

    #[test]
    fn a_pod_is_absent_as_long_as_its_node_says_so() {
        let mut pods = EndedPodProbes::default();
        pods.set_targets(&addresses(4..6));
        let probes = pods.poll(0);
        assert_eq!(probes.len(), 2);
        assert_eq!(pods.poll(PROBE_EVERY_MS - 1), []);
        let gone = &probes[0];
        // A router on the way means nothing.
        assert!(!pods.heard(gone.sequence, [10, 1, 1, 1].into(), true));
        assert!(pods.absent().is_empty());
        assert!(pods.heard(gone.sequence, gone.address, true));
        assert!(!pods.heard(probes[1].sequence, probes[1].address, false));
        assert_eq!(pods.absent(), [gone.address].into());
        // Silence changes nothing; another pod has the address later.
        let again = pods.poll(PROBE_EVERY_MS);
        assert_eq!((again.len(), pods.absent().len()), (2, 1));
        let other = again.iter().find(|probe| probe.address == gone.address);
        pods.heard(other.unwrap().sequence, gone.address, false);
        assert!(pods.absent().is_empty());
    }

    #[test]
    fn who_backs_no_service_any_more_is_forgotten() {
        let mut pods = EndedPodProbes::default();
        pods.set_targets(&addresses(4..5));
        let probe = pods.poll(0)[0];
        pods.heard(probe.sequence, probe.address, true);
        pods.set_targets(&addresses(5..6));
        assert!(pods.absent().is_empty());
        pods.heard(probe.sequence, probe.address, true);
        assert!(pods.absent().is_empty());
        assert_eq!(pods.poll(1).len(), 1);
    }

    #[test]
    fn many_are_asked_one_after_the_other() {
        let mut pods = EndedPodProbes::default();
        pods.set_targets(&addresses(0..60));
        let asked = [0, 50, 100, 150].map(|now_ms| pods.poll(now_ms));
        let sizes = asked.each_ref().map(Vec::len);
        assert_eq!(sizes, [PROBES_PER_POLL_MAX, PROBES_PER_POLL_MAX, 10, 0]);
        let all: HashSet<IpAddr> = asked.iter().flatten().map(|probe| probe.address).collect();
        assert_eq!(all.len(), 60);
    }
}
