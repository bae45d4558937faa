//! `ca`: shows who depends on the cluster's CA, replaces it, and revokes its holders. The servers do the work, and this watches them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use clustermesh_client::Client;
use clustermesh_client::trust::{FollowError, Follower};
use clustermesh_rpc::v1::ca_status::{Holder, Stage};
use clustermesh_rpc::v1::{CaStatus, RevokeHolderRequest, RevokeHolderResponse, RotateCaRequest};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::connect::{self, Way, connect};
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::output::{self, Table};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REVOKE_TIMEOUT: Duration = Duration::from_secs(60);
/// Holders that one line of progress names.
const NAMED_MAX: usize = 5;

#[derive(Debug, Args)]
pub struct CaArgs {
    #[command(subcommand)]
    command: CaCommand,
}

#[derive(Debug, Subcommand)]
enum CaCommand {
    /// List the trusted CAs, and who has a certificate of which
    Status,
    /// Replace the CA under traffic, or wait for the rotation that is running
    Rotate {
        /// Do not wait for absent nodes, VMs, peers and users that can catch up later
        #[arg(long)]
        skip_absent: bool,
        /// Lock out all who have not followed within 20 seconds, as after a leak of the CA's key
        #[arg(long, conflicts_with = "skip_absent")]
        force: bool,
        /// Stop waiting after this time. The servers go on
        #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
        timeout: Duration,
    },
    /// Move the files of --ca and --cert to the present CA. The expiry stays
    Renew,
    /// Revoke all certificates of a peer, a node or a user, and the user's join tokens and invitations
    Revoke {
        /// Kind of the holder. For a VM, use `vm revoke`
        #[arg(value_parser = ["peer", "user", "node"])]
        kind: String,
        /// Its name. Of a user that `ca status` lists as NAME/KEY, give only NAME
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        name: String,
        /// Only the certificate with this serial number, and its renewals
        #[arg(long, value_name = "HEX", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        serial: Option<String>,
        /// Let a revoked user of Kubernetes get certificates again
        #[arg(long, conflicts_with = "serial")]
        undo: bool,
    },
}

pub async fn run(global: &GlobalArgs, args: CaArgs) -> Result<()> {
    match args.command {
        CaCommand::Status => show(global, &connect(global).await?.ca_status().await?),
        CaCommand::Rotate {
            skip_absent,
            force,
            timeout,
        } => rotate(global, RotateCaRequest { skip_absent, force }, timeout).await,
        CaCommand::Renew => {
            let follower = own_follower(global)?;
            let mut follower = follower.context("with a kubeconfig, each command gets a new certificate, so there is nothing to renew")?;
            let action = if renew(global, &mut follower).await? {
                "written"
            } else {
                "unchanged"
            };
            match global.output {
                Output::Table => output::print(&format!("certificate and CA file {action}\n")),
                Output::Json => output::json(&json!({"action": action})),
            }
        }
        CaCommand::Revoke {
            kind,
            name,
            serial,
            undo,
        } => {
            let serial = serial.unwrap_or_default();
            revoke(
                global,
                RevokeHolderRequest {
                    kind,
                    name,
                    serial,
                    undo,
                    disconnects: false,
                },
            )
            .await
        }
    }
}

fn own_follower(global: &GlobalArgs) -> Result<Option<Follower>> {
    if global.access.is_some() {
        return Ok(None);
    }
    Ok(connect::config(global)?.tls.map(Follower::new))
}

async fn renew(global: &GlobalArgs, follower: &mut Follower) -> Result<bool> {
    let client = Way::of(global).await?.client()?;
    match follower.refresh(&client, false).await {
        // A refused return has no reason, so the first error says more.
        Err(FollowError::Call(error)) => {
            Ok(follower.refresh(&client, true).await.map_err(|_| error)?)
        }
        outcome => Ok(outcome?),
    }
}

async fn rotate(global: &GlobalArgs, request: RotateCaRequest, limit: Duration) -> Result<()> {
    let mut follower = own_follower(global)?;
    // An interrupted run may have left this user on a CA that is retired by now.
    if let Some(follower) = &mut follower
        && let Err(error) = renew(global, follower).await
        && error.is::<FollowError>()
    {
        output::note(&format!("your own certificate will not follow: {error}"));
    }
    let mut client = connect(global).await?;
    let mut status = client.rotate_ca(request).await?;
    let (new, begun, mut said) = (status.new_ca.clone(), Instant::now(), String::new());
    output::note(&format!(
        "replacing CA {} by {new}; the servers go on if you interrupt this command",
        status.old_ca
    ));
    if status.old_ca == new {
        output::note(
            "the CA's key stays, because another tool provides it; after a leak, renew it there first",
        );
    } else if global.access.is_some() {
        output::note(
            "keys of ClusterConnections derive from the old CA: afterwards run `clustermesh connect --declare` again; after a \
             leak, first revoke this cluster in those peers",
        );
    }
    while status.stage() != Stage::None {
        let mut line = progress(&status);
        sleep(POLL_INTERVAL).await;
        if let Some(follower) = &mut follower {
            follower
                .look(&client, client.trust_version().await.as_deref())
                .await;
        }
        match poll(global, &mut client).await {
            Ok(next) => status = next,
            Err(error) => line = format!("{line}; no answer from the server: {error:#}"),
        }
        if status.stage() != Stage::None && begun.elapsed() >= limit {
            show(global, &status)?;
            bail!(
                "the rotation is not finished, and the servers go on with it: {}. Run this command again to wait, or with \
                 --skip-absent for those that renew; see docs/operations/ca-rotation.md",
                progress(&status)
            );
        }
        if line != said {
            output::note(&line);
            said = line;
        }
    }
    if let Some(follower) = &mut follower {
        follower
            .look(&client, client.trust_version().await.as_deref())
            .await;
    }
    show(global, &status)?;
    let has_moved = status.authorities.iter().any(|ca| ca.signs && ca.id == new);
    ensure!(
        has_moved,
        "the servers have given the rotation up, because their files have another CA"
    );
    Ok(())
}

/// With a kubeconfig, the old CA's removal ends the connection, and the next one needs a new certificate.
async fn poll(global: &GlobalArgs, client: &mut Client) -> Result<CaStatus> {
    if let Ok(status) = client.ca_status().await {
        return Ok(status);
    }
    let access = global.access.as_ref().map(|_| Arc::default());
    *client = connect(&GlobalArgs {
        access,
        ..global.clone()
    })
    .await?;
    Ok(client.ca_status().await?)
}

async fn revoke(global: &GlobalArgs, request: RevokeHolderRequest) -> Result<()> {
    let (client, name, begun) = (connect(global).await?, request.name.clone(), Instant::now());
    let (kind, undo) = (request.kind.clone(), request.undo);
    let RevokeHolderResponse { serials, ended } = client.revoke_holder(request).await?;
    if undo {
        return match global.output {
            Output::Table => output::print(&format!("user {name} may get certificates again\n")),
            Output::Json => output::json(&json!({kind: name, "action": "admitted"})),
        };
    }
    if kind == "user" && global.access.is_some() {
        output::note(
            "the servers cannot tell a mistyped name; `clustermesh history` shows the names that Kubernetes has given",
        );
    }
    output::note("waiting until all replicas have stored the revocation");
    loop {
        let mut behind = client.ca_status().await?.holders;
        behind.retain(|holder| holder.kind == "server");
        let Some(names) = blocking(&behind) else {
            break;
        };
        ensure!(
            begun.elapsed() < REVOKE_TIMEOUT,
            "the revocation is recorded, but not yet in the files of {names}; start or remove that replica, or read its log"
        );
        sleep(POLL_INTERVAL).await;
    }
    match global.output {
        Output::Table if kind == "user" => output::print(&format!(
            "user {name} revoked\n{}",
            String::from_iter(
                ended
                    .iter()
                    .map(|grant| format!("revoked {grant}, which {name} had made\n"))
            )
        )),
        Output::Table if kind == "node" => output::print(&format!(
            "node {name} revoked; once its session has expired, run `clustermesh delete node {name}`\n"
        )),
        Output::Table => output::print(&format!(
            "peer {name} revoked; to give it a certificate for a new key, run `clustermesh connect` or `dev-ca issue peer`\n"
        )),
        Output::Json => output::json(&json!({kind: name, "serials": serials, "ended": ended})),
    }
}

fn blocking(holders: &[Holder]) -> Option<String> {
    let blocking = holders.iter().filter(|holder| holder.blocks);
    let names = Vec::from_iter(blocking.map(|holder| format!("{} {}", holder.kind, holder.name)));
    match names.len() {
        0 => None,
        1..=NAMED_MAX => Some(names.join(", ")),
        count => Some(format!(
            "{} and {} more",
            names[..NAMED_MAX].join(", "),
            count - NAMED_MAX
        )),
    }
}

fn progress(status: &CaStatus) -> String {
    let stage = match status.stage() {
        Stage::None => "no rotation is running",
        Stage::Members => "step 1 of 3, members and peers get new certificates",
        Stage::Servers => "step 2 of 3, servers get new certificates",
        Stage::Retiring => "step 3 of 3, servers remove the old CA",
    };
    blocking(&status.holders).map_or_else(
        || stage.to_owned(),
        |names| format!("{stage}; waiting for {names}"),
    )
}

fn date(unix_seconds: i64) -> Option<String> {
    let time = jiff::Timestamp::from_second(unix_seconds).ok();
    time.filter(|_| unix_seconds != 0)
        .map(|time| time.to_string())
}

fn show(global: &GlobalArgs, status: &CaStatus) -> Result<()> {
    if global.output == Output::Json {
        let authorities = status.authorities.iter().map(|ca| {
            json!({"id": ca.id, "subject": ca.subject, "expires": date(ca.expires_unix_seconds), "signs": ca.signs})
        });
        let holders = status.holders.iter().map(|holder| {
            json!({
                "kind": holder.kind, "name": holder.name, "issuer": holder.issuer, "serials": holder.serials,
                "expires": date(holder.expires_unix_seconds), "renews": holder.renews, "blocks": holder.blocks,
            })
        });
        return output::json(&json!({
            "stage": status.stage().as_str_name().to_lowercase(),
            "authorities": Vec::from_iter(authorities),
            "holders": Vec::from_iter(holders),
            "revoked_users": status.revoked_users,
        }));
    }
    if !status.revoked_users.is_empty() {
        output::note(&format!(
            "revoked users: {}",
            output::printable(&status.revoked_users.join(", "))
        ));
    }
    let word = |is: bool| if is { "yes" } else { "no" }.to_owned();
    let expiry = |seconds| date(seconds).unwrap_or_else(|| "-".to_owned());
    let mut authorities = Table::new(&["CA", "SIGNS", "EXPIRES", "SUBJECT"]);
    for ca in &status.authorities {
        authorities.row(vec![
            ca.id.clone(),
            word(ca.signs),
            expiry(ca.expires_unix_seconds),
            ca.subject.clone(),
        ]);
    }
    if status.holders.is_empty() {
        output::note("the server lacks the CA's key, so it neither renews nor lists certificates");
        return output::print(&authorities.render());
    }
    let mut holders = Table::new(&["KIND", "NAME", "CA", "EXPIRES", "RENEWS", "BLOCKS"]);
    for holder in &status.holders {
        let issuer = match holder.issuer.as_str() {
            "" => "unknown".to_owned(),
            id if status.authorities.iter().any(|ca| ca.id == id) => id.to_owned(),
            id => format!("{id} (retired)"),
        };
        let renews = if holder.renews && holder.kind == "user" {
            "by command".to_owned()
        } else {
            word(holder.renews)
        };
        holders.row(vec![
            holder.kind.clone(),
            holder.name.clone(),
            issuer,
            expiry(holder.expires_unix_seconds),
            renews,
            word(holder.blocks),
        ]);
    }
    output::print(&format!(
        "{}\n{}\n{}\n",
        authorities.render(),
        holders.render(),
        output::printable(&progress(status))
    ))
}
