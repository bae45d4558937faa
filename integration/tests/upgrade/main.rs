//! Upgrades from the previous release: stored data, running pods, and everything that people type, write into files and
//! read.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails there")]

mod agents;
mod interfaces;
mod node_ports;
mod peers;
mod stores;
