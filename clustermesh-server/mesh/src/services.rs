//! The join of Services, Workloads, addresses and readiness into endpoint slices and service records.

mod conditions;
mod given;
mod join;
mod render;

pub use conditions::conditions;
pub use join::{CONNECTOR_LABEL, Change, SERVICE_RECORD_INTERVAL_MS, ServiceJoin};
