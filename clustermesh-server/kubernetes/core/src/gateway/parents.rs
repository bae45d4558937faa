//! All that routes and Ingresses need of their gateways.

use clustermesh_api::manifest::Reference;

use super::addresses::Exposed;
use super::api::{Listener, RouteKind};
use super::names::Name;
use super::policy::envoy::Inherited;
use super::settings::Settings;
use super::status::Problem;

/// All that routes need of a Gateway or ListenerSet. A change of its status or its addresses does not show here.
#[derive(Debug, PartialEq)]
pub struct Parent {
    pub gateway: Name,
    pub sections: Vec<Section>,
    pub inherited: Inherited,
    pub client_certificate: Option<Reference>,
}

/// A listener of a [`Parent`].
#[derive(Debug, PartialEq)]
pub struct Section {
    /// Its place among all listeners of the Gateway.
    pub place: usize,
    /// Its name in the ProxyGateway.
    pub name: String,
    pub namespace: String,
    pub kinds: Vec<RouteKind>,
    pub written: Listener,
}

pub fn listener_key((namespace, gateway): &Name, listener: &str) -> Name {
    (namespace.clone(), format!("{gateway}/{listener}"))
}

/// All that Ingresses need of their class.
#[derive(Debug, PartialEq)]
pub struct Front {
    pub is_default: bool,
    pub settings: Settings,
    /// Its gateway, or why it has none.
    pub served: Result<(Reference, Exposed), Problem>,
}
