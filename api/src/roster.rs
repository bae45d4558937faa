//! The members of a mesh, as one cluster knows them.
//!
//! Servers derive a [`Roster`] from the founders' claims (`clustermesh_decisions::roster`), and their peers from the roster.

mod token;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use token::{MeshToken, MeshTokenError};

/// Value: `clustermesh_decisions::roster::Membership`. Nodes and peers cannot read it, and the copy in Kubernetes has it.
pub const ROSTER_KEY: &str = "clustermesh.io/alloc/roster";

/// It is empty in a cluster that has never joined.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// By name. Removed ones stay, and this cluster is among them.
    pub members: BTreeMap<String, Member>,
    /// Pairs of groups whose members are peers. The lesser name comes first.
    pub links: BTreeSet<(String, String)>,
}

/// The latest cluster with one name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// A change means that another cluster has the name.
    pub incarnation: Incarnation,
    /// Empty once it is removed.
    pub group: String,
    /// Founders change the roster, and are the meeting points.
    pub is_founder: bool,
    /// A removed one has no group, bundle or entry point, and is no founder.
    pub is_removed: bool,
    /// Its trusted CAs, cross-certificates and revocation lists, in PEM.
    pub bundle: String,
    /// Each `host:port`. Empty: it only dials out.
    pub entry_points: Vec<String>,
}

/// Tells apart the clusters that have had one name. Compare it as a whole, because two founders may give out the same number.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Incarnation {
    /// 1 for the first.
    pub number: u32,
    /// SHA-256 of the public key of the CA with which it has joined, in hex.
    pub first_ca: String,
}

/// The connection that two members get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// Peers whose Services merge.
    Group,
    /// Peers in linked groups.
    Linked,
    /// One is a founder. It serves the other the roster and lets it meet others, and nothing more.
    Transit,
    /// None, also if one is no member.
    Apart,
}

impl Relation {
    /// Whether they copy each other's records.
    #[must_use]
    pub const fn is_peer(self) -> bool {
        matches!(self, Self::Group | Self::Linked)
    }
}

/// The form in which [`Roster::links`] has a pair.
#[must_use]
pub fn link(one: &str, other: &str) -> (String, String) {
    (one.min(other).to_owned(), one.max(other).to_owned())
}

impl Roster {
    /// The entry, unless it is removed.
    #[must_use]
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.get(name).filter(|member| !member.is_removed)
    }

    /// All entries that are not removed.
    pub fn present(&self) -> impl Iterator<Item = (&str, &Member)> {
        let present = self.members.iter().filter(|(_, member)| !member.is_removed);
        present.map(|(name, member)| (name.as_str(), member))
    }

    /// By name. Concurrent promotions can make them more than [`crate::limits::MAX_FOUNDERS`].
    pub fn founders(&self) -> impl Iterator<Item = (&str, &Member)> {
        self.present().filter(|(_, member)| member.is_founder)
    }

    /// Whether that incarnation was removed or replaced. An unknown one may have joined at another founder a moment ago.
    #[must_use]
    pub fn has_ended(&self, name: &str, number: u32) -> bool {
        self.members.get(name).is_some_and(|last| {
            number > 0 && (last.incarnation.number, last.is_removed) > (number, false)
        })
    }

    /// It is the same in both directions.
    #[must_use]
    pub fn relation(&self, one: &str, other: &str) -> Relation {
        match (self.member(one), self.member(other)) {
            _ if one == other => Relation::Apart,
            (Some(one), Some(other)) if one.group == other.group => Relation::Group,
            (Some(one), Some(other)) if self.links.contains(&link(&one.group, &other.group)) => {
                Relation::Linked
            }
            (Some(one), Some(other)) if one.is_founder || other.is_founder => Relation::Transit,
            _ => Relation::Apart,
        }
    }
}
