//! The contract: protobuf, key schema, records, validation and limits; no I/O.
//!
//! * [`etcd`]: the messages of the etcd v3 API; with feature `grpc` also its clients and servers.
//! * [`facts`]: the few messages of our own services that pure cores use. `clustermesh-rpc` has the others.
//! * [`hubble`]: the part of Hubble's API that agents serve, in the same way; [`hubble_json`]: flows as JSON.
//! * [`tetragon`]: the same of Tetragon's API; [`runtime`]: what agent and `clustermesh-runtime` exchange.
//! * [`keys`]: every key of the schema as one typed [`RecordKey`].
//! * [`records`]: the values, each kind for itself, read and written byte for byte as Cilium does.
//! * [`manifest`]: what an operator applies, and how it is stored.
//! * [`record`]: any value of these two as one typed [`Record`], by its key.
//! * [`identity_split`], [`validate`]: numbering and what a cluster may claim.
//! * [`stand_in`]: addresses for pods of clusters with the same pod range.
//! * [`Endpoint`]: the host and port of a server.
//! * [`reach`]: how two clusters reach each other.
//! * [`roster`]: the members of a mesh, and the token with which a cluster joins.
//! * [`ledger`]: the allocations that nodes remember for a store that loses them.
//! * [`limits`]: every limit of the project, with its unit.
//!
//! Build scripts can compile protobuf that imports ours. They add `../../api/proto` (relative to their crate) to the
//! include path, and map the packages with `extern_path`: `.mvccpb` to `::clustermesh_api::etcd::mvcc`, `.etcdserverpb`
//! to `::clustermesh_api::etcd::rpc`.

mod generated;

pub mod address;
pub mod bgp;
pub mod changes;
mod condition;
pub mod connector;
mod denial;
pub mod document;
pub mod encryption;
mod endpoint;
pub mod exclusions;
pub mod hubble_json;
pub mod identity_split;
pub mod keys;
pub mod ledger;
pub mod limits;
pub mod manifest;
pub mod mutants;
pub mod names;
pub mod pattern;
pub mod peer_secret;
mod problems;
pub mod reach;
pub mod record;
pub mod records;
pub mod roster;
pub mod runtime;
pub mod srv6;
pub mod stand_in;
pub mod validate;

pub use endpoint::Endpoint;
#[cfg(feature = "grpc")]
pub use generated::{HUBBLE_DESCRIPTOR_SET, spiffe};
pub use generated::{etcd, facts, hubble, otlp, tetragon};
pub use identity_split::IdentitySplit;
pub use keys::{Kind, RecordKey, Tree};
pub use record::{Record, RecordError};
