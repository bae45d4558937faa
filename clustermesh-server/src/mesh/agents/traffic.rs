//! Sums of flows from the last minutes, as agents report them. They are in memory only, and each replica tells the
//! others its own.
//!
//! Minutes are counted since the start of a process, so that no clock matters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use clustermesh_api::limits::{
    MAX_CLUSTER_NAME_BYTES, MAX_DNS_LABEL_BYTES, MAX_DNS_SUBDOMAIN_BYTES,
    MAX_FLOW_PAIRS_PER_REPORT, MAX_PROBLEM_BYTES, MAX_TRAFFIC_MINUTES,
};
use clustermesh_raft::ReplicaId;
use clustermesh_rpc::v1::{ClusterTraffic, FlowEnd, FlowPair, ReportFlows, Requests};
use parking_lot::Mutex;

use crate::mesh::gossip::wire;

/// Pairs that are kept of one minute, and that one answer has. Flows of others are only counted.
pub(crate) const PAIRS_MAX: usize = 4_000;
/// Replicas that are listened to.
const REPLICAS_MAX: usize = 16;
const MINUTE_SECONDS: u64 = 60;

/// Flows of the last minutes by their ends; clones share them.
#[derive(Debug, Clone)]
pub struct Traffic {
    started: Instant,
    inner: Arc<Mutex<Inner>>,
}

/// Sums by minute. Whoever reads them holds them, so that agents need not wait for him.
type Minutes = BTreeMap<u64, Arc<Sums>>;

#[derive(Debug, Default)]
struct Inner {
    /// Reports of this replica's agents, by minute.
    here: Minutes,
    elsewhere: BTreeMap<ReplicaId, Replica>,
}

/// Sums that another replica has told.
#[derive(Debug)]
struct Replica {
    epoch: u64,
    /// Its present minute when it was last heard.
    present: u64,
    /// Seconds since the start of this process.
    heard_s: u64,
    minutes: Minutes,
}

/// Cluster, namespace and name.
type End = (String, String, String);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Pair {
    source: End,
    destination: End,
    protocol: u32,
    port: u32,
}

impl Pair {
    fn has_end_in(&self, cluster: &str) -> bool {
        self.source.0 == cluster || self.destination.0 == cluster
    }
}

#[derive(Debug, Clone, Default)]
struct Counts {
    flows: u64,
    dropped: u64,
    audited: u64,
    reason: String,
    client_requests: Option<Requests>,
    server_requests: Option<Requests>,
}

impl Counts {
    fn add(&mut self, later: &Self) {
        self.flows = self.flows.saturating_add(later.flows);
        self.dropped = self.dropped.saturating_add(later.dropped);
        self.audited = self.audited.saturating_add(later.audited);
        Requests::add(&mut self.client_requests, later.client_requests);
        Requests::add(&mut self.server_requests, later.server_requests);
        if !later.reason.is_empty() {
            self.reason.clone_from(&later.reason);
        }
    }
}

/// Flows by their ends. Also used to join the answers for several minutes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sums {
    pairs: BTreeMap<Pair, Counts>,
    others: u64,
}

impl Sums {
    /// Adds pairs, as far as there is room. Pairs that no honest sender would name are left out.
    pub(crate) fn add(&mut self, pairs: impl IntoIterator<Item = FlowPair>, others: u64) {
        self.others = self.others.saturating_add(others);
        for pair in pairs {
            let FlowPair {
                source,
                destination,
                protocol,
                port,
                flows,
                dropped,
                audited,
                mut reason,
                client_requests,
                server_requests,
            } = pair;
            let (Some(source), Some(destination)) = (end(source), end(destination)) else {
                continue;
            };
            let pair = Pair {
                source,
                destination,
                protocol,
                port,
            };
            reason.truncate(reason.floor_char_boundary(MAX_PROBLEM_BYTES));
            let counts = Counts {
                flows,
                dropped,
                audited,
                reason,
                client_requests,
                server_requests,
            };
            self.count(&pair, &counts);
        }
    }

    /// Adds later sums, as far as there is room. With `only`, it leaves out pairs without an end in that cluster.
    fn join(&mut self, later: &Self, only: Option<&str>) {
        self.others = self.others.saturating_add(later.others);
        for (pair, counts) in &later.pairs {
            if only.is_none_or(|only| pair.has_end_in(only)) {
                self.count(pair, counts);
            }
        }
    }

    fn count(&mut self, pair: &Pair, counts: &Counts) {
        if let Some(held) = self.pairs.get_mut(pair) {
            held.add(counts);
        } else if self.pairs.len() < PAIRS_MAX {
            self.pairs.insert(pair.clone(), counts.clone());
        } else {
            let flows = counts.flows.max(counts.dropped);
            self.others = self.others.saturating_add(flows);
        }
    }

    fn pairs(&self) -> impl Iterator<Item = FlowPair> + '_ {
        self.pairs.iter().map(|(pair, counts)| FlowPair {
            source: Some(to_wire(&pair.source)),
            destination: Some(to_wire(&pair.destination)),
            protocol: pair.protocol,
            port: pair.port,
            flows: counts.flows,
            dropped: counts.dropped,
            audited: counts.audited,
            reason: counts.reason.clone(),
            client_requests: counts.client_requests,
            server_requests: counts.server_requests,
        })
    }

    /// The answer for one cluster. With `only`, it has the pairs that have an end in that cluster.
    pub(crate) fn answer(&self, cluster: &str, only: Option<&str>) -> ClusterTraffic {
        let is_shown = |pair: &FlowPair| {
            only.is_none_or(|only| {
                let mut ends = pair.source.iter().chain(&pair.destination);
                ends.any(|end| end.cluster == only)
            })
        };
        let mut pairs: Vec<FlowPair> = self.pairs().filter(is_shown).collect();
        pairs.sort_by_key(|pair| std::cmp::Reverse((pair.dropped > 0, pair.flows)));
        ClusterTraffic {
            cluster: cluster.to_owned(),
            pairs,
            // They may be about anybody.
            others: if only.is_none() { self.others } else { 0 },
            problem: String::new(),
        }
    }
}

/// The end of a pair, if an honest sender could name it.
fn end(end: Option<FlowEnd>) -> Option<End> {
    let FlowEnd {
        cluster,
        namespace,
        name,
    } = end?;
    let is_good = cluster.len() <= MAX_CLUSTER_NAME_BYTES
        && namespace.len() <= MAX_DNS_LABEL_BYTES
        && !name.is_empty()
        && name.len() <= MAX_DNS_SUBDOMAIN_BYTES;
    is_good.then_some((cluster, namespace, name))
}

fn to_wire((cluster, namespace, name): &End) -> FlowEnd {
    FlowEnd {
        cluster: cluster.clone(),
        namespace: namespace.clone(),
        name: name.clone(),
    }
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            inner: Arc::default(),
        }
    }
}

impl Traffic {
    /// Takes an agent's report. Returns how many of its flows are only counted.
    pub fn take(&self, report: ReportFlows) -> u64 {
        self.inner.lock().take(report, self.now_s())
    }

    /// Sums up the present minute and `minutes` before it, from all replicas. With `only`, pairs without an end in that
    /// cluster take no room.
    #[must_use]
    pub(crate) fn last(&self, minutes: u32, only: Option<&str>) -> Sums {
        let minutes = u64::from(minutes.min(MAX_TRAFFIC_MINUTES));
        let now_s = self.now_s();
        let parts = self.inner.lock().last(minutes, now_s);
        let mut all = sum(&parts, only);
        // Minutes of other replicas begin at other times, so their rates are estimates.
        let seconds = now_s.min(minutes * MINUTE_SECONDS + now_s % MINUTE_SECONDS);
        for counts in all.pairs.values_mut() {
            let sides = [&mut counts.client_requests, &mut counts.server_requests];
            for side in sides.into_iter().flatten() {
                side.seconds = seconds;
            }
        }
        all
    }

    /// The message for other replicas; `None` if there is nothing to tell.
    pub(crate) fn to_tell(&self) -> Option<wire::Traffic> {
        let present = self.now_s() / MINUTE_SECONDS;
        let latest = self.inner.lock().latest(present);
        told(present, &latest)
    }

    /// Takes what replica `from` tells. Each `epoch` is one run of its process.
    pub(crate) fn take_from(&self, from: ReplicaId, epoch: u64, told: wire::Traffic) {
        let now_s = self.now_s();
        self.inner.lock().take_from(from, epoch, told, now_s);
    }

    fn now_s(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}

impl Inner {
    fn take(&mut self, report: ReportFlows, now_s: u64) -> u64 {
        let minute = now_s / MINUTE_SECONDS;
        forget(&mut self.here, minute);
        let pairs = report.pairs.into_iter().take(MAX_FLOW_PAIRS_PER_REPORT);
        let sums = Arc::make_mut(self.here.entry(minute).or_default());
        let before = sums.others;
        sums.add(pairs, report.others);
        sums.others - before
    }

    fn last(&self, minutes: u64, now_s: u64) -> Vec<Arc<Sums>> {
        let since = |held: &Minutes, present: u64| {
            let held = held.range(present.saturating_sub(minutes)..);
            held.map(|(_, sums)| Arc::clone(sums)).collect::<Vec<_>>()
        };
        let mut parts = since(&self.here, now_s / MINUTE_SECONDS);
        for replica in self.elsewhere.values() {
            parts.extend(since(&replica.minutes, replica.present_at(now_s)));
        }
        parts
    }

    /// The minute before is told, too: its last reports may have come after the last message.
    fn latest(&self, present: u64) -> Vec<(u64, Arc<Sums>)> {
        let latest = self.here.range(present.saturating_sub(1)..);
        latest
            .map(|(minute, sums)| (*minute, Arc::clone(sums)))
            .collect()
    }

    fn take_from(&mut self, from: ReplicaId, epoch: u64, told: wire::Traffic, now_s: u64) {
        self.elsewhere.retain(|_, replica| {
            let present = replica.present_at(now_s);
            forget(&mut replica.minutes, present);
            !replica.minutes.is_empty()
        });
        if self.elsewhere.len() >= REPLICAS_MAX && !self.elsewhere.contains_key(&from) {
            return;
        }
        let replica = self.elsewhere.entry(from).or_insert_with(|| Replica {
            epoch,
            present: 0,
            heard_s: 0,
            minutes: Minutes::new(),
        });
        if replica.epoch != epoch {
            // It counts its minutes anew. Its earlier sums are lost with them.
            replica.epoch = epoch;
            replica.minutes.clear();
        }
        (replica.present, replica.heard_s) = (told.present, now_s);
        for told in told.minutes {
            let mut sums = Sums::default();
            sums.add(told.pairs, told.others);
            // The message has all of the minute, so that it may come twice.
            replica.minutes.insert(told.minute, Arc::new(sums));
        }
        forget(&mut replica.minutes, replica.present);
    }
}

impl Replica {
    /// Its present minute, by the time that has passed since it was heard.
    fn present_at(&self, now_s: u64) -> u64 {
        let passed_s = now_s.saturating_sub(self.heard_s);
        self.present.saturating_add(passed_s / MINUTE_SECONDS)
    }
}

fn told(present: u64, latest: &[(u64, Arc<Sums>)]) -> Option<wire::Traffic> {
    let minutes = latest.iter().map(|(minute, sums)| wire::TrafficMinute {
        minute: *minute,
        pairs: sums.pairs().collect(),
        others: sums.others,
    });
    let minutes = minutes.collect();
    (!latest.is_empty()).then_some(wire::Traffic { present, minutes })
}

fn sum(parts: &[Arc<Sums>], only: Option<&str>) -> Sums {
    let mut all = Sums::default();
    for part in parts {
        all.join(part, only);
    }
    all
}

/// Drops minutes that nobody can ask for.
fn forget(minutes: &mut Minutes, present: u64) {
    let oldest = present.saturating_sub(MAX_TRAFFIC_MINUTES.into());
    minutes.retain(|minute, _| (oldest..=present).contains(minute));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(cluster: &str, name: &str) -> Option<FlowEnd> {
        Some(FlowEnd {
            cluster: cluster.to_owned(),
            namespace: "shop".to_owned(),
            name: name.to_owned(),
        })
    }

    fn pair(to: &str, flows: u64) -> FlowPair {
        FlowPair {
            source: at("c1", "web"),
            destination: at("c2", to),
            protocol: 6,
            port: 80,
            flows,
            ..FlowPair::default()
        }
    }

    fn report(pairs: Vec<FlowPair>) -> ReportFlows {
        ReportFlows { pairs, others: 0 }
    }

    fn flows(inner: &Inner, minutes: u64, now_s: u64) -> Vec<u64> {
        let answer = sum(&inner.last(minutes, now_s), None).answer("c1", None);
        answer.pairs.iter().map(|pair| pair.flows).collect()
    }

    #[test]
    fn reports_of_one_pair_are_summed_up_for_the_minutes_that_are_asked_for() {
        let mut inner = Inner::default();
        inner.take(report(vec![pair("db", 3)]), 10);
        inner.take(report(vec![pair("db", 4), pair("cart", 1)]), 59);
        inner.take(report(vec![pair("db", 5)]), 60);
        assert_eq!(flows(&inner, 0, 61), [5]);
        assert_eq!(flows(&inner, 1, 61), [12, 1]);
        // Minutes that nobody can ask for take no memory.
        inner.take(report(vec![pair("db", 1)]), 3_600);
        assert_eq!(inner.here.len(), 1);
    }

    #[test]
    fn drops_come_first_and_a_peer_sees_only_its_own_pairs() {
        let mut sums = Sums::default();
        let dropped = FlowPair {
            destination: at("c3", "db"),
            dropped: 1,
            reason: "policy-denied".to_owned(),
            ..pair("", 1)
        };
        sums.add([pair("db", 9), dropped], 7);
        let all = sums.answer("c1", None);
        assert_eq!(all.pairs[0].reason, "policy-denied");
        assert_eq!((all.pairs.len(), all.others), (2, 7));
        let seen = sums.answer("c1", Some("c2"));
        assert_eq!((seen.pairs.len(), seen.others), (1, 0));
        assert_eq!(seen.pairs[0].flows, 9);
    }

    #[test]
    fn an_agent_cannot_fill_the_memory() {
        let mut inner = Inner::default();
        for round in 0..20 {
            let name = |number| format!("s{round}-{number}");
            let pairs = (0..1_000).map(|number| pair(&name(number), 1)).collect();
            inner.take(report(pairs), 1);
        }
        let long = pair(&"x".repeat(300), 1);
        inner.take(report(vec![long, pair("", 1)]), 1);
        let sums = sum(&inner.last(0, 1), None);
        assert_eq!(sums.pairs.len(), PAIRS_MAX);
        let reported = 20 * MAX_FLOW_PAIRS_PER_REPORT;
        assert_eq!(sums.others, (reported - PAIRS_MAX) as u64);
        // A peer sees its own pairs all the same.
        let to_c3 = FlowPair {
            destination: at("c3", "db"),
            ..pair("", 1)
        };
        inner.take(report(vec![to_c3]), 60);
        let parts = inner.last(1, 61);
        assert_eq!(sum(&parts, None).pairs.len(), PAIRS_MAX);
        assert_eq!(sum(&parts, Some("c3")).pairs.len(), 1);
    }

    fn to_tell(inner: &Inner, now_s: u64) -> Option<wire::Traffic> {
        let present = now_s / MINUTE_SECONDS;
        told(present, &inner.latest(present))
    }

    #[test]
    fn replicas_answer_for_each_other_and_a_message_may_come_twice() {
        let (mut one, mut other) = (Inner::default(), Inner::default());
        assert!(to_tell(&other, 0).is_none());
        // The other process has run for much longer.
        other.take(report(vec![pair("db", 2)]), 6_000);
        one.take(report(vec![pair("db", 1)]), 5);
        for now_s in [5, 6] {
            one.take_from(2, 77, to_tell(&other, 6_001).unwrap(), now_s);
            assert_eq!(flows(&one, 0, now_s), [3]);
        }
        assert_eq!(flows(&one, 1, 70), [3]);
        assert!(flows(&one, 0, 70).is_empty());
        // After its restart it begins with minute 0 again.
        let mut restarted = Inner::default();
        restarted.take(report(vec![pair("db", 5)]), 1);
        one.take_from(2, 78, to_tell(&restarted, 1).unwrap(), 7);
        assert_eq!(flows(&one, 0, 7), [6]);
    }
}
