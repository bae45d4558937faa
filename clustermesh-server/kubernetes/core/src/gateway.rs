//! Ingress and Gateway API. Both become ProxyGateways, ProxyRoutes and ProxyCertificates, which the nodes' proxies serve.
//!
//! [`inputs`] lists the kinds to watch. The [`Planner`] turns changed objects into manifests, Services, statuses and events.
//! `state` holds the objects and `plan` the result. Their types are in modules below them, the translations in modules above them.

mod addresses;
mod api;
pub mod applied;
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
pub mod inputs;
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
mod secrets;
mod settings;
mod slices;
mod state;
mod status;
mod target;
#[cfg(test)]
mod tests;

pub use addresses::Exposure;
pub use foreign::kinds;
pub use mesh::{Standalone, may_be_http, standalone};
pub use plan::{Action, Verb};
pub use planner::{Planner, Round, Update};
pub use policy::Reading;
pub use secrets::PairCheck;
pub use state::{Change, State};

/// Our name in IngressClasses and GatewayClasses.
const CONTROLLER: &str = "clustermesh.io/gateway";
/// Begins the names of the manifests that come from Ingresses. They do not wait for Gateway API's CRDs.
pub const INGRESS_PREFIX: &str = "ingress.";
