//! SPIFFE certificates and tokens, for the agent.

use clustermesh_rpc::v1::svids_client::SvidsClient;
use clustermesh_rpc::v1::{SignJwtRequest, SignJwtResponse, SignSvidRequest, SignSvidResponse};
use rcgen::KeyPair;

use crate::enrolment::signing_request;
use crate::{Client, ClientError, kv::timed};

/// A new key for one SVID.
pub struct SvidKey {
    /// PKCS #8, DER. It never leaves the node.
    pub key: Vec<u8>,
    /// PKCS #10, DER.
    pub signing_request: Vec<u8>,
}

impl SvidKey {
    /// Generates an ECDSA P-256 key.
    ///
    /// # Errors
    /// The system gives no randomness.
    pub fn generate() -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        Ok(Self {
            signing_request: signing_request(&key)?,
            key: key.serialize_der(),
        })
    }
}

impl Client {
    /// Requests the SVID of one of this node's workloads.
    ///
    /// # Errors
    /// The call failed, or the server refused it.
    pub async fn sign_svid(
        &self,
        request: SignSvidRequest,
    ) -> Result<SignSvidResponse, ClientError> {
        let answer = SvidsClient::new(self.channel()).sign(timed(request)).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }

    /// Requests a JWT SVID for one of this node's workloads.
    ///
    /// # Errors
    /// The call failed, or the server refused it.
    pub async fn sign_jwt(&self, request: SignJwtRequest) -> Result<SignJwtResponse, ClientError> {
        let answer = SvidsClient::new(self.channel())
            .sign_jwt(timed(request))
            .await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| self.fault(status))
    }
}
