//! The host's network and the datapath's maps, as all features use them.

pub mod counters;
pub mod echo;
pub mod host;
pub mod maps;
pub mod mesh_echo;
pub mod reduced;
pub mod settings;
pub mod sockets;
