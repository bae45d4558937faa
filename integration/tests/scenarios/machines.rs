//! VMs and hosts outside Kubernetes.

mod addresses;
mod ca;
pub mod connectors;
mod dns;
mod encryption;
mod entry_point;
mod groups;
mod home_down;
pub mod hosts;
mod idle;
mod joining;
mod maps;
mod membership;
pub(crate) mod moved_server;
mod names;
mod nat;
mod reduced;
mod routes;
mod spiffe;
mod systemd;
pub mod upgrade;
mod year;
