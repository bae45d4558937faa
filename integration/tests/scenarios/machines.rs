//! VMs and hosts outside Kubernetes.

mod addresses;
mod dns;
mod joining;
mod membership;
mod nat;
mod reduced;
mod spiffe;
