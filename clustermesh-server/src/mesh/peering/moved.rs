//! Finds a peer's server after it has moved without announcing that.
//!
//! The server may be on a node that we know, or such a node may refer us to it. The peer may also have called us, and named its
//! addresses. All these only say where to try: the server must still show a certificate of the peer's CA.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use clustermesh_api::Endpoint;
use clustermesh_api::keys::Kind;
use clustermesh_api::records::{AddressType, Node};
use clustermesh_client::{Client, ClientConfig, ClientError, Route, referral};
use clustermesh_decisions::Reader;
use clustermesh_decisions::peering::addresses::{PeerAddresses, usable};
use futures_util::future::{join_all, select_ok};

use super::status::PeerStatuses;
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

    /// Returns the URLs for one attempt.
    pub(super) async fn candidates(
        &mut self,
        store: &Store,
        statuses: &PeerStatuses,
        peer: &str,
        known: &PeerAddresses,
    ) -> BTreeSet<String> {
        let (endpoints, hint) = (known.endpoints(), statuses.hint(peer).unwrap_or_default());
        let told = hint.addresses.unwrap_or_default();
        let mut named = vec![told.advertised];
        // Behind NAT, the same port of the new public address may lead to the peer.
        let mut hosts = Vec::from_iter(hint.source.parse::<IpAddr>());
        if known.is_direct() || self.tries_nodes {
            named.push(told.replicas);
            // A peer whose certificate has lapsed can send no hint.
            hosts.extend(statuses.caller(peer));
        }
        if self.tries_nodes {
            let nodes = self.next_nodes(nodes(store, peer), known);
            let asked = Vec::from_iter(nodes.iter().map(|node| referral::ask(*node)));
            let answers = join_all(asked).await.into_iter().flatten();
            named.extend(answers);
            hosts.extend(nodes);
        }
        let first = endpoints.first().map_or("", String::as_str);
        let mut urls = BTreeSet::from_iter(known.fallbacks());
        urls.extend(named.iter().flat_map(|urls| usable(first, urls)));
        urls.extend(
            hosts
                .into_iter()
                .filter_map(|host| endpoint(&endpoints, host)),
        );
        urls
    }

    fn next_nodes(
        &mut self,
        [mut homes, mut others]: [Vec<IpAddr>; 2],
        known: &PeerAddresses,
    ) -> Vec<IpAddr> {
        if homes.is_empty() && others.is_empty() {
            others.extend(known.nodes());
        }
        homes.truncate(MAX_ENDPOINTS_PER_PEER);
        self.next = self.next.checked_rem(others.len()).unwrap_or(0);
        let batch = others.iter().cycle().skip(self.next);
        homes.extend(batch.take(OTHERS_PER_ATTEMPT.min(others.len())));
        self.next += OTHERS_PER_ATTEMPT;
        homes
    }
}

/// Connects to an endpoint of `config`, or else to the first of `candidates` that answers.
pub(super) async fn connect(
    config: &ClientConfig,
    route: Option<Arc<dyn Route>>,
    candidates: impl Future<Output = BTreeSet<String>>,
) -> Result<Client, ClientError> {
    let error = match Client::connect_through(config, route.clone()).await {
        Ok(client) => return Ok(client),
        Err(error) => error,
    };
    let mut attempts = Vec::new();
    for url in candidates.await {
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

/// Addresses of the peer's Kubernetes nodes with the server's label, and on the others.
pub(super) fn nodes(store: &Store, peer: &str) -> [Vec<IpAddr>; 2] {
    let (mut homes, mut others) = (Vec::new(), Vec::new());
    let prefix = Kind::Nodes.cache_prefix(peer);
    let records = store.read(|state| StateReader(state).list(prefix.as_bytes()));
    for node in records.iter().filter_map(|kv| Node::decode(&kv.value).ok()) {
        let addresses = node.addresses_of(&AddressType::InternalIP);
        if node.labels.contains_key(SERVER_LABEL) {
            homes.extend(addresses);
        } else if node.labels.contains_key(KUBERNETES_LABEL) {
            others.extend(addresses);
        }
    }
    [homes, others]
}

/// The server has the same port on every node.
fn endpoint(known: &[String], address: IpAddr) -> Option<String> {
    let port = known.iter().find_map(|url| Endpoint::parse(url))?.port;
    Some(format!("https://{}", SocketAddr::new(address, port)))
}
