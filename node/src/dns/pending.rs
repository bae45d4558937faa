//! The limit on forwarded queries. [`Pending`] decides which query gives way.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clustermesh_node_core::dns::asked_name;
use clustermesh_node_core::dns::pending::Pending;
use tokio::sync::oneshot;

/// Limit of forwarded queries at once, all clients together.
const PENDING_MAX: usize = 1_024;

/// The queries that wait for an upstream resolver. Clones share them.
#[derive(Clone)]
pub(super) struct Queries(Arc<Mutex<Pending<oneshot::Sender<()>>>>);

/// A query's place, which is free again when this is dropped.
pub(super) struct Ticket {
    queries: Queries,
    id: u64,
    displaced: oneshot::Receiver<()>,
}

impl Default for Queries {
    fn default() -> Self {
        Self::new(PENDING_MAX)
    }
}

impl Queries {
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(Pending::new(capacity))))
    }

    fn lock(&self) -> MutexGuard<'_, Pending<oneshot::Sender<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a query a place, if necessary that of another one.
    pub fn admit(&self, client: IpAddr, query: &[u8]) -> Ticket {
        let (sender, displaced) = oneshot::channel();
        let name = asked_name(query).unwrap_or_default();
        // Dropping the other query's sender wakes its task.
        let (id, _) = self.lock().admit(client, &name, sender);
        Ticket {
            queries: self.clone(),
            id,
            displaced,
        }
    }
}

impl Ticket {
    /// Ends when another query has taken the place.
    pub async fn displaced(mut self) {
        let _ = (&mut self.displaced).await;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.queries.lock().remove(self.id);
    }
}
