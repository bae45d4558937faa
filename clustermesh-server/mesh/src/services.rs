//! The join of Services, Workloads, addresses and readiness into endpoint slices and service records.

mod given;
mod join;
mod render;

pub use join::{CONNECTOR_LABEL, Change, SERVICE_RECORD_INTERVAL_MS, ServiceJoin};
