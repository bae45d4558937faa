//! The operator's API.

use std::time::Duration;

use bytes::Bytes;
use clustermesh_api::limits::{MAX_GRPC_CLIENT_RECV_BYTES, MAX_GRPC_RECV_BYTES, WAIT_MAX_MS};
use clustermesh_rpc::v1::{
    ApplyRequest, ApplyResponse, Conditions, DeleteRequest, DeleteResponse, DenialsRequest,
    DenialsResponse, MeshStatusRequest, MeshStatusResponse, ObjectRef, PairsRequest, PairsResponse,
    TrafficRequest, TrafficResponse, WaitProgress, WaitRequest, mesh_client::MeshClient,
};
use tonic::transport::Channel;

use crate::{Client, ClientError, Messages, kv::timed, warnings};

/// Room for a name and a code for each of 511 clusters.
const PEER_PAIRS_BYTES_MAX: usize = 64 << 10;

impl Client {
    fn mesh(&self) -> MeshClient<Channel> {
        MeshClient::new(self.channel())
            .max_decoding_message_size(MAX_GRPC_CLIENT_RECV_BYTES)
            .max_encoding_message_size(MAX_GRPC_CLIENT_RECV_BYTES)
    }

    /// Stores manifests, all or none.
    ///
    /// # Errors
    /// The call failed; the message names the object that was refused.
    pub async fn apply(
        &self,
        manifests_json: Vec<Bytes>,
        dry_run: bool,
    ) -> Result<ApplyResponse, ClientError> {
        let request = ApplyRequest {
            manifests_json,
            dry_run,
            manager: String::new(),
        };
        self.apply_request(request).await
    }

    /// The same with all fields of the request.
    ///
    /// # Errors
    /// As [`Client::apply`].
    pub async fn apply_request(&self, request: ApplyRequest) -> Result<ApplyResponse, ClientError> {
        let answer = self.mesh().apply(timed(request)).await;
        answer
            .map(warnings::report)
            .map_err(|status| self.fault(status))
    }

    /// Deletes stored manifests.
    ///
    /// # Errors
    /// The call failed.
    pub async fn delete(&self, objects: Vec<ObjectRef>) -> Result<DeleteResponse, ClientError> {
        let answer = self.mesh().delete(timed(DeleteRequest { objects })).await;
        answer
            .map(warnings::report)
            .map_err(|status| self.fault(status))
    }

    /// Own cluster, peers and nodes, with the revisions applied.
    ///
    /// # Errors
    /// The call failed.
    pub async fn mesh_status(&self) -> Result<MeshStatusResponse, ClientError> {
        self.ask_status(MeshStatusRequest::default()).await
    }

    /// The same. Without a quorum it is the state that the connected replica has applied, marked as `stale`.
    ///
    /// # Errors
    /// The call failed.
    pub async fn known_mesh_status(&self) -> Result<MeshStatusResponse, ClientError> {
        self.ask_status(MeshStatusRequest {
            accept_stale: true,
            ..MeshStatusRequest::default()
        })
        .await
    }

    /// The conditions that the server found last.
    ///
    /// # Errors
    /// The call failed.
    pub async fn conditions(&self) -> Result<Conditions, ClientError> {
        let request = MeshStatusRequest {
            conditions_only: true,
            ..MeshStatusRequest::default()
        };
        Ok(self
            .ask_status(request)
            .await?
            .conditions
            .unwrap_or_default())
    }

    async fn ask_status(
        &self,
        request: MeshStatusRequest,
    ) -> Result<MeshStatusResponse, ClientError> {
        let answer = self.mesh().status(timed(request)).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }

    /// Fixes the present revision of every source cluster and reports until every node has applied it.
    ///
    /// # Errors
    /// The call failed. A wait that ran out is not an error: its last message is not `done`. A limit of zero is the
    /// shortest possible wait, which may end without a message.
    pub async fn wait(&self, limit: Duration) -> Result<Messages<WaitProgress>, ClientError> {
        self.wait_for(limit, false).await
    }

    /// The same. With `ignore_peers`, this cluster is the only source.
    ///
    /// # Errors
    /// As [`Self::wait`].
    pub async fn wait_for(
        &self,
        limit: Duration,
        ignore_peers: bool,
    ) -> Result<Messages<WaitProgress>, ClientError> {
        let request = WaitRequest {
            timeout_ms: timeout_ms(limit),
            ignore_peers,
        };
        let answer = self.mesh().wait(request).await;
        let stream = answer.map_err(|status| self.fault(status))?.into_inner();
        Ok(Messages::new(self, stream))
    }

    /// Asks who spoke to whom in the present minute and `minutes` before it. With `peers`, the server asks its peers,
    /// too.
    ///
    /// # Errors
    /// The call failed.
    pub async fn traffic(&self, minutes: u32, peers: bool) -> Result<TrafficResponse, ClientError> {
        let mut mesh = self.mesh();
        if !peers {
            // Servers ask each other in this way, and do not trust the length of an answer.
            mesh = mesh.max_decoding_message_size(MAX_GRPC_RECV_BYTES);
        }
        let answer = mesh.traffic(timed(TrafficRequest { minutes, peers })).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }

    /// How this cluster and each of its peers judge their peers.
    ///
    /// # Errors
    /// The call fails.
    pub async fn pairs(&self) -> Result<PairsResponse, ClientError> {
        let answer = self.mesh().pairs(timed(PairsRequest::default())).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }

    /// For servers: how a peer judges these clusters.
    ///
    /// # Errors
    /// As [`Self::pairs`], and when the answer is longer than any honest one.
    pub async fn peer_pairs(&self, clusters: Vec<String>) -> Result<PairsResponse, ClientError> {
        let mut mesh = self.mesh().max_decoding_message_size(PEER_PAIRS_BYTES_MAX);
        let answer = mesh.pairs(timed(PairsRequest { clusters })).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }

    /// The calls that nodes deny now. With `peers`, the server asks its peers too.
    ///
    /// # Errors
    /// The call fails.
    pub async fn denials(&self, peers: bool) -> Result<DenialsResponse, ClientError> {
        self.ask_denials(timed(DenialsRequest {
            peers,
            known_digest: 0,
        }))
        .await
    }

    /// Waits until the server's denials differ from those of an earlier answer, or for a minute. The call has no timeout.
    ///
    /// # Errors
    /// As [`Self::denials`].
    pub async fn next_denials(&self, known_digest: u64) -> Result<DenialsResponse, ClientError> {
        self.ask_denials(tonic::Request::new(DenialsRequest {
            peers: false,
            known_digest,
        }))
        .await
    }

    async fn ask_denials(
        &self,
        request: tonic::Request<DenialsRequest>,
    ) -> Result<DenialsResponse, ClientError> {
        // Servers ask each other in this way, and do not trust the length of an answer.
        let bytes_max = if request.get_ref().peers {
            MAX_GRPC_CLIENT_RECV_BYTES
        } else {
            512 << 10
        };
        let mut mesh = self.mesh().max_decoding_message_size(bytes_max);
        let answer = mesh.denials(request).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }
}

/// On the wire 0 asks for the longest wait, so the shortest one is 1 ms.
fn timeout_ms(limit: Duration) -> u32 {
    u32::try_from(limit.as_millis())
        .unwrap_or(WAIT_MAX_MS)
        .clamp(1, WAIT_MAX_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_time_is_the_shortest_wait_and_not_the_longest() {
        assert_eq!(timeout_ms(Duration::ZERO), 1);
        assert_eq!(timeout_ms(Duration::from_micros(1)), 1);
        assert_eq!(timeout_ms(Duration::from_millis(250)), 250);
        assert_eq!(timeout_ms(Duration::MAX), WAIT_MAX_MS);
    }
}
