//! The Multi-Cluster Services API of Kubernetes (KEP-1645): a `ServiceExport` shares a Service's pods, and every cluster
//! that has the namespace gets a `ServiceImport`.
//!
//! The export travels as a label of the service's record, which all clusters copy. [`merge`], [`import`], [`slices`] and
//! [`plan`] are pure. [`records`] follows the store, and [`run()`] the API server. A cluster without the API works as before.
//! [`dns`] leads the cluster's queries for `clusterset.local` to the agents.

pub mod api;
pub mod conditions;
pub mod corefile;
pub mod dns;
pub mod import;
pub mod merge;
pub mod plan;
pub mod records;
mod run;
pub mod slices;

pub use run::run;
