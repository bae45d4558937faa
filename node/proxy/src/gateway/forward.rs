//! The path of a request: the router decides, and the [`Forwarder`] sends it to a backend.

mod mirror;
mod send;
mod stream;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use clustermesh_api::manifest::Protocol;
use clustermesh_process::clock;
use clustermesh_proxy_core::grpc;
use clustermesh_proxy_core::route::{Arrival, Decision, ServiceCall};
use http::{Request, Response};
use hyper::body::Body as _;

use super::{Shared, policy};
use crate::http::{Body, answer};
use crate::telemetry::{Events, Pending};
pub(super) use send::Forwarder;

/// Limit of an error's text that becomes a gRPC message.
const MESSAGE_BYTES_MAX: u64 = 256;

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
        let scheme = if self.arrival.server_name.is_some() {
            "https"
        } else {
            "http"
        };
        let mut pending = Pending::begin(&request, scheme, self.client, self.local);
        self.events.trace(&mut pending, request.headers_mut());
        pending.exchange.is_egress = request.extensions().get::<Arc<ServiceCall>>().is_some();
        let is_grpc = grpc::is_request(request.headers());
        // A policy may be younger than the connection.
        let (port, rules) = (self.arrival.port, self.forwarder.state.policy());
        let is_admitted = rules.is_none_or(|of| of.admits((port, Protocol::Tcp), self.client.ip()));
        let decision = self.forwarder.state.read().router.decide(
            &self.arrival,
            &mut request,
            rand::random(),
            clock::unix_ms() / 1_000,
        );
        pending.note_routing(&mut request);
        let response = match decision {
            _ if !is_admitted => policy::refusal(),
            Decision::Answer(own) => {
                let mut response = answer(own.status(), *own.body());
                response.headers_mut().extend(own.into_parts().0.headers);
                response
            }
            Decision::Forward { rule, plan } => {
                let (client, chosen) = (self.client.ip(), &mut pending.exchange.destination);
                self.forwarder
                    .respond(client, request, &rule, &plan, chosen)
                    .await
            }
        };
        pending.exchange.denied |= response.extensions().get::<policy::Denied>().is_some();
        self.events.finish(pending, response.status());
        if is_grpc {
            for_grpc(response)
        } else {
            response
        }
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
