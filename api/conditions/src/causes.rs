//! Gives one cause one entry.
//!
//! A daemon's list has a condition for each object, because events, alerts and a Service's own view look objects up.
//! Views of the whole cluster show [`Group`]s of them. A group drops nothing, so a wrong guess hides no fault.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::catalogue::agent::{MTU_BLACK_HOLE, UNDERLAY_UNUSABLE};
use crate::catalogue::features::{
    BACKEND_EJECTED, BACKEND_REFUSES, BACKEND_SILENT, BGP_SESSION_DOWN, CALLS_UNANSWERED,
    EGRESS_WITHOUT_GATEWAY, SERVICE_REFUSES,
};
use crate::catalogue::in_force::PROXY_FAILS;
use crate::catalogue::kind_of;
use crate::catalogue::mesh::{
    AGENT_DISCONNECTED, CALLS_DENIED, CALLS_WITHOUT_PROXY, CONTROLLER_ABSENT,
    KUBERNETES_TASK_FAILS, NO_QUORUM, NODE_DEAD, NODE_UNREACHABLE, PEER_CUT_OFF, PEER_DISCONNECTED,
    PEER_NODES_DEAD, REPLICA_UNREACHABLE, SERVER_TASK_FAILS, SERVICE_PORT_CLOSED, SERVICE_STRANDED,
    SERVICE_UNUSABLE,
};
use crate::catalogue::paths::{CONNTRACK_FULL, PACKET_LOSS};
use crate::catalogue::settings::STRICT_CUTS_OFF;
use crate::catalogue::steps::EGRESS_SYNC_FAILS;
use crate::catalogue::wireguard::{
    FORWARDER_DOWN, NEXT_KEY_UNANSWERED, NO_HANDSHAKE, TRAFFIC_WITHHELD, WIREGUARD_FAILS,
};
use crate::mesh::some_of;
use crate::{Condition, Kind, list};

/// So many similar conditions may be a coincidence.
const COINCIDENCES_MAX: usize = 3;
/// Limit of the time between the starts of a cause and its consequence. A rotation or a handshake takes minutes to fail.
const DELAY_MS_MAX: u64 = 300_000;

/// The evidence that links a consequence to a cause.
#[derive(Clone, Copy)]
enum Same {
    Object,
    Nodes,
    Time,
}

/// Causes and their consequences. A kind collects its own consequences before it becomes one.
const CONSEQUENCES: &[(&[Kind], Same, &[Kind])] = &[
    (&[SERVICE_REFUSES], Same::Nodes, &[BACKEND_REFUSES]),
    (
        &[CALLS_UNANSWERED, BACKEND_SILENT, CALLS_DENIED],
        Same::Time,
        &[BACKEND_EJECTED],
    ),
    (
        &[CALLS_UNANSWERED],
        Same::Object,
        &[BACKEND_SILENT, SERVICE_PORT_CLOSED],
    ),
    (
        &[PACKET_LOSS, MTU_BLACK_HOLE, CONNTRACK_FULL],
        Same::Time,
        &[CALLS_UNANSWERED, BACKEND_SILENT],
    ),
    (&[PROXY_FAILS], Same::Time, &[CALLS_WITHOUT_PROXY]),
    (&[PEER_CUT_OFF], Same::Object, &[PEER_DISCONNECTED]),
    (
        &[PEER_CUT_OFF, PEER_NODES_DEAD, NODE_DEAD, NODE_UNREACHABLE],
        Same::Time,
        &[SERVICE_STRANDED, NO_HANDSHAKE, NEXT_KEY_UNANSWERED],
    ),
    (
        &[NODE_DEAD, NODE_UNREACHABLE],
        Same::Time,
        &[EGRESS_WITHOUT_GATEWAY, EGRESS_SYNC_FAILS],
    ),
    (&[AGENT_DISCONNECTED], Same::Time, &[EGRESS_SYNC_FAILS]),
    (&[UNDERLAY_UNUSABLE], Same::Nodes, &[BGP_SESSION_DOWN]),
    (
        &[UNDERLAY_UNUSABLE, WIREGUARD_FAILS],
        Same::Nodes,
        &[NODE_UNREACHABLE],
    ),
    (
        &[STRICT_CUTS_OFF],
        Same::Time,
        &[TRAFFIC_WITHHELD, NODE_UNREACHABLE],
    ),
    (
        &[
            UNDERLAY_UNUSABLE,
            WIREGUARD_FAILS,
            FORWARDER_DOWN,
            STRICT_CUTS_OFF,
        ],
        Same::Time,
        &[PEER_CUT_OFF],
    ),
    (
        &[NO_QUORUM],
        Same::Time,
        &[
            REPLICA_UNREACHABLE,
            SERVER_TASK_FAILS,
            KUBERNETES_TASK_FAILS,
            CONTROLLER_ABSENT,
            AGENT_DISCONNECTED,
            PEER_DISCONNECTED,
        ],
    ),
];

/// Conditions that probably have one cause.
#[derive(Debug)]
pub struct Group {
    /// The cause. It has the severity of its worst consequence.
    pub first: Condition,
    /// The same condition of other objects or nodes.
    similar: Vec<Condition>,
    /// These have no consequences of their own.
    consequences: Vec<Self>,
}

impl Group {
    fn own(&self) -> impl Iterator<Item = &Condition> {
        std::iter::once(&self.first).chain(&self.similar)
    }

    /// All its conditions, beginning with the first.
    pub fn members(&self) -> impl Iterator<Item = &Condition> {
        self.own()
            .chain(self.consequences.iter().flat_map(Self::own))
    }

    /// The first condition, whose cause also names the objects of the similar ones.
    #[must_use]
    pub fn summary(&self) -> Condition {
        let (mut summary, mut others) = (self.first.clone(), BTreeSet::new());
        for entry in &self.similar {
            if entry.object == summary.object {
                others.extend(entry.nodes.iter().map(String::as_str));
            } else {
                others.insert(entry.object.as_str());
            }
        }
        others.remove("");
        if !others.is_empty() {
            summary.cause = format!(
                "{}. Likewise: {}",
                summary.cause,
                some_of(others.into_iter())
            );
        }
        summary
    }

    /// The summaries of its consequences. Only a remedy that is more exact than the catalogue's stays.
    pub fn consequences(&self) -> impl Iterator<Item = Condition> {
        self.consequences.iter().map(|group| {
            let mut summary = group.summary();
            if summary.remedy == kind_of(&summary).remedy {
                summary.remedy.clear();
            }
            summary
        })
    }

    /// The JSON of the first condition, with the others as `related`.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut value = list::entry_to_json(&self.first);
        value["related"] = self.members().skip(1).map(list::entry_to_json).collect();
        value
    }

    fn explains(&self, other: &Self, link: Same) -> bool {
        let begun_ms = other
            .own()
            .map(|entry| entry.since_unix_ms)
            .min()
            .unwrap_or(0);
        other.own().all(|symptom| {
            self.own().any(|cause| match link {
                Same::Object => cause.object == symptom.object,
                // Of many nodes, an entry names only the first.
                Same::Nodes if cause.nodes_total > cause.nodes.len() as u64 => {
                    cause.nodes_total >= symptom.nodes_total
                }
                Same::Nodes => symptom.nodes.iter().all(|node| cause.nodes.contains(node)),
                Same::Time => {
                    cause.since_unix_ms == 0
                        || begun_ms == 0
                        || cause.since_unix_ms.abs_diff(begun_ms) <= DELAY_MS_MAX
                }
            })
        })
    }

    /// Whether the verdict stays the same if `other` becomes a consequence.
    const fn can_take(&self, other: &Self) -> bool {
        self.first.pending == other.first.pending
            || (other.first.pending && other.first.severity <= self.first.severity)
    }
}

/// One group for each cause, the worst first.
#[must_use]
pub fn grouped(entries: &[Condition]) -> Vec<Group> {
    let mut groups = similar(entries);
    for &(causes, link, consequences) in CONSEQUENCES {
        let symptoms =
            Vec::from_iter(groups.extract_if(.., |group| is_among(consequences, &group.first)));
        for mut symptom in symptoms {
            let mut candidates = groups
                .iter_mut()
                .filter(|group| is_among(causes, &group.first) && group.explains(&symptom, link));
            // With two candidates, either may be innocent.
            match (candidates.next(), candidates.next()) {
                (Some(cause), None) if cause.can_take(&symptom) => {
                    cause.first.severity = cause.first.severity.max(symptom.first.severity);
                    let further = std::mem::take(&mut symptom.consequences);
                    cause.consequences.push(symptom);
                    cause.consequences.extend(further);
                }
                _ => groups.push(symptom),
            }
        }
    }
    groups.sort_by_key(|group| (group.first.pending, Reverse(group.first.severity)));
    groups
}

/// Groups only conditions of one kind: those with the same cause, and many whose causes differ only in numbers and addresses.
#[must_use]
pub fn similar(entries: &[Condition]) -> Vec<Group> {
    let patterns = Vec::from_iter(entries.iter().map(|entry| {
        let words = entry.cause.split(' ').chain(entry.remedy.split(' '));
        let words = words.filter(|word| !word.bytes().any(|byte| byte.is_ascii_digit()));
        (&entry.code, entry.pending, Vec::from_iter(words))
    }));
    let mut counts = BTreeMap::<_, usize>::new();
    for pattern in &patterns {
        *counts.entry(pattern).or_default() += 1;
    }
    let (mut groups, mut places) = (Vec::<Group>::new(), BTreeMap::new());
    for (entry, pattern) in entries.iter().zip(&patterns) {
        // Each Service and peer has its own owner, who makes the same mistakes as others.
        let is_independent = entry.object.starts_with("peer ")
            || (entry.object.starts_with("service ") && !SERVICE_STRANDED.matches(entry));
        let details = (&entry.cause, is_independent.then_some(&entry.object));
        let key = (
            pattern,
            (counts[&pattern] <= COINCIDENCES_MAX).then_some(details),
        );
        let place = *places.entry(key).or_insert(groups.len());
        match groups.get_mut(place) {
            Some(group) => group.similar.push(entry.clone()),
            None => groups.push(Group {
                first: entry.clone(),
                similar: Vec::new(),
                consequences: Vec::new(),
            }),
        }
    }
    groups
}

fn is_among(kinds: &[Kind], entry: &Condition) -> bool {
    kinds.iter().any(|kind| kind.matches(entry))
}

/// Removes the symptoms of each Service whose cause is in the list. Their remedies would mislead, also in events and alerts.
pub fn remove_explained(found: &mut Vec<Condition>) {
    const UNANSWERED: &[Kind] = &[CALLS_UNANSWERED, BACKEND_SILENT];
    const EXPLAINED: &[(Kind, &[Kind])] = &[
        (CALLS_DENIED, UNANSWERED),
        (CALLS_WITHOUT_PROXY, UNANSWERED),
        (SERVICE_STRANDED, UNANSWERED),
        (SERVICE_UNUSABLE, UNANSWERED),
        (SERVICE_REFUSES, &[SERVICE_STRANDED]),
    ];
    for (cause, symptoms) in EXPLAINED {
        let mut explained = BTreeMap::<String, (u64, BTreeSet<u32>)>::new();
        for entry in found.iter().filter(|entry| cause.matches(entry)) {
            let (count, callers) = explained.entry(entry.object.clone()).or_default();
            *count += entry.nodes_total;
            callers.extend(&entry.callers);
        }
        // The server's own findings have no nodes. A node's finding explains only one node's symptom.
        found.retain(|entry| {
            let witnesses = explained
                .get(&entry.object)
                .filter(|_| is_among(symptoms, entry));
            witnesses.is_none_or(|(count, callers)| {
                let is_for_all = callers.is_empty() || callers.contains(&0);
                (1..entry.nodes_total).contains(count)
                    || !(is_for_all || entry.callers.iter().all(|caller| callers.contains(caller)))
            })
        });
    }
}

#[cfg(test)]
mod tests;
