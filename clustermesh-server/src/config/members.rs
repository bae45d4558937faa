//! The one merge of all declarations of peers, and `[roster]`. Pure.
//!
//! The Secret's entries come first. An entry of `[[peers]]` with the same name only adds settings to one. The roster then decides:
//!
//! | the other cluster | result |
//! |---|---|
//! | has an entry in `[[peers]]` or the Secret | that entry, unchanged |
//! | is in our group, or in a linked one | a peer with `relay` |
//! | is in another group, and one of the two is a founder | no peer; it may only follow the roster and meet others |
//! | was removed, or its name was given out again | its entry and its certificates count for nothing |

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clustermesh_api::limits::MAX_MEETING_POINTS;
use clustermesh_api::names::check_cluster_name;
use clustermesh_api::reach::{Access, Reach, Via, reach};
use clustermesh_api::roster::{Incarnation, Member, Relation, Roster};
use clustermesh_api::stand_in::check_accepted;
use clustermesh_decisions::Tie;
use clustermesh_process::PemSet;
use clustermesh_process::tls::member_name;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{Config, Origin, PeerConfig, fault};

/// The sources that declare or remove peers, beside the file.
#[derive(Debug, Default)]
pub struct Declarations {
    /// The entries of the Secret of peers.
    pub secret: Vec<PeerConfig>,
    /// Those of them that `disconnect` has removed. A backup or a manifest may have brought them back.
    pub disconnected: BTreeSet<String>,
    /// The stored roster.
    pub roster: Roster,
    /// The incarnations that the stored copies are of.
    pub copied: BTreeMap<String, String>,
}

/// `[roster]`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct RosterSection {
    /// By a member's name: its IPv4 pod ranges within these keep their real addresses, unless they are in use here.
    pub accepted_pod_cidrs: BTreeMap<String, Vec<IpNetwork>>,
    /// Entries of `[[peers]]` that stay in force although the roster has removed or replaced one of the two clusters.
    pub independent_peers: BTreeSet<String>,
    /// File with a token of `clustermesh mesh invite`. The server redeems it while this cluster is in no mesh, and never twice.
    pub token_file: Option<PathBuf>,
    /// That token may connect this cluster with further ones, although it has `[[peers]]`.
    pub allow_further_peers: bool,
}

/// The roster's part of the running configuration. It is empty without a roster.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Members {
    /// The store's revision of that roster.
    pub revision: i64,
    /// The other members that may call this server, by name.
    pub known: BTreeMap<String, KnownMember>,
    /// Whether this cluster is a founder.
    pub is_founder: bool,
    /// Only the roster's CAs can prove these names.
    pub cut_off: BTreeSet<String>,
    /// Entries that count for nothing, because their names are among those.
    pub ignored: Vec<String>,
    /// As [`Declarations::disconnected`].
    pub disconnected: BTreeSet<String>,
    /// The incarnation that each copy must be of.
    pub incarnations: BTreeMap<String, String>,
    /// See [`Tie`].
    pub ties: BTreeMap<String, Tie>,
}

/// Another member.
#[derive(Debug, Clone, PartialEq)]
pub struct KnownMember {
    /// How it is dialled and verified. Its CAs are those of one incarnation.
    pub settings: PeerConfig,
    /// Whether it is a founder.
    pub is_founder: bool,
    /// Whether the roster lets it read this cluster.
    pub is_peer: bool,
}

impl RosterSection {
    pub(super) fn check(&self) -> Result<(), (String, String)> {
        for (name, ranges) in &self.accepted_pod_cidrs {
            let key = "roster.accepted_pod_cidrs";
            check_cluster_name(name).map_err(|error| fault(key, error.to_string()))?;
            check_accepted(ranges, &[]).map_err(|error| fault(key, error.to_string()))?;
        }
        let mut names = self.independent_peers.iter();
        let checked = names.try_for_each(|name| check_cluster_name(name));
        checked.map_err(|error| fault("roster.independent_peers", error.to_string()))
    }
}

fn text_of(incarnation: &Incarnation) -> String {
    format!("{}-{:.32}", incarnation.number, incarnation.first_ca)
}

impl Config {
    /// The place of the members' CAs. Earlier releases have left files there.
    #[must_use]
    pub fn roster_folder(&self) -> PathBuf {
        self.data_dir.join("roster")
    }

    /// The founders that this cluster can dial, without itself.
    pub fn founders(&self) -> impl Iterator<Item = &PeerConfig> {
        let founders = self.members.known.values().filter(|known| known.is_founder);
        let settings = founders.map(|known| &known.settings);
        settings.filter(|founder| !founder.endpoints.is_empty())
    }

    /// Whether this cluster is a founder, and `names` are two of its members.
    #[must_use]
    pub fn lets_meet(&self, names: &[String]) -> bool {
        let is_known = |name: &String| self.members.known.contains_key(name);
        self.members.is_founder && names.len() == 2 && names.iter().all(is_known)
    }

    /// Returns the file's configuration with the effective peers. `bundles` takes the members' CAs, so open connections outlast a rotation.
    #[must_use]
    pub fn merged(&self, declared: &Declarations, bundles: &mut PemSet) -> Self {
        let mut config = self.with_secret(declared).with_roster(declared, bundles);
        config
            .members
            .disconnected
            .clone_from(&declared.disconnected);
        config
    }

    fn with_secret(&self, declared: &Declarations) -> Self {
        let mut config = self.clone();
        let is_stored = |name: &String| declared.secret.iter().any(|of| of.name == *name);
        config
            .peers
            .retain(|peer| peer.is_complete() && !is_stored(&peer.name));
        for peer in &declared.secret {
            if declared.disconnected.contains(&peer.name) {
                continue;
            }
            let added = self.peers.iter().find(|added| added.name == peer.name);
            let (peer, added) = (peer.clone(), added.cloned().unwrap_or_default());
            config.peers.push(PeerConfig {
                follow_evacuations: added.follow_evacuations,
                node_cidrs: added.node_cidrs,
                allow_overlap: peer.allow_overlap.or(added.allow_overlap),
                accepted_pod_cidrs: peer.accepted_pod_cidrs.or(added.accepted_pod_cidrs),
                relay: peer.relay || added.relay,
                server_name: peer.server_name.or(added.server_name),
                ..peer
            });
        }
        config.complete_peers();
        config
    }

    /// A cluster is no peer while the store has the copy of its predecessor. So it inherits no record, id or address.
    fn with_roster(&self, declared: &Declarations, bundles: &mut PemSet) -> Self {
        let Declarations { roster, copied, .. } = declared;
        let own = self.cluster.as_ref().map_or("", |own| own.name.as_str());
        let mut members = self.members_of(own, roster, bundles);
        let is_awaited = |name: &String| {
            let both = copied.get(name).zip(members.incarnations.get(name));
            both.is_some_and(|(copied, present)| copied != present)
        };
        let (ignored, kept): (Vec<_>, Vec<_>) =
            (self.peers.iter()).partition(|peer| members.cut_off.contains(&peer.name));
        let listed = BTreeSet::from_iter(kept.iter().map(|peer| &peer.name));
        let mut peers = Vec::from_iter(kept.iter().map(|peer| members.adopt(peer)));
        let mut ties = BTreeMap::new();
        for (name, known) in &members.known {
            let tie = match (roster.relation(own, name), listed.contains(name)) {
                (Relation::Group, true) => Tie::Adopted,
                (Relation::Group, false) => Tie::Group,
                (Relation::Linked, false) => Tie::Linked,
                _ => continue,
            };
            ties.insert(name.clone(), tie);
            if tie != Tie::Adopted {
                peers.push(PeerConfig {
                    follow_evacuations: tie == Tie::Group,
                    accepted_pod_cidrs: self.roster.accepted_pod_cidrs.get(name).cloned(),
                    ..members.route_to(own, roster, &known.settings)
                });
            }
        }
        peers.retain(|peer| !is_awaited(&peer.name));
        members.ties = ties;
        members.ignored = ignored.iter().map(|peer| peer.name.clone()).collect();
        Self {
            peers,
            members,
            ..self.clone()
        }
    }

    fn members_of(&self, own: &str, roster: &Roster, bundles: &mut PemSet) -> Members {
        let is_later = |member: &Member| member.incarnation.number > 1;
        let mut members = Members {
            is_founder: roster.member(own).is_some_and(|entry| entry.is_founder),
            ..Members::default()
        };
        for (name, member) in roster.members.iter().filter(|(name, _)| *name != own) {
            let incarnation = text_of(&member.incarnation);
            let relation = roster.relation(own, name);
            if relation != Relation::Apart {
                let place = self
                    .roster_folder()
                    .join(format!("{name}-{incarnation}.crt"));
                let settings = PeerConfig {
                    name: name.clone(),
                    endpoints: member.entry_points.clone(),
                    ca: Some(bundles.put(place, &format!("roster/{name}/ca"), &member.bundle)),
                    server_name: Some(member_name(own, name)),
                    allow_overlap: Some(true),
                    relay: true,
                    origin: Origin::Roster,
                    ..PeerConfig::default()
                };
                let known = KnownMember {
                    settings,
                    is_founder: member.is_founder,
                    is_peer: relation.is_peer(),
                };
                members.known.insert(name.clone(), known);
            }
            if self.roster.independent_peers.contains(name)
                && self.peers.iter().any(|peer| peer.name == *name)
            {
                continue;
            }
            // Both clusters must come to the same result, or one would show a certificate that the other refuses.
            if member.is_removed || is_later(member) || roster.member(own).is_some_and(is_later) {
                members.cut_off.insert(name.clone());
            }
            members.incarnations.insert(name.clone(), incarnation);
        }
        members
    }
}

impl Members {
    fn entry_point(&self, name: &str) -> Option<&PeerConfig> {
        let settings = &self.known.get(name)?.settings;
        (!settings.endpoints.is_empty()).then_some(settings)
    }

    /// An entry of the file keeps a meeting point whose own entry has left the file, if that is a member.
    fn adopt(&self, peer: &PeerConfig) -> PeerConfig {
        let mut peer = peer.clone();
        let points = &mut peer.meeting_points;
        points.retain(|point| !self.cut_off.contains(&point.name));
        for name in peer.via.names() {
            if points.iter().all(|point| point.name != name) {
                points.extend(self.entry_point(name).cloned());
            }
        }
        peer
    }

    /// Adds the founders as meeting points, unless one of the two clusters can be dialled.
    fn route_to(&self, own: &str, roster: &Roster, peer: &PeerConfig) -> PeerConfig {
        let founders = roster.founders();
        let dialled = founders.filter(|(_, founder)| !founder.entry_points.is_empty());
        let names = Vec::from_iter(dialled.map(|(name, _)| name).take(MAX_MEETING_POINTS));
        let founders = Via::from(names.join(",").as_str());
        let access = |entry_points: &[String]| Access::of(entry_points, true, &founders);
        let ours = roster.member(own).map(|entry| access(&entry.entry_points));
        let reached = reach(own, ours.as_ref(), &access(&peer.endpoints));
        let via = reached.map(Reach::via).unwrap_or_default();
        let points = via.names().filter_map(|name| self.entry_point(name));
        let meeting_points = points.cloned().collect();
        PeerConfig {
            via,
            meeting_points,
            ..peer.clone()
        }
    }
}

#[cfg(test)]
mod tests;
