//! Probes: readiness of local pods, reachability and path MTU of other nodes, and their pods that have ended.

mod backends;
mod closed_ports;
mod conntrack;
mod drill;
mod ended_pods;
mod feature;
mod focus;
mod local_networks;
mod metrics;
mod path_mtu;
mod reachability;
mod readiness;

pub(crate) use feature::HealthFeature;
pub(crate) use reachability::Liveness;
