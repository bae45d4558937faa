//! Tokens and machines, for the operator.

use clustermesh_api::limits::MAX_GRPC_CLIENT_RECV_BYTES;
use clustermesh_rpc::v1::machines_client::MachinesClient;
use clustermesh_rpc::v1::{
    ApproveMachineRequest, CreateTokenRequest, CreateTokenResponse, DenyMachineRequest,
    ListMachinesRequest, ListRequestsRequest, ListRequestsResponse, ListTokensRequest, Machine,
    RevokeMachineRequest, RevokeTokenRequest, Token, UpgradeMachinesRequest,
    UpgradeMachinesResponse,
};
use tonic::Code;
use tonic::transport::Channel;

use crate::{Client, ClientError, kv::timed, warnings};

/// Each page has its own time limit, so that limit does not bound the fleet.
const PAGE_MACHINES: u32 = 500;

impl Client {
    fn machines_api(&self) -> MachinesClient<Channel> {
        MachinesClient::new(self.channel()).max_decoding_message_size(MAX_GRPC_CLIENT_RECV_BYTES)
    }

    /// Makes a token that lets machines in.
    ///
    /// # Errors
    /// The call failed.
    pub async fn create_token(
        &self,
        request: CreateTokenRequest,
    ) -> Result<CreateTokenResponse, ClientError> {
        let answer = self.machines_api().create_token(timed(request)).await;
        answer
            .map(warnings::report)
            .map_err(|status| self.fault(status))
    }

    /// All tokens, without their secrets.
    ///
    /// # Errors
    /// The call failed.
    pub async fn tokens(&self) -> Result<Vec<Token>, ClientError> {
        let request = timed(ListTokensRequest {});
        let answer = self.machines_api().list_tokens(request).await;
        answer
            .map(|answer| answer.into_inner().tokens)
            .map_err(|status| self.fault(status))
    }

    /// Ends a token.
    ///
    /// # Errors
    /// The call failed, or there is no such token.
    pub async fn revoke_token(&self, id: String) -> Result<(), ClientError> {
        let request = timed(RevokeTokenRequest { id });
        let answer = self.machines_api().revoke_token(request).await;
        answer
            .map(warnings::report)
            .map(drop)
            .map_err(|status| self.fault(status))
    }

    /// Machines that ask to join, and those that are approved and have not joined yet.
    ///
    /// # Errors
    /// The call failed.
    pub async fn join_requests(&self) -> Result<ListRequestsResponse, ClientError> {
        let request = timed(ListRequestsRequest {});
        let answer = self.machines_api().list_requests(request).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }

    /// Lets one machine in. Returns the hash of its key.
    ///
    /// # Errors
    /// The call failed, no such machine asks, or several do.
    pub async fn approve_machine(
        &self,
        request: ApproveMachineRequest,
    ) -> Result<String, ClientError> {
        let answer = self.machines_api().approve_machine(timed(request)).await;
        answer
            .map(|answer| warnings::report(answer).key_sha256)
            .map_err(|status| self.fault(status))
    }

    /// Refuses machines that ask to join, or takes back an approval.
    ///
    /// # Errors
    /// The call failed, or no such machine asks.
    pub async fn deny_machine(&self, request: DenyMachineRequest) -> Result<(), ClientError> {
        let answer = self.machines_api().deny_machine(timed(request)).await;
        answer
            .map(warnings::report)
            .map(drop)
            .map_err(|status| self.fault(status))
    }

    /// All machines that joined.
    ///
    /// # Errors
    /// The call failed.
    pub async fn machines(&self) -> Result<Vec<Machine>, ClientError> {
        let (mut machines, mut page_token) = (Vec::new(), String::new());
        loop {
            let request = timed(ListMachinesRequest {
                page_size: PAGE_MACHINES,
                page_token,
            });
            let answer = self.machines_api().list_machines(request).await;
            let page = answer.map_err(|status| self.fault(status))?.into_inner();
            machines.extend(page.machines);
            if page.next_page_token.is_empty() {
                return Ok(machines);
            }
            page_token = page.next_page_token;
        }
    }

    /// Takes one step of a rollout. It may be repeated.
    ///
    /// # Errors
    /// The call failed, a name is no machine's, or the server offers no agent.
    pub async fn upgrade_machines(
        &self,
        request: UpgradeMachinesRequest,
    ) -> Result<UpgradeMachinesResponse, ClientError> {
        let answer = self.machines_api().upgrade_machines(timed(request)).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }

    /// Revokes a machine: its records are deleted, and it gets no more certificates.
    ///
    /// # Errors
    /// The call failed, or there is no such machine.
    pub async fn revoke_machine(&self, name: String) -> Result<(), ClientError> {
        self.revoke(RevokeMachineRequest {
            name,
            ..RevokeMachineRequest::default()
        })
        .await
    }

    /// The same for a machine that leaves and has ended its session. False, and nothing done, if the last session of its name was
    /// another machine's: then this one is a copy of that one, or the other way round. `instance_id` is what the machine's last
    /// agent has said in its Hello. If it is empty, only a session that is open now counts as another machine's.
    ///
    /// # Errors
    /// As [`Client::revoke_machine`].
    pub async fn revoke_own(&self, name: String, instance_id: String) -> Result<bool, ClientError> {
        let request = RevokeMachineRequest {
            name,
            unless_connected: true,
            instance_id,
        };
        match self.revoke(request).await {
            Err(error) if error.code() == Some(Code::FailedPrecondition) => Ok(false),
            revoked => revoked.map(|()| true),
        }
    }

    async fn revoke(&self, request: RevokeMachineRequest) -> Result<(), ClientError> {
        let answer = self.machines_api().revoke_machine(timed(request)).await;
        answer
            .map(warnings::report)
            .map(drop)
            .map_err(|status| self.fault(status))
    }
}
