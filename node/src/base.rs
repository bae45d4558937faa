//! Configuration, state files, metrics and timers. Nothing here knows a feature or the datapath.

pub(crate) mod channels;
pub mod config;
pub mod metrics;
pub mod privileges;
pub mod root_socket;
pub mod state;
pub mod ticks;
pub mod tls_port;
