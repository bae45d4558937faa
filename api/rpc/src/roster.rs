//! The roster that a status shows.

use clustermesh_api::roster::{Incarnation, Member, Roster, link};

use crate::v1::{GroupLink, RosterStatus};

/// The result has no CAs.
impl From<&RosterStatus> for Roster {
    fn from(status: &RosterStatus) -> Self {
        let members = status.members.iter().map(|shown| {
            let member = Member {
                incarnation: Incarnation {
                    number: shown.incarnation,
                    first_ca: String::new(),
                },
                group: shown.group.clone(),
                is_founder: shown.founder,
                is_removed: shown.removed,
                bundle: String::new(),
                entry_points: shown.entry_points.clone(),
            };
            (shown.name.clone(), member)
        });
        let pair = |GroupLink { one, other }: &GroupLink| link(one, other);
        Self {
            members: members.collect(),
            links: status.links.iter().map(pair).collect(),
        }
    }
}
