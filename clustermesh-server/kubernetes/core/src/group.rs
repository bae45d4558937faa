//! The record of the server's Raft group, and the decisions of its pods. One replica is a group like any other.
//!
//! Each replica has a *seat* on a node. Pods change the record only by compare-and-swap, and always before they change Raft's
//! members. So the record and the Nodes show whether a majority is gone, also when no replica can be asked. One pod then starts
//! the next *generation* alone, and the others join it. Silence never counts as a loss.

mod steps;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use steps::{Disk, Source, Step, Upkeep, Wait};

/// Replicas of earlier generations are told to stop for this long. Their addresses may have other owners later.
const FORMER_KEPT_S: u64 = 7 * 24 * 3600;
const FORMER_MAX: usize = 16;

/// The record. Without seats, no group has started yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Group {
    /// `NAME-ID`.
    pub cluster: String,
    /// Only generations of one lineage fence each other.
    pub lineage: u64,
    /// The last [`View::installation`] in which a replica ran. In another one, this record comes from a backup.
    pub installation: u64,
    /// At least the Unix time of its start, so it also grows after a rollback of Kubernetes. 0 if an earlier release started it.
    pub generation: u64,
    /// Whether any generation has served, so that there is data to lose.
    pub has_run: bool,
    /// Whether none has served before this one.
    pub is_first: bool,
    /// By the names of their nodes.
    pub seats: BTreeMap<String, Seat>,
    /// URLs of replaced replicas, each with the generation that replaced it; newest first.
    pub former: Vec<(String, u64)>,
}

/// A replica's place in the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    /// Its Raft URL.
    pub url: String,
    /// Its last known state.
    pub state: State,
}

/// The state of a seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// It starts this generation. Its data may still be that of the last one.
    Founding,
    /// It may not have all data yet.
    Joining,
    /// A quorum has listed it as a voter.
    Voter,
    /// It may have been removed already.
    Leaving,
    /// A pod on its node has found no usable data.
    Emptied,
}

/// A member, as Raft lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Raft's id.
    pub id: u64,
    /// Its node; empty until it first runs.
    pub name: String,
    /// Its Raft URL.
    pub url: String,
    /// False for a learner.
    pub votes: bool,
}

impl Member {
    fn is_on(&self, node: &str, url: &str) -> bool {
        self.name == node || (self.name.is_empty() && self.url == url)
    }
}

/// The state of a Node that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Host {
    /// It takes pods.
    Up,
    /// It may come back with its disk.
    Down,
    /// It is cordoned, or about to be removed.
    Leaving,
}

/// A pod's observations. It makes them after it has read the record.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The pod's node.
    pub here: String,
    /// The Raft URL of a replica there.
    pub url: String,
    /// The seats' Nodes, unless they are deleted.
    pub hosts: BTreeMap<String, Host>,
    /// The nodes that have a pod of the server.
    pub occupied: BTreeSet<String>,
    /// `None` unless a replica with a seat has answered with a quorum.
    pub members: Option<Vec<Member>>,
    /// Identifies the object that holds the record.
    pub installation: u64,
    /// The pod's clock. It only numbers generations.
    pub now_unix_s: u64,
}

impl Group {
    /// The state of the seat on `node`.
    pub fn state(&self, node: &str) -> Option<State> {
        self.seats.get(node).map(|seat| seat.state)
    }

    /// Whether `node` has a replica's data, or is about to get it.
    pub fn is_home(&self, node: &str) -> bool {
        self.state(node)
            .is_some_and(|state| state != State::Emptied)
    }

    /// The URLs at which a replica of an earlier generation may still run.
    pub fn to_fence(&self, now_unix_s: u64) -> Vec<String> {
        let due = self.former.iter().filter(|(url, since)| {
            now_unix_s.saturating_sub(*since) < FORMER_KEPT_S
                && self.seats.values().all(|seat| seat.url != *url)
        });
        due.map(|(url, _)| url.clone()).collect()
    }

    fn is_gone(&self, node: &str, view: &View) -> bool {
        !self.is_home(node) || !view.hosts.contains_key(node)
    }

    /// The nodes that still have a voter's data.
    fn survivors(&self, view: &View) -> Vec<String> {
        let voters = self.seats.iter().filter(|(node, seat)| {
            matches!(seat.state, State::Founding | State::Voter) && !self.is_gone(node, view)
        });
        voters.map(|(node, _)| node.clone()).collect()
    }

    /// A seat in transition counts as a voter if it is gone, and as none otherwise: a group must never wait for a quorum that
    /// cannot come. Replicas that still form one with a survivor are replaced by Raft, which loses nothing.
    fn is_lost(&self, view: &View) -> bool {
        let gone = self.seats.keys().filter(|node| self.is_gone(node, view));
        view.members.is_none() && self.survivors(view).len() <= gone.count()
    }

    fn with_seat(&self, view: &View, state: State) -> Self {
        let (mut next, url) = (self.clone(), view.url.clone());
        next.seats.insert(view.here.clone(), Seat { url, state });
        next
    }

    /// The next generation, which this pod starts.
    fn successor(&self, view: &View) -> Self {
        let generation = self.generation.saturating_add(1).max(view.now_unix_s);
        let replaced = self
            .seats
            .values()
            .map(|seat| (seat.url.clone(), generation));
        // The seats in a restored record are those of the original cluster, which may be alive.
        let (lineage, kept) = if view.installation == self.installation {
            (self.lineage, FORMER_MAX)
        } else {
            (view.installation, 0)
        };
        let next = Self {
            lineage,
            installation: view.installation,
            generation,
            is_first: !self.has_run,
            seats: BTreeMap::new(),
            former: replaced.chain(self.former.clone()).take(kept).collect(),
            ..self.clone()
        };
        next.with_seat(view, State::Founding)
    }

    /// The record with the changes that Raft has completed, if there are any.
    fn confirmed(&self, view: &View) -> Option<Self> {
        let (members, mut next) = (view.members.as_ref()?, self.clone());
        next.has_run = true;
        next.seats.retain(|node, seat| {
            let Some(member) = members.iter().find(|member| member.is_on(node, &seat.url)) else {
                return seat.state == State::Joining && view.hosts.contains_key(node);
            };
            let stays = match seat.state {
                State::Leaving => view.occupied.contains(node) && view.hosts.contains_key(node),
                state => state != State::Emptied,
            };
            if member.votes && stays {
                seat.state = State::Voter;
            }
            true
        });
        (next != *self).then_some(next)
    }
}
