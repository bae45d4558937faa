//! How a gateway gets its address: from a Service in front of the proxies, or from the nodes themselves.
//!
//! All gateways share the nodes' addresses. So behind a Service, each port of a gateway has its own port on the nodes. The
//! Service's `targetPort` is the only record of that choice. The Service lies in the chart's namespace, where it can select the
//! proxies' pods. So Kubernetes keeps its endpoints current, also while the controller is down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use clap::ValueEnum as _;
use clustermesh_api::manifest::Protocol;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube_core::ApiResource;
use kube_core::ResourceExt as _;
use serde_json::json;

use super::addresses::{Exposed, Exposure, PROXY_LABEL, Ports, Wish};
use super::external;
use super::listed::Keys;
use super::names::{Name, annotation, digest};
use super::plan::{Action, Plan, Verb};
use super::state::State;
use super::status::Problem;

/// On a class, it overrides the chart's value.
const EXPOSURE_ANNOTATION: &str = "clustermesh.io/exposure";
/// Marks the Services that the controller keeps. Its value is the kind of their owner.
const OWNER_LABEL: &str = "clustermesh.io/gateway-of";
/// A digest of what the controller has applied.
const APPLIED_ANNOTATION: &str = "clustermesh.io/applied";
/// Asks our address pools for addresses.
const ADDRESSES_ANNOTATION: &str = "clustermesh.io/load-balancer-ips";
/// Below the default ranges of NodePorts and of ephemeral ports.
const HOST_PORTS: Range<u16> = 24_000..28_000;
/// Gateway API's limit.
const ADDRESSES_MAX: usize = 16;

/// Indexes the Services that the controller keeps by their namespace, and those with an ExternalName.
pub fn service_keys((namespace, _): &Name, service: &Service) -> Keys {
    let is_own = service.labels().contains_key(OWNER_LABEL);
    let external = external::name(service).map(|_| external::KEY.to_owned());
    (
        0,
        is_own
            .then(|| namespace.clone())
            .into_iter()
            .chain(external)
            .collect(),
    )
}

/// The node's port for each port of a Service.
fn target_ports(service: &Service) -> BTreeMap<u16, u16> {
    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    let pairs = ports.filter_map(|port| match port.target_port {
        Some(IntOrString::Int(target)) => {
            Some((port.port.try_into().ok()?, target.try_into().ok()?))
        }
        _ => None,
    });
    pairs
        .filter(|(_, target)| HOST_PORTS.contains(target))
        .collect()
}

/// A Gateway with `spec.addresses` shows only those, and needs all of them.
fn keep_requested(requested: &[IpAddr], exposed: &mut Exposed) {
    let assigned = Vec::from_iter(
        exposed
            .addresses
            .iter()
            .filter_map(|text| text.parse::<IpAddr>().ok()),
    );
    let (got, missing): (Vec<IpAddr>, Vec<IpAddr>) = requested
        .iter()
        .partition(|address| assigned.contains(address));
    if !requested.is_empty() {
        exposed.addresses = got.iter().map(IpAddr::to_string).collect();
    }
    let is_blocked = exposed
        .problem
        .as_ref()
        .is_some_and(|problem| problem.reason == "NoResources");
    if let Some(address) = missing.first().filter(|_| !is_blocked) {
        let message = format!(
            "{address} is not assigned ({}); use a free address of a pool, or a node's without a load balancer",
            exposed.message
        );
        exposed.problem = Some(Problem::new("AddressNotUsable", message));
    }
}

impl State {
    pub(crate) fn exposure_of(&self, class: &ObjectMeta) -> Result<Exposure, Problem> {
        let Some(text) = annotation(class, EXPOSURE_ANNOTATION) else {
            return Ok(self.exposure);
        };
        let message =
            format!("{EXPOSURE_ANNOTATION} must be LoadBalancer, NodePort or HostNetwork");
        Exposure::from_str(text, true).map_err(|_| Problem::new("InvalidParameters", message))
    }

    /// The nodes that serve all gateways.
    pub(crate) fn nodes(&self) -> Vec<String> {
        let nodes = self
            .proxies
            .all()
            .values()
            .flatten()
            .map(|proxy| proxy.node.clone());
        Vec::from_iter(BTreeSet::from_iter(nodes))
    }

    fn own_services(&self) -> impl Iterator<Item = (&String, &Service)> {
        let services = self.services.with_key(&self.namespace).into_iter();
        services.map(|((_, name), service)| (name, service))
    }

    pub(crate) fn ports_in_use(&self) -> Ports {
        let of_services = self
            .own_services()
            .flat_map(|(_, of)| target_ports(of).into_values());
        Ports {
            taken: of_services.collect(),
            services: BTreeSet::new(),
        }
    }

    fn service_action(&self, name: &str, verb: Verb) -> Action {
        Action {
            resource: ApiResource::erase::<Service>(&()),
            name: (self.namespace.clone(), name.to_owned()),
            verb,
        }
    }

    pub(crate) fn plan_deletions(&self, plan: &mut Plan) {
        for (name, service) in self.own_services() {
            let is_known = plan.is_complete
                || service
                    .labels()
                    .get(OWNER_LABEL)
                    .is_some_and(|of| of != "Gateway");
            if is_known
                && !plan.ports.services.contains(name)
                && service.metadata.deletion_timestamp.is_none()
            {
                plan.actions.push(self.service_action(name, Verb::Delete));
            }
        }
    }

    pub(crate) fn expose_gateways(&self, plan: &mut Plan) {
        let mut oldest_first = Vec::from_iter(self.wishes.all());
        oldest_first.sort_by_key(|(_, wish)| wish.created);
        for (name, wish) in oldest_first {
            let exposed = self.expose(plan, wish);
            plan.exposed.insert(name.clone(), exposed);
        }
    }

    /// Reserves ports on the nodes, plans the Service, and finds the addresses.
    pub(crate) fn expose(&self, plan: &mut Plan, wish: &Wish) -> Exposed {
        let proxies = self.proxies.all().values().flatten();
        let of_nodes: BTreeSet<&String> = proxies.flat_map(|proxy| &proxy.addresses).collect();
        let mut exposed = Exposed {
            addresses: of_nodes.iter().map(|address| (*address).clone()).collect(),
            ..Exposed::default()
        };
        if wish.exposure == Exposure::HostNetwork {
            let free = wish
                .numbers()
                .into_iter()
                .filter(|port| plan.ports.taken.insert(*port));
            exposed.host_ports = free.map(|port| (port, port)).collect();
            exposed.message = "the nodes listen on the listeners' ports".to_owned();
        } else {
            self.expose_by_service(plan, wish, &mut exposed);
        }
        if wish.settings.lacks_trust {
            let message = "its source ranges and limits see the load balancer's address; set proxy-real-ip-cidr in the class's settings";
            exposed.hidden_clients = Some(Problem::new("ClientAddressHidden", message));
        }
        keep_requested(&wish.addresses, &mut exposed);
        if of_nodes.is_empty() {
            let message = "no pod of clustermesh-proxy is ready; check that DaemonSet";
            exposed.problem = Some(Problem::new("NoResources", message));
        }
        exposed.addresses.truncate(ADDRESSES_MAX);
        exposed
    }

    fn expose_by_service(&self, plan: &mut Plan, wish: &Wish, exposed: &mut Exposed) {
        let held = self.services.get(&self.namespace, &wish.service);
        let before = held.map(target_ports).unwrap_or_default();
        for port in &wish.numbers() {
            // A hash keeps the choice stable until the Service exists, and makes a quick reuse by another gateway unlikely.
            let start = digest(&format!("{}:{port}", wish.service)) % HOST_PORTS.len() as u64;
            let all = HOST_PORTS
                .cycle()
                .skip(usize::try_from(start).unwrap_or_default());
            let free = || {
                all.take(HOST_PORTS.len())
                    .find(|port| plan.ports.taken.insert(*port))
            };
            let chosen = before.get(port).copied().or_else(free);
            exposed
                .host_ports
                .extend(chosen.map(|chosen| (*port, chosen)));
        }
        if exposed.host_ports.is_empty() {
            return exposed.addresses.clear();
        }
        plan.ports.services.insert(wish.service.clone());
        let ports = wish.ports.iter().filter_map(|(port, protocol)| {
            let prefix = if *protocol == Protocol::Udp { "udp" } else { "port" };
            let target = exposed.host_ports.get(port)?;
            Some(json!({"name": format!("{prefix}-{port}"), "protocol": protocol, "port": port, "targetPort": target}))
        });
        let mut service = json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": wish.service, "ownerReferences": Vec::from_iter(self.chart_owner()),
                "labels": wish.infrastructure.labels, "annotations": wish.infrastructure.annotations},
            "spec": {"type": format!("{:?}", wish.exposure), "selector": {PROXY_LABEL.0: PROXY_LABEL.1}, "ports": Vec::from_iter(ports)}});
        service["metadata"]["labels"][OWNER_LABEL] = wish.owner_kind.into();
        if let Some(policy) = wish.settings.traffic_policy {
            service["spec"]["externalTrafficPolicy"] = policy.into();
        }
        let policy = wish
            .settings
            .traffic_policy
            .or_else(|| held?.spec.as_ref()?.external_traffic_policy.as_deref());
        let own = &wish.settings.gateway;
        let are_nodes_trusted = !own.trusted_proxies.is_empty()
            && exposed
                .addresses
                .iter()
                .all(|node| node.parse().is_ok_and(|node| own.trusts(node)));
        let message = "its source ranges and limits may see a node's address instead of the client's; set the Helm value gateway.externalTrafficPolicy=Local, or external-traffic-policy in the class's settings";
        exposed.hidden_clients = (policy != Some("Local") && !are_nodes_trusted)
            .then(|| Problem::new("ClientAddressHidden", message));
        if let Some(first) = wish
            .addresses
            .first()
            .filter(|_| wish.exposure == Exposure::LoadBalancer)
        {
            // The field is for other load balancers. It takes only one address.
            service["spec"]["loadBalancerIP"] = json!(first);
            let all = Vec::from_iter(wish.addresses.iter().map(IpAddr::to_string));
            service["metadata"]["annotations"][ADDRESSES_ANNOTATION] = all.join(",").into();
        }
        let applied = format!("{:x}", digest(&service.to_string()));
        let is_current = held.and_then(|held| annotation(&held.metadata, APPLIED_ANNOTATION))
            == Some(applied.as_str());
        service["metadata"]["annotations"][APPLIED_ANNOTATION] = applied.into();
        let action = self.service_action(&wish.service, Verb::Apply(service));
        let object = action.object();
        if !is_current || before != exposed.host_ports {
            plan.actions.push(action);
        }
        exposed.message = object.clone();
        if wish.exposure == Exposure::LoadBalancer {
            let status = held.and_then(|held| {
                held.status
                    .as_ref()?
                    .load_balancer
                    .as_ref()?
                    .ingress
                    .as_ref()
            });
            let addresses = status
                .into_iter()
                .flatten()
                .filter_map(|of| of.ip.clone().or(of.hostname.clone()));
            exposed.addresses = addresses.collect();
            let ips = exposed
                .addresses
                .iter()
                .filter_map(|text| text.parse().ok());
            exposed.load_balancer_ips = ips.take(ADDRESSES_MAX).collect();
        } else if let Some(ports) = held.and_then(|held| held.spec.as_ref()?.ports.as_ref()) {
            let texts = ports
                .iter()
                .filter_map(|port| Some(format!("{} for port {}", port.node_port?, port.port)));
            exposed.message = format!(
                "{object} has the NodePort {}",
                Vec::from_iter(texts).join(", ")
            );
        } else {
            exposed.addresses.clear();
        }
        if let Some(refusal) = self.refusals.get("", &object) {
            exposed.problem = Some(Problem::new(
                "NoResources",
                format!("cannot write {object}: {refusal}"),
            ));
        } else if exposed.addresses.is_empty() {
            let message = format!(
                "{object} has no address yet; add an address pool, or set {EXPOSURE_ANNOTATION} on the class"
            );
            exposed.problem = Some(Problem::new("AddressNotAssigned", message));
        }
    }
}
