//! Runtime security. The agent feeds `clustermesh-runtime` the node's pods and the TracingPolicies, and relays its events.

mod batches;
mod client;
pub mod config;
mod feature;
mod relay;

pub(crate) use batches::{Batches, Sink};
pub(crate) use client::RuntimeClient;
pub(crate) use feature::RuntimeFeature;
