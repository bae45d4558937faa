//! The Multi-Cluster Services API of Kubernetes (KEP-1645): a `ServiceExport` shares a Service's pods, and every cluster
//! that has the namespace gets a `ServiceImport`.
//!
//! The export travels as a label of the service's record, which all clusters copy.

pub mod api;
pub mod conditions;
pub mod corefile;
pub mod import;
pub mod merge;
pub mod plan;
pub mod slices;
