//! Prints the members and the open invitations.

use anyhow::Result;
use clustermesh_api::roster::{Relation, Roster};
use clustermesh_rpc::v1::roster_status::State;
use clustermesh_rpc::v1::{ClusterInvitation, RosterMember, RosterStatus};
use serde_json::{Value, json};

use crate::global::Output;
use crate::output::{self, Table};

pub(super) fn time(unix_seconds: i64) -> String {
    let time = jiff::Timestamp::from_second(unix_seconds);
    time.map(|time| time.to_string()).unwrap_or_default()
}

fn role(is_founder: bool) -> &'static str {
    if is_founder { "founder" } else { "member" }
}

/// The connection that the cluster `own` has with a member. The JSON has these words too.
fn relation(roster: &Roster, own: &str, member: &RosterMember) -> &'static str {
    match roster.relation(own, &member.name) {
        _ if member.name == own => "self",
        Relation::Group => "same-group",
        Relation::Linked => "linked-group",
        Relation::Transit => "transit-only",
        Relation::Apart => "none",
    }
}

pub(super) fn members(mut status: RosterStatus, with_removed: bool, form: Output) -> Result<()> {
    let roster = Roster::from(&status);
    status
        .members
        .retain(|member| with_removed || !member.removed);
    let own = &status.cluster;
    if form == Output::Json {
        let members = status.members.iter().map(|member| {
            json!({
                "name": member.name,
                "group": member.group,
                "founder": member.founder,
                "removed": member.removed,
                "incarnation": member.incarnation,
                "entryPoints": member.entry_points,
                "authorities": member.authorities,
                "relation": relation(&roster, own, member),
            })
        });
        return output::json(&json!({
            "cluster": own,
            "state": status.state().as_str_name().to_lowercase(),
            "members": Vec::from_iter(members),
            "links": roster.links,
        }));
    }
    match status.state() {
        State::Member => {}
        State::None => {
            output::note(&format!(
                "{own} has no roster. `clustermesh mesh init` starts a mesh, and `clustermesh mesh join` joins one"
            ));
            return Ok(());
        }
        State::Removed => output::note(&format!(
            "{own} is no longer a member, and this is the last roster that it got. To return, it needs a token from \
             `clustermesh mesh invite {own} --replace`"
        )),
    }
    let mut table = Table::new(&["NAME", "GROUP", "ROLE", "RELATION", "ENTRY POINTS"]);
    for member in &status.members {
        let role = match member.removed {
            true => "removed",
            false => role(member.founder),
        };
        table.row(vec![
            member.name.clone(),
            member.group.clone(),
            role.to_owned(),
            relation(&roster, own, member).to_owned(),
            member.entry_points.join(","),
        ]);
    }
    let mut text = table.render();
    if !roster.links.is_empty() {
        let mut table = Table::new(&["GROUP", "LINKED WITH"]);
        for (one, other) in roster.links {
            table.row(vec![one, other]);
        }
        text += &format!("\n{}", table.render());
    }
    output::print(&text)
}

pub(super) fn invitation_json(invitation: &ClusterInvitation) -> Value {
    json!({
        "name": invitation.name,
        "group": invitation.group,
        "founder": invitation.founder,
        "replaces": invitation.replaces,
        "expires": time(invitation.expires_unix_seconds),
    })
}

pub(super) fn invitations(status: &RosterStatus, form: Output) -> Result<()> {
    let open = &status.invitations;
    if form == Output::Json {
        return output::json(&Vec::from_iter(open.iter().map(invitation_json)));
    }
    if open.is_empty() {
        output::note(&format!(
            "{} has no open invitation. Each founder lists only its own",
            status.cluster
        ));
        return Ok(());
    }
    let mut table = Table::new(&["NAME", "GROUP", "ROLE", "REPLACES", "EXPIRES"]);
    for invitation in open {
        table.row(vec![
            invitation.name.clone(),
            invitation.group.clone(),
            role(invitation.founder).to_owned(),
            if invitation.replaces { "yes" } else { "no" }.to_owned(),
            time(invitation.expires_unix_seconds),
        ]);
    }
    output::print(&table.render())
}
