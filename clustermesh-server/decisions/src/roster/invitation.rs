//! A founder's invitations, and the admission of their holders.
//!
//! An invitation names the incarnation that it gives, and is used up once the roster has that. So a second founder's invitation
//! does not let a token count twice. Only a restore of the only founder does, until the token expires.

use clustermesh_api::limits::{MAX_INVITATIONS, MAX_MEMBERS};
use clustermesh_api::roster::Incarnation;
use serde::{Deserialize, Serialize};

use super::claims::{Claim, Fact, check_group, check_name};
use super::edit::later;
use super::{Card, Membership, RosterError};

/// The terms on which one cluster may join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Invitation {
    /// Its group.
    pub group: String,
    /// It becomes a founder.
    pub is_founder: bool,
    /// The number that it gets: [`Membership::next_incarnation`].
    pub incarnation: u32,
    /// In hex.
    pub secret_sha256: String,
    /// By the founder's clock.
    pub expires_unix_seconds: i64,
    /// The user who has made it. That user's revocation ends it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub made_by: String,
}

/// A cluster that wants to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Newcomer {
    /// Its name.
    pub name: String,
    /// The key id of the first CA in its bundle.
    pub first_ca: String,
    /// Its bundle and entry points.
    pub card: Card,
}

impl Newcomer {
    pub(super) fn incarnation(&self, number: u32) -> Incarnation {
        Incarnation {
            number,
            first_ca: self.first_ca.clone(),
        }
    }

    pub(super) fn admission(
        &self,
        number: u32,
        group: &str,
        is_founder: bool,
    ) -> Result<Vec<Claim>, RosterError> {
        self.card.check()?;
        let (version, group, card) = (1, group.to_owned(), self.card.clone());
        let mut facts = vec![
            Fact::Joined,
            Fact::Group { version, group },
            Fact::Card { version, card },
        ];
        if is_founder {
            if self.card.entry_points.is_empty() {
                return Err(RosterError::NoEntryPoint(self.name.clone()));
            }
            facts.push(Fact::Founder {
                version,
                is_demoted: false,
            });
        }
        let claim = |fact| Claim::member(&self.name, &self.incarnation(number), fact);
        Ok(facts.into_iter().map(claim).collect())
    }
}

impl Membership {
    /// The number of the next cluster with this name. It is 1 for a name that the mesh has never had.
    #[must_use]
    pub fn next_incarnation(&self, name: &str) -> u32 {
        let view = self.claims.view();
        let last = view.entries.get(name).map(|entry| entry.incarnation.number);
        last.unwrap_or(0).saturating_add(1)
    }

    /// Those that are neither used nor expired, by name.
    #[must_use]
    pub fn open_invitations(&self, now_unix_seconds: i64) -> Vec<(&str, &Invitation)> {
        let view = self.claims.view();
        let open = self.invitations.iter().filter(|(name, held)| {
            let entry = view.entries.get(name.as_str());
            now_unix_seconds < held.expires_unix_seconds
                && entry.is_none_or(|entry| entry.incarnation.number < held.incarnation)
        });
        open.map(|(name, held)| (name.as_str(), held)).collect()
    }

    /// Whether a stranger could have a token that this founder accepts.
    #[must_use]
    pub fn has_invitation(&self, name: &str, secret_sha256: &str) -> bool {
        let held = self.invitations.get(name);
        held.is_some_and(|held| held.secret_sha256 == secret_sha256)
    }

    fn check_room(&self, name: &str, is_founder: bool) -> Result<(), RosterError> {
        let roster = self.roster();
        if roster.present().filter(|(other, _)| *other != name).count() >= MAX_MEMBERS {
            return Err(RosterError::TooManyMembers);
        }
        if is_founder {
            self.check_room_for_founder(name)?;
        }
        Ok(())
    }

    /// Stores an invitation in place of any earlier one for that name.
    ///
    /// # Errors
    /// This cluster is no founder, the terms are invalid, or a limit is reached.
    pub fn invite(
        &mut self,
        name: &str,
        invitation: Invitation,
        now_unix_seconds: i64,
    ) -> Result<(), RosterError> {
        self.as_founder()?;
        check_name(name)?;
        check_group(&invitation.group)?;
        if name == self.name {
            return Err(RosterError::OwnStanding);
        }
        self.check_room(name, invitation.is_founder)?;
        self.invitations
            .retain(|other, held| other != name && now_unix_seconds < held.expires_unix_seconds);
        if self.invitations.len() >= MAX_INVITATIONS {
            return Err(RosterError::TooManyInvitations);
        }
        self.invitations.insert(name.to_owned(), invitation);
        Ok(())
    }

    /// Ends an invitation that is not used yet.
    ///
    /// # Errors
    /// This cluster is no founder, or holds none.
    pub fn revoke(&mut self, name: &str) -> Result<(), RosterError> {
        self.as_founder()?;
        let next = self.next_incarnation(name);
        let held = self.invitations.remove(name);
        let unused = held.filter(|held| held.incarnation >= next);
        unused
            .map(drop)
            .ok_or_else(|| RosterError::UnknownInvitation(name.to_owned()))
    }

    /// Ends the invitations that `user` has made, and returns their names.
    pub(crate) fn revoke_made_by(&mut self, user: &str) -> Vec<String> {
        let ended = self
            .invitations
            .extract_if(.., |_, held| held.made_by == user);
        ended.map(|(name, _)| name).collect()
    }

    /// Ends all invitations.
    pub fn revoke_all(&mut self) {
        self.invitations.clear();
    }

    /// Admits the holder of an invitation. After a lost answer the same CA may ask again, until it has reported its card.
    ///
    /// # Errors
    /// The invitation does not count, the card is invalid or has another member's CA, or a limit is reached.
    pub fn redeem(
        &mut self,
        newcomer: &Newcomer,
        secret_sha256: &str,
        now_unix_seconds: i64,
    ) -> Result<(), RosterError> {
        let name = newcomer.name.as_str();
        let held = self.invitations.get(name).filter(|held| {
            held.secret_sha256 == secret_sha256 && now_unix_seconds < held.expires_unix_seconds
        });
        let held = held.ok_or(RosterError::Refused)?;
        let (roster, incarnation) = (self.roster(), newcomer.incarnation(held.incarnation));
        match roster.members.get(name) {
            Some(known) if known.incarnation == incarnation && !known.is_removed => return Ok(()),
            Some(known) if known.incarnation.number >= held.incarnation => {
                return Err(RosterError::Refused);
            }
            _ => self.check_room(name, held.is_founder)?,
        }
        // The holder of a CA's key can pose as every member that has this CA.
        let mut others = roster.present().filter(|(other, _)| *other != name);
        if let Some((other, _)) = others.find(|(_, member)| {
            member.incarnation.first_ca == newcomer.first_ca
                || member.bundle == newcomer.card.bundle
        }) {
            return Err(RosterError::SharedCa(other.to_owned()));
        }
        let mut admission = newcomer.admission(held.incarnation, &held.group, held.is_founder)?;
        // Members may hold a group that this founder has lost in a restore.
        let (version, group) = (later(0, now_unix_seconds), held.group.clone());
        admission.push(Claim::member(
            name,
            &incarnation,
            Fact::Group { version, group },
        ));
        self.decide(&admission)
    }
}
