//! The roster, for the operator and for a server that calls a founder.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::Endpoint;
use clustermesh_process::proxy::Proxy;
use clustermesh_process::tls::strangers::stranger_config;
use clustermesh_process::{KnownAuthority, dial};
use clustermesh_rpc::v1::admission_client::AdmissionClient;
use clustermesh_rpc::v1::edit_roster_request::Edit;
use clustermesh_rpc::v1::roster_client::RosterClient;
use clustermesh_rpc::v1::{
    DescribeRosterRequest, EditRosterRequest, FollowRosterRequest, InitMeshRequest,
    InviteClusterRequest, InviteClusterResponse, JoinMeshRequest, LeaveMeshRequest, MemberCard,
    ResignRequest, RevokeInvitationRequest, RosterClaims, RosterStatus,
};
use rustls_pki_types::ServerName;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::failure::classify;
use crate::kv::{CALL_TIMEOUT, timed};
use crate::{Client, ClientError, ConfigError, ConnectError, Messages, warnings};

/// Time for a call during which the server calls founders. The server gives up earlier, and says why.
const FOUNDER_CALL_TIMEOUT: Duration = Duration::from_secs(40);

fn through_founder<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(FOUNDER_CALL_TIMEOUT);
    request
}

/// Connects to a founder's `host:port` without a certificate. `server_name` is a `member_name`.
///
/// # Errors
/// It does not answer, or `authority` has not certified it.
pub async fn admission(
    entry_point: &str,
    server_name: &str,
    authority: &KnownAuthority,
    proxy: Option<&Proxy>,
) -> Result<AdmissionClient<Channel>, ClientError> {
    let Endpoint { host, port } = Endpoint::of_authority(entry_point)
        .ok_or_else(|| ConfigError::Malformed(entry_point.to_owned()))?;
    let name = ServerName::try_from(server_name.to_owned())
        .map_err(|_| ConfigError::ServerName(server_name.to_owned()))?;
    let tls = TlsConnector::from(Arc::new(stranger_config(authority)?));
    let connect = async {
        let stream = match proxy {
            Some(proxy) => proxy.connect(host, port).await?,
            None => dial::connect((host, port)).await?,
        };
        stream.set_nodelay(true)?;
        tls.connect(name, stream).await
    };
    let connected = timeout(CALL_TIMEOUT, connect).await;
    let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let stream = connected.map_err(|error| {
        ClientError::Connect(ConnectError {
            text: format!("{entry_point}: {}", crate::error::chain(&error)),
            failure: classify(&error),
        })
    })?;
    let channel = crate::enrolment::channel(entry_point, stream).await?;
    Ok(AdmissionClient::new(channel))
}

impl Client {
    fn roster_api(&self) -> RosterClient<Channel> {
        RosterClient::new(self.channel())
    }

    fn roster_answer<T>(&self, answer: Result<Response<T>, Status>) -> Result<T, ClientError> {
        answer
            .map(warnings::report)
            .map_err(|status| self.fault(status))
    }

    /// The members, the links, and this founder's open invitations.
    ///
    /// # Errors
    /// The call failed.
    pub async fn roster(&self) -> Result<RosterStatus, ClientError> {
        let request = timed(DescribeRosterRequest {});
        self.roster_answer(self.roster_api().describe(request).await)
    }

    /// Makes this cluster the first founder of a mesh.
    ///
    /// # Errors
    /// The call failed, the cluster has no entry point, or it is in another mesh.
    pub async fn init_mesh(&self, group: String) -> Result<RosterStatus, ClientError> {
        let request = timed(InitMeshRequest { group });
        self.roster_answer(self.roster_api().init(request).await)
    }

    /// Lets the server redeem a token.
    ///
    /// # Errors
    /// The call failed, or this cluster or the founder refuses.
    pub async fn join_mesh(&self, request: JoinMeshRequest) -> Result<RosterStatus, ClientError> {
        self.roster_answer(self.roster_api().join(through_founder(request)).await)
    }

    /// Takes this cluster out of its mesh.
    ///
    /// # Errors
    /// The call failed, or without `force` no founder answers.
    pub async fn leave_mesh(&self, force: bool) -> Result<RosterStatus, ClientError> {
        let request = through_founder(LeaveMeshRequest { force });
        self.roster_answer(self.roster_api().leave(request).await)
    }

    /// Makes a token for one cluster.
    ///
    /// # Errors
    /// The call failed, this cluster is no founder, or the name needs `replace`.
    pub async fn invite_cluster(
        &self,
        request: InviteClusterRequest,
    ) -> Result<InviteClusterResponse, ClientError> {
        self.roster_answer(self.roster_api().invite(timed(request)).await)
    }

    /// Ends the invitation of a cluster.
    ///
    /// # Errors
    /// The call failed, or this founder holds none.
    pub async fn revoke_invitation(&self, name: String) -> Result<RosterStatus, ClientError> {
        let request = timed(RevokeInvitationRequest { name });
        self.roster_answer(self.roster_api().revoke_invitation(request).await)
    }

    /// Changes or removes a member, or a link.
    ///
    /// # Errors
    /// The call failed, this cluster is no founder, or the roster does not allow it.
    pub async fn edit_roster(&self, edit: Edit) -> Result<RosterStatus, ClientError> {
        let request = timed(EditRosterRequest { edit: Some(edit) });
        self.roster_answer(self.roster_api().edit(request).await)
    }

    /// Follows a founder's claims. The stream ends if its replica loses the leader, because it would fall behind.
    ///
    /// # Errors
    /// The call failed, or the other cluster is no founder.
    pub async fn follow_roster(
        &self,
        receipts: Vec<u64>,
    ) -> Result<Messages<RosterClaims>, ClientError> {
        let (mut api, mut request) = (
            self.roster_api(),
            Request::new(FollowRosterRequest { receipts }),
        );
        let metadata = request.metadata_mut();
        metadata.insert("hasleader", MetadataValue::from_static("true"));
        let stream = self.opened(api.follow(request)).await?;
        Ok(Messages::new(self, stream))
    }

    /// Gives a founder this member's CAs and entry points.
    ///
    /// # Errors
    /// The call failed, or the founder refuses them.
    pub async fn report_card(&self, card: MemberCard) -> Result<(), ClientError> {
        let answer = self.roster_api().report(timed(card)).await;
        self.roster_answer(answer).map(drop)
    }

    /// Asks a founder to remove this member.
    ///
    /// # Errors
    /// The call failed.
    pub async fn resign(&self) -> Result<(), ClientError> {
        let answer = self.roster_api().resign(timed(ResignRequest {})).await;
        self.roster_answer(answer).map(drop)
    }
}
