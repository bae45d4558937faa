//! Follows the addresses of the peers' replicas. The leader asks each peer and stores the answer, so that all replicas dial by it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_client::{Client, ClientConfig};
use clustermesh_mesh::Txn;
use clustermesh_mesh::peering::addresses::{PeerAddresses, key};
use parking_lot::Mutex;
use tracing::{debug, info, warn};

use crate::mesh::reader::StateReader;
use crate::store::Store;

/// Also limits the writes that a peer can cause.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// The present endpoints of each peer. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct AddressBook(Arc<Mutex<BTreeMap<String, Vec<String>>>>);

impl AddressBook {
    /// Gives `config` the peer's present endpoints, and returns whether they are others. The same ones keep their order.
    pub(crate) fn refresh(&self, peer: &str, config: &mut ClientConfig) -> bool {
        let is_same = |present: &[String]| {
            present.len() == config.endpoints.len()
                && present.iter().all(|url| config.endpoints.contains(url))
        };
        let changed = self
            .0
            .lock()
            .get(peer)
            .filter(|present| !is_same(present))
            .cloned();
        changed.map(|present| config.endpoints = present).is_some()
    }

    /// Takes a peer's addresses from the store.
    pub(super) fn load(&self, store: &Store, peer: &str, seeds: &[String]) -> PeerAddresses {
        let known = store.read(|state| PeerAddresses::read(&StateReader(state), peer, seeds));
        self.0.lock().insert(peer.to_owned(), known.endpoints());
        known
    }

    pub(super) fn remove(&self, peer: &str) {
        self.0.lock().remove(peer);
    }

    /// Asks over `client` until this is dropped.
    pub(super) async fn follow(
        &self,
        store: &Store,
        peer: &str,
        seeds: &[String],
        client: &Client,
    ) -> Infallible {
        loop {
            // The entry ports of 0.2.0 and earlier do not answer this.
            let members = client
                .known_members()
                .await
                .inspect_err(|error| debug!(peer, %error, "cannot list the peer's replicas"));
            let announced: Vec<String> = members
                .into_iter()
                .flatten()
                .flat_map(|member| member.client_ur_ls)
                .collect();
            let known = self.load(store, peer, seeds);
            let mut next = known.clone();
            next.learn(&client.endpoint(), &announced);
            let endpoints = next.endpoints();
            // The client refuses a list that could not be dialled.
            if next != known && client.set_endpoints(endpoints.clone()).is_ok() {
                let mut txn = Txn::new();
                txn.put(key(peer), next.encode());
                match store.txn_planned(txn.into_request()).await {
                    Ok(_) => info!(peer, ?endpoints, "using these servers of the peer"),
                    Err(status) => warn!(
                        peer,
                        error = status.message(),
                        "cannot store the peer's addresses; retrying"
                    ),
                }
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }
}

/// Deletes a peer's stored addresses.
pub(super) async fn forget(store: &Store, peer: &str) -> Result<(), tonic::Status> {
    let mut txn = Txn::new();
    txn.delete(key(peer));
    store.txn_planned(txn.into_request()).await.map(drop)
}
