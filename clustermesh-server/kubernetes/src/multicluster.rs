//! Runs the [Multi-Cluster Services API](clustermesh_kubernetes_core::multicluster). A cluster without that API works, too.
//!
//! [`records`] follows the store, and [`run()`] the API server. [`dns`] leads the cluster's queries for `clusterset.local` to the agents.

pub mod dns;
pub mod records;
mod run;

pub use run::run;
