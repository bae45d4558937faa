//! VMs and hosts outside Kubernetes.

mod addresses;
mod connectors;
mod dns;
mod joining;
mod membership;
mod nat;
mod reduced;
mod spiffe;
mod systemd;
