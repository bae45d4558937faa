//! VMs and hosts outside Kubernetes.

mod dns;
mod joining;
mod membership;
mod nat;
mod reduced;
mod spiffe;
