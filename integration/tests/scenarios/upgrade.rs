//! Upgrades from the releases: stored data, running pods, and everything that people type, write into files and
//! read.

mod agents;
mod chaining;
mod check;
mod connectors;
mod daemons;
mod generations;
mod interfaces;
mod nat;
mod node_ports;
mod peers;
mod policies;
mod recorded;
mod relayed;
mod reports;
mod rollback;
mod services;
mod settings;
mod stores;
