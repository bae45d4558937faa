//! The node agent's logic without its effects: from records to the wanted state of the kernel, and to the difference
//! from the actual one.
//!
//! Nothing here reads a clock, a file, a socket or a map. The agent decodes records with [`decode::Decoder`] and gives
//! them to [`Model`]. It carries out the model's [`plan::Plan`], and tells the model what the kernel took.
//!
//! [`ipam`], [`probes`] and [`cni`] are the parts of the endpoint life cycle that need no kernel. [`reachability`]
//! decides which nodes are dead, [`relay`] which have no direct way, and [`absent`] which pods have ended. [`observer`]
//! gives flow records their names. [`explain`] says what happens to a connection.

pub mod absent;
pub mod balance;
pub mod change;
pub mod cni;
pub mod decode;
pub mod egress;
pub mod explain;
pub mod ipam;
pub mod locations;
pub mod maglev;
pub mod mesh_prefixes;
pub mod model;
pub mod names;
pub mod observer;
pub mod path_mtu;
pub mod plan;
pub mod policy;
pub mod probes;
pub mod progress;
pub mod reachability;
pub mod refusals;
pub mod refused;
pub mod relay;
pub mod rotation;
pub mod select;
pub mod settings;
pub mod tables;
pub mod weights;

pub use model::{
    ABSENCE_GRACE_MS, EMPTY_NODE, IPCACHE_WANTED_MAX, KeylessNode, Model, PathTarget, PeerState,
    Protection, ProvableNode, WireguardPeer, WireguardState,
};
pub use settings::{EncryptionMode, EncryptionSettings, Settings, UnderlayPath};
