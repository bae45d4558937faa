//! Serves the connections of pods to VIPs with routes. Requests take the same path as those of gateways.
//!
//! Upstream sockets are in the client's own network namespace. To the eBPF programs they are the pod's: they have its address and
//! identity, and meet its policies. A pod that is its own backend needs no SNAT.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_ebpf_abi::{PROXY_ROUTED_MARK_BIT, routed_mark};
use clustermesh_process::feed::Change;
use clustermesh_proxy_core::feed::Item;
use clustermesh_proxy_core::route::{Arrival, ServiceCall};
use clustermesh_proxy_core::service_routes::{Client, SOURCE, frontend_key};
use http::header::CONNECTION;
use http::{HeaderValue, Request, StatusCode};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::debug;

use super::Shared;
use super::forward::{Connection, Forwarder};
use crate::Context;
use crate::http::{Body, Watched, answer, serve};
use crate::namespace::Namespace;
use crate::telemetry::Fault;

/// The kernel gets a new pod before the proxy does. Its connections wait so long.
const POD_WITHIN: Duration = Duration::from_secs(5);

/// The routes between Services, and this node's pods. Clones share them.
#[derive(Clone, Default)]
pub struct ServiceRoutes {
    /// Apart from that of gateways, so that no pod can make them eject a backend.
    state: Shared,
    /// By the mark of their connections.
    pods: watch::Sender<HashMap<u32, Arc<Client>>>,
}

impl ServiceRoutes {
    /// Applies a change of the feed.
    pub fn apply(&self, change: &Change<Item>) {
        let mut state = self.state.0.write().unwrap_or_else(PoisonError::into_inner);
        let mut are_pods_new = false;
        for whole in &change.changed {
            let key = whole.strip_prefix(SOURCE);
            let Some(key) = key.and_then(|key| key.strip_prefix('/')) else {
                continue;
            };
            let item = change.entries.get(whole).map(|entry| &entry.value);
            are_pods_new |= matches!(item, None | Some(Item::Client(_)));
            match item {
                Some(Item::Gateway(item)) => state.router.set(key, Some(item)),
                _ => state.router.set(key, None),
            }
        }
        drop(state);
        if are_pods_new {
            self.pods.send_replace(pods(change));
        }
    }

    /// The ports of the VIPs.
    pub fn ports(&self) -> BTreeSet<u16> {
        self.state.read().router.service_ports().collect()
    }

    /// Serves a connection to a VIP with routes, and returns any other.
    pub async fn take(
        &self,
        io: Watched,
        client: SocketAddr,
        mark: u32,
        context: &Context,
    ) -> Option<Watched> {
        if mark & PROXY_ROUTED_MARK_BIT == 0 {
            return Some(io);
        }
        // Boxed, so that connections under HTTP rules do not have its size.
        Box::pin(self.serve(io, client, mark, context)).await;
        None
    }

    async fn serve(&self, io: Watched, client: SocketAddr, mark: u32, context: &Context) {
        let pod = self.pod(mark).await;
        let workload = pod.as_ref().map_or(0, |pod| pod.identity);
        let workload = format!("{SOURCE}/{workload}");
        let admitted = context.limits.connection(io, &workload, &context.ending);
        let Some(io) = admitted.await else { return };
        let pod = pod.context("the agent has not named this pod");
        let opened = pod.and_then(|pod| Ok((self.connection(&io, client, &pod, context)?, pod)));
        match opened {
            Ok((connection, pod)) => {
                let call = Arc::new(ServiceCall {
                    frontend: frontend_key(connection.local),
                    namespace: pod.namespace.clone(),
                });
                let connection = Arc::new(connection);
                let handle = move |mut request: Request<Body>| {
                    request.extensions_mut().insert(Arc::clone(&call));
                    Arc::clone(&connection).handle(request)
                };
                serve(io, &context.ending, handle).await;
            }
            Err(error) => {
                Fault::UnknownClient.count();
                let text = format!("the node's proxy cannot connect for this pod: {error:#}\n");
                debug!(%client, "{}", text.trim_end());
                let refuse = move |_| {
                    let mut response = answer(StatusCode::SERVICE_UNAVAILABLE, text.clone());
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(CONNECTION, close);
                    std::future::ready(response)
                };
                // The next connection tries again, so HTTP/2 must not keep this one.
                let _ = timeout(POD_WITHIN, serve(io, &context.ending, refuse)).await;
            }
        }
    }

    async fn pod(&self, mark: u32) -> Option<Arc<Client>> {
        let mut pods = self.pods.subscribe();
        let known = timeout(POD_WITHIN, pods.wait_for(|pods| pods.contains_key(&mark)));
        known.await.ok()?.ok()?.get(&mark).cloned()
    }

    fn connection(
        &self,
        io: &Watched,
        client: SocketAddr,
        pod: &Client,
        context: &Context,
    ) -> anyhow::Result<Connection> {
        let local = io.socket().local_addr()?;
        let local = SocketAddr::new(local.ip().to_canonical(), local.port());
        Ok(Connection {
            arrival: Arrival {
                port: local.port(),
                client: client.ip(),
                server_name: None,
            },
            client,
            local,
            events: context.events.clone(),
            forwarder: Forwarder {
                state: self.state.clone(),
                limits: context.limits.clone(),
                source: None,
                mark: PROXY_ROUTED_MARK_BIT,
                namespace: Some(Namespace::of_pod(pod.ifindex, &pod.netns, client.ip())?),
            },
        })
    }
}

fn pods(change: &Change<Item>) -> HashMap<u32, Arc<Client>> {
    let pods = change
        .entries
        .values()
        .filter_map(|entry| match &entry.value {
            Item::Client(pod) => Some((routed_mark(pod.ifindex), Arc::new(pod.clone()))),
            _ => None,
        });
    pods.collect()
}
