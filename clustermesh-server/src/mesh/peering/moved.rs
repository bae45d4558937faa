//! Finds a peer's server after it has moved without announcing that.
//!
//! The copy of the peer names its nodes, and outlives restarts. A node that is newer than the copy is known by the source address
//! of the peer's own calls. Both only say where to try: the server must still show a certificate of the peer's CA for that address.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use clustermesh_api::keys::Kind;
use clustermesh_api::records::{AddressType, Node};
use clustermesh_client::{Client, ClientConfig, ClientError, Route};
use clustermesh_mesh::Reader;
use futures_util::future::select_ok;

use crate::config::MAX_ENDPOINTS_PER_PEER;
use crate::mesh::reader::StateReader;
use crate::store::Store;

/// The chart gives these labels to all nodes, and to those with the server's data.
const KUBERNETES_LABEL: &str = "clustermesh.io/kubernetes";
const SERVER_LABEL: &str = "clustermesh.io/server";
/// Nodes without the server's label that one attempt tries.
const OTHERS_PER_ATTEMPT: usize = 32;

/// The state of the search for one peer.
#[derive(Debug)]
pub(super) struct Search {
    /// The peer's server moves between its Kubernetes nodes.
    pub(super) tries_nodes: bool,
    /// Place of the next node to try.
    next: usize,
}

impl Search {
    pub(super) const fn new(tries_nodes: bool) -> Self {
        Self {
            tries_nodes,
            next: 0,
        }
    }

    /// Returns the URLs for one attempt. `caller` is the source of the peer's last call.
    pub(super) fn candidates(
        &mut self,
        store: &Store,
        peer: &str,
        config: &ClientConfig,
        caller: Option<IpAddr>,
    ) -> Vec<String> {
        let (mut urls, others) = if self.tries_nodes {
            nodes(store, peer, config)
        } else {
            Default::default()
        };
        urls.truncate(MAX_ENDPOINTS_PER_PEER);
        // A single server has moved before the copy could show its new label.
        self.next = self.next.checked_rem(others.len()).unwrap_or(0);
        let batch = others.iter().cycle().skip(self.next);
        urls.extend(batch.take(OTHERS_PER_ATTEMPT.min(others.len())).cloned());
        self.next += OTHERS_PER_ATTEMPT;
        let source = caller.and_then(|address| endpoint(config, address));
        let source = source.filter(|url| !urls.contains(url));
        urls.extend(source);
        urls
    }
}

/// Connects to an endpoint of `config`, or else to the first of `candidates` that answers.
pub(super) async fn connect(
    config: &ClientConfig,
    route: Option<Arc<dyn Route>>,
    candidates: impl FnOnce() -> Vec<String>,
) -> Result<Client, ClientError> {
    let error = match Client::connect_through(config, route.clone()).await {
        Ok(client) => return Ok(client),
        Err(error) => error,
    };
    let mut attempts = Vec::new();
    for url in candidates() {
        if !config.endpoints.contains(&url) {
            let (config, route) = (
                ClientConfig {
                    endpoints: vec![url],
                    ..config.clone()
                },
                route.clone(),
            );
            attempts.push(Box::pin(async move {
                Client::connect_through(&config, route).await
            }));
        }
    }
    if attempts.is_empty() {
        return Err(error);
    }
    Ok(select_ok(attempts).await.map_err(|_| error)?.0)
}

/// Endpoints on the peer's Kubernetes nodes with the server's label, and on the others.
fn nodes(store: &Store, peer: &str, config: &ClientConfig) -> (Vec<String>, Vec<String>) {
    let (mut homes, mut others) = (Vec::new(), Vec::new());
    let prefix = Kind::Nodes.cache_prefix(peer);
    let records = store.read(|state| StateReader(state).list(prefix.as_bytes()));
    for node in records.iter().filter_map(|kv| Node::decode(&kv.value).ok()) {
        let addresses = node.addresses_of(&AddressType::InternalIP);
        let urls = addresses.filter_map(|address| endpoint(config, address));
        if node.labels.contains_key(SERVER_LABEL) {
            homes.extend(urls);
        } else if node.labels.contains_key(KUBERNETES_LABEL) {
            others.extend(urls);
        }
    }
    (homes, others)
}

/// The server has the same port on every node.
fn endpoint(config: &ClientConfig, address: IpAddr) -> Option<String> {
    let port = |url: &String| url.rsplit_once(':')?.1.parse::<u16>().ok();
    let port = config.endpoints.iter().find_map(port)?;
    Some(format!("https://{}", SocketAddr::new(address, port)))
}
