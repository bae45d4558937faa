//! Records which followers have accepted an append that was sent after a read began.
//!
//! openraft matches answers to appends by log id. An append that only announces a commit ends at the same log id as
//! the one before it, so the earlier answer counts for both. An answer from before an election could then confirm a
//! later read on the deposed leader. Here an answer counts only for its own request.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering},
};

use clustermesh_durable::{ReplicaId, Vote};
use openraft::{
    async_runtime::{AsyncRuntime, Watch, WatchReceiver, WatchSender},
    raft::{StreamAppendError, StreamAppendResult},
};
use parking_lot::Mutex;

use crate::{Types, config::READ_INDEX_TIMEOUT, error::ReadError};

/// A leader's term and a round of ReadIndex.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp {
    pub(crate) term: u64,
    pub(crate) round: u64,
}

/// The newest stamp that each follower has accepted.
type Accepted = BTreeMap<ReplicaId, Stamp>;

/// Shared by the network, which stamps appends, and by reads.
pub(crate) struct Confirmations<R: AsyncRuntime> {
    own: ReplicaId,
    round: AtomicU64,
    accepted: Mutex<<R::Watch as Watch>::Sender<Accepted>>,
    accepted_seen: <R::Watch as Watch>::Receiver<Accepted>,
}

impl<R: AsyncRuntime> Confirmations<R> {
    pub(crate) fn new(own: ReplicaId) -> Self {
        let (accepted, accepted_seen) = R::Watch::channel(Accepted::new());
        Self {
            own,
            round: AtomicU64::new(0),
            accepted: Mutex::new(accepted),
            accepted_seen,
        }
    }

    /// Only appends that are stamped after this call confirm the returned round.
    pub(crate) fn begin_round(&self) -> u64 {
        self.round.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// The stamp of an append that is about to be sent.
    pub(crate) fn stamp(&self, vote: &Vote) -> Stamp {
        Stamp {
            term: vote.leader_id.term,
            round: self.round.load(Ordering::SeqCst),
        }
    }

    /// Records the answer to an append. A follower that reports a conflict has accepted the term too.
    pub(crate) fn note(
        &self,
        follower: ReplicaId,
        sent: Stamp,
        result: &StreamAppendResult<Types<R>>,
    ) {
        if matches!(result, Err(StreamAppendError::HigherVote(_))) {
            return;
        }
        self.accepted.lock().send_if_modified(|accepted| {
            let is_news = accepted.get(&follower).is_none_or(|known| *known < sent);
            if is_news {
                accepted.retain(|_, known| known.term >= sent.term);
                accepted.insert(follower, sent);
            }
            is_news
        });
    }

    /// Waits until a majority of each set of voters has confirmed the read.
    pub(crate) async fn wait(
        &self,
        read: Stamp,
        voters: Vec<BTreeSet<ReplicaId>>,
    ) -> Result<(), ReadError> {
        let (own, mut seen) = (self.own, self.accepted_seen.clone());
        let confirmed = async move {
            let quorum = seen.wait_until(move |accepted| is_quorum(accepted, own, read, &voters));
            quorum.await.map(drop).map_err(|_| ReadError::Stopped)
        };
        R::timeout(READ_INDEX_TIMEOUT, confirmed)
            .await
            .unwrap_or(Err(ReadError::NoQuorum))
    }
}

fn is_quorum(
    accepted: &Accepted,
    own: ReplicaId,
    read: Stamp,
    voters: &[BTreeSet<ReplicaId>],
) -> bool {
    // A later term does not count: another replica may have led in between.
    let confirms = |sent: &Stamp| sent.term == read.term && sent.round >= read.round;
    voters.iter().all(|set| {
        let confirming = set
            .iter()
            .filter(|id| **id == own || accepted.get(*id).is_some_and(confirms));
        confirming.count() > set.len() / 2
    })
}

#[cfg(test)]
mod tests {
    use super::{Accepted, BTreeSet, Stamp, is_quorum};

    #[test]
    fn a_read_needs_a_majority_of_each_set_in_its_term_and_from_its_round_on() {
        let read = Stamp { term: 2, round: 5 };
        let (old, new) = (BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3, 4]));
        for (term, round, confirms) in [
            (2, 5, true),
            (2, 6, true),
            (2, 4, false),
            (1, 5, false),
            (3, 5, false),
        ] {
            let accepted = Accepted::from([(2, Stamp { term, round })]);
            let found = is_quorum(&accepted, 1, read, std::slice::from_ref(&old));
            assert_eq!(found, confirms, "term {term}, round {round}");
        }
        let joint = [old, new];
        let mut accepted = Accepted::from([(2, read)]);
        assert!(!is_quorum(&accepted, 1, read, &joint));
        accepted.insert(4, read);
        assert!(is_quorum(&accepted, 1, read, &joint));
    }
}
