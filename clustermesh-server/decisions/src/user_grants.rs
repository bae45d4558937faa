//! Ends the ways into the mesh that a revoked user has opened, and whose secrets that user knows.

use crate::allocate::Plan;
use crate::enrolment::{plan_revoke_token, tokens};
use crate::{Draft, Reader, roster};

/// Plans the end of the join tokens and invitations that `user` has made. The result describes them. Members that have used them stay.
#[must_use]
pub fn plan_end_grants(reader: &dyn Reader, user: &str) -> Plan<Vec<String>> {
    let (mut draft, mut ended) = (Draft::new(reader), Vec::new());
    // The records of 0.3.0 name nobody.
    if !user.is_empty() {
        for (id, token) in tokens(reader)
            .into_iter()
            .filter(|(_, token)| token.made_by == user)
        {
            if let Ok(plan) = plan_revoke_token(&draft, &id) {
                draft.absorb(plan.txn);
                ended.push(match token.group {
                    Some(group) => format!("token {id} of group {}", group.name),
                    None => format!("token {id}"),
                });
            }
        }
        // A roster that cannot be read admits nobody.
        if let Ok(plan) = roster::plan(&draft, |membership| Ok(membership.revoke_made_by(user))) {
            draft.absorb(plan.txn);
            ended.extend(
                plan.result
                    .iter()
                    .map(|name| format!("the invitation of {name}")),
            );
        }
    }
    Plan {
        txn: draft.into_txn(),
        result: ended,
    }
}
