//! `clustermesh.v1.Roster`: the calls of this cluster's operators, and those of other members.

use std::sync::Arc;

use bytes::Bytes;
use clustermesh_api::limits::{INVITATION_TTL_DEFAULT_SECONDS, INVITATION_TTL_MAX_SECONDS};
use clustermesh_api::roster::{Member, MeshToken, MeshTokenError};
use clustermesh_ca::Bundle;
use clustermesh_core::auth::Access;
use clustermesh_decisions::removals::receipts;
use clustermesh_decisions::roster::{Invitation, Membership, RosterError, inherited};
use clustermesh_process::tls::strangers::{certificate_sha256, issuing_authority};
use clustermesh_rpc::v1::edit_roster_request::Edit;
use clustermesh_rpc::v1::roster_status::State;
use clustermesh_rpc::v1::{
    ClusterInvitation, DescribeRosterRequest, EditRosterRequest, FollowRosterRequest, GroupLink,
    InitMeshRequest, InviteClusterRequest, InviteClusterResponse, JoinMeshRequest,
    LeaveMeshRequest, MemberCard, ReportCardResponse, ResignRequest, ResignResponse,
    RevokeInvitationRequest, RosterClaims, RosterMember, RosterStatus, roster_server,
};
use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, unfold};
use tonic::{Request, Response, Status};
use tracing::info;

use super::shared::{Shared, now_seconds, refusal, sha256};
use super::{card, join};
use crate::auth::Caller;
use crate::mesh::reader::LiveReader;
use crate::mesh::removals;

/// Letters of a CA's hash that people see.
const CA_ID_LETTERS: usize = 12;

pub(super) struct RosterService(pub Arc<Shared>);

fn shown_member(name: &str, member: &Member) -> RosterMember {
    let cas = Bundle::parse(&member.bundle)
        .unwrap_or_default()
        .authorities;
    let ids = cas
        .iter()
        .map(|ca| ca.key_id.chars().take(CA_ID_LETTERS).collect());
    RosterMember {
        name: name.to_owned(),
        incarnation: member.incarnation.number,
        group: member.group.clone(),
        founder: member.is_founder,
        removed: member.is_removed,
        entry_points: member.entry_points.clone(),
        authorities: ids.collect(),
    }
}

fn shown_invitation(name: &str, invitation: &Invitation) -> ClusterInvitation {
    ClusterInvitation {
        name: name.to_owned(),
        group: invitation.group.clone(),
        founder: invitation.is_founder,
        replaces: invitation.incarnation > 1,
        expires_unix_seconds: invitation.expires_unix_seconds,
    }
}

/// The member whose server calls.
fn member<T>(request: &Request<T>) -> Result<String, Status> {
    let caller = Caller::of(request)?;
    caller.check_known()?;
    let denied =
        || Status::permission_denied("only the servers of the mesh's members may call this");
    caller.member().map(str::to_owned).ok_or_else(denied)
}

impl RosterService {
    /// Requires this access of the certificate and, where the store checks users, to all mesh records. Returns the caller's name.
    async fn permit<T>(&self, request: &Request<T>, access: Access) -> Result<String, Status> {
        let caller = Caller::of(request)?;
        caller.check_access(access)?;
        let asker = self.0.parts.store.asked_by(request)?;
        asker.linearize().await?;
        asker.permit_records(access)?;
        Ok(asker.author())
    }

    fn status(&self) -> Result<Response<RosterStatus>, Status> {
        let (known, cluster) = (self.0.known()?, self.0.parts.name.clone());
        let (roster, invitations) = (
            &known.roster,
            known.membership.open_invitations(now_seconds()),
        );
        let state = match roster.members.get(&cluster) {
            None => State::None,
            Some(own) if own.is_removed => State::Removed,
            Some(_) => State::Member,
        };
        let links = roster.links.iter().cloned();
        let members = roster.members.iter();
        let invitations = invitations.into_iter();
        Ok(Response::new(RosterStatus {
            cluster,
            state: state.into(),
            members: members
                .map(|(name, member)| shown_member(name, member))
                .collect(),
            links: links.map(|(one, other)| GroupLink { one, other }).collect(),
            invitations: invitations
                .map(|(name, held)| shown_invitation(name, held))
                .collect(),
        }))
    }

    async fn make_token(
        &self,
        (by, user): (&str, String),
        asked: InviteClusterRequest,
    ) -> Result<InviteClusterResponse, Status> {
        let (shared, name) = (&self.0, asked.name.clone());
        let ttl = match asked.ttl_seconds {
            0 => INVITATION_TTL_DEFAULT_SECONDS,
            1..=INVITATION_TTL_MAX_SECONDS => asked.ttl_seconds,
            _ => {
                let days = INVITATION_TTL_MAX_SECONDS / 86_400;
                let text = format!("an invitation lasts at most {days} days");
                return Err(Status::invalid_argument(text));
            }
        };
        let authority = issuing_authority(shared.config().server_tls_paths())
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        let secret = hex::encode(rand::random::<[u8; 20]>());
        let inherits = inherited(&LiveReader(&shared.parts.store), &name);
        let (secret_sha256, listed) = (sha256(&secret), inherits.join("; "));
        let invite = move |membership: &mut Membership, now: i64| {
            let invitation = Invitation {
                group: asked.group.clone(),
                is_founder: asked.founder,
                incarnation: membership.next_incarnation(&asked.name),
                secret_sha256: secret_sha256.clone(),
                expires_unix_seconds: now + i64::from(ttl),
                made_by: user.clone(),
            };
            membership.invite(&asked.name, invitation.clone(), now)?;
            if invitation.incarnation > 1 && !asked.replace {
                let (name, inherits) = (asked.name.clone(), listed.clone());
                return Err(RosterError::NameKnown { name, inherits });
            }
            Ok(invitation)
        };
        let invitation = shown_invitation(&name, &shared.change_by(by, invite).await?);
        let (known, founder) = (shared.known()?, shared.parts.name.clone());
        let own = known.roster.member(&founder);
        let own = own.ok_or_else(|| refusal(RosterError::InNoMesh))?;
        let token = MeshToken {
            name,
            founder,
            secret,
            expires_unix_seconds: invitation.expires_unix_seconds,
            entry_points: own.entry_points.clone(),
            authority_sha256: certificate_sha256(&authority),
        };
        Ok(InviteClusterResponse {
            token: token.to_string(),
            inherits: if invitation.replaces {
                inherits
            } else {
                Vec::new()
            },
            invitation: Some(invitation),
        })
    }

    async fn apply(&self, edit: Edit, by: &str) -> Result<(), Status> {
        let shown = format!("{edit:?}");
        let apply = move |membership: &mut Membership, now: i64| membership.edit(&edit, now);
        self.0.change_by(by, apply).await?;
        info!(by, edit = shown, "changed the roster");
        Ok(())
    }
}

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl roster_server::Roster for RosterService {
    type FollowStream = BoxStream<'static, Result<RosterClaims, Status>>;

    async fn describe(&self, request: Request<DescribeRosterRequest>) -> Answer<RosterStatus> {
        self.permit(&request, Access::Read).await?;
        self.status()
    }

    async fn init(&self, request: Request<InitMeshRequest>) -> Answer<RosterStatus> {
        let by = self.permit(&request, Access::Write).await?;
        join::init(&self.0, &by, request.into_inner().group).await?;
        info!(by, "this cluster is the first founder of a mesh");
        self.status()
    }

    async fn join(&self, request: Request<JoinMeshRequest>) -> Answer<RosterStatus> {
        let by = self.permit(&request, Access::Write).await?;
        let asked = request.into_inner();
        let token: Result<MeshToken, MeshTokenError> = asked.token.parse();
        let token = token.map_err(|error| Status::invalid_argument(error.to_string()))?;
        join::join(&self.0, &by, &token, asked.allow_further_peers).await?;
        self.status()
    }

    async fn leave(&self, request: Request<LeaveMeshRequest>) -> Answer<RosterStatus> {
        let by = self.permit(&request, Access::Write).await?;
        join::leave(&self.0, &by, request.into_inner().force).await?;
        info!(by, "this cluster has left its mesh");
        self.status()
    }

    async fn invite(
        &self,
        request: Request<InviteClusterRequest>,
    ) -> Answer<InviteClusterResponse> {
        let by = self.permit(&request, Access::Write).await?;
        let user = Caller::of(&request)?.user_name().unwrap_or_default();
        let made = self.make_token((&by, user), request.into_inner()).await?;
        info!(by, invitation = ?made.invitation, "invited a cluster");
        Ok(Response::new(made))
    }

    async fn revoke_invitation(
        &self,
        request: Request<RevokeInvitationRequest>,
    ) -> Answer<RosterStatus> {
        let by = self.permit(&request, Access::Write).await?;
        let cluster = request.into_inner().name;
        let name = cluster.clone();
        let revoke = move |membership: &mut Membership, _: i64| membership.revoke(&name);
        self.0.change_by(&by, revoke).await?;
        info!(by, cluster, "revoked an invitation");
        self.status()
    }

    async fn edit(&self, request: Request<EditRosterRequest>) -> Answer<RosterStatus> {
        let by = self.permit(&request, Access::Write).await?;
        let edit = request.into_inner().edit;
        let edit = edit.ok_or_else(|| Status::invalid_argument("the request has no edit"))?;
        self.apply(edit, &by).await?;
        self.status()
    }

    async fn follow(&self, request: Request<FollowRosterRequest>) -> Answer<Self::FollowStream> {
        let (witness, parts) = (member(&request)?, &self.0.parts);
        let shown = &request.get_ref().receipts;
        removals::repeat(
            (&parts.store, &parts.planner, &parts.settings),
            &witness,
            shown,
        )
        .await?;
        let start = (
            Arc::clone(&self.0),
            self.0.parts.current.clone(),
            Bytes::new(),
        );
        // A slow reader gets only the latest claims, so nothing queues up. The first error ends the call.
        let messages = unfold(start, |(shared, mut current, sent)| async move {
            loop {
                current.mark_unchanged();
                match shared.known().and_then(|known| known.offer()) {
                    Ok(claims) if claims == sent => {}
                    Ok(claims) => {
                        let receipts = receipts(&LiveReader(&shared.parts.store));
                        let next = (shared, current, claims.clone());
                        return Some((Ok(RosterClaims { claims, receipts }), next));
                    }
                    Err(status) => return Some((Err(status), (shared, current, sent))),
                }
                tokio::select! {
                    Ok(()) = current.changed() => {}
                    () = shared.parts.tasks.draining() => return None,
                }
            }
        });
        Ok(Response::new(messages.boxed()))
    }

    async fn report(&self, request: Request<MemberCard>) -> Answer<ReportCardResponse> {
        let name = member(&request)?;
        let message = request.into_inner();
        let (version, card) = (message.version, card::received(message));
        let report = move |membership: &mut Membership, _: i64| {
            membership.report(&name, (version, &card), card::succeeds)
        };
        self.0.change(report).await?;
        Ok(Response::new(ReportCardResponse {}))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Answer<ResignResponse> {
        let name = member(&request)?;
        self.apply(Edit::Remove(name.clone()), &name).await?;
        Ok(Response::new(ResignResponse {}))
    }
}
