//! Runtime security. The agent feeds `clustermesh-runtime` the node's pods and the TracingPolicies, and relays its events.

pub mod config;
mod feature;
mod relay;

pub(crate) use feature::RuntimeFeature;
