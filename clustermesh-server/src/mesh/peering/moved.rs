//! Finds a peer's server after it has moved to another Kubernetes node.
//!
//! The copy of the peer names its nodes, and outlives restarts. A node that is newer than the copy is known by the source address
//! of the peer's own calls. Both only say where to try: the server must still show a certificate of the peer's CA for that address.

use std::net::{IpAddr, SocketAddr};

use clustermesh_api::keys::Kind;
use clustermesh_api::records::{AddressType, Node};
use clustermesh_client::{Client, ClientConfig, ClientError};
use clustermesh_mesh::Reader;
use futures_util::future::select_ok;
use tracing::info;

use crate::config::MAX_ENDPOINTS_PER_PEER;
use crate::mesh::reader::StateReader;
use crate::store::Store;

/// The chart gives these labels to all nodes, and to those with the server's data.
const KUBERNETES_LABEL: &str = "clustermesh.io/kubernetes";
const SERVER_LABEL: &str = "clustermesh.io/server";
/// Nodes without the server's label that one attempt tries.
const OTHERS_PER_ATTEMPT: usize = 32;

/// The state of the search for one peer.
#[derive(Debug, Default)]
pub(super) struct Search {
    /// The endpoint where it was found last.
    found: Option<String>,
    /// Place of the next node to try.
    next: usize,
}

impl Search {
    /// Connects to the last known place, or else to the first node that answers. `caller` is the source of the peer's last call.
    pub(super) async fn connect(
        &mut self,
        store: &Store,
        peer: &str,
        config: &ClientConfig,
        caller: Option<IpAddr>,
    ) -> Result<Client, ClientError> {
        let at = |url: String| ClientConfig {
            endpoints: vec![url],
            ..config.clone()
        };
        let error = match self.found.take() {
            // The link has broken there, so the search begins at once. The configured endpoints have their turn next.
            Some(url) => ClientError::Connect(format!("{url}, nor to another of the peer's nodes")),
            None => match Client::connect(config).await {
                Ok(client) => return Ok(client),
                Err(error) => error,
            },
        };
        let (mut urls, others) = nodes(store, peer, config);
        urls.truncate(MAX_ENDPOINTS_PER_PEER);
        // A single server has moved before the copy could show its new label.
        self.next = self.next.checked_rem(others.len()).unwrap_or(0);
        let batch = others.iter().cycle().skip(self.next);
        urls.extend(batch.take(OTHERS_PER_ATTEMPT.min(others.len())).cloned());
        self.next += OTHERS_PER_ATTEMPT;
        let source = caller.and_then(|address| endpoint(config, address));
        let source = source.filter(|url| !urls.contains(url));
        urls.extend(source);
        if urls.is_empty() {
            return Err(error);
        }
        let attempts = urls.into_iter().map(|url| {
            let config = at(url.clone());
            Box::pin(async move { Client::connect(&config).await.map(|client| (url, client)) })
        });
        let ((url, client), _) = select_ok(attempts).await.map_err(|_| error)?;
        if !config.endpoints.contains(&url) {
            info!(peer, endpoint = url, "the peer's server has moved");
            self.found = Some(url);
        }
        Ok(client)
    }
}

/// Endpoints on the peer's nodes that have its server's label.
pub(super) fn homes(store: &Store, peer: &str, config: &ClientConfig) -> Vec<String> {
    let (mut homes, _) = nodes(store, peer, config);
    homes.truncate(MAX_ENDPOINTS_PER_PEER);
    homes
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
