//! VMs and hosts outside Kubernetes.

mod joining;
mod membership;
mod nat;
mod reduced;
mod spiffe;
