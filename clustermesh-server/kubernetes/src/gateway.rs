//! Ingress and Gateway API. Both become ProxyGateways, ProxyRoutes and ProxyCertificates, which the nodes' proxies serve.
//!
//! Everything but `run`, `applied`, the lookups of `external` and `foreign::kinds` is pure: the `planner` turns changed objects into manifests, Services, statuses and events.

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
mod ingress;
mod listed;
mod listeners;
mod mesh;
mod planner;
pub(crate) mod preview;
mod routes;
mod rules;
mod run;
mod secrets;
mod state;
mod status;
#[cfg(test)]
mod tests;

pub use exposure::Exposure;
pub use mesh::{Standalone, may_be_http, standalone};
pub use run::run;

/// Our name in IngressClasses and GatewayClasses.
const CONTROLLER: &str = "clustermesh.io/gateway";
/// Begins the names of the manifests that come from Ingresses. They do not wait for Gateway API's CRDs.
pub(crate) const INGRESS_PREFIX: &str = "ingress.";
