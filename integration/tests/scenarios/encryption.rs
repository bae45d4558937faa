//! WireGuard between nodes, and our own device.

mod another_network;
mod devices;
mod direct;
mod nodes;
mod pods;
mod removal;
mod wireguard;
