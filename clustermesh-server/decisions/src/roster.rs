//! A cluster's membership of a mesh: the founders' claims, the roster that follows from them, and a founder's invitations.
//!
//! `claims` merges, `edit` has the founders' decisions, `invitation` admits newcomers, and `fitness` checks them. The membership is one
//! value in the store, so each change is atomic.
//!
//! Founders pass on each member's CAs, but cannot choose them. A cluster takes the first bundle of an incarnation on trust, and after
//! that only successors.

mod claims;
mod edit;
mod error;
mod fitness;
mod invitation;

use std::collections::BTreeMap;

use clustermesh_api::limits::{MAX_ROSTER_BYTES, MAX_VALUE_BYTES};
use clustermesh_api::roster::{Incarnation, Member, ROSTER_KEY, Roster};
use serde::{Deserialize, Serialize};

pub use claims::{Card, Claims};
pub use error::RosterError;
pub use fitness::{check_fit, inherited};
pub use invitation::{Invitation, Newcomer};

use crate::allocate::Plan;
use crate::receipt::Removed;
use crate::{Draft, Reader};
use claims::{Claim, Fact, Path, Voucher, check_group};

/// Room for the rest of a transaction.
const VALUE_BYTES_MAX: usize = MAX_VALUE_BYTES - (64 << 10);
/// Bundles of clusters that are not in the roster now. Past this, the newer ones are forgotten.
const DORMANT_PINS_BYTES_MAX: usize = 256 << 10;

/// Whether the CAs of the first bundle are those of the second, or have signed them.
pub type Succession = fn(&str, &str) -> bool;

/// The value of [`ROSTER_KEY`]. The default is that of a cluster that has never joined.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Membership {
    name: String,
    incarnation: Incarnation,
    /// Of the secret with which it has joined. Empty in the first founder.
    token_sha256: String,
    has_left: bool,
    claims: Claims,
    /// The last accepted bundles, where the winning claim has another.
    pins: Vec<Pin>,
    /// By the newcomer's name.
    invitations: BTreeMap<String, Invitation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Pin {
    name: String,
    incarnation: Incarnation,
    bundle: String,
}

/// The roster in a store. It is empty if there is none, or if the value is damaged.
#[must_use]
pub fn stored(reader: &dyn Reader) -> Roster {
    Membership::read(reader).unwrap_or_default().roster()
}

/// Plans a change of the stored membership. It writes nothing if `change` changes nothing.
///
/// # Errors
/// `change` refuses, the stored value is damaged, or the new one is too large.
pub fn plan<T>(
    reader: &dyn Reader,
    change: impl FnOnce(&mut Membership) -> Result<T, RosterError>,
) -> Result<Plan<T>, RosterError> {
    let before = Membership::read(reader)?;
    let (mut after, mut draft) = (before.clone(), Draft::new(reader));
    let result = change(&mut after)?;
    if after != before {
        let value = after.encode();
        if value.len() > VALUE_BYTES_MAX {
            return Err(RosterError::Full);
        }
        draft.guard(ROSTER_KEY);
        draft.put(ROSTER_KEY, value);
        before.note_removals(&after, &mut draft);
    }
    Ok(Plan {
        txn: draft.into_txn(),
        result,
    })
}

impl Membership {
    /// Reads the value of [`ROSTER_KEY`].
    ///
    /// # Errors
    /// It is damaged.
    pub fn decode(value: &[u8]) -> Result<Self, RosterError> {
        serde_json::from_slice(value).map_err(|error| RosterError::Unreadable(error.to_string()))
    }

    /// Reads it from a store.
    ///
    /// # Errors
    /// It is damaged.
    pub fn read(reader: &dyn Reader) -> Result<Self, RosterError> {
        let stored = reader.get(ROSTER_KEY.as_bytes());
        stored.map_or_else(|| Ok(Self::default()), |kv| Self::decode(&kv.value))
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// That of the first founder of a new mesh.
    ///
    /// # Errors
    /// The group or the card is invalid, or it has no entry point.
    pub fn found(first: &Newcomer, group: &str) -> Result<Self, RosterError> {
        check_group(group)?;
        let mut membership = Self {
            name: first.name.clone(),
            incarnation: first.incarnation(1),
            ..Self::default()
        };
        for claim in first.admission(1, group, true)? {
            membership.claims.add(&claim, Path::new());
        }
        Ok(membership)
    }

    /// That of a cluster whose invitation `founder` has answered with `offered`.
    ///
    /// # Errors
    /// The claims do not have that founder, or do not admit this cluster.
    pub fn join(
        own: &Newcomer,
        token_sha256: &str,
        founder: &str,
        offered: &Claims,
    ) -> Result<Self, RosterError> {
        let view = offered.view();
        let number = |name: &str| view.entries.get(name).map_or(0, |e| e.incarnation.number);
        let mut membership = Self {
            name: own.name.clone(),
            incarnation: own.incarnation(number(&own.name)),
            token_sha256: token_sha256.to_owned(),
            ..Self::default()
        };
        for claim in offered.standing(founder) {
            membership.claims.add(&claim, Path::new());
        }
        let source = (founder.to_owned(), number(founder));
        membership.claims.merge(&source, offered);
        if !membership.is_member() {
            return Err(RosterError::Refused);
        }
        Ok(membership)
    }

    /// Whether it has joined with this secret, even if it was removed since. That of the first founder is empty.
    #[must_use]
    pub fn has_used(&self, token_sha256: &str) -> bool {
        self.token_sha256 == token_sha256
    }

    /// Whether this cluster is in a mesh.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.roster().member(&self.name).is_some()
    }

    /// The members and links. This cluster's own entry is a removed one if another cluster has taken its name.
    #[must_use]
    pub fn roster(&self) -> Roster {
        let view = self.claims.view();
        let members = view.entries.iter().map(|(name, entry)| {
            let is_replaced = *name == self.name && *entry.incarnation != self.incarnation;
            let incarnation = entry.incarnation.clone();
            let member = match entry.card.1 {
                Some(card) if !is_replaced && !entry.group.1.is_empty() => Member {
                    bundle: self.pin(name, &incarnation).unwrap_or(&card.bundle).clone(),
                    incarnation,
                    group: entry.group.1.to_owned(),
                    is_founder: entry.is_founder(),
                    is_removed: false,
                    entry_points: card.entry_points.clone(),
                },
                _ => Member {
                    incarnation,
                    is_removed: true,
                    ..Member::default()
                },
            };
            ((*name).to_owned(), member)
        });
        let links = view.links.iter().filter(|(_, (_, is_linked))| *is_linked);
        Roster {
            members: members.collect(),
            links: links.map(|(groups, _)| (*groups).clone()).collect(),
        }
    }

    fn pin(&self, name: &str, incarnation: &Incarnation) -> Option<&String> {
        let is_its = |pin: &&Pin| pin.name == name && pin.incarnation == *incarnation;
        self.pins.iter().find(is_its).map(|pin| &pin.bundle)
    }

    /// The members for which a founder claims CAs that do not succeed the known ones. The roster keeps the known ones.
    #[must_use]
    pub fn disputed(&self) -> Vec<String> {
        let roster = self.roster();
        let disputed = roster
            .present()
            .filter(|(name, member)| self.pin(name, &member.incarnation).is_some());
        disputed.map(|(name, _)| name.to_owned()).collect()
    }

    /// The decisions that this cluster holds and a founder's claims lack, one phrase each.
    ///
    /// They last if that founder was restored from a backup, or never heard them from a founder that is gone.
    #[must_use]
    pub fn missing_in(&self, offered: &Claims) -> Vec<String> {
        let theirs = offered.view().entries;
        let own = self.claims.view().entries.into_iter();
        own.filter_map(|(name, own)| {
            let other = theirs.get(name).filter(|other| !other.is_removed);
            match other {
                None if own.is_removed => None,
                Some(_) if own.is_removed => Some(format!("{name} was removed")),
                Some(other) if other.incarnation == own.incarnation => (other.group.1
                    != own.group.1)
                    .then(|| format!("{name} is in group {}", own.group.1)),
                _ => Some(format!("{name} has joined")),
            }
        })
        .collect()
    }

    /// The card that the founders claim for this cluster, and its version.
    #[must_use]
    pub fn claimed_card(&self) -> Option<(u32, &Card)> {
        let (version, card) = self.claims.view().entries.get(self.name.as_str())?.card;
        Some((version, card?))
    }

    /// The claims for those who follow this cluster. A demoted founder still offers them, so that an absent member finds its successors.
    ///
    /// # Errors
    /// It is no member.
    pub fn offer(&self) -> Result<&Claims, RosterError> {
        let claims = self.is_member().then_some(&self.claims);
        claims.ok_or(RosterError::InNoMesh)
    }

    fn as_founder(&self) -> Result<Voucher, RosterError> {
        let roster = self.roster();
        match roster.member(&self.name) {
            None => Err(RosterError::InNoMesh),
            Some(own) if own.is_founder => Ok((self.name.clone(), self.incarnation.number)),
            Some(_) => {
                let founders = Vec::from_iter(roster.founders().map(|(name, _)| name));
                Err(RosterError::NoFounder(founders.join(", ")))
            }
        }
    }

    /// Takes the claims of a founder, whose bundle has verified the connection.
    ///
    /// # Errors
    /// That incarnation is no founder, or this cluster no member.
    pub fn merge(
        &mut self,
        (founder, incarnation): (&str, &Incarnation),
        offered: &Claims,
        succeeds: Succession,
    ) -> Result<(), RosterError> {
        let before = self.roster();
        before.member(&self.name).ok_or(RosterError::InNoMesh)?;
        let known = before.member(founder);
        if !known.is_some_and(|known| known.is_founder && known.incarnation == *incarnation) {
            return Err(RosterError::Ousted(founder.to_owned()));
        }
        let source = (founder.to_owned(), incarnation.number);
        self.claims.merge(&source, offered);
        self.keep_removals(&before);
        self.keep_bundles(&before, succeeds);
        if self.as_founder().is_err() {
            self.invitations.clear();
        }
        Ok(())
    }

    /// Makes the end of each ordinary member of `before` final.
    ///
    /// Its founder may be lost before another founder has heard of it. The removal would then lapse, and let a stolen cluster back in.
    fn keep_removals(&mut self, before: &Roster) {
        let after = self.roster();
        for (name, member) in before.present().filter(|(_, member)| !member.is_founder) {
            if after.has_ended(name, member.incarnation.number) {
                let removed = Claim::member(name, &member.incarnation, Fact::Removed);
                self.claims.add(&removed, Path::new());
            }
        }
    }

    /// Pins each bundle of `before` that the winning claim does not succeed.
    ///
    /// An incarnation that has left the roster keeps its pin while it can return. It would otherwise come back with any bundle.
    fn keep_bundles(&mut self, before: &Roster, succeeds: Succession) {
        let unpinned = before
            .present()
            .filter(|(name, member)| self.pin(name, &member.incarnation).is_none());
        let unpinned = Vec::from_iter(unpinned.map(|(name, member)| Pin {
            name: name.to_owned(),
            incarnation: member.incarnation.clone(),
            bundle: member.bundle.clone(),
        }));
        self.pins.extend(unpinned);
        let (claims, view) = (&self.claims, self.claims.view());
        let mut dormant_bytes = 0;
        self.pins.retain(|pin| {
            let entry = view.entries.get(pin.name.as_str());
            if let Some(entry) = entry.filter(|entry| *entry.incarnation == pin.incarnation)
                && let Some(card) = entry.card.1
            {
                return card.bundle != pin.bundle && !succeeds(&pin.bundle, &card.bundle);
            }
            let can_return = entry.is_none_or(|entry| *entry.incarnation < pin.incarnation)
                || claims.has(&Claim::member(&pin.name, &pin.incarnation, Fact::Joined));
            dormant_bytes += if can_return { pin.bundle.len() } else { 0 };
            can_return && dormant_bytes <= DORMANT_PINS_BYTES_MAX
        });
    }

    /// Adds decisions of this founder.
    fn decide(&mut self, decided: &[Claim]) -> Result<(), RosterError> {
        let (own, mut next) = (self.as_founder()?, self.claims.clone());
        next.decide(&own, decided);
        let shrinks = |claim: &Claim| {
            matches!(
                claim,
                Claim::Member {
                    fact: Fact::Removed | Fact::Founder { .. },
                    ..
                } | Claim::Link { is_cut: true, .. }
            )
        };
        if next.encode().len() > MAX_ROSTER_BYTES && !decided.iter().all(shrinks) {
            return Err(RosterError::Full);
        }
        self.claims = next;
        Ok(())
    }

    /// Writes the receipts of the members, founders, places in groups, links and invitations that a change has ended. Only a founder could repeat that.
    fn note_removals(&self, after: &Self, draft: &mut Draft<'_>) {
        if after.as_founder().is_err() {
            return;
        }
        let (members, left) = (self.roster(), after.roster());
        for (name, member) in members.present() {
            if left.has_ended(name, member.incarnation.number) {
                Removed::Cluster(name, &member.incarnation).note(draft);
            }
        }
        for (name, entry) in self.claims.view().entries {
            let now = left
                .member(name)
                .filter(|now| now.incarnation == *entry.incarnation);
            if now.is_some_and(|now| now.group != entry.group.1) {
                Removed::Place(name, entry.incarnation, entry.group.0).note(draft);
            }
            if entry.is_founder() && now.is_some_and(|now| !now.is_founder) {
                Removed::Founder(name, entry.incarnation, entry.founder.0).note(draft);
            }
        }
        for (groups, (version, is_linked)) in self.claims.view().links {
            if is_linked && !left.links.contains(groups) {
                Removed::Link(groups, version).note(draft);
            }
        }
        for (name, held) in &self.invitations {
            let is_open = |now: &Invitation| {
                now.secret_sha256 == held.secret_sha256 && !left.has_ended(name, now.incarnation)
            };
            if !after.invitations.get(name).is_some_and(is_open) {
                Removed::Invitation(&held.secret_sha256).note(draft);
            }
        }
    }

    /// Ends one invitation, link or member that `is_lost` chooses, and names it.
    pub(crate) fn repeat_removal(
        &mut self,
        is_lost: &dyn Fn(Removed<'_>) -> bool,
    ) -> Result<Option<String>, RosterError> {
        let ended =
            |_: &String, held: &mut Invitation| is_lost(Removed::Invitation(&held.secret_sha256));
        if let Some((name, _)) = self.invitations.extract_if(.., ended).next() {
            return Ok(Some(format!("the invitation of {name}")));
        }
        let lost = self
            .claims
            .view()
            .links
            .into_iter()
            .find(|(groups, (version, is_linked))| {
                *is_linked && is_lost(Removed::Link(groups, *version))
            });
        if let Some((groups, version)) =
            lost.map(|(groups, of)| (groups.clone(), of.0.saturating_add(1)))
        {
            let name = format!("the link of {} and {}", groups.0, groups.1);
            self.decide(&[Claim::Link {
                groups,
                version,
                is_cut: true,
            }])?;
            return Ok(Some(name));
        }
        let demoted = self.claims.view().entries.into_iter().find(|(name, of)| {
            *name != self.name
                && of.is_founder()
                && is_lost(Removed::Founder(name, of.incarnation, of.founder.0))
        });
        if let Some((name, entry)) = demoted {
            let ordinary = Fact::Founder {
                version: entry.founder.0.saturating_add(1),
                is_demoted: true,
            };
            let (claim, told) = (
                Claim::member(name, entry.incarnation, ordinary),
                format!("{name} as a founder"),
            );
            self.decide(&[claim])?;
            return Ok(Some(told));
        }
        let moved = self
            .claims
            .view()
            .entries
            .into_iter()
            .find(|(name, of)| is_lost(Removed::Place(name, of.incarnation, of.group.0)));
        if let Some((name, entry)) = moved {
            // A receipt does not tell the new group. The members keep the lost claim, because its version is a later time.
            let alone = Fact::Group {
                version: entry.group.0.saturating_add(1),
                group: format!("moved-{name}"),
            };
            let (claim, told) = (
                Claim::member(name, entry.incarnation, alone),
                format!("{name} from its earlier group"),
            );
            self.decide(&[claim])?;
            return Ok(Some(told));
        }
        let roster = self.roster();
        let mut others = roster.present().filter(|(name, _)| *name != self.name);
        let Some((name, member)) =
            others.find(|(name, of)| is_lost(Removed::Cluster(name, &of.incarnation)))
        else {
            return Ok(None);
        };
        // Only this incarnation ends. A later cluster of that name may be a member by now.
        self.decide(&[Claim::member(name, &member.incarnation, Fact::Removed)])?;
        Ok(Some(format!("cluster {name}")))
    }

    /// Takes a founder's word that this cluster was removed.
    pub fn end(&mut self) {
        if self.is_member() {
            let removed = Claim::member(&self.name, &self.incarnation, Fact::Removed);
            self.claims.add(&removed, Path::new());
            self.invitations.clear();
        }
    }

    /// Ends the membership at the wish of this cluster's own operator.
    pub fn leave(&mut self) {
        self.end();
        self.has_left = true;
    }

    /// Whether a founder has removed or replaced this cluster, and its operator has not left since.
    #[must_use]
    pub fn is_expelled(&self) -> bool {
        !self.name.is_empty() && !self.has_left && !self.is_member()
    }
}

#[cfg(test)]
mod tests;
