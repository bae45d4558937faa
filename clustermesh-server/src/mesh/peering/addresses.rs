//! The addresses of the peers' servers. The leader stores them, so that all replicas dial by them.

use std::collections::BTreeMap;
use std::sync::Arc;

use clustermesh_client::ClientConfig;
use clustermesh_decisions::Txn;
use clustermesh_decisions::peering::access;
use clustermesh_decisions::peering::addresses::{PeerAddresses, key};
use parking_lot::Mutex;

use crate::mesh::reader::StateReader;
use crate::store::Store;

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
}

/// Deletes a peer's stored addresses, also those for VMs.
pub(super) async fn forget(store: &Store, peer: &str) -> Result<(), tonic::Status> {
    let mut txn = Txn::new();
    txn.delete(key(peer));
    txn.delete(access::key(peer));
    store.txn_planned(txn.into_request()).await.map(drop)
}
