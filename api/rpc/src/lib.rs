//! The protobuf of our own services; with feature `grpc` also their clients and servers.
//!
//! It changes more often than the rest of the contract, so the large pure cores do not depend on it.

mod conditions;
mod packed;
mod requests;
mod roster;

/// Package `clustermesh.v1`: node sessions, the agents' stream, the operator's API, the agent's local API.
#[expect(
    missing_docs,
    clippy::all,
    reason = "generated from proto/, where the comments are"
)]
#[cfg_attr(
    feature = "grpc",
    expect(
        clippy::allow_attributes,
        clippy::missing_errors_doc,
        reason = "generated services carry their own exemptions"
    )
)]
pub mod v1 {
    pub use clustermesh_api::facts::*;
    include!(concat!(env!("OUT_DIR"), "/clustermesh.v1.rs"));
}

/// An encoded `google.protobuf.FileDescriptorSet` of the servers' API, for reflection and the JSON gateway.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
