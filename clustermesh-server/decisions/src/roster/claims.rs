//! The founders' claims, and their merge.
//!
//! Claims are not signed, so a founder could forge those that it passes on. Each claim therefore has *paths*: the sets of founders
//! through whom it has arrived. The receiver itself adds the sender to each. A claim counts while one of its paths has only present founders.
//!
//! A founder that removes or demotes another takes its place in all paths. So the claims that it had seen stay, and all later ones lapse
//! everywhere, whoever has passed them on. Apart from that a merge is a union, in which the highest claim on a subject wins.
//!
//! A claim with an empty path is an *anchor*. It names a founder that this cluster trusts without another's word: the one that has
//! invited it, or one that has ousted those who vouched for it. A removal that this cluster has carried out is an anchor too, so it never lapses.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::Endpoint;
use clustermesh_api::limits::{MAX_ENTRY_POINTS, MAX_MEMBER_BUNDLE_BYTES, MAX_VALUE_BYTES};
use clustermesh_api::names::{check_cluster_name, check_dns_label};
use clustermesh_api::roster::Incarnation;
use serde::{Deserialize, Serialize};

use super::RosterError;

/// Each round of a merge learns the founders that those of the last round have named.
const MERGE_ROUNDS_MAX: usize = 16;
/// A host name and a port.
const ENTRY_POINT_BYTES_MAX: usize = 259;

/// A founder's name, and the number of its incarnation.
pub(super) type Voucher = (String, u32);
pub(super) type Path = BTreeSet<Voucher>;

/// The part of an entry that the member itself reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Card {
    /// Its CAs, cross-certificates and revocation lists, in PEM.
    pub bundle: String,
    /// Each `host:port`.
    pub entry_points: Vec<String>,
}

impl Card {
    pub(super) fn check(&self) -> Result<(), RosterError> {
        let is_entry_point = |text: &String| {
            text.len() <= ENTRY_POINT_BYTES_MAX && Endpoint::of_authority(text).is_some()
        };
        if !(1..=MAX_MEMBER_BUNDLE_BYTES).contains(&self.bundle.len()) {
            return Err(RosterError::Invalid(format!(
                "a CA bundle must have 1 to {MAX_MEMBER_BUNDLE_BYTES} bytes"
            )));
        }
        let entry_points = &self.entry_points;
        if entry_points.len() > MAX_ENTRY_POINTS || !entry_points.iter().all(is_entry_point) {
            return Err(RosterError::Invalid(format!(
                "give at most {MAX_ENTRY_POINTS} entry points, each as host:port"
            )));
        }
        Ok(())
    }
}

/// Of two claims on one subject the greater wins, so the order of the fields matters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Claim {
    Member {
        name: String,
        incarnation: Incarnation,
        fact: Fact,
    },
    Link {
        groups: (String, String),
        version: u32,
        is_cut: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum Fact {
    Joined,
    Removed,
    Founder { version: u32, is_demoted: bool },
    Group { version: u32, group: String },
    Card { version: u32, card: Card },
}

pub(super) fn check_name(name: &str) -> Result<(), RosterError> {
    check_cluster_name(name).map_err(|error| RosterError::Invalid(format!("cluster: {error}")))
}

pub(super) fn check_group(group: &str) -> Result<(), RosterError> {
    check_dns_label(group).map_err(|error| RosterError::Invalid(format!("group: {error}")))
}

/// Orders the clusters of one name. A removal wins over every admission with its number.
fn rank(incarnation: &Incarnation, is_removed: bool) -> (u32, bool, &str) {
    (incarnation.number, is_removed, &incarnation.first_ca)
}

impl Claim {
    pub(super) fn member(name: &str, incarnation: &Incarnation, fact: Fact) -> Self {
        Self::Member {
            name: name.to_owned(),
            incarnation: incarnation.clone(),
            fact,
        }
    }

    fn check(&self) -> Result<(), RosterError> {
        match self {
            Self::Link { groups, .. } => check_group(&groups.0).and(check_group(&groups.1)),
            Self::Member { name, fact, .. } => check_name(name).and(match fact {
                Fact::Group { group, .. } => check_group(group),
                Fact::Card { card, .. } => card.check(),
                Fact::Joined | Fact::Removed | Fact::Founder { .. } => Ok(()),
            }),
        }
    }

    fn subject(&self) -> (&str, &str) {
        match self {
            Self::Member { name, .. } => (name, ""),
            Self::Link { groups, .. } => (&groups.0, &groups.1),
        }
    }

    /// Whether it decides if this cluster is a founder.
    fn is_standing_of(&self, cluster: &str) -> bool {
        matches!(self, Self::Member { name, fact: Fact::Joined | Fact::Removed | Fact::Founder { .. }, .. } if name == cluster)
    }

    /// Whether `other`, which has the same subject, has no effect beside this one.
    fn covers(&self, other: &Self) -> bool {
        let (
            Self::Member {
                incarnation, fact, ..
            },
            Self::Member {
                incarnation: other_incarnation,
                fact: other_fact,
                ..
            },
        ) = (self, other)
        else {
            return self >= other;
        };
        let is_same_kind = std::mem::discriminant(fact) == std::mem::discriminant(other_fact);
        let outranks = rank(incarnation, *fact == Fact::Removed)
            > rank(other_incarnation, *other_fact == Fact::Removed);
        (is_same_kind && incarnation == other_incarnation && fact >= other_fact)
            || (matches!(fact, Fact::Joined | Fact::Removed) && outranks)
    }
}

/// The winning claims on one name. Each version is 0 while there is none.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry<'a> {
    pub incarnation: &'a Incarnation,
    pub is_removed: bool,
    pub founder: (u32, bool),
    pub group: (u32, &'a str),
    pub card: (u32, Option<&'a Card>),
}

impl Entry<'_> {
    pub const fn is_founder(&self) -> bool {
        self.founder.1
    }
}

/// All winning claims.
#[derive(Debug, Default)]
pub(super) struct View<'a> {
    pub entries: BTreeMap<&'a str, Entry<'a>>,
    /// The version, and whether the groups are linked.
    pub links: BTreeMap<&'a (String, String), (u32, bool)>,
}

impl<'a> View<'a> {
    /// `claims` ascend.
    fn of(claims: impl Iterator<Item = &'a Claim> + Clone) -> Self {
        let mut view = Self::default();
        for claim in claims.clone() {
            if let Claim::Member {
                name,
                incarnation,
                fact: fact @ (Fact::Joined | Fact::Removed),
            } = claim
            {
                let is_removed = *fact == Fact::Removed;
                let outranks = |held: &Entry<'_>| {
                    rank(incarnation, is_removed) > rank(held.incarnation, held.is_removed)
                };
                if view.entries.get(name.as_str()).is_none_or(outranks) {
                    let entry = Entry {
                        incarnation,
                        is_removed,
                        founder: (0, false),
                        group: (0, ""),
                        card: (0, None),
                    };
                    view.entries.insert(name, entry);
                }
            }
        }
        claims.for_each(|claim| view.describe(claim));
        view
    }

    fn describe(&mut self, claim: &'a Claim) {
        match claim {
            Claim::Link {
                groups,
                version,
                is_cut,
            } => {
                self.links.insert(groups, (*version, !is_cut));
            }
            Claim::Member {
                name,
                incarnation,
                fact,
            } => {
                let entry = self.entries.get_mut(name.as_str());
                let Some(entry) =
                    entry.filter(|entry| !entry.is_removed && entry.incarnation == incarnation)
                else {
                    return;
                };
                match fact {
                    Fact::Joined | Fact::Removed => {}
                    Fact::Founder {
                        version,
                        is_demoted,
                    } => entry.founder = (*version, !is_demoted),
                    Fact::Group { version, group } => entry.group = (*version, group.as_str()),
                    Fact::Card { version, card } => entry.card = (*version, Some(card)),
                }
            }
        }
    }

    pub fn founders(&self) -> Path {
        let founders = self.entries.iter().filter(|(_, entry)| entry.is_founder());
        founders
            .map(|(name, entry)| ((*name).to_owned(), entry.incarnation.number))
            .collect()
    }
}

type Listed = Vec<(Claim, BTreeSet<Path>)>;

/// Claims with their paths. Founders send all of theirs to each member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Listed", into = "Listed")]
pub struct Claims(BTreeMap<Claim, BTreeSet<Path>>);

impl From<Listed> for Claims {
    fn from(listed: Listed) -> Self {
        Self(listed.into_iter().collect())
    }
}

impl From<Claims> for Listed {
    fn from(claims: Claims) -> Self {
        claims.0.into_iter().collect()
    }
}

impl Claims {
    /// Reads a founder's message.
    ///
    /// # Errors
    /// It is too large or damaged, or has an invalid name, group or entry point.
    pub fn decode(bytes: &[u8]) -> Result<Self, RosterError> {
        if bytes.len() > MAX_VALUE_BYTES {
            return Err(RosterError::Full);
        }
        let claims: Self = serde_json::from_slice(bytes)
            .map_err(|error| RosterError::Unreadable(error.to_string()))?;
        claims.0.keys().try_for_each(Claim::check)?;
        Ok(claims)
    }

    /// JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub(super) fn view(&self) -> View<'_> {
        View::of(self.0.keys())
    }

    pub(super) fn has(&self, claim: &Claim) -> bool {
        self.0.contains_key(claim)
    }

    /// The claims that make `name` a founder.
    pub(super) fn standing(&self, name: &str) -> Vec<Claim> {
        let view = self.view();
        let Some(entry) = view.entries.get(name).filter(|entry| entry.is_founder()) else {
            return Vec::new();
        };
        let founder = Fact::Founder {
            version: entry.founder.0,
            is_demoted: false,
        };
        let facts = [Fact::Joined, founder].into_iter();
        facts
            .map(|fact| Claim::member(name, entry.incarnation, fact))
            .collect()
    }

    /// Ignores a founder's word on its own standing. It could otherwise outbid its demotion or removal.
    pub(super) fn add(&mut self, claim: &Claim, path: Path) {
        if path.iter().any(|(name, _)| claim.is_standing_of(name)) {
            return;
        }
        match self.0.get_mut(claim) {
            Some(paths) => _ = paths.insert(path),
            None => _ = self.0.insert(claim.clone(), [path].into()),
        }
    }

    /// Takes the claims of the founder `source`.
    pub(super) fn merge(&mut self, source: &Voucher, offered: &Self) {
        let standing = self.standing(&source.0);
        for _ in 0..MERGE_ROUNDS_MAX {
            let (before, founders) = (self.clone(), self.view().founders());
            for (claim, paths) in &offered.0 {
                for path in paths {
                    let path: Path = path.iter().chain([source]).cloned().collect();
                    if path.is_subset(&founders) {
                        self.add(claim, path);
                    }
                }
            }
            self.settle(source, &standing);
            if *self == before {
                return;
            }
        }
    }

    /// Adds the decisions of this cluster, the founder `own`. It takes over the claims of each founder that they oust.
    pub(super) fn decide(&mut self, own: &Voucher, decided: &[Claim]) {
        let standing = self.standing(&own.0);
        for claim in decided {
            self.add(claim, [own.clone()].into());
        }
        let founders = self.view().founders();
        for (claim, paths) in self.0.clone() {
            for path in paths.iter().filter(|path| !path.is_subset(&founders)) {
                let adopted = path.intersection(&founders).chain([own]);
                self.add(&claim, adopted.cloned().collect());
            }
        }
        self.settle(own, &standing);
    }

    /// Drops the paths of former founders, then those of founders that only they had named, and so on.
    ///
    /// `speaker` has caused the change, and had `standing` before it.
    fn settle(&mut self, speaker: &Voucher, standing: &[Claim]) {
        loop {
            if !self.anchored().contains(speaker) {
                for claim in standing {
                    self.add(claim, Path::new());
                }
            }
            let founders = &self.anchored() & &self.view().founders();
            let mut has_dropped = false;
            self.0.retain(|_, paths| {
                let before = paths.len();
                paths.retain(|path| path.is_subset(&founders));
                has_dropped |= paths.len() < before;
                !paths.is_empty()
            });
            if !has_dropped {
                return self.prune();
            }
        }
    }

    /// The founders to whom a chain of promotions leads from the anchors. Two that only name each other are not among them.
    fn anchored(&self) -> Path {
        let mut reached = Path::new();
        loop {
            let counted = self
                .0
                .iter()
                .filter(|(_, paths)| paths.iter().any(|path| path.is_subset(&reached)));
            let named = View::of(counted.map(|(claim, _)| claim)).founders();
            if named.is_subset(&reached) {
                return reached;
            }
            reached.extend(named);
        }
    }

    /// Drops each path of a claim that cannot outlive a path of a covering claim.
    fn prune(&mut self) {
        let all = Vec::from_iter(std::mem::take(&mut self.0));
        for alike in all.chunk_by(|one, next| one.0.subject() == next.0.subject()) {
            for (claim, paths) in alike {
                let is_needed = |path: &&Path| {
                    !alike.iter().any(|(other, other_paths)| {
                        let is_shorter =
                            |way: &Path| way.is_subset(path) && (way != *path || other != claim);
                        other_paths.iter().any(is_shorter) && other.covers(claim)
                    })
                };
                let needed = BTreeSet::from_iter(paths.iter().filter(is_needed).cloned());
                if !needed.is_empty() {
                    self.0.insert(claim.clone(), needed);
                }
            }
        }
    }
}
