//! The latest events of a node. All clients read them here, so a slow one costs no memory and delays nobody.

use std::collections::{BTreeMap, VecDeque};

use clustermesh_api::runtime::{Batch, EncodedEvent};
use clustermesh_api::tetragon::{GetEventsResponse, Timestamp};

use crate::events::lost;
use crate::filter::Filters;

/// Limit of kept events.
const EVENTS_MAX: usize = 16_384;
/// Limit of their size. The usual events of a full ring buffer fit.
const BYTES_MAX: usize = 8 << 20;

/// Limit of the events that a pod keeps beyond those. So a noisy pod cannot push out all events of a quiet one.
const RESERVE_BYTES_MAX: usize = 32 << 10;
/// The same for all pods together.
const RESERVES_BYTES_MAX: usize = 2 << 20;

/// A batch takes no further event beyond this size. As JSON, it stays below the 4 MiB that collectors accept.
const BATCH_BYTES_MAX: usize = 128 << 10;

/// An event of the history.
#[derive(Debug)]
pub struct Entry {
    /// As clients get it.
    pub event: EncodedEvent,
    /// The ID of its pod's cgroup, or 0.
    pub pod: u64,
    /// The same as in the event.
    pub time: Timestamp,
}

impl Entry {
    const fn bytes(&self) -> usize {
        self.event.0.len()
    }
}

/// Events with consecutive numbers.
#[derive(Debug, Default)]
pub struct History {
    events: VecDeque<Entry>,
    /// Number of the oldest one.
    first: u64,
    bytes: usize,
    reserves: Reserves,
}

/// The last events of each pod that have left [`History::events`].
#[derive(Debug, Default)]
struct Reserves {
    events: BTreeMap<u64, Entry>,
    /// The numbers of each pod's events, and their size.
    of_pods: BTreeMap<u64, (VecDeque<u64>, usize)>,
    bytes: usize,
}

impl Reserves {
    fn push(&mut self, number: u64, entry: Entry) {
        let pod = entry.pod;
        let (numbers, bytes) = self.of_pods.entry(pod).or_default();
        numbers.push_back(number);
        *bytes += entry.bytes();
        self.bytes += entry.bytes();
        self.events.insert(number, entry);
        while self
            .of_pods
            .get(&pod)
            .is_some_and(|(_, bytes)| *bytes > RESERVE_BYTES_MAX)
        {
            self.drop_oldest_of(pod);
        }
        while self.bytes > RESERVES_BYTES_MAX
            && let Some((_, oldest)) = self.events.first_key_value()
        {
            self.drop_oldest_of(oldest.pod);
        }
    }

    fn drop_oldest_of(&mut self, pod: u64) {
        let Some((numbers, bytes)) = self.of_pods.get_mut(&pod) else {
            return;
        };
        if let Some(entry) = numbers
            .pop_front()
            .and_then(|number| self.events.remove(&number))
        {
            *bytes -= entry.bytes();
            self.bytes -= entry.bytes();
        }
        if numbers.is_empty() {
            self.of_pods.remove(&pod);
        }
    }
}

/// A client's place in the history.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cursor {
    /// Number of its next event.
    pub next: u64,
    /// Number of events that it was too slow for.
    pub missed: u64,
    /// Missing events before this number were gone when the client came, so it has not lost them.
    complete_from: u64,
}

impl History {
    /// Returns an empty history after this many events of earlier runs.
    #[must_use]
    pub fn after(count: u64) -> Self {
        Self {
            first: count,
            ..Self::default()
        }
    }

    /// Adds an event, and drops the oldest ones beyond the limits.
    pub fn push(&mut self, entry: Entry) {
        self.bytes += entry.bytes();
        while (self.events.len() >= EVENTS_MAX || self.bytes > BYTES_MAX)
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.reserves.push(self.first, oldest);
            self.first += 1;
        }
        self.events.push_back(entry);
    }

    /// Returns the number of the next event.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.first + self.events.len() as u64
    }

    /// Returns the place from which on `last` events pass the filters, none of them older than `since`.
    #[must_use]
    pub fn start_of(&self, filters: &Filters, last: u64, since: Option<Timestamp>) -> Cursor {
        let order = |time: Timestamp| (time.seconds, time.nanos);
        let newest_first = (self.first..self.end()).rev().zip(self.events.iter().rev());
        let reserved = self.reserves.events.iter().rev();
        let wanted = newest_first
            .chain(reserved.map(|(number, entry)| (*number, entry)))
            .take_while(|(_, entry)| Some(order(entry.time)) >= since.map(order))
            .filter(|(_, entry)| filters.apply(&entry.event).is_some())
            .take(usize::try_from(last).unwrap_or(usize::MAX));
        Cursor {
            next: wanted.last().map_or(self.end(), |(number, _)| number),
            missed: 0,
            complete_from: self.first,
        }
    }

    /// Returns the first kept event from this number on.
    fn at_or_after(&self, number: u64) -> Option<(u64, &EncodedEvent)> {
        if number < self.first
            && let Some((number, entry)) = self.reserves.events.range(number..).next()
        {
            return Some((*number, &entry.event));
        }
        let number = number.max(self.first);
        let entry = self
            .events
            .get(usize::try_from(number - self.first).ok()?)?;
        Some((number, &entry.event))
    }

    /// Returns a client's next event before `end`, and advances its cursor. A client that fell behind gets the number of
    /// events that it has missed.
    pub fn next(&self, cursor: &mut Cursor, end: u64, filters: &Filters) -> Option<EncodedEvent> {
        while cursor.next < end {
            let (number, event) = self.at_or_after(cursor.next)?;
            let missed = number
                .min(end)
                .saturating_sub(cursor.next.max(cursor.complete_from));
            cursor.next = number;
            if missed > 0 {
                cursor.missed += missed;
                return Some(EncodedEvent::from(&GetEventsResponse {
                    event: Some(lost(missed)),
                    ..event.decoded()
                }));
            }
            cursor.next += 1;
            if number < end
                && let Some(shown) = filters.apply(event)
            {
                return Some(shown);
            }
        }
        None
    }

    /// Returns an export's events from this number on; `None` if it has all. An export without a valid number gets one.
    #[must_use]
    pub fn batch(&self, from: Option<u64>) -> Option<Batch> {
        let (mut events, mut bytes) = (Vec::new(), 0);
        let Some(next) = from.filter(|from| *from <= self.end()) else {
            return Some(Batch {
                events,
                next: self.first,
            });
        };
        let (mut cursor, all) = (
            Cursor {
                next,
                ..Cursor::default()
            },
            Filters::default(),
        );
        while bytes < BATCH_BYTES_MAX
            && let Some(event) = self.next(&mut cursor, u64::MAX, &all)
        {
            bytes += event.0.len();
            events.push(event);
        }
        (bytes > 0).then_some(Batch {
            events,
            next: cursor.next,
        })
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::tetragon::get_events_response::Event;
    use clustermesh_api::tetragon::{Filter, GetEventsRequest};
    use proptest::prelude::*;

    use super::*;
    use crate::filter::tests::exec;

    /// Each namespace has one pod.
    fn entry(namespace: &str, binary: &str) -> Entry {
        Entry {
            event: (&exec(namespace, binary)).into(),
            pod: namespace
                .bytes()
                .fold(0, |id, byte| id << 8 | u64::from(byte)),
            time: Timestamp::default(),
        }
    }

    #[test]
    fn a_client_gets_its_last_events_or_the_number_that_it_has_missed() {
        let shop = Filter {
            namespace: vec!["shop".to_owned()],
            ..Filter::default()
        };
        let request = GetEventsRequest {
            allow_list: vec![shop],
            ..GetEventsRequest::default()
        };
        let filters = Filters::new(request).unwrap();
        let mut history = History::default();
        for (namespace, binary) in [("shop", "a"), ("shop", "b"), ("bank", "c")] {
            history.push(entry(namespace, binary));
        }
        assert_eq!(history.start_of(&filters, 0, None).next, 3);
        let later = Timestamp {
            seconds: 1,
            nanos: 0,
        };
        assert_eq!(history.start_of(&filters, 9, Some(later)).next, 3);
        let mut cursor = history.start_of(&filters, 1, None);
        let mut next =
            |history: &History| Some(history.next(&mut cursor, u64::MAX, &filters)?.decoded());
        assert_eq!(next(&history), Some(exec("shop", "b")));
        assert_eq!(next(&history), None);
        history.push(entry("shop", "quiet"));
        for _ in 0..2 * EVENTS_MAX {
            history.push(entry("bank", "d"));
        }
        assert_eq!(next(&history), Some(exec("shop", "quiet")));
        let missed = EVENTS_MAX - RESERVE_BYTES_MAX / entry("bank", "d").bytes();
        assert_eq!(next(&history).unwrap().event, Some(lost(missed as u64)));
        assert_eq!(next(&history), None);
        assert_eq!(cursor.missed, missed as u64);

        // A new client has missed nothing.
        let mut cursor = history.start_of(&filters, 9, None);
        let all = std::iter::from_fn(|| history.next(&mut cursor, history.end(), &filters));
        assert_eq!(
            Vec::from_iter(all.map(|event| event.decoded())),
            ["a", "b", "quiet"].map(|binary| exec("shop", binary))
        );
    }

    #[test]
    fn the_reserves_of_many_pods_have_a_limit() {
        let (mut history, binary) = (History::default(), "x".repeat(10_000));
        (0..2_000).for_each(|pod| history.push(entry(&pod.to_string(), &binary)));
        let Reserves {
            events,
            of_pods,
            bytes,
        } = history.reserves;
        assert!(bytes <= RESERVES_BYTES_MAX && bytes > RESERVES_BYTES_MAX / 2);
        assert_eq!(events.len(), of_pods.len());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// An export may fail to deliver a batch, and the history may overflow or restart.
        #[test]
        fn an_export_gets_each_event_or_its_announcement(steps in prop::collection::vec(0..8u8, 0..100)) {
            let (mut history, mut accounted) = (History::after(7), 7);
            let mut from = history.batch(None).unwrap().next;
            let mut deliver = |history: &History, from: &mut u64| {
                let batch = history.batch(Some(*from))?;
                for encoded in &batch.events {
                    accounted += match encoded.decoded().event {
                        Some(Event::RateLimitInfo(of)) if encoded.is_loss() => of.number_of_dropped_process_events,
                        _ => 1,
                    };
                }
                *from = batch.next;
                Some(())
            };
            for step in steps {
                match step {
                    0 => history = History::after(history.end()),
                    1 => _ = deliver(&history, &mut from),
                    2 | 3 => history.push(entry("quiet", "")),
                    _ => history.push(entry("noisy", &"x".repeat(1 << 20))),
                }
            }
            history.push(entry("quiet", ""));
            while deliver(&history, &mut from).is_some() {}
            prop_assert_eq!([accounted, from], [history.end(); 2]);
            prop_assert!(history.batch(Some(from + 1)).is_some_and(|batch| batch.next <= from));
        }
    }
}
