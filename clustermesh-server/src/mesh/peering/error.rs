//! Why a connection to a peer was given up.

use clustermesh_client::ClientError;
use clustermesh_decisions::peering::ConfigRefused;
use clustermesh_rpc::v1::ConnectionFailure;
use tonic::Status;

/// Why a connection was given up.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    /// The peer cannot be reached, or answered with an error.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Nothing is copied from this peer.
    #[error(transparent)]
    Refused(#[from] ConfigRefused),
    /// Our own store did not take a change.
    #[error("own store: {}", .0.message())]
    Store(Box<Status>),
    /// The peer's answers make no sense.
    #[error("{0}")]
    Protocol(String),
    /// Records that were accepted from the peer must be checked again.
    #[error("one of our own nodes now has an address that a node of the peer had claimed")]
    Outdated,
    /// The peer's configuration or its addresses here changed: all its records must be checked again.
    #[error("the peer's cluster configuration changed, or its nodes got further addresses here")]
    Reconfigured,
}

impl LinkError {
    pub(super) fn failure(&self) -> ConnectionFailure {
        match self {
            Self::Client(error) => error.failure(),
            Self::Refused(ConfigRefused::Denied(_)) => ConnectionFailure::Denied,
            _ => ConnectionFailure::Other,
        }
    }
}

impl From<Status> for LinkError {
    fn from(status: Status) -> Self {
        Self::Store(Box::new(status))
    }
}
