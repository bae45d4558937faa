//! Applies a rule to a request that it has matched, and to the response.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::manifest::{
    BackendProtocol, BackendTls, HeaderChanges, ListenerProtocol, ProxyFeature, RouteAccess,
    RouteRedirect, RouteRetry, RouteRule, RouteService, RouteSession,
};
use http::header::{LOCATION, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};

use super::filters::{Changes, Filters, Matched, target};
use super::hosts::HostTls;
use super::{Chosen, Decision, Handshake, Retries, Source, backends_key, session};
use crate::access::{Access, Original};
use crate::balance::{SharedBalancer, token};

const IDLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

/// A rule of a route.
#[derive(Debug)]
pub struct Rule {
    /// Only requests get access checks, so a rule that has any must close a connection.
    takes_streams: bool,
    pub(super) chosen: Chosen,
    status: Option<StatusCode>,
    https_only: bool,
    /// The namespace and the access control, if that can refuse a client.
    checks: Option<Box<(String, RouteAccess)>>,
    host_tls: Option<Arc<HostTls>>,
    pub(super) rewrites_path: bool,
    has_variables: bool,
    success_headers: Changes,
    /// Overrides the gateway's setting.
    pub buffers_requests: Option<bool>,
    /// Likewise.
    pub is_logged: Option<bool>,
    /// Longest wait for a connection to a backend, in place of the default.
    pub connect_timeout: Option<Duration>,
    filters: Arc<Filters>,
    /// With the sum of the weights so far. `None` is an invalid reference.
    backends: Vec<(u64, Option<Backend>)>,
    retry: Option<RouteRetry>,
    session: Option<Arc<RouteSession>>,
    /// Checks that a request must pass before it is forwarded.
    pub access: Option<Box<Access>>,
    /// Longest wait for the head of the response, with all retries.
    pub timeout: Option<Duration>,
    /// The same for one try.
    pub backend_timeout: Option<Duration>,
    /// Longest time of a try without progress of the upload.
    pub idle_timeout: Option<Duration>,
}

#[derive(Debug)]
struct Backend {
    destination: Arc<Destination>,
    /// With those of the rule.
    filters: Arc<Filters>,
}

/// A Service's port, and how to speak to its backends.
#[derive(Clone, Debug)]
pub struct Destination {
    /// The key for [`Router::balancer`](super::Router::balancer).
    pub backends: String,
    /// The HTTP version.
    pub protocol: BackendProtocol,
    /// `None` is clear text.
    pub tls: Option<Arc<BackendTls>>,
    /// The key of the certificate that the proxy shows in that TLS.
    pub client_certificate: Option<String>,
}

impl Destination {
    /// HTTP/2 has no upgrades, and would turn the request for a WebSocket into a plain GET.
    fn for_request(self: &Arc<Self>, headers: &HeaderMap) -> Arc<Self> {
        match self.protocol == BackendProtocol::Http2 && headers.contains_key(UPGRADE) {
            true => Arc::new(Self {
                protocol: BackendProtocol::Http1,
                ..Self::clone(self)
            }),
            false => self.clone(),
        }
    }

    /// `namespace` is that of the route.
    #[must_use]
    pub fn new(of: &RouteService, namespace: &str, client_certificate: Option<&str>) -> Self {
        Self {
            backends: backends_key(&of.service, namespace, of.port),
            protocol: of.protocol,
            tls: of.tls.clone().map(Arc::new),
            client_certificate: of.tls.as_ref().and(client_certificate).map(str::to_owned),
        }
    }
}

/// The destinations of one request, and the changes to its response.
#[derive(Debug)]
pub struct Plan {
    /// The Service that answers.
    pub destination: Arc<Destination>,
    /// Its backends when the rule was chosen. The next change of the route may remove them from the router.
    pub balancer: Option<SharedBalancer>,
    /// The backend of the client's session. It gets the first try.
    pub pinned: Option<SocketAddr>,
    /// The Services that get a copy.
    pub mirrors: Vec<Arc<Destination>>,
    filters: Arc<Filters>,
    /// The origin that CORS allows.
    origin: Option<HeaderValue>,
    variables: Option<Box<Original>>,
    session: Option<Arc<RouteSession>>,
    unix_seconds: u64,
    is_https: bool,
}

impl Plan {
    /// For a request of the proxy itself.
    pub(crate) fn unfiltered(destination: Destination) -> Self {
        Self {
            destination: Arc::new(destination),
            balancer: None,
            pinned: None,
            mirrors: Vec::new(),
            filters: Arc::default(),
            origin: None,
            variables: None,
            session: None,
            unix_seconds: 0,
            is_https: false,
        }
    }

    /// Changes the headers of the response. `backend` has sent it; `None` is the proxy itself.
    pub fn change_response(&self, headers: &mut HeaderMap, backend: Option<SocketAddr>) {
        change_response(
            &self.filters,
            self.origin.as_ref(),
            self.variables.as_deref(),
            headers,
        );
        if let (Some(asked), Some(address)) = (&self.session, backend)
            && backend != self.pinned
        {
            let token = token(&self.destination.backends, address);
            session::begin(asked, token, self.unix_seconds, self.is_https, headers);
        }
    }
}

fn change_response(
    filters: &Filters,
    origin: Option<&HeaderValue>,
    variables: Option<&Original>,
    headers: &mut HeaderMap,
) {
    if let Some(cors) = &filters.cors {
        cors.change_response(origin, headers);
    }
    filters.response_headers.apply(headers, variables);
}

/// How a request has come to its rule.
pub(super) struct Found<'a> {
    pub source: Source,
    /// This proxy has ended the TLS of its connection.
    pub has_tls: bool,
    /// It has come to a gateway, and not from a pod to a Service.
    pub is_edge: bool,
    /// Without the port.
    pub host: &'a str,
    pub matched: Matched<'a>,
    pub balancers: &'a HashMap<String, SharedBalancer>,
    pub unix_seconds: u64,
}

impl Rule {
    pub(crate) fn new(rule: &RouteRule, namespace: &str, client_certificate: Option<&str>) -> Self {
        let destination =
            |of: &RouteService| Arc::new(Destination::new(of, namespace, client_certificate));
        let filters = Arc::new(Filters::default().then(&rule.filters(), destination));
        let mut sum = 0;
        let backends = rule.backends.iter().map(|written| {
            sum += u64::from(written.weight);
            let backend = written.to_service().map(|service| Backend {
                destination: destination(&service),
                filters: match &written.filters {
                    Some(own) => Arc::new(filters.then(own, destination)),
                    None => filters.clone(),
                },
            });
            (sum, backend)
        });
        let backends: Vec<_> = backends.collect();
        let mut of_backends = backends.iter().filter_map(|(_, of)| of.as_ref());
        let rewrites_path =
            filters.changes_path() || of_backends.any(|of| of.filters.changes_path());
        let checks = rule.access.as_deref().map(|of| RouteAccess {
            body_bytes_max: 0,
            ..of.clone()
        });
        let on_success = HeaderChanges {
            add: rule.success_headers.clone(),
            ..HeaderChanges::default()
        };
        let status = |code| StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let limit = |ms: u64| (ms > 0).then(|| Duration::from_millis(ms));
        let idle_default = rule.timeout_ms.is_none().then_some(IDLE_TIMEOUT_DEFAULT);
        Self {
            takes_streams: rule.status.is_none() && rule.access.is_none(),
            chosen: Chosen::default(),
            status: rule.refusal().map(status),
            checks: checks
                .filter(|of| *of != RouteAccess::default())
                .map(|of| Box::new((namespace.to_owned(), of))),
            host_tls: None,
            rewrites_path,
            has_variables: rule.requires.contains(&ProxyFeature::HeaderVariables),
            success_headers: Changes::default().then(&on_success),
            buffers_requests: rule.buffer_requests,
            is_logged: rule.access_log,
            connect_timeout: rule.connect_timeout_ms.and_then(limit),
            https_only: rule.https_only,
            filters,
            backends,
            access: rule
                .access
                .as_ref()
                .map(|of| Box::new(Access::new(of, namespace))),
            retry: rule.retry.clone(),
            session: rule.session.clone().map(Arc::new),
            timeout: rule.timeout_ms.and_then(limit),
            idle_timeout: rule.idle_timeout_ms.map_or(idle_default, limit),
            backend_timeout: rule.backend_timeout_ms.and_then(limit),
        }
    }

    /// For a rule that requires it. Without one it is closed.
    pub(super) fn set_host_tls(&mut self, tls: Option<Arc<HostTls>>) {
        self.status = self
            .status
            .or(tls.is_none().then_some(StatusCode::SERVICE_UNAVAILABLE));
        self.host_tls = tls;
    }

    /// Whether a request that passes this rule has passed all checks of `other`. People also hide paths by redirects.
    pub(super) fn checks_all_of(&self, other: &Self) -> bool {
        let answers = |rule: &Self| rule.status.is_some() || rule.filters.redirect.is_some();
        answers(self)
            || (!answers(other)
                && (other.checks.is_none() || other.checks == self.checks)
                && (other.host_tls.is_none() || other.host_tls == self.host_tls))
    }

    /// Adds the headers that only responses without an error get.
    pub fn add_success_headers<B>(&self, response: &mut Response<B>) {
        if response.status().as_u16() < 400 {
            self.success_headers.apply(response.headers_mut(), None);
        }
    }

    /// The retries of a request. `is_empty` says that it has no body.
    #[must_use]
    pub fn retries(&self, method: &Method, is_empty: bool) -> Retries<'_> {
        Retries::new(self.retry.as_ref(), method, is_empty)
    }

    pub(super) fn apply<B>(
        self: &Arc<Self>,
        found: &Found<'_>,
        request: &mut Request<B>,
        random: u64,
    ) -> Decision {
        if let Some(status) = self.status {
            return Decision::error(
                status,
                "the route refuses this request; see its status and events\n",
            );
        }
        self.filter(found, request, random).unwrap_or_else(|| {
            Decision::error(
                StatusCode::BAD_REQUEST,
                "the route makes an invalid URL of this request\n",
            )
        })
    }

    /// `None` if a new URL is invalid.
    fn filter<B>(
        self: &Arc<Self>,
        found: &Found<'_>,
        request: &mut Request<B>,
        random: u64,
    ) -> Option<Decision> {
        let of_session = self.of_session(found, request.headers());
        let backend = of_session
            .map(|(backend, _)| backend)
            .or_else(|| self.by_weight(random));
        let filters = backend.map_or(&self.filters, |backend| &backend.filters);
        let cors = filters.cors.as_deref();
        let origin = cors.and_then(|cors| cors.origin(request.headers()));
        let is_https = found.source.protocol == ListenerProtocol::Https;
        let is_judged = self.access.as_ref().is_some_and(|of| of.external.is_some());
        let source = &found.source;
        let original = (is_judged || self.has_variables)
            .then(|| Original::new(request, source.client, source.protocol.scheme(), found.host));
        let variables = original
            .as_ref()
            .filter(|_| self.has_variables)
            .cloned()
            .map(Box::new);
        let host_tls = self.host_tls.as_deref();
        let handshake = host_tls.and_then(|_| request.extensions_mut().remove::<Arc<Handshake>>());
        let mut answer = if self.https_only && !is_https {
            let to_https = RouteRedirect {
                status: Some(StatusCode::PERMANENT_REDIRECT.as_u16()),
                protocol: Some(ListenerProtocol::Https),
                ..RouteRedirect::default()
            };
            redirect(&to_https, found, request.uri())?
        } else if let Some(refusal) =
            host_tls.and_then(|of| of.refusal(found.has_tls, handshake.as_deref()))
        {
            return Some(refusal);
        } else if let Some(preflight) = cors.and_then(|cors| cors.preflight(request)) {
            preflight
        } else if let Some(to) = &filters.redirect {
            redirect(to, found, request.uri())?
        } else if let Some(backend) = backend {
            if let Some(original) = original.filter(|_| is_judged) {
                request.extensions_mut().insert(original);
            }
            if found.is_edge {
                source.set_headers(request.headers_mut(), is_judged)?;
            }
            if let Some(tls) = host_tls {
                tls.describe(handshake.as_deref(), request.headers_mut())?;
            }
            filters.change_request(found.matched, request, variables.as_deref())?;
            let plan = Plan {
                destination: backend.destination.for_request(request.headers()),
                balancer: found.balancers.get(&backend.destination.backends).cloned(),
                pinned: of_session.map(|(_, address)| address),
                mirrors: filters.mirrors(random),
                filters: filters.clone(),
                variables,
                origin,
                session: self.session.clone(),
                unix_seconds: found.unix_seconds,
                is_https,
            };
            let rule = self.clone();
            return Some(Decision::Forward { rule, plan });
        } else {
            let text = "the route has no valid backend\n";
            return Some(Decision::error(StatusCode::INTERNAL_SERVER_ERROR, text));
        };
        change_response(
            filters,
            origin.as_ref(),
            variables.as_deref(),
            answer.headers_mut(),
        );
        self.add_success_headers(&mut answer);
        Some(Decision::Answer(answer))
    }

    fn of_session(&self, found: &Found<'_>, headers: &HeaderMap) -> Option<(&Backend, SocketAddr)> {
        let tokens = session::tokens(self.session.as_ref()?, headers, found.unix_seconds);
        tokens.into_iter().find_map(|token| {
            self.backends.iter().find_map(|(_, backend)| {
                let backend = backend.as_ref()?;
                let balancer = found.balancers.get(&backend.destination.backends)?;
                Some((backend, balancer.with(|all| all.of_token(token))?))
            })
        })
    }

    /// The Service for a connection or a UDP flow.
    pub(super) fn destination(&self, random: u64) -> Option<Arc<Destination>> {
        let backend = self.by_weight(random).filter(|_| self.takes_streams)?;
        Some(backend.destination.clone())
    }

    fn by_weight(&self, random: u64) -> Option<&Backend> {
        let point = random.checked_rem(self.backends.last()?.0)?;
        let at = self.backends.partition_point(|(sum, _)| *sum <= point);
        self.backends.get(at)?.1.as_ref()
    }
}

fn redirect(to: &RouteRedirect, found: &Found<'_>, uri: &Uri) -> Option<Response<&'static str>> {
    let protocol = to.protocol.unwrap_or(found.source.protocol);
    let of_protocol = to.protocol.map(ListenerProtocol::default_port);
    let port = match to.port.or(of_protocol).unwrap_or(found.source.port) {
        port if port == protocol.default_port() => String::new(),
        port => format!(":{port}"),
    };
    let host =
        Some(to.hostname.as_deref().unwrap_or(found.host)).filter(|host| !host.is_empty())?;
    let target = target(uri, to.path.as_ref(), found.matched)?;
    Response::builder()
        .status(to.status.unwrap_or(StatusCode::FOUND.as_u16()))
        .header(
            LOCATION,
            format!("{}://{host}{port}{target}", protocol.scheme()).into_bytes(),
        )
        .body("")
        .ok()
}
