//! The lists of the state, each with the index that its translation needs.

use std::rc::Rc;

use super::addresses::Exposure;
use super::api::{Custom, RouteKind};
use super::exposure::service_keys;
use super::gateways::set_keys;
use super::listed::{Listed, Trace};
use super::policy::Policy;
use super::slices::HeadlessSlice;
use super::state::State;
use super::{backend_tls, ingress};

impl State {
    /// A state in which no kind is listed yet. `namespace` is the chart's.
    pub fn new(namespace: String, exposure: Exposure) -> Self {
        let trace = Rc::<Trace>::default();
        Self {
            namespace,
            exposure,
            namespaces: Listed::new("Namespace", &trace),
            services: Listed::new("Service", &trace).indexed(service_keys),
            slices: Listed::new("EndpointSlice", &trace).indexed(HeadlessSlice::keys),
            secrets: Listed::new("Secret", &trace),
            opaque_secrets: Listed::new("opaque_secrets", &trace),
            configs: Listed::new("configs", &trace),
            resolved: Listed::new("resolved", &trace),
            wishes: Listed::new("wishes", &trace),
            exposed: Listed::new("exposed", &trace),
            proxies: Listed::new("Pod", &trace),
            ingress_classes: Listed::new("IngressClass", &trace),
            ingresses: Listed::new("Ingress", &trace)
                .indexed(ingress::keys)
                .alike(ingress::is_alike),
            classes: Listed::new("GatewayClass", &trace),
            gateways: Listed::new("Gateway", &trace),
            listener_sets: Listed::new("ListenerSet", &trace).indexed(set_keys),
            routes: RouteKind::ALL
                .map(|kind| Listed::new(kind.name(), &trace).alike(Custom::is_alike)),
            grants: Listed::new("ReferenceGrant", &trace),
            tls_policies: Listed::new(backend_tls::KIND, &trace)
                .indexed(backend_tls::keys)
                .alike(Custom::is_alike),
            imports: Listed::new("ServiceImport", &trace),
            bundles: Listed::new("ConfigMap", &trace),
            foreign: Listed::new("policies", &trace).indexed(Policy::keys),
            foreign_kinds: Listed::new("CustomResourceDefinition", &trace),
            refusals: Listed::new("refusals", &trace),
            fronts: Listed::new("fronts", &trace),
            parents: Listed::new("parents", &trace),
            attached: Listed::new("attached", &trace),
            users: Listed::new("users", &trace),
            trace,
        }
    }
}
