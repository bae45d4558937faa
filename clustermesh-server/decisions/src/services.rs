//! The join of Services, Workloads, addresses and readiness into endpoint slices and service records.

mod conditions;
pub mod denials;
mod given;
mod hosts;
mod join;
mod reasons;
mod render;

pub use conditions::{Survey, name_active_clusters, survey};
pub use join::{CONNECTOR_LABEL, Change, SERVICE_RECORD_INTERVAL_MS, ServiceJoin};
