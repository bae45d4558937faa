//! The path of a request: the router decides, and the [`Forwarder`] sends it to a backend.

mod mirror;
mod send;
mod stream;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Waker};

use clustermesh_api::manifest::{
    BackendProtocol, GatewaySettings, ListenerProtocol, Protocol, RouteAccess,
};
use clustermesh_process::clock;
use clustermesh_proxy_core::access::Access;
use clustermesh_proxy_core::route::{Arrival, Decision, ServiceCall, Source};
use clustermesh_proxy_core::{compression, grpc};
use http::header::STRICT_TRANSPORT_SECURITY;
use http::{HeaderValue, Request, Response};
use hyper::body::Body as _;

use super::{Shared, access_log, buffer, compress, policy};
use crate::http::{Body, answer};
use crate::telemetry::{Events, Pending};
pub(super) use send::Forwarder;

/// Limit of an error's text that becomes a gRPC message.
const MESSAGE_BYTES_MAX: u64 = 256;

static DEFAULTS: LazyLock<GatewaySettings> = LazyLock::new(GatewaySettings::default);
static OPEN: LazyLock<Access> = LazyLock::new(|| Access::new(&RouteAccess::default(), ""));

/// The state that the requests of one client connection share.
pub(super) struct Connection {
    pub arrival: Arrival,
    pub client: SocketAddr,
    pub local: SocketAddr,
    pub events: Events,
    pub forwarder: Forwarder,
}

impl Connection {
    pub(super) async fn handle(self: Arc<Self>, mut request: Request<Body>) -> Response<Body> {
        let protocol = match self.arrival.server_name {
            Some(_) => ListenerProtocol::Https,
            None => ListenerProtocol::Http,
        };
        let mut pending = Pending::begin(&request, protocol.scheme(), self.client, self.local);
        self.events.trace(&mut pending, request.headers_mut());
        pending.exchange.is_egress = request.extensions().get::<Arc<ServiceCall>>().is_some();
        let is_grpc = grpc::is_request(request.headers());
        // A policy may be younger than the connection.
        let (port, rules) = (self.arrival.port, self.forwarder.state.policy());
        let is_admitted = rules.is_none_or(|of| of.admits((port, Protocol::Tcp), self.client.ip()));
        let settings = self.forwarder.state.settings(port);
        let settings = settings.as_deref().unwrap_or(&DEFAULTS);
        let Source {
            client, protocol, ..
        } = Source::direct(self.arrival.client, protocol, port)
            .forwarded(settings, request.headers());
        let takes_gzip = settings.compression.is_some() && compression::is_accepted(&request);
        let decision = self.forwarder.state.read().router.decide(
            &self.arrival,
            &mut request,
            rand::random(),
            clock::unix_ms() / 1_000,
        );
        pending.note_routing(&mut request);
        let is_logged = match &decision {
            Decision::Forward { rule, .. } => rule.is_logged.unwrap_or(settings.access_log),
            Decision::Answer(_) => settings.access_log,
        };
        let entry = is_logged
            .then(|| access_log::Entry::begin(&pending.exchange, client, request.headers()));
        let mut response = match decision {
            _ if !is_admitted => policy::refusal(),
            Decision::Answer(own) => {
                let mut response = answer(own.status(), *own.body());
                response.headers_mut().extend(own.into_parts().0.headers);
                response
            }
            Decision::Forward { rule, plan } => {
                let (forwarder, chosen) = (&self.forwarder, &mut pending.exchange.destination);
                let can_buffer = plan.destination.protocol == BackendProtocol::Http1
                    && !is_grpc
                    && !request.body().is_end_stream();
                let mut response = if can_buffer
                    && rule.buffers_requests.unwrap_or(settings.buffer_requests)
                {
                    request.extensions_mut().insert(buffer::Wanted);
                    let access = rule.access.as_deref().unwrap_or(&OPEN);
                    Box::pin(forwarder.guard(client, &mut request, (&*rule, access), &plan, chosen))
                        .await
                } else {
                    forwarder
                        .respond(client, &mut request, &rule, &plan, chosen)
                        .await
                };
                rule.add_success_headers(&mut response);
                response
            }
        };
        pending.exchange.denied |= response.extensions().get::<policy::Denied>().is_some();
        let backend = Some(pending.exchange.destination).filter(|of| *of != self.local);
        self.events.finish(pending, response.status());
        if is_grpc {
            response = for_grpc(response);
        }
        if let Some(Ok(hsts)) = settings
            .hsts
            .as_ref()
            .filter(|_| protocol.has_tls())
            .map(HeaderValue::try_from)
        {
            response
                .headers_mut()
                .entry(STRICT_TRANSPORT_SECURITY)
                .or_insert(hsts);
        }
        if let Some(gzip) = &settings.compression {
            compress::apply(gzip, client, takes_gzip, &mut response);
        }
        if let Some(entry) = entry {
            entry.follow(&mut response, backend);
        }
        response
    }
}

/// Turns an HTTP error into one that gRPC clients can show.
fn for_grpc(response: Response<Body>) -> Response<Body> {
    if response.status().as_u16() < 400 || response.headers().contains_key(grpc::STATUS) {
        return response;
    }
    let (head, mut body) = response.into_parts();
    // The proxy's own texts are there at once. Nobody waits for a backend's.
    let is_short = body
        .size_hint()
        .exact()
        .is_some_and(|bytes| bytes <= MESSAGE_BYTES_MAX);
    let text = match Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(Some(Ok(frame))) if is_short => frame.into_data().ok(),
        _ => None,
    };
    grpc::error(head.status, &text.unwrap_or_default()).map(|()| Body::default())
}
