//! `mesh`: the roster. `join` has the ways into a mesh, `tables` prints members and invitations.

pub mod join;
mod tables;

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use clap::{ArgGroup, Args, Subcommand};
use clustermesh_api::limits::INVITATION_TTL_MAX_SECONDS;
use clustermesh_api::roster::Roster;
use clustermesh_client::{Client, ClientError};
use clustermesh_conditions::catalogue::roster::FOUNDER_UNREACHABLE;
use clustermesh_kubernetes_admin::access::Installation;
use clustermesh_rpc::v1::edit_roster_request::{Edit, Set};
use clustermesh_rpc::v1::{GroupLink, InviteClusterRequest};
use serde_json::json;
use tokio::time::timeout;

use crate::connect::{client_of, connect};
use crate::dependents::tell_lost;
use crate::global::{GlobalArgs, Output, parse_life};
use crate::output;
use join::{InitArgs, JoinArgs};

/// Longest wait for a server's roster in commands that also work without it.
const ASK_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct MeshArgs {
    #[command(subcommand)]
    command: MeshCommand,
}

#[derive(Debug, Subcommand)]
enum MeshCommand {
    /// Start a mesh. This cluster needs an entry point, and becomes the first founder
    #[command(after_help = "\
Examples:
  clustermesh mesh init --group prod")]
    Init(InitArgs),
    /// Print the token with which one cluster joins; only in a founder
    #[command(after_help = "\
Examples:
  clustermesh mesh invite shop7 --group prod
  clustermesh mesh invite spare --group prod --founder --ttl 1h
  clustermesh mesh invite shop7 --group prod --replace")]
    Invite(InviteArgs),
    /// Join a mesh with a token, and wait until records and packets pass
    #[command(after_help = "\
It fails if none of the new peers works in time. If only some do not, it names them and succeeds.

Examples:
  clustermesh mesh join TOKEN
  clustermesh mesh join --file token.txt --no-wait")]
    Join(JoinArgs),
    /// List the members, and the links between groups
    Members {
        /// Also list removed clusters
        #[arg(long)]
        all: bool,
    },
    /// List this founder's open invitations, without their tokens
    Invitations,
    /// End an open invitation; only in the founder that has made it
    Revoke {
        /// Name of the invited cluster
        name: String,
    },
    /// Move a member to another group, or change whether it is a founder; only in a founder
    #[command(group = ArgGroup::new("change").required(true).multiple(true), after_help = "\
Examples:
  clustermesh mesh set shop7 --group staging
  clustermesh mesh set spare --founder=true")]
    Set {
        /// Name of the member
        name: String,
        /// Its new group
        #[arg(long, value_name = "NAME", group = "change")]
        group: Option<String>,
        /// A founder changes the roster, and is a meeting point. It needs an entry point
        #[arg(long, value_name = "BOOL", group = "change", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        founder: Option<bool>,
    },
    /// Connect the members of two groups; only in a founder
    #[command(after_help = "\
Their pods then reach each other. A Service gets backends from the other group only by a ServiceImportPolicy.

Examples:
  clustermesh mesh link prod tools")]
    Link(LinkArgs),
    /// Undo `link`; only in a founder
    Unlink(LinkArgs),
    /// Remove a cluster from all members, also a dead one; only in a founder
    #[command(after_help = "\
It can return only with a new invitation.

Examples:
  clustermesh mesh remove shop7 --dry-run
  clustermesh mesh remove shop7")]
    Remove {
        /// Name of the member
        name: String,
        /// Name the Services that only this member serves, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Take this cluster out of its mesh. It can return only with a new invitation
    Leave {
        /// Leave even if no founder answers. The others then list this cluster until a founder removes it
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
struct InviteArgs {
    /// Name of the cluster that may join
    name: String,
    /// Its group. Services merge within a group
    #[arg(long, value_name = "NAME")]
    group: String,
    /// Make it a founder, which changes the roster and is a meeting point. It needs an entry point
    #[arg(long)]
    founder: bool,
    /// Time until the token expires: a number with s, m, h or d
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_ttl)]
    ttl: u32,
    /// The name is or was a member's. That cluster is cut off once the new one joins
    #[arg(long)]
    replace: bool,
}

#[derive(Debug, Args)]
struct LinkArgs {
    /// A group
    #[arg(value_name = "GROUP")]
    one: String,
    /// Another group
    #[arg(value_name = "OTHER-GROUP")]
    other: String,
}

/// Returns seconds.
fn parse_ttl(text: &str) -> Result<u32, String> {
    let seconds = u32::try_from(parse_life(text)?.as_secs()).ok();
    let days_max = INVITATION_TTL_MAX_SECONDS / 86_400;
    seconds
        .filter(|seconds| (1..=INVITATION_TTL_MAX_SECONDS).contains(seconds))
        .ok_or_else(|| format!("must be 1s to {days_max}d"))
}

pub async fn run(global: &GlobalArgs, args: MeshArgs) -> Result<()> {
    let outcome = run_command(global, args.command).await;
    outcome.map_err(|error| match error.downcast_ref::<ClientError>() {
        Some(cause) if cause.is_unimplemented() => {
            anyhow!("this server has no roster: it needs [cluster] in its configuration")
        }
        _ => error,
    })
}

async fn run_command(global: &GlobalArgs, command: MeshCommand) -> Result<()> {
    let (object, action, edit) = match command {
        MeshCommand::Init(args) => return join::init(global, &args).await,
        MeshCommand::Join(args) => return join::run(global, &args).await,
        MeshCommand::Invite(args) => return invite(global, args).await,
        MeshCommand::Members { all } => {
            let status = connect(global).await?.roster().await?;
            return tables::members(status, all, global.output);
        }
        MeshCommand::Invitations => {
            let status = connect(global).await?.roster().await?;
            return tables::invitations(&status, global.output);
        }
        MeshCommand::Revoke { name } => {
            let object = format!("invitation {name}");
            connect(global).await?.revoke_invitation(name).await?;
            return done(global, &object, "revoked");
        }
        MeshCommand::Leave { force } => {
            let status = connect(global).await?.leave_mesh(force).await?;
            return done(global, &format!("cluster {}", status.cluster), "left");
        }
        MeshCommand::Set {
            name,
            group,
            founder,
        } => (
            format!("cluster {name}"),
            "configured",
            Edit::Set(Set {
                name,
                group,
                founder,
            }),
        ),
        MeshCommand::Link(LinkArgs { one, other }) => (
            format!("groups {one} and {other}"),
            "linked",
            Edit::Link(GroupLink { one, other }),
        ),
        MeshCommand::Unlink(LinkArgs { one, other }) => (
            format!("groups {one} and {other}"),
            "unlinked",
            Edit::Unlink(GroupLink { one, other }),
        ),
        MeshCommand::Remove { name, dry_run } => return remove(global, name, dry_run).await,
    };
    let client = connect(global).await?;
    client.edit_roster(edit).await?;
    warn_of_absent_founders(&client).await;
    done(global, &object, action)
}

async fn remove(global: &GlobalArgs, name: String, is_dry_run: bool) -> Result<()> {
    let (client, object) = (connect(global).await?, format!("cluster {name}"));
    let lost = tell_lost(async { Ok(client.clone()) }, &name, is_dry_run).await?;
    let action = if is_dry_run {
        let roster = Roster::from(&client.roster().await?);
        ensure!(
            roster.members.contains_key(name.as_str()),
            "{object} is no member; `clustermesh mesh members` lists all"
        );
        "would be removed (dry run)"
    } else {
        client.edit_roster(Edit::Remove(name)).await?;
        warn_of_absent_founders(&client).await;
        "removed"
    };
    match global.output {
        Output::Json => {
            output::json(&json!({"object": object, "action": action, "lostServices": lost}))
        }
        Output::Table => done(global, &object, action),
    }
}

/// The change is stored, so a failure to ask is no failure of the command.
async fn warn_of_absent_founders(client: &Client) {
    let entries = client.conditions().await.unwrap_or_default().entries;
    for absent in entries
        .iter()
        .filter(|entry| FOUNDER_UNREACHABLE.matches(entry))
    {
        output::note(&format!(
            "warning: {} is unreachable, and learns of this only when it returns. If this cluster is lost before that, repeat the command there",
            absent.object
        ));
    }
}

fn done(global: &GlobalArgs, object: &str, action: &str) -> Result<()> {
    match global.output {
        Output::Table => output::print(&format!("{object} {action}\n")),
        Output::Json => output::json(&json!({"object": object, "action": action})),
    }
}

/// Standard output has only the token, so that scripts can take it.
async fn invite(global: &GlobalArgs, args: InviteArgs) -> Result<()> {
    let request = InviteClusterRequest {
        name: args.name,
        group: args.group,
        founder: args.founder,
        ttl_seconds: args.ttl,
        replace: args.replace,
    };
    let made = connect(global).await?.invite_cluster(request).await?;
    let invitation = made.invitation.unwrap_or_default();
    if global.output == Output::Json {
        let mut value = tables::invitation_json(&invitation);
        value["token"] = made.token.into();
        value["inherits"] = made.inherits.into();
        return output::json(&value);
    }
    let name = &invitation.name;
    if !made.inherits.is_empty() {
        let list = made.inherits.join("\n  ");
        output::note(&format!("the new {name} inherits:\n  {list}"));
    }
    output::note(&format!(
        "{name} can join once, until {}. Keep the token secret, and run one of these for {name}:\n  \
         clustermesh install --join TOKEN\n  clustermesh mesh join TOKEN",
        tables::time(invitation.expires_unix_seconds)
    ));
    output::print(&format!("{}\n", made.token))
}

/// The roster of a Kubernetes cluster. It is empty if the server has none, or cannot be asked.
pub async fn known_to(cluster: &Installation) -> Roster {
    let asked = async { client_of(cluster).await.ok()?.roster().await.ok() };
    let status = timeout(ASK_WITHIN, asked).await.ok().flatten();
    status.as_ref().map(Roster::from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::global::parse;

    #[test]
    fn set_needs_a_change_and_an_invitation_a_life_within_the_limit() {
        let parsed = |line: &str| parse::<MeshArgs>(&Vec::from_iter(line.split(' ')));
        for (line, expected) in [
            ("set --founder a", Some(true)),
            ("set a --founder=false --group g", Some(false)),
            ("set a --group g", None),
        ] {
            let command = parsed(line).unwrap().1.command;
            assert!(
                matches!(command, MeshCommand::Set { founder, .. } if founder == expected),
                "{line}"
            );
        }
        for wrong in [
            "set a",
            "invite a",
            "invite a --group g --ttl 31d",
            "invite a --group g --ttl 5ms",
            "join",
            "join TOKEN --file f",
        ] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }
}
