//! Lets a few agents list at a time. After a restore all ask at once, and would otherwise all finish last.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tonic::Status;

/// Listings that one replica sends at a time.
const LISTINGS_MAX: usize = 32;
/// Time limit for a turn to come. Agents give up after ten seconds.
const WAIT_MAX: Duration = Duration::from_secs(8);
/// A listing that takes longer goes on without its turn, so that slow agents cannot hold up the others.
const TURN_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(super) struct ListingQueue(Arc<Semaphore>);

/// The next agent may begin when this is dropped.
#[derive(Debug)]
pub(super) struct Turn(OwnedSemaphorePermit);

impl Turn {
    /// Sends a listing in this turn.
    pub(super) async fn during<T>(self, listing: impl Future<Output = T>) -> T {
        let mut listing = std::pin::pin!(listing);
        if let Ok(sent) = timeout(TURN_MAX, &mut listing).await {
            return sent;
        }
        drop(self.0);
        listing.await
    }
}

impl Default for ListingQueue {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(LISTINGS_MAX)))
    }
}

impl ListingQueue {
    /// The agent has no message yet, so it keeps its records and its failover meanwhile.
    pub(super) async fn wait(&self) -> Result<Turn, Status> {
        let permit = timeout(WAIT_MAX, Arc::clone(&self.0).acquire_owned()).await;
        permit.ok().and_then(Result::ok).map(Turn).ok_or_else(|| {
            Status::resource_exhausted(format!("this server sends {LISTINGS_MAX} listings at a time, and other agents were first; try again"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_turn_ends_with_its_listing_or_at_its_time_limit() {
        let (queue, mut turns) = (ListingQueue::default(), Vec::new());
        for _ in 0..LISTINGS_MAX {
            turns.push(queue.wait().await.unwrap());
        }
        turns.pop().unwrap().during(async {}).await;
        tokio::spawn(
            queue
                .wait()
                .await
                .unwrap()
                .during(std::future::pending::<()>()),
        );
        assert_eq!(
            queue.wait().await.unwrap_err().code(),
            tonic::Code::ResourceExhausted
        );
        assert!(queue.wait().await.is_ok());
    }
}
