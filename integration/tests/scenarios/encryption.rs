//! WireGuard between nodes, and our own device.

mod another_network;
mod behind_nat;
mod devices;
mod direct;
mod epochs;
mod kernel;
mod kill_switch;
mod large_mesh;
mod last_node;
mod meeting;
mod nodes;
mod pairs;
mod pods;
mod removal;
mod roster;
mod settings;
mod wireguard;
