//! Follows a request through the gateways of a cluster. The proxy's own [`Router`] decides.

use std::net::Ipv4Addr;

use clustermesh_api::manifest::{
    GatewayListener, ListenerProtocol, Metadata, ProxyGatewayManifest, ProxyRouteManifest,
    RouteBackend, RouteMatch, RouteRule, StoredManifest,
};
use clustermesh_node_core::records::PROTOCOL_TCP;
use clustermesh_proxy_core::head;
use clustermesh_proxy_core::route::{Arrival, Chosen, Decision, Item, Router};
use http::header::{HOST, LOCATION};
use http::{Request, Uri};
use serde::Serialize;

use crate::view::{View, model};
use crate::{Fault, Name, ServiceAnswer, Target, World};

/// Limit of the rules and listeners that an answer lists as hints.
const HINTS_MAX: usize = 10;
const DRAWS: u64 = 1_000;
/// A large prime, so that the draws spread over any sum of weights.
const DRAW_STEP: u64 = 2_654_435_761;

/// A request from outside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlQuestion {
    /// Begins with `http://` or `https://`.
    pub url: String,
    /// Such as `GET`.
    pub method: String,
    /// Names and values.
    pub headers: Vec<(String, String)>,
}

/// The answer for a URL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UrlExplanation {
    /// Those with a rule for the request. If there are none, those with a listener for it.
    pub gateways: Vec<GatewayAnswer>,
    /// Why there is no gateway, and reasons why the answer may be wrong.
    pub notes: Vec<String>,
}

/// The outcome at one gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct GatewayAnswer {
    /// `NAMESPACE/NAME` of the ProxyGateway.
    pub gateway: String,
    /// Its listener's name.
    pub listener: String,
    /// `NAMESPACE/NAME` of the ProxyRoute; `None`: no rule matches.
    pub route: Option<String>,
    /// The rule's name, or its index in the route.
    pub rule: Option<String>,
    /// Set if the proxy itself answers.
    pub status: Option<u16>,
    /// The proxy's answer, or the request that backends get.
    pub text: String,
    /// The Services of the rule, if the request is forwarded.
    pub backends: Vec<ServiceShare>,
    /// If no rule matches: some that are for this host.
    pub other_rules: Vec<OtherRule>,
}

/// A Service's share of a rule's requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceShare {
    /// By the weights.
    pub share_percent: u64,
    /// Names the Service, or says why this share fails.
    pub text: String,
    /// Its backends, as the first node of the gateway chooses them.
    pub service: Option<ServiceAnswer>,
}

/// A rule whose conditions the request does not fulfil.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct OtherRule {
    /// `NAMESPACE/NAME` of the ProxyRoute.
    pub route: String,
    /// Its name, or its index in the route.
    pub rule: String,
    /// A request must fit one of them.
    pub matches: Vec<RouteMatch>,
}

/// The request as it arrives at a proxy.
struct Asked {
    request: Request<()>,
    protocol: ListenerProtocol,
    port: u16,
    /// That of the URL, which a `Host` header does not change.
    host: String,
}

impl Asked {
    fn new(question: &UrlQuestion) -> Result<Self, String> {
        // Clients do not send the fragment, and `Uri` drops it.
        let url: Uri = question.url.parse().map_err(|error| format!("{error}"))?;
        let protocol = match url.scheme_str() {
            Some("http") => ListenerProtocol::Http,
            Some("https") => ListenerProtocol::Https,
            _ => return Err("the URL must begin with http:// or https://".to_owned()),
        };
        let query = url.query().map(|query| format!("?{query}"));
        let target = format!("{}{}", url.path(), query.unwrap_or_default());
        let mut request = Request::builder().method(&*question.method).uri(target);
        for (name, value) in &question.headers {
            request = request.header(name, value.as_bytes());
        }
        if request
            .headers_ref()
            .is_some_and(|all| !all.contains_key(HOST))
        {
            let authority = url.authority().map_or("", |of| of.as_str());
            request = request.header(HOST, authority.rsplit('@').next().unwrap_or_default());
        }
        let mut request = request.body(()).map_err(|error| error.to_string())?;
        head::canonicalise(&mut request).map_err(|error| error.to_string())?;
        clustermesh_proxy_core::path::normalise_leniently(request.uri().path())
            .map_err(|error| error.to_string())?;
        Ok(Self {
            request,
            protocol,
            port: url.port_u16().unwrap_or(protocol.default_port()),
            host: url.host().unwrap_or_default().to_ascii_lowercase(),
        })
    }

    /// Returns the decision, and the request as the rule has changed it. `port` is that of the nodes.
    fn decide(&self, router: &Router, port: u16, random: u64) -> (Decision, Request<()>) {
        let arrival = Arrival {
            port,
            client: Ipv4Addr::UNSPECIFIED.into(),
            server_name: (self.protocol == ListenerProtocol::Https).then(|| self.host.clone()),
        };
        let mut request = self.request.clone();
        (router.decide(&arrival, &mut request, random, 0), request)
    }
}

fn name(of: &Metadata) -> String {
    format!("{}/{}", of.namespace, of.name)
}

/// A router with one gateway, so that ports of other gateways, which may be on other nodes, do not matter.
fn router(gateway: &ProxyGatewayManifest) -> Router {
    let mut router = Router::default();
    let item = Item::Gateway {
        namespace: gateway.metadata.namespace.clone(),
        name: gateway.metadata.name.clone(),
        listeners: gateway.spec.listeners.clone(),
        settings: gateway.spec.settings.clone(),
        has_nginx_routing: true,
    };
    router.set("gateway", Some(&item));
    router
}

/// Finds the listeners, rules and backends for a request.
///
/// # Errors
/// A gateway would refuse the request as malformed.
pub fn explain_url(world: &World, question: &UrlQuestion) -> Result<UrlExplanation, Fault> {
    let records = model(world, "", Vec::new());
    let asked = Asked::new(question).map_err(Fault::Request)?;
    let (mut gateways, mut routes) = (Vec::new(), Vec::new());
    for record in records.routing_records() {
        match &**record {
            StoredManifest::ProxyGateway(gateway) => gateways.push(gateway),
            StoredManifest::ProxyRoute(route) => routes.push(route),
            _ => {}
        }
    }
    let mut found = UrlExplanation::default();
    let answers = gateways.iter();
    let answers = answers.filter_map(|of| Some((*of, ask(world, of, &routes, &asked)?)));
    let mut answers = Vec::from_iter(answers);
    if answers
        .iter()
        .any(|(_, (answer, _))| answer.route.is_some())
    {
        answers.retain(|(_, (answer, _))| answer.route.is_some());
    }
    if answers.len() > 1 {
        let note = "several gateways fit; the address that the client connects to chooses one";
        found.notes.push(note.to_owned());
    }
    for (gateway, (answer, note)) in answers {
        found.notes.extend(note);
        found.notes.extend(of_nodes(world, gateway));
        found.gateways.push(answer);
    }
    if found.gateways.is_empty() {
        found.notes = without_listener(&gateways, &asked);
    }
    Ok(found)
}

/// The answer, and a note. `None` if the gateway has no listener for the request.
fn ask(
    world: &World,
    gateway: &ProxyGatewayManifest,
    routes: &[&ProxyRouteManifest],
    asked: &Asked,
) -> Option<(GatewayAnswer, Option<String>)> {
    let fits = |of: &&GatewayListener| {
        of.protocol == asked.protocol && [of.port, of.bound_port()].contains(&asked.port)
    };
    let port = gateway.spec.listeners.iter().find(fits)?.bound_port();
    let own = name(&gateway.metadata);
    let is_attached = |route: &&ProxyRouteManifest| {
        let mut parents = route.spec.parents.iter();
        parents.any(|of| of.gateway.resolve(&route.metadata.namespace) == own)
    };
    let routes = Vec::from_iter(routes.iter().copied().filter(is_attached));
    let mut all = router(gateway);
    for route in &routes {
        // The agent's key, which breaks ties between routes.
        let key = format!("route/{}", name(&route.metadata));
        all.set(&key, Some(&Item::Route(Box::new((*route).clone()))));
    }
    // A rule draws one of its Services. The share of an invalid one gets status 500, and must not stand for the whole rule.
    let mut draws = (0..DRAWS).map(|draw| asked.decide(&all, port, draw * DRAW_STEP));
    let valid = draws.find(|of| !matches!(&of.0, Decision::Answer(own) if own.status() == 500));
    let (decision, mut request) = valid.unwrap_or_else(|| asked.decide(&all, port, 0));
    let Chosen { routing, index } = request.extensions_mut().remove()?;
    let route = routes.iter().find(|of| name(&of.metadata) == routing.route);
    let mut answer = GatewayAnswer {
        gateway: routing.gateway,
        listener: routing.listener,
        route: route.map(|_| routing.route),
        rule: route.map(|_| routing.rule),
        ..GatewayAnswer::default()
    };
    if let Decision::Answer(response) = &decision {
        let location = response.headers().get(LOCATION);
        answer.status = Some(response.status().as_u16());
        answer.text = match location.and_then(|to| to.to_str().ok()) {
            Some(to) => format!("redirect to {to}"),
            None => response.body().trim_end().to_owned(),
        };
        if response.status() == 421 && route.is_some() {
            "the host needs a client certificate, or passes TLS through; see the route's `hosts`"
                .clone_into(&mut answer.text);
        }
    } else {
        let (method, host, target) = (request.method(), head::host(&request), request.uri());
        answer.text = format!("{method} {target} with Host {host}");
    }
    match route.and_then(|route| Some((route, route.spec.rules.get(index)?))) {
        Some((route, rule)) if answer.status.is_none() => {
            if rule.access.is_some() {
                answer.text += ", if the rule's access control admits it";
            }
            answer.backends = shares(world, gateway, &route.metadata.namespace, rule);
        }
        None if answer.status == Some(404) => {
            answer.other_rules = other_rules(gateway, &routes, asked, port)
        }
        _ => {}
    }
    let lacks_certificate =
        asked.protocol == ListenerProtocol::Https && all.certificates(port, &asked.host).is_empty();
    let host = &asked.host;
    let note = format!("gateway {own} has no certificate for {host}, so the TLS handshake fails");
    Some((answer, lacks_certificate.then_some(note)))
}

/// The rules that would get the request if they had no conditions.
fn other_rules(
    gateway: &ProxyGatewayManifest,
    routes: &[&ProxyRouteManifest],
    asked: &Asked,
    port: u16,
) -> Vec<OtherRule> {
    let mut alone = router(gateway);
    let mut found = Vec::new();
    for route in routes {
        let mut probe = (*route).clone();
        for (index, rule) in std::mem::take(&mut probe.spec.rules)
            .into_iter()
            .enumerate()
        {
            probe.spec.rules = vec![RouteRule {
                hostnames: rule.hostnames,
                ..RouteRule::default()
            }];
            alone.set("route", Some(&Item::Route(Box::new(probe.clone()))));
            let chosen = asked.decide(&alone, port, 0).1.extensions_mut().remove();
            if chosen.is_some_and(|of: Chosen| !of.routing.route.is_empty()) {
                found.push(OtherRule {
                    route: name(&route.metadata),
                    rule: rule.name.unwrap_or_else(|| index.to_string()),
                    matches: rule.matches,
                });
            }
            if found.len() == HINTS_MAX {
                return found;
            }
        }
    }
    found
}

fn shares(
    world: &World,
    gateway: &ProxyGatewayManifest,
    namespace: &str,
    rule: &RouteRule,
) -> Vec<ServiceShare> {
    let mut nodes = gateway.spec.nodes.iter();
    let sources = nodes.find_map(|node| {
        Some(world.machine(Some(world.cluster()), node)).filter(|sides| !sides.is_empty())
    });
    let sources = sources.unwrap_or_default();
    let node = sources.first().map_or("", |side| &side.node);
    let mut view = View::new(std::slice::from_ref(world), world, node, PROTOCOL_TCP);
    let mut follow = |backend: &RouteBackend| {
        let Some(service) = &backend.service else {
            return (
                "an invalid reference, which gets status 500".to_owned(),
                None,
            );
        };
        let (whole, port) = (service.resolve(namespace), backend.port);
        let namespace = service.namespace.as_deref().unwrap_or(namespace);
        let target = Target {
            name: Name::Long(namespace.to_owned(), service.name.clone()),
            port: Some(port),
        };
        let (text, answer) = match (world.service(&target.name), backend.cluster_ip) {
            _ if sources.is_empty() => (String::new(), None),
            (Some(declared), _) => match view.follow_to_service(&sources, declared, &target) {
                Ok(found) => {
                    let text = found.service.as_ref().map(|of| of.text.clone());
                    (text.unwrap_or_default(), found.service)
                }
                Err(fault) => (fault.to_string(), None),
            },
            (None, Some(vip)) => (
                format!("the mesh does not serve it; reached at {vip}"),
                None,
            ),
            (None, None) => (
                "it does not exist, so requests get status 503".to_owned(),
                None,
            ),
        };
        let colon = if text.is_empty() { "" } else { ": " };
        (format!("service {whole} port {port}{colon}{text}"), answer)
    };
    let sum: u64 = rule.backends.iter().map(|of| u64::from(of.weight)).sum();
    let share = |backend: &RouteBackend| {
        let (text, service) = follow(backend);
        let share = (100 * u64::from(backend.weight) + sum / 2).checked_div(sum);
        ServiceShare {
            share_percent: share.unwrap_or(0),
            text,
            service,
        }
    };
    rule.backends.iter().map(share).collect()
}

/// Says how many of the gateway's nodes may not do what the records want.
fn of_nodes(world: &World, gateway: &ProxyGatewayManifest) -> Option<String> {
    let (name, nodes) = (name(&gateway.metadata), &gateway.spec.nodes);
    let lags = |node: &&String| {
        let report = world.reports.get(*node);
        !report.is_some_and(|of| of.is_connected && of.is_current)
    };
    match (nodes.iter().filter(lags).count(), nodes.len()) {
        (_, 0) => Some(format!("no node serves gateway {name}; start a proxy")),
        (0, _) => None,
        (lagging, all) => Some(format!(
            "{lagging} of the {all} nodes of gateway {name} are down or lack the newest records; see `clustermesh status`"
        )),
    }
}

fn without_listener(gateways: &[&ProxyGatewayManifest], asked: &Asked) -> Vec<String> {
    if gateways.is_empty() {
        let text = "this cluster has no gateway; check the status of your Gateway or Ingress, and the Helm value gateway.enabled";
        return vec![text.to_owned()];
    }
    let listeners = gateways.iter().flat_map(|gateway| {
        gateway.spec.listeners.iter().map(|of| {
            let (scheme, host) = (of.protocol.scheme(), of.hostname.as_deref().unwrap_or("*"));
            let (gateway, port) = (name(&gateway.metadata), of.port);
            format!("gateway {gateway} listens for {scheme}://{host}:{port}")
        })
    });
    let (scheme, host, port) = (asked.protocol.scheme(), &asked.host, asked.port);
    let first = format!("no listener is for {scheme}://{host}:{port}");
    std::iter::once(first)
        .chain(listeners.take(HINTS_MAX))
        .collect()
}
