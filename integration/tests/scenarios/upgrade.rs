//! Upgrades from the previous release: stored data, running pods, and everything that people type, write into files and
//! read.

mod agents;
mod interfaces;
mod node_ports;
mod peers;
mod stores;
