//! A founder's changes to members and links.

use clustermesh_api::limits::MAX_FOUNDERS;
use clustermesh_api::roster::{Incarnation, link};
use clustermesh_rpc::v1::GroupLink;
use clustermesh_rpc::v1::edit_roster_request::{Edit, Set};

use super::claims::{Claim, Entry, Fact, check_group};
use super::{Card, Membership, RosterError, Succession};

/// Versions follow the clock. So an edit also wins over those that its founder has lost in a restore.
pub(super) fn later(version: u32, now_unix_seconds: i64) -> u32 {
    let now = u32::try_from(now_unix_seconds).unwrap_or(0);
    version.saturating_add(1).max(now)
}

impl Membership {
    fn entry(&self, name: &str) -> Result<Entry<'_>, RosterError> {
        let entry = self.claims.view().entries.get(name).copied();
        let present = entry.filter(|entry| !entry.is_removed);
        present.ok_or_else(|| RosterError::UnknownMember(name.to_owned()))
    }

    /// Refuses a further founder where there is no room. `name` may already be one.
    pub(super) fn check_room_for_founder(&self, name: &str) -> Result<(), RosterError> {
        let founders = self.claims.view().founders();
        if founders.iter().filter(|(other, _)| other != name).count() >= MAX_FOUNDERS {
            return Err(RosterError::TooManyFounders);
        }
        Ok(())
    }

    /// Carries out an operator's command. A group or link is claimed even if it holds already, because another founder's claim can lapse.
    ///
    /// # Errors
    /// This cluster is no founder, or the roster does not allow it.
    pub fn edit(&mut self, edit: &Edit, now_unix_seconds: i64) -> Result<(), RosterError> {
        self.as_founder()?;
        let decided = match edit {
            Edit::Set(set) => self.set(set, now_unix_seconds)?,
            Edit::Link(groups) => self.link(groups, true, now_unix_seconds)?,
            Edit::Unlink(groups) => self.link(groups, false, now_unix_seconds)?,
            Edit::Remove(name) if *name == self.name => return Err(RosterError::OwnStanding),
            Edit::Remove(name) => {
                let entry = self.claims.view().entries.get(name.as_str()).copied();
                let entry = entry.ok_or_else(|| RosterError::UnknownMember(name.clone()))?;
                // Open invitations for this name give the next number, also those of a founder that is cut off now. Removing
                // that number voids them, and undoes an admission that has used one meanwhile.
                let invited = Incarnation {
                    number: self.next_incarnation(name),
                    ..entry.incarnation.clone()
                };
                vec![Claim::member(name, &invited, Fact::Removed)]
            }
        };
        self.decide(&decided)
    }

    fn set(&self, set: &Set, now_unix_seconds: i64) -> Result<Vec<Claim>, RosterError> {
        let (name, entry) = (&set.name, self.entry(&set.name)?);
        let mut facts = Vec::new();
        if let Some(group) = &set.group {
            check_group(group)?;
            facts.push(Fact::Group {
                version: later(entry.group.0, now_unix_seconds),
                group: group.clone(),
            });
        }
        if let Some(is_founder) = set.founder.filter(|wanted| *wanted != entry.is_founder()) {
            if *name == self.name {
                return Err(RosterError::OwnStanding);
            }
            if is_founder {
                self.check_room_for_founder(name)?;
                if entry.card.1.is_none_or(|card| card.entry_points.is_empty()) {
                    return Err(RosterError::NoEntryPoint(name.clone()));
                }
            }
            facts.push(Fact::Founder {
                version: later(entry.founder.0, now_unix_seconds),
                is_demoted: !is_founder,
            });
        }
        let claim = |fact| Claim::member(name, entry.incarnation, fact);
        Ok(facts.into_iter().map(claim).collect())
    }

    fn link(
        &self,
        named: &GroupLink,
        is_linked: bool,
        now_unix_seconds: i64,
    ) -> Result<Vec<Claim>, RosterError> {
        let (view, groups) = (self.claims.view(), link(&named.one, &named.other));
        if named.one == named.other {
            let reason = "a link needs two different groups";
            return Err(RosterError::Invalid(reason.to_owned()));
        }
        let version = match view.links.get(&groups) {
            Some((version, _)) => later(*version, now_unix_seconds),
            None if is_linked => later(0, now_unix_seconds),
            None => return Err(RosterError::UnknownLink(groups.0, groups.1)),
        };
        for group in [&named.one, &named.other] {
            check_group(group)?;
            // A link to a misspelt group would lie in wait for the first cluster in it.
            let is_used = view.entries.values().any(|entry| entry.group.1 == group)
                || self.invitations.values().any(|held| held.group == *group);
            if is_linked && !is_used {
                return Err(RosterError::UnknownGroup(group.clone()));
            }
        }
        Ok(vec![Claim::Link {
            groups,
            version,
            is_cut: !is_linked,
        }])
    }

    /// Takes the card of a member, which may be this founder. The member has evidently joined, so its invitation ends.
    ///
    /// # Errors
    /// This cluster is no founder, or the card is invalid or has a foreign CA.
    pub fn report(
        &mut self,
        name: &str,
        (least_version, card): (u32, &Card),
        succeeds: Succession,
    ) -> Result<(), RosterError> {
        self.as_founder()?;
        card.check()?;
        let (before, entry) = (self.roster(), self.entry(name)?);
        let known = before
            .member(name)
            .map_or("", |known| known.bundle.as_str());
        if known != card.bundle && !succeeds(known, &card.bundle) {
            return Err(RosterError::ForeignCa(name.to_owned()));
        }
        if entry.is_founder() && card.entry_points.is_empty() {
            return Err(RosterError::NoEntryPoint(name.to_owned()));
        }
        let number = entry.incarnation.number;
        let (held, is_new) = (entry.card.0, entry.card.1 != Some(card));
        if is_new || held < least_version {
            let fact = Fact::Card {
                version: held.saturating_add(1).max(least_version),
                card: card.clone(),
            };
            let claim = Claim::member(name, entry.incarnation, fact);
            self.decide(&[claim])?;
            self.keep_bundles(&before, succeeds);
        }
        self.invitations
            .retain(|invited, held| invited != name || held.incarnation > number);
        Ok(())
    }
}
