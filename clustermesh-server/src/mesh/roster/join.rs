//! The ways into a mesh and out of it.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::records::Timestamp;
use clustermesh_api::roster::{MeshToken, MeshTokenError};
use clustermesh_client::ClientError;
use clustermesh_client::roster::admission;
use clustermesh_conditions::catalogue::roster::JOIN_FAILS;
use clustermesh_decisions::roster::{Claims, Membership, Newcomer, RosterError, check_fit};
use clustermesh_process::tls::member_name;
use clustermesh_process::{Backoff, KnownAuthority};
use clustermesh_rpc::v1::admission_client::AdmissionClient;
use clustermesh_rpc::v1::{ConnectionFailure, RedeemRequest};
use futures_util::future::select_ok;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tracing::{info, warn};

use super::card;
use super::shared::{Shared, now_seconds, refusal, sha256};
use crate::config::Config;
use crate::mesh::peering::connect_to;
use crate::mesh::reader::LiveReader;

/// Time for all calls to founders. The operator's client waits longer.
const FOUNDER_TIMEOUT: Duration = Duration::from_secs(30);
const FILE_PAUSE_MIN: Duration = Duration::from_millis(500);
/// Such pauses keep a wrong token below a founder's limit of failed attempts.
const FILE_PAUSE_MAX: Duration = Duration::from_secs(15);

/// Connects to the first of a founder's entry points that answers.
pub(super) async fn knock(
    shared: &Shared,
    founder: &str,
    entry_points: &[String],
    authority: &KnownAuthority,
) -> Result<AdmissionClient<Channel>, ClientError> {
    if entry_points.is_empty() {
        let text = format!("{founder} has no entry point");
        return Err(ClientError::Connect(text.into()));
    }
    let (name, proxy) = (
        member_name(&shared.parts.name, founder),
        shared.config().proxy(),
    );
    let mut attempts = Vec::new();
    for entry_point in entry_points {
        attempts.push(Box::pin(admission(
            entry_point,
            &name,
            authority,
            proxy.as_ref(),
        )));
    }
    let (client, _others) = select_ok(attempts).await?;
    Ok(client)
}

fn unreachable(founder: &str, error: &ClientError) -> Status {
    match error.failure() {
        ConnectionFailure::UnknownIssuer | ConnectionFailure::WrongName => {
            Status::failed_precondition(format!(
                "the server at the invitation's entry point is not the founder {founder}, or that has a new CA; get a new invitation: {error}"
            ))
        }
        _ => Status::unavailable(format!(
            "the founder {founder} does not answer; check that it is still a founder, and that this cluster reaches its entry point: {error}"
        )),
    }
}

/// Passes a founder's answer on. Its code would be taken for one about the operator's own connection.
fn answered(founder: &str, status: &Status) -> Status {
    let text = format!("founder {founder}: {}", status.message());
    let is_final = matches!(
        status.code(),
        Code::FailedPrecondition | Code::InvalidArgument
    );
    if is_final && status.source().is_none() {
        Status::failed_precondition(text)
    } else {
        Status::unavailable(text)
    }
}

/// Makes this cluster the first founder. Repeating it changes nothing.
pub(super) async fn init(shared: &Shared, by: &str, group: String) -> Result<(), Status> {
    let (config, name) = (shared.config(), shared.parts.name.clone());
    if card::awaits_address(&config) {
        return Err(card::no_address_yet());
    }
    let first = card::newcomer(&name, card::own(&config, None)?)?;
    let found = move |membership: &mut Membership, _: i64| match membership.roster().member(&name) {
        Some(own) if own.group == group && membership.has_used("") => Ok(()),
        Some(_) => Err(RosterError::InMesh),
        None => Membership::found(&first, &group).map(|founded| *membership = founded),
    };
    shared.change_by(by, found).await
}

/// Redeems a token, unless this cluster has used it before.
pub(super) async fn join(
    shared: &Shared,
    by: &str,
    token: &MeshToken,
    allows_further_peers: bool,
) -> Result<(), Status> {
    shared.parts.store.linearize().await?;
    let (known, name, secret) = (shared.known()?, &shared.parts.name, sha256(&token.secret));
    if known.membership.has_used(&secret) {
        return match known.roster.member(name) {
            Some(_) => Ok(()),
            None => Err(refusal(RosterError::Refused)),
        };
    }
    if known.roster.member(name).is_some() {
        return Err(refusal(RosterError::InMesh));
    }
    if token.name != *name {
        let (invited, own) = (token.name.clone(), name.clone());
        return Err(refusal(RosterError::OtherName { invited, own }));
    }
    if token.expires_unix_seconds <= now_seconds() {
        let Timestamp(end) =
            Timestamp::from_unix_ms(token.expires_unix_seconds.saturating_mul(1_000));
        return Err(refusal(RosterError::Expired(end)));
    }
    let redeemed = timeout(FOUNDER_TIMEOUT, redeem(shared, token, allows_further_peers)).await;
    let late = || Status::unavailable(format!("the founder {} does not answer", token.founder));
    let joined = match redeemed.unwrap_or_else(|_| Err(late())) {
        Ok(joined) => joined,
        // The token's file and an operator's command may have raced.
        Err(_) if shared.known()?.membership.has_used(&secret) => return Ok(()),
        Err(status) => return Err(status),
    };
    let store = move |membership: &mut Membership, _: i64| {
        if !membership.has_used(&secret) {
            if membership.is_member() {
                return Err(RosterError::InMesh);
            }
            membership.clone_from(&joined);
        }
        Ok(())
    };
    shared.change_by(by, store).await?;
    info!(founder = token.founder, "this cluster has joined the mesh");
    Ok(())
}

/// A dry run comes first, so that a cluster which does not fit keeps its token, and appears in no roster.
async fn redeem(
    shared: &Shared,
    token: &MeshToken,
    allows_further_peers: bool,
) -> Result<Membership, Status> {
    let (config, founder) = (shared.config(), token.founder.as_str());
    let own = card::newcomer(&token.name, card::own(&config, None)?)?;
    let authority = KnownAuthority::Sha256(token.authority_sha256);
    let door = knock(shared, founder, &token.entry_points, &authority).await;
    let mut door = door.map_err(|error| unreachable(founder, &error))?;
    let mut request = RedeemRequest {
        name: token.name.clone(),
        secret: token.secret.clone(),
        card: Some(card::sent(own.card.clone(), 0)),
        dry_run: true,
        max_connected_clusters: shared.max_connected_clusters(),
    };
    let foreseen = ask(&mut door, request.clone(), token, &own, &config).await?;
    let listed = BTreeSet::from_iter(config.listed_peers().map(|peer| peer.name.as_str()));
    let (reader, roster) = (LiveReader(&shared.parts.store), foreseen.roster());
    check_fit(&reader, &own.name, &roster, &listed, allows_further_peers).map_err(refusal)?;
    request.dry_run = false;
    ask(&mut door, request, token, &own, &config).await
}

async fn ask(
    door: &mut AdmissionClient<Channel>,
    request: RedeemRequest,
    token: &MeshToken,
    own: &Newcomer,
    config: &Config,
) -> Result<Membership, Status> {
    let answer = door.redeem(request).await.map_err(|status| {
        let needs_address = RosterError::NoEntryPoint(own.name.clone()).to_string();
        if card::awaits_address(config) && status.message() == needs_address {
            return card::no_address_yet();
        }
        answered(&token.founder, &status)
    })?;
    let claims = Claims::decode(&answer.get_ref().claims).map_err(refusal)?;
    Membership::join(own, &sha256(&token.secret), &token.founder, &claims).map_err(refusal)
}

/// Redeems the token in `roster.token_file` whenever this cluster is in no mesh. A token that it has used is left alone.
pub(super) async fn join_from_file(shared: &Shared) -> ! {
    let (fault, mut current) = (shared.parts.faults.slot(), shared.parts.current.clone());
    let mut backoff = Backoff::new(FILE_PAUSE_MIN, FILE_PAUSE_MAX);
    loop {
        let config = Arc::clone(&current.borrow_and_update());
        let is_member =
            (shared.known()).is_ok_and(|known| known.roster.member(&shared.parts.name).is_some());
        let path = config.roster.token_file.as_ref().filter(|_| !is_member);
        let attempt = async {
            let Some(path) = path else {
                return Ok(());
            };
            let unusable = |reason: String| {
                Status::failed_precondition(format!("{}: {reason}", path.display()))
            };
            let text = tokio::fs::read_to_string(path).await;
            let text = text.map_err(|error| unusable(error.to_string()))?;
            let token: Result<MeshToken, MeshTokenError> = text.parse();
            let token = token.map_err(|error| unusable(error.to_string()))?;
            if shared.known()?.membership.has_used(&sha256(&token.secret)) {
                return Ok(());
            }
            join(
                shared,
                clustermesh_history::SERVER,
                &token,
                config.roster.allow_further_peers,
            )
            .await
        };
        let failed: Option<Status> = attempt.await.err();
        fault.set(failed.map(|status| JOIN_FAILS.raise("mesh", status.message())));
        tokio::select! {
            Ok(()) = current.changed() => backoff.reset(),
            () = sleep(backoff.pause()), if path.is_some() => {}
            else => std::future::pending::<!>().await,
        }
    }
}

/// Has a founder remove this cluster, and forgets the mesh's peers.
pub(super) async fn leave(shared: &Shared, by: &str, is_forced: bool) -> Result<(), Status> {
    let (known, name) = (shared.known()?, shared.parts.name.as_str());
    if known.roster.members.is_empty() {
        return Err(refusal(RosterError::InNoMesh));
    }
    if known.roster.member(name).is_some() && known.roster.present().count() > 1 {
        let resigned = resign(&shared.config()).await;
        // A founder ends the connection of a removed member, and the answer may be lost with it.
        match resigned {
            Err(_) if shared.known()?.roster.member(name).is_none() => {}
            Err(status) if is_forced => warn!(
                error = status.message(),
                "leaving the mesh by force; a founder must still remove this cluster"
            ),
            resigned => resigned?,
        }
    }
    let leave = |membership: &mut Membership, _: i64| {
        membership.leave();
        Ok(())
    };
    shared.change_by(by, leave).await
}

async fn resign(config: &Config) -> Result<(), Status> {
    let mut attempts = Vec::new();
    for founder in config.founders() {
        attempts.push(Box::pin(async move {
            let client = connect_to(config, founder).await?;
            client.resign().await
        }));
    }
    if attempts.is_empty() {
        return Err(refusal(RosterError::OnlyFounder));
    }
    let reason = match timeout(FOUNDER_TIMEOUT, select_ok(attempts)).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no answer in time".to_owned(),
    };
    Err(Status::unavailable(format!(
        "no founder has removed this cluster; try again, or add --force and run `clustermesh mesh remove` in a founder later: {reason}"
    )))
}
