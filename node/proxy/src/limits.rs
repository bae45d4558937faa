//! Shares of connections and of concurrent requests, so that no client and no workload can use up the node's.

use std::net::IpAddr;
use std::time::Duration;

use clustermesh_process::permits::Permits;
use http::header::{CONNECTION, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};
use http_body_util::BodyExt as _;
use tokio::time::timeout;

use crate::http::{Body, Ending, TLS_HANDSHAKE, Watched, answer, serve};
use crate::telemetry::Fault;

/// Limits of the connections that stay open only to get their refusal: in all, and of one workload.
const REFUSALS_MAX: (usize, usize) = (512, 64);
const REFUSE_WITHIN: Duration = Duration::from_secs(5);

/// Limits of connections. Concurrent requests have the same ones, so HTTP/2 gets no more than HTTP/1.1.
#[derive(Clone, Copy)]
pub struct Shares {
    /// Of the node.
    pub all: usize,
    /// Of one client address.
    pub client: usize,
    /// Of one workload.
    pub workload: usize,
}

/// The shares that are taken. Clones share them.
#[derive(Clone)]
pub struct Limits {
    connections: Permits,
    refusals: Permits,
    /// Connections of the clients that the PROXY protocol names.
    pub(crate) proxied: Permits,
    requests: Permits,
    client_requests: Permits<IpAddr>,
    pub(crate) mtls: MtlsLimits,
}

/// The shares of mTLS.
#[derive(Clone)]
pub(crate) struct MtlsLimits {
    /// Connections of this node's workloads, by identity.
    pub workloads: Permits<u32>,
    /// Connections out of tunnels, which no listener counts.
    pub clients: Permits<IpAddr>,
    /// Tunnels that wait for their client to become a member.
    pub strangers: Permits<IpAddr>,
}

impl Limits {
    /// The listeners limit the connections of the node and of a client. This limits the rest.
    #[must_use]
    pub fn new(shares: Shares, workload_connections_max: usize) -> Self {
        Self {
            connections: Permits::new(usize::MAX, workload_connections_max),
            refusals: Permits::new(REFUSALS_MAX.0, REFUSALS_MAX.1),
            proxied: Permits::new(usize::MAX, shares.client),
            requests: Permits::new(shares.all, shares.workload),
            client_requests: Permits::new(usize::MAX, shares.client),
            mtls: MtlsLimits {
                workloads: Permits::new(usize::MAX, workload_connections_max),
                clients: Permits::new(shares.all, shares.client),
                strangers: Permits::new(REFUSALS_MAX.0, REFUSALS_MAX.1),
            },
        }
    }

    /// Counts a connection against its workload. Beyond the limit it answers with status 503, or closes a TLS connection.
    pub async fn connection(
        &self,
        mut io: Watched,
        workload: &str,
        ending: &Ending,
    ) -> Option<Watched> {
        if let Ok(permit) = self.connections.take(Some(workload.to_owned())) {
            io.hold(permit);
            return Some(io);
        }
        Fault::WorkloadConnectionLimit.count();
        let _refusing = self.refusals.take(Some(workload.to_owned())).ok()?;
        let refuse = async {
            let mut first = [0];
            if io.socket().peek(&mut first).await.is_ok() && first != [TLS_HANDSHAKE] {
                let refusal = |_| {
                    let mut response = busy("the workload has too many connections on this node\n");
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(CONNECTION, close);
                    std::future::ready(response)
                };
                serve(io, ending, refusal).await;
            }
        };
        // Boxed, because this rare step would make the future of every connection large.
        let _ = Box::pin(timeout(REFUSE_WITHIN, refuse)).await;
        None
    }

    /// Forwards a request if its client and its workload have room. It counts until its response has ended.
    pub async fn request<F: Future<Output = Response<Body>>>(
        &self,
        client: IpAddr,
        workload: &str,
        forward: impl FnOnce() -> F,
    ) -> Response<Body> {
        let Ok(of_client) = self.client_requests.take(Some(client)) else {
            Fault::ClientRequestLimit.count();
            return busy("this client has too many concurrent requests on this node\n");
        };
        let Ok(of_workload) = self.requests.take(Some(workload.to_owned())) else {
            Fault::RequestLimit.count();
            return busy("the workload or its node has too many concurrent requests\n");
        };
        let permits = (of_client, of_workload);
        forward().await.map(|body| {
            // Unlike `map_frame`, this keeps the body's length.
            let counted = body.map_err(move |error| {
                let _held = &permits;
                error
            });
            counted.boxed_unsync()
        })
    }
}

fn busy(text: &'static str) -> Response<Body> {
    let mut response = answer(StatusCode::SERVICE_UNAVAILABLE, text);
    let second = HeaderValue::from_static("1");
    response.headers_mut().insert(RETRY_AFTER, second);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_counts_against_its_client_and_its_workload_until_its_response_has_ended() {
        let shares = Shares {
            all: 4,
            client: 2,
            workload: 3,
        };
        let limits = Limits::new(shares, 1);
        let ask = async |client: u8, workload: &str| {
            let forward = || async { answer(StatusCode::OK, "") };
            let client = [10, 0, 0, client].into();
            let response = limits.request(client, workload, forward).await;
            response.status().is_success().then_some(response)
        };
        let mut open = vec![ask(1, "a").await.unwrap(), ask(1, "a").await.unwrap()];
        assert!(ask(1, "b").await.is_none());
        open.push(ask(2, "a").await.unwrap());
        assert!(ask(2, "a").await.is_none());
        open.push(ask(2, "b").await.unwrap());
        assert!(ask(3, "c").await.is_none());
        open.remove(0);
        assert!(ask(1, "a").await.is_some());
    }
}
