//! Finds a peer's server after it has moved without announcing that.
//!
//! The server may be on a node that we know, or such a node may refer us to it. The peer may also have called us, and named its
//! addresses. All these only say where to try: the server must still show a certificate of the peer's CA.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::keys::Kind;
use clustermesh_api::records::{AddressType, Node};
use clustermesh_client::locator::{Leads, Locator};
use clustermesh_client::{Client, ClientConfig, ClientError, Route};
use clustermesh_decisions::Reader;
use clustermesh_decisions::peering::addresses::PeerAddresses;
use futures_util::future::select_ok;

use super::status::PeerStatuses;
use crate::config::MAX_ENDPOINTS_PER_PEER;
use crate::mesh::reader::StateReader;
use crate::store::Store;

/// The chart gives these labels to all nodes, and to those with the server's data.
const KUBERNETES_LABEL: &str = "clustermesh.io/kubernetes";
const SERVER_LABEL: &str = "clustermesh.io/server";

/// The state of the search for one peer.
#[derive(Debug)]
pub(super) struct Search {
    /// The peer's server moves between its Kubernetes nodes.
    pub(super) tries_nodes: bool,
    locator: Locator,
}

impl Search {
    pub(super) fn new(tries_nodes: bool) -> Self {
        Self {
            tries_nodes,
            locator: Locator::default(),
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
        let hint = statuses.hint(peer).unwrap_or_default();
        let told = hint.addresses.unwrap_or_default();
        let mut leads = Leads {
            urls: [known.fallbacks(), known.usable(&told.advertised)].concat(),
            // Behind NAT, the same port of the new public address may lead to the peer.
            hosts: Vec::from_iter(hint.source.parse::<IpAddr>()),
            ports: known.port().into_iter().collect(),
            asks_nodes: true,
            ..Leads::default()
        };
        if known.is_direct() || self.tries_nodes {
            leads.urls.extend(known.usable(&told.replicas));
            // A peer whose certificate has lapsed can send no hint.
            leads.hosts.extend(statuses.caller(peer));
        }
        if self.tries_nodes {
            [leads.homes, leads.nodes] = nodes(store, peer);
            leads.homes.truncate(MAX_ENDPOINTS_PER_PEER);
            if leads.homes.is_empty() && leads.nodes.is_empty() {
                leads.nodes.extend(known.nodes());
            }
        }
        self.locator
            .candidates(leads, |named| known.usable(named))
            .await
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
