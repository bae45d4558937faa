//! HTTPRoutes and GRPCRoutes whose parent is a Service, as Gateway API defines them for service meshes (GAMMA, GEP-1294).
//!
//! They get a ProxyRoute of their own, because two things differ from a Gateway's routes. `hostnames` have no effect. And backends
//! need no ReferenceGrant, since the client could reach them itself.

mod standalone;

use std::collections::BTreeSet;

use clustermesh_api::manifest::{
    KIND_PROXY_ROUTE, ProxyRouteSpec, RouteParent, RouteRule, ServiceParent,
};
use serde::Deserialize as _;
use serde_json::Value;

use super::api::{Custom, GROUP, ObjectRef, Route, RouteKind};
use super::names::{created, name_of};
use super::plan::Plan;
use super::rules::translate_rules;
use super::state::State;
use super::status::{Condition, Problem};
use super::target::Target;
use crate::multicluster::api::address_name;
pub use standalone::{Standalone, standalone};

/// Values of `appProtocol`, and beginnings of port names as Istio reads them, that say a port is not HTTP in clear text.
const NOT_HTTP: [&str; 9] = [
    "https",
    "grpcs",
    "kubernetes.io/wss",
    "tls",
    "tcp",
    "mongo",
    "mysql",
    "postgresql",
    "redis",
];
const NO_HOSTNAMES: &str =
    "hostnames have no effect on requests for a Service; match the header Host instead";

/// The Service or ServiceImport that a `parentRef` names. `None` for other kinds.
fn target(written: &ObjectRef, own: &str) -> Option<Result<Target, Problem>> {
    let mut written = written.clone();
    // A parent's default is a Gateway.
    let is_service = written.kind.as_deref()? == "Service";
    match written.group.as_deref().unwrap_or(GROUP) {
        GROUP if is_service => {
            let text = "a parent of kind Service needs `group: \"\"`";
            return Some(Err(Problem::new("UnsupportedValue", text)));
        }
        // Linkerd's documentation writes this.
        "core" => written.group = None,
        _ => {}
    }
    Target::of(&written, own).map(Ok)
}

/// Whether a route that names no port applies to a Service's TCP port with this name and `appProtocol`.
#[must_use]
pub fn may_be_http(name: Option<&str>, app_protocol: Option<&str>) -> bool {
    let of_name = name.and_then(|name| name.split('-').next());
    let protocol = app_protocol.or(of_name).unwrap_or_default();
    !NOT_HTTP.contains(&protocol.to_ascii_lowercase().as_str())
}

fn manifest_name(kind: RouteKind, name: &str) -> String {
    format!("mesh-{}.{name}", kind.name().to_ascii_lowercase())
}

fn spec(
    parents: impl IntoIterator<Item = ServiceParent>,
    order: i64,
    mut rules: Vec<RouteRule>,
) -> ProxyRouteSpec {
    let parents = parents.into_iter().map(|service| RouteParent {
        service: Some(service),
        ..RouteParent::default()
    });
    rules.iter_mut().for_each(|rule| rule.hostnames.clear());
    ProxyRouteSpec {
        parents: parents.collect(),
        order,
        rules,
        ..ProxyRouteSpec::default()
    }
}

impl State {
    /// Adds the manifest for a route's parents that are Services, and returns their entries of the status.
    pub(crate) fn plan_mesh_route(
        &self,
        plan: &mut Plan,
        kind: RouteKind,
        route: &Custom<Route>,
    ) -> Vec<(Value, Vec<Condition>)> {
        let (metadata, (namespace, name)) = (&route.metadata, name_of(&route.metadata));
        let mut outcomes = self.mesh_parents(route, &namespace);
        if outcomes.is_empty() {
            return Vec::new();
        }
        let taken = self.ports_of_grpc_routes(kind, &namespace);
        let mut parents = Vec::new();
        for (_, outcome) in &mut outcomes {
            let Ok(ports) = outcome else { continue };
            ports.retain(|port| !taken.contains(port));
            if !kind.is_http() {
                let text = "only HTTPRoutes and GRPCRoutes can have a Service as their parent";
                *outcome = Err(Problem::new("UnsupportedValue", text));
            } else if ports.is_empty() {
                let text = "a GRPCRoute of this namespace has the same port of the Service, and takes precedence";
                *outcome = Err(Problem::new("Conflicted", text));
            } else {
                parents.append(ports);
            }
        }
        let backend = |written: &ObjectRef, used: &mut BTreeSet<Target>| {
            // A reference within one namespace needs no grant.
            self.route_backend((kind, &written.resolve(&namespace).0), written, used)
        };
        let translated = translate_rules(kind, route, &backend);
        let invalid = Problem::of_all(&translated.invalid);
        let mut refusal = invalid.clone().filter(|_| !translated.has_valid_rule);
        if !parents.is_empty() {
            let manifest = spec(parents, created(metadata), translated.rules);
            let name = manifest_name(kind, &name);
            if let Err(error) = plan.add(KIND_PROXY_ROUTE, &namespace, name, manifest) {
                refusal = Some(Problem::new("UnsupportedValue", error));
            }
            let hostnames = route
                .spec
                .hostnames
                .first()
                .map(|_| NO_HOSTNAMES.to_owned());
            for message in translated.ignored.into_iter().chain(hostnames) {
                plan.note(kind.name(), metadata, "Ignored", message);
            }
        }
        let accepted = outcomes
            .iter()
            .filter(|(_, outcome)| outcome.is_ok() && refusal.is_none());
        let ancestors = accepted.filter_map(|(written, _)| {
            let parent = target(&ObjectRef::deserialize(*written).ok()?, &namespace)?;
            parent.ok().map(Target::into_ancestor)
        });
        for backend in translated.targets {
            plan.users.extend(
                ancestors
                    .clone()
                    .map(|ancestor| (backend.clone(), ancestor)),
            );
        }
        let entries = outcomes.into_iter().map(|(written, outcome)| {
            let problem = outcome.err().or_else(|| refusal.clone());
            let partly = invalid.clone().filter(|_| problem.is_none());
            let mut conditions = vec![
                Condition::unless("Accepted", problem),
                Condition::unless("ResolvedRefs", Problem::of_all(&translated.references)),
            ];
            conditions.extend(partly.map(|why| Condition::because("PartiallyInvalid", why)));
            (written.clone(), conditions)
        });
        entries.collect()
    }

    /// Each `parentRef` that names a Service, with the ports that it means.
    fn mesh_parents<'a>(
        &self,
        route: &'a Custom<Route>,
        own: &str,
    ) -> Vec<(&'a Value, Result<Vec<ServiceParent>, Problem>)> {
        let parents = route.spec.parent_refs.iter().filter_map(|written| {
            let parent = ObjectRef::deserialize(written).ok()?;
            let ports = target(&parent, own)?.and_then(|target| self.mesh_ports(&target, &parent));
            Some((written, ports))
        });
        parents.collect()
    }

    /// The ports that routes of `kind` lose to GRPCRoutes.
    fn ports_of_grpc_routes(&self, kind: RouteKind, own: &str) -> Vec<ServiceParent> {
        let routes = self.routes[RouteKind::Grpc as usize].of(own);
        let routes = routes.filter(|_| kind == RouteKind::Http);
        let parents = routes.flat_map(|(_, route)| self.mesh_parents(route, own));
        parents.flat_map(|(_, ports)| ports).flatten().collect()
    }

    fn mesh_ports(
        &self,
        target: &Target,
        written: &ObjectRef,
    ) -> Result<Vec<ServiceParent>, Problem> {
        let problem = |reason, text: &str| Problem::new(reason, format!("{target} {text}"));
        let ports = self.ports(target);
        let ports = ports.ok_or_else(|| problem("NoMatchingParent", "does not exist"))?;
        let (name, addresses) = self.addresses(&target.namespace, written);
        let cluster_ips = Vec::from_iter(addresses.iter().filter_map(|text| text.parse().ok()));
        if cluster_ips.is_empty() {
            let text = "is headless or an ExternalName; routes need a ClusterIP";
            return Err(problem("UnsupportedValue", text));
        }
        let is_named = written.port.is_some() || written.section_name.is_some();
        let ports = ports.iter().filter(|port| {
            port.protocol.as_deref().is_none_or(|name| name == "TCP")
                && written
                    .port
                    .is_none_or(|number| i32::from(number) == port.port)
                && (written.section_name.is_none() || written.section_name == port.name)
                && (is_named || may_be_http(port.name.as_deref(), port.app_protocol.as_deref()))
        });
        let parents = Vec::from_iter(ports.map(|port| ServiceParent {
            namespace: Some(target.namespace.clone()),
            name: name.clone(),
            port: u16::try_from(port.port).ok(),
            cluster_ips: cluster_ips.clone(),
        }));
        let text = match is_named {
            _ if !parents.is_empty() => return Ok(parents),
            true => "has no TCP port with this port and sectionName",
            false => "has no port whose appProtocol or name allows HTTP; name the port",
        };
        Err(problem("NoMatchingParent", text))
    }

    /// The name by which the nodes know a parent, and its addresses.
    fn addresses(&self, namespace: &str, parent: &ObjectRef) -> (String, Vec<String>) {
        let name = &parent.name;
        if parent.kind.as_deref() == Some("ServiceImport") {
            let addresses = self
                .imports
                .get(namespace, name)
                .map(|of| of.spec.ips.clone());
            return (address_name(name), addresses.unwrap_or_default());
        }
        let spec = self
            .services
            .get(namespace, name)
            .and_then(|of| of.spec.as_ref());
        let addresses = spec.and_then(|of| {
            let first = || Some(vec![of.cluster_ip.clone()?]);
            of.cluster_ips.clone().or_else(first)
        });
        (name.clone(), addresses.unwrap_or_default())
    }
}
