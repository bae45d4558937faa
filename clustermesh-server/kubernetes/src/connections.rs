//! Connects this cluster with those that its own manifests declare, for GitOps: the kind [`ClusterConnection`], and the Helm
//! value `peers`.

mod api;
mod plan;
mod run;
mod shared_ca;
pub(crate) mod values;

pub use api::{ClusterConnection, ConnectionSpec, ConnectionStatus, declaration};
pub use plan::{Declared, Fault, Plan, plan, read};
pub use run::Keeper;
