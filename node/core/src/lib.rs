//! The node agent's logic without its effects: from records to the wanted state of the kernel, and to the difference
//! from the actual one.
//!
//! Nothing here reads a clock, a file, a socket or a map. The agent decodes records with [`decode::Decoder`] and gives
//! them to [`Model`]. It carries out the model's [`kernel::plan::Plan`], and tells the model what the kernel took.
//!
//! [`records`] and [`kernel`] hold the values that go in and come out. The other directories have the decisions of the
//! agent's feature of the same name.

mod addresses;
pub mod announce;
pub mod change;
pub mod connector;
pub mod decode;
pub mod diagnosis;
pub mod dns;
pub mod egress;
pub mod encryption;
pub mod endpoints;
pub mod exported_hosts;
mod fair;
mod hashes;
pub mod health;
pub mod host_routes;
mod intervals;
pub mod kernel;
pub mod labels;
pub mod lb;
pub mod masquerade;
pub mod membership;
pub mod model;
pub mod nat64;
pub mod policy;
pub mod progress;
pub mod records;
pub mod refused;
pub mod runtime;
pub mod settings;
pub mod shared;
pub mod shared_settings;
pub mod spiffe;
pub mod srv6;
pub mod upgrade;

pub use model::{
    ABSENCE_GRACE_MS, EMPTY_NODE, IPCACHE_WANTED_MAX, KeylessNode, Model, Observation, PathTarget,
    PeerState, Protection, ProvableNode, Snapshot, WireguardNodes, WireguardPeer, WireguardState,
};
pub use settings::{EncryptionMode, EncryptionSettings, Settings, UnderlayPath, VpnDevice};
