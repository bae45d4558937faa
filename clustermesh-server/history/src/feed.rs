//! The queue between apply and the journal. It shares the values with the store, and parses none.

use clustermesh_api::keys::{STORED_SERVICES_PREFIX, WORKLOADS_PREFIX};
use clustermesh_core::pb::{Author, Batch, Proposal};
use clustermesh_core::{Applied, State, Version};
use clustermesh_rpc::v1::{HistoryEntry, HistoryGap};

use crate::describe::{self, Sides};
use crate::gaps::{self, CATEGORIES};

/// Workloads may fill a half of it, and Services three quarters. Pod churn writes both.
const QUEUE_BYTES_MAX: usize = 128 << 20;
/// The revision of an empty store.
const FIRST_REVISION: i64 = 1;

/// Each change up to here is an entry, or lies in a gap. Stored.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Position {
    #[prost(uint64, tag = "1")]
    store_id: u64,
    #[prost(int64, tag = "2")]
    revision: i64,
    #[prost(int64, tag = "3")]
    time_unix_ms: i64,
}

impl Position {
    /// The end of a backup's entries. A restored store has another id, so the time since then becomes a gap.
    pub(crate) fn of_backup(time_unix_ms: i64) -> Self {
        Self {
            store_id: u64::MAX,
            revision: 0,
            time_unix_ms,
        }
    }
}

struct Queued {
    entry: HistoryEntry,
    /// A key's versions before and after. Without them the entry is complete.
    versions: Option<(Option<Version>, Version)>,
}

fn values<'a>(old: Option<&'a Version>, new: &'a Version) -> Sides<&'a [u8]> {
    [old, Some(new)].map(|side| {
        side.filter(|of| !of.is_tombstone())
            .map(Version::value_bytes)
    })
}

/// The changes since the last [`Feed::take`].
#[derive(Default)]
pub struct Taken {
    queued: Vec<Queued>,
    pub(crate) gaps: Vec<HistoryGap>,
    pub(crate) position: Position,
}

impl Taken {
    pub(crate) fn entries(self) -> impl Iterator<Item = HistoryEntry> {
        self.queued
            .into_iter()
            .filter_map(|Queued { entry, versions }| match versions {
                Some((old, new)) => describe::of_key(entry, new.key(), values(old.as_ref(), &new)),
                None => Some(entry),
            })
    }
}

/// Collects what apply has done.
#[derive(Default)]
pub struct Feed {
    waiting: Taken,
    bytes: usize,
}

fn author(proposal: &Proposal, key: &[u8]) -> String {
    let fits = |of: &&Author| {
        of.keys.is_empty() || of.keys.binary_search_by(|own| own[..].cmp(key)).is_ok()
    };
    proposal
        .authors
        .iter()
        .find(fits)
        .map_or(&proposal.user, |of| &of.name)
        .clone()
}

impl Feed {
    /// Continues behind what the journal has.
    #[must_use]
    pub fn after(position: Position) -> Self {
        let mut feed = Self::default();
        feed.waiting.position = position;
        feed
    }

    /// Notes an applied batch. `state` is the one after it.
    pub fn applied(&mut self, batch: &Batch, applied: &Applied, state: &State) {
        let (store_id, revision, time_unix_ms) = (
            state.cluster_id(),
            state.revision(),
            batch.leader_time_unix_ms,
        );
        let known = self.waiting.position;
        // The journal drops the duplicates at the revision itself.
        if store_id == 0 || (store_id == known.store_id && revision < known.revision) {
            return;
        }
        let before = applied
            .groups
            .first()
            .map_or(revision, |group| group.revision - 1);
        self.skip_to(Position {
            store_id,
            revision: before,
            time_unix_ms,
        });
        let mut groups = applied.groups.iter().peekable();
        for (proposal, outcome) in batch.proposals.iter().zip(&applied.outcomes) {
            while let Some(group) = groups.next_if(|group| group.revision <= outcome.revision) {
                for (ordinal, event) in (0..).zip(&group.events) {
                    let (key, sides) = (event.key(), values(event.prev(), event.kv()));
                    if describe::is_recorded(key)
                        || describe::is_failover(key, sides)
                        || describe::is_redeclared(key, sides)
                    {
                        let (revision, author) = (group.revision, author(proposal, key));
                        let entry = HistoryEntry {
                            time_unix_ms,
                            revision,
                            ordinal,
                            author,
                            ..HistoryEntry::default()
                        };
                        let versions = Some((event.prev().cloned(), event.kv().clone()));
                        self.push(
                            Queued { entry, versions },
                            key,
                            sides.iter().flatten().map(|of| of.len()).sum(),
                        );
                    }
                }
            }
            if outcome.result.is_ok()
                && let Some(entry) = proposal.command.as_ref().and_then(describe::of_command)
            {
                let (revision, author) = (outcome.revision, author(proposal, b""));
                let entry = HistoryEntry {
                    time_unix_ms,
                    revision,
                    author,
                    ..entry
                };
                self.push(
                    Queued {
                        entry,
                        versions: None,
                    },
                    b"",
                    0,
                );
            }
        }
        self.waiting.position = Position {
            store_id,
            revision,
            time_unix_ms,
        };
    }

    /// Empties the queue. `state` shows whether a snapshot has replaced log entries.
    pub fn take(&mut self, state: &State, now_unix_ms: i64) -> Taken {
        if state.cluster_id() != 0 {
            self.skip_to(Position {
                store_id: state.cluster_id(),
                revision: state.revision(),
                time_unix_ms: now_unix_ms,
            });
        }
        std::mem::replace(self, Self::after(self.waiting.position)).waiting
    }

    fn push(&mut self, queued: Queued, key: &[u8], value_bytes: usize) {
        let quarters = match key {
            _ if key.starts_with(WORKLOADS_PREFIX.as_bytes()) => 2,
            _ if key.starts_with(STORED_SERVICES_PREFIX.as_bytes())
                || key.starts_with(b"cilium/") =>
            {
                3
            }
            _ => 4,
        };
        if self.bytes >= QUEUE_BYTES_MAX / 4 * quarters {
            let time = queued.entry.time_unix_ms;
            return self.lose(time, time, "changes came faster than the disk took them");
        }
        self.bytes += size_of::<Queued>() + queued.entry.author.len() + key.len() + value_bytes;
        self.waiting.queued.push(queued);
    }

    fn skip_to(&mut self, next: Position) {
        let known = self.waiting.position;
        let reason = match known.store_id {
            0 if next.revision <= FIRST_REVISION => return,
            0 => "this replica has no earlier history",
            id if id != next.store_id => "the store was restored",
            _ if next.revision > known.revision => "this replica was not recording",
            _ => return,
        };
        self.lose(known.time_unix_ms, next.time_unix_ms, reason);
        self.waiting.position = next;
    }

    fn lose(&mut self, from_ms: i64, to_ms: i64, reason: &str) {
        for category in CATEGORIES {
            gaps::add(
                &mut self.waiting.gaps,
                gaps::between(category.into(), from_ms, to_ms, reason),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::etcd::rpc::PutRequest;
    use clustermesh_api::manifest::ManifestKind;
    use clustermesh_core::pb::{Bootstrap, Leader, proposal::Command};
    use proptest::prelude::*;

    use super::*;

    fn put(kind: ManifestKind, value: String) -> Command {
        let (key, value) = (kind.key("a", "b").to_bytes().into(), value.into());
        Command::Put(PutRequest {
            key,
            value,
            ..PutRequest::default()
        })
    }

    fn apply(state: &mut State, time_unix_ms: i64, command: Command) -> (Batch, Applied) {
        let batch = Batch::new(
            Leader {
                time_unix_ms,
                ..Leader::default()
            },
            vec![command.into()],
        );
        let applied = state.apply(&batch, 1).unwrap();
        (batch, applied)
    }

    fn started() -> (State, Feed) {
        let mut state = State::new();
        apply(
            &mut state,
            0,
            Command::Bootstrap(Bootstrap {
                cluster_id: 7,
                feature_level: 0,
            }),
        );
        (state, Feed::default())
    }

    #[test]
    fn pods_that_flood_the_queue_leave_a_gap_and_room_for_a_policy() {
        let (mut state, mut feed) = started();
        let (batch, applied) = apply(
            &mut state,
            1,
            put(ManifestKind::Workload, "x".repeat(1 << 20)),
        );
        (0..200).for_each(|_| feed.applied(&batch, &applied, &state));
        let (batch, applied) = apply(&mut state, 2, put(ManifestKind::NetworkPolicy, "{}".into()));
        feed.applied(&batch, &applied, &state);
        let taken = feed.take(&state, 3);
        assert_eq!((taken.queued.len(), taken.gaps[0].to_unix_ms), (65, 1));
        assert_eq!(taken.entries().last().unwrap().kind, "NetworkPolicy");
    }

    proptest! {
        #[test]
        fn each_change_is_an_entry_or_in_a_gap(seen in prop::collection::vec(any::<bool>(), 1..12)) {
            let (mut state, mut feed) = started();
            let steps = (1..).map(|step| step * 60_000).zip(&seen);
            for (time, is_seen) in steps.clone() {
                let (batch, applied) = apply(&mut state, time, put(ManifestKind::Service, format!("[{time}]")));
                if *is_seen {
                    feed.applied(&batch, &applied, &state);
                }
            }
            let taken = feed.take(&state, 1_000_000);
            let gaps = taken.gaps.clone();
            prop_assert_eq!(gaps.is_empty(), !seen.contains(&false));
            let times: Vec<_> = taken.entries().map(|entry| entry.time_unix_ms).collect();
            for (time, is_seen) in steps {
                prop_assert_eq!(times.contains(&time), *is_seen);
                prop_assert!(*is_seen || gaps.iter().any(|gap| (gap.from_unix_ms..=gap.to_unix_ms).contains(&time)));
            }
        }
    }
}
