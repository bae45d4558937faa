//! Limits the memory of datagrams that wait for connections.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Memory of one share, and the part of the free budget that it may have. So some receivers that read nothing leave memory for the others.
const SHARE_BYTES_MAX: usize = 1 << 20;
const SHARES: usize = 64;

/// Memory that many queues share. Clones are the same.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Semaphore>);

/// The part of the budget that one queue may have. Clones are the same.
#[derive(Clone, Debug)]
pub struct Share {
    budget: Budget,
    free: Arc<Semaphore>,
}

/// Memory that is in use until this is dropped.
#[derive(Debug)]
pub struct Reserved {
    _budget: OwnedSemaphorePermit,
    _share: Option<OwnedSemaphorePermit>,
}

fn acquire(free: &Arc<Semaphore>, bytes: usize) -> Option<OwnedSemaphorePermit> {
    let bytes = u32::try_from(bytes).ok()?;
    Arc::clone(free).try_acquire_many_owned(bytes).ok()
}

impl Budget {
    /// A budget of so many bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes_max)))
    }

    /// Returns `None` if the budget is used up.
    #[must_use]
    pub fn reserve(&self, bytes: usize) -> Option<Reserved> {
        Some(Reserved {
            _budget: acquire(&self.0, bytes)?,
            _share: None,
        })
    }

    /// Returns the part of a new queue.
    #[must_use]
    pub fn share(&self) -> Share {
        Share {
            budget: self.clone(),
            free: Arc::new(Semaphore::new(SHARE_BYTES_MAX)),
        }
    }
}

impl Share {
    /// Returns `None` if this share or the whole budget is used up.
    #[must_use]
    pub fn reserve(&self, bytes: usize) -> Option<Reserved> {
        let share = acquire(&self.free, bytes)?;
        let held_bytes = SHARE_BYTES_MAX.saturating_sub(self.free.available_permits());
        if held_bytes > self.budget.0.available_permits() / SHARES {
            return None;
        }
        Some(Reserved {
            _budget: acquire(&self.budget.0, bytes)?,
            _share: Some(share),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_queues_together_have_a_limit() {
        let budget = Budget::new(10);
        let first = budget.reserve(6).unwrap();
        assert!(budget.reserve(6).is_none());
        drop(first);
        assert!(budget.reserve(6).is_some());
        assert!(budget.reserve(11).is_none());
    }

    #[test]
    fn receivers_that_read_nothing_leave_memory_for_others() {
        let budget = Budget::new(65_000);
        let fill = || -> Vec<Reserved> {
            let share = budget.share();
            std::iter::from_fn(|| share.reserve(100)).collect()
        };
        let first = fill();
        assert_eq!(first.len(), 10);
        let others: Vec<Vec<Reserved>> = (0..100).map(|_| fill()).collect();
        assert!(others.iter().all(|held| !held.is_empty()));
        drop(others);
        drop(first);
        assert_eq!(fill().len(), 10);
    }
}
