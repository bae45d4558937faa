//! The state of each pair of clusters, from what both of its ends say. It is only displayed: no condition follows from it.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::roster::Roster;
use clustermesh_rpc::v1::pair_end::State;
use clustermesh_rpc::v1::{
    ClusterPairs, MeshStatusResponse, PairEnd, PairsResponse, node_status, peer_status,
};
use serde::Serialize;

use crate::Condition;
use crate::catalogue::{self, mesh};

/// One cluster's ends of its pairs, by peer.
pub type Ends = BTreeMap<String, PairEnd>;

/// An end without a code.
#[must_use]
pub fn bare(state: State) -> PairEnd {
    coded(state, "")
}

fn coded(state: State, code: &str) -> PairEnd {
    PairEnd {
        state: state.into(),
        code: code.to_owned(),
    }
}

/// Judges this cluster's end of each pair by the status and its conditions. A warning does not break a pair.
#[must_use]
pub fn own_ends(status: &MeshStatusResponse) -> Ends {
    let mut by_peer = BTreeMap::<&str, Vec<&Condition>>::new();
    for entry in status.conditions.iter().flat_map(|list| &list.entries) {
        if let Some(peer) = entry.object.strip_prefix("peer ") {
            by_peer.entry(peer).or_default().push(entry);
        }
    }
    let mut lists = status.conditions.iter();
    let is_complete = lists.any(|list| list.omitted == 0);
    let mut states = status.nodes.iter().map(|node| node.state());
    let lacks_probes =
        !status.nodes.is_empty() && !states.any(|state| state == node_status::State::Connected);
    let ends = status.peers.iter().map(|peer| {
        let found = by_peer.remove(peer.cluster.as_str()).unwrap_or_default();
        let faults = found.iter().filter(|entry| entry.is_fault());
        let is_unverified = (lacks_probes && peer.nodes > 0)
            || found
                .iter()
                .any(|entry| mesh::PEER_UNVERIFIED.matches(entry));
        let end = match faults.max_by_key(|entry| (!entry.pending, entry.severity)) {
            _ if status.stale => coded(State::Unknown, mesh::NO_QUORUM.code),
            Some(fault) if fault.pending => coded(State::Unknown, &fault.code),
            Some(fault) => coded(State::Broken, &fault.code),
            None if peer.state() != peer_status::State::Synced => {
                coded(State::Unknown, mesh::PEER_SYNCING.code)
            }
            None if is_unverified => coded(State::Unknown, mesh::PEER_UNVERIFIED.code),
            None if is_complete => bare(State::Ok),
            None => bare(State::Unknown),
        };
        (peer.cluster.clone(), end)
    });
    ends.collect()
}

/// The answer for a peer that has asked about these clusters. A hidden name reads the same whether it is a peer or not.
///
/// A peer with a PeerView learns only of its own pair. With a roster, it learns only of the members that are its peers too.
#[must_use]
pub fn shown_to_peer(
    ends: &Ends,
    roster: &Roster,
    asker: &str,
    has_view: bool,
    asked: Vec<String>,
) -> Ends {
    let is_trusted = !has_view && ends.contains_key(asker);
    let is_related =
        |name: &str| roster.members.is_empty() || roster.relation(asker, name).is_peer();
    let shown = asked.into_iter().filter_map(|name| {
        let end = match name == asker || (is_trusted && is_related(&name)) {
            true => ends.get(&name)?.clone(),
            false => bare(State::Hidden),
        };
        Some((name, end))
    });
    shown.collect()
}

/// Keeps of a peer's answer only its own ends towards the clusters that it was asked about, without any free text.
#[must_use]
pub fn accepted_from_peer(asked: &BTreeSet<String>, answer: PairsResponse) -> Ends {
    let mut ends = answer.clusters.into_iter().next().unwrap_or_default().ends;
    ends.retain(|name, _| asked.contains(name));
    for end in ends.values_mut() {
        if !end.code.is_empty() && !catalogue::all().any(|kind| kind.code == end.code) {
            end.code.clear();
        }
    }
    ends
}

/// The state of a pair, the worst first. The JSON names are an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// An end reports a fault, or only one end has the other as a peer.
    Broken,
    /// An end does not tell, or does not know yet.
    Unknown,
    /// Both ends say so.
    Ok,
}

impl Health {
    /// Its name in tables.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Broken => "broken",
            Self::Unknown => "unknown",
            Self::Ok => "ok",
        }
    }
}

/// Two clusters. The JSON field names are an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Pair<'a> {
    /// The worse state of its ends.
    pub state: Health,
    /// The end with that state.
    pub from: &'a str,
    /// The other end.
    pub to: &'a str,
    /// The code of a condition in `from`, or why `from` tells nothing. Empty if the pair is ok.
    pub cause: &'a str,
}

const NOT_A_PEER: &str = "not listed as a peer";

/// A cluster's statement about its end of a pair.
enum Word<'a> {
    /// The other one is its peer.
    Listed(Health, &'a str),
    NotListed,
    /// It does not say even that, for this reason.
    Silent(&'a str),
}

impl<'a> Word<'a> {
    fn of(from: &'a ClusterPairs, to: &str) -> Self {
        if !from.problem.is_empty() {
            return Self::Silent(&from.problem);
        }
        let Some(end) = from.ends.get(to) else {
            return Self::NotListed;
        };
        match (end.state(), end.code.as_str()) {
            (State::Ok, _) => Self::Listed(Health::Ok, ""),
            (State::Broken, "") => Self::Listed(Health::Broken, "a fault of a later release"),
            (State::Broken, code) => Self::Listed(Health::Broken, code),
            (State::Unknown, "") => Self::Listed(Health::Unknown, "not checked"),
            (State::Unknown, code) => Self::Listed(Health::Unknown, code),
            (State::Hidden, _) => Self::Silent("hidden from this cluster"),
        }
    }

    fn pair(&self, from: &'a str, to: &'a str) -> Pair<'a> {
        let (state, cause) = match *self {
            Self::Listed(state, cause) => (state, cause),
            Self::NotListed => (Health::Broken, NOT_A_PEER),
            Self::Silent(cause) => (Health::Unknown, cause),
        };
        Pair {
            state,
            from,
            to,
            cause,
        }
    }
}

/// All pairs among these clusters, the worst first. Two clusters that both tell nothing count as an unknown pair.
#[must_use]
pub fn merged(clusters: &[ClusterPairs]) -> Vec<Pair<'_>> {
    let mut pairs = Vec::new();
    for (place, one) in clusters.iter().enumerate() {
        for other in &clusters[place + 1..] {
            let (there, back) = (Word::of(one, &other.cluster), Word::of(other, &one.cluster));
            if matches!(
                (&there, &back),
                (Word::NotListed, Word::NotListed | Word::Silent(_))
                    | (Word::Silent(_), Word::NotListed)
            ) {
                continue;
            }
            let there = there.pair(&one.cluster, &other.cluster);
            pairs.push(there.min(back.pair(&other.cluster, &one.cluster)));
        }
    }
    pairs.sort_unstable();
    pairs
}

/// Pairs with the same state and cause, and with one cluster in common.
#[derive(Debug, PartialEq, Eq)]
pub struct Group<'a> {
    /// See [`Pair`].
    pub state: Health,
    /// This or `to` has only one name.
    pub from: BTreeSet<&'a str>,
    /// See `from`.
    pub to: BTreeSet<&'a str>,
    /// See [`Pair`].
    pub cause: &'a str,
}

/// Sums up the pairs that are not ok, so that one lost cluster is one group. Broken and large groups come first.
/// Also returns the number of pairs that the groups leave out.
#[must_use]
pub fn grouped<'a>(pairs: &[Pair<'a>], groups_max: usize) -> (Vec<Group<'a>>, usize) {
    let keys = |pair: &Pair<'a>| {
        [(true, pair.from), (false, pair.to)].map(|end| (pair.state, pair.cause, end))
    };
    let mut left = pairs.to_vec();
    left.retain(|pair| pair.state != Health::Ok);
    let mut groups = Vec::new();
    while groups.len() < groups_max {
        let mut sizes = BTreeMap::<_, usize>::new();
        for key in left.iter().flat_map(keys) {
            *sizes.entry(key).or_default() += 1;
        }
        let sizes = sizes.into_iter();
        let Some((key, _)) = sizes.min_by_key(|&(key, size)| (key.0, std::cmp::Reverse(size)))
        else {
            break;
        };
        let members;
        (members, left) = left
            .into_iter()
            .partition::<Vec<_>, _>(|pair| keys(pair).contains(&key));
        groups.push(Group {
            state: key.0,
            from: members.iter().map(|pair| pair.from).collect(),
            to: members.iter().map(|pair| pair.to).collect(),
            cause: key.1,
        });
    }
    (groups, left.len())
}

#[cfg(test)]
mod tests;
