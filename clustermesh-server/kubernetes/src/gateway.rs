//! Ingress and Gateway API. Both become ProxyGateways, ProxyRoutes and ProxyCertificates, which the nodes' proxies serve.
//!
//! Everything but `run`, `applied`, the lookups of `external` and `foreign::kinds` is pure: the `planner` turns changed objects into manifests, Services, statuses and events.
//! `state` holds the objects and `plan` the result. Their types are in modules below them, the translations in modules above them.

mod addresses;
mod api;
mod applied;
mod authorities;
mod backend_tls;
mod backends;
mod classes;
mod exposure;
mod external;
mod foreign;
mod gateways;
mod indexes;
mod ingress;
mod listed;
mod listeners;
mod mesh;
mod names;
mod parents;
mod passwords;
mod plan;
mod planner;
mod policy;
pub(crate) mod preview;
mod routes;
mod rules;
mod run;
mod secrets;
mod settings;
mod slices;
mod state;
mod status;
mod target;
#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::writer::routing::INGRESS_PREFIX;
pub use addresses::Exposure;
pub use mesh::{Standalone, may_be_http, standalone};
pub use run::run;

/// Our name in IngressClasses and GatewayClasses.
const CONTROLLER: &str = "clustermesh.io/gateway";
/// Limit of changes that wait. Beyond it the watches wait.
const QUEUE: usize = 1024;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
