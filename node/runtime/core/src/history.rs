//! The latest events of a node. All clients read them here, so a slow one costs no memory and delays nobody.

use std::collections::VecDeque;

use clustermesh_api::tetragon::{GetEventsResponse, Timestamp};
use prost::Message as _;

use crate::events::lost;
use crate::filter::Filters;

/// Limit of kept events.
pub const EVENTS_MAX: usize = 8_192;
/// Limit of their encoded size.
const BYTES_MAX: usize = 4 << 20;

/// Events, numbered from 0 on.
#[derive(Debug, Default)]
pub struct History {
    events: VecDeque<GetEventsResponse>,
    /// Number of the oldest one.
    first: u64,
    bytes: usize,
}

impl History {
    /// Adds an event, and drops the oldest ones beyond the limits.
    pub fn push(&mut self, event: GetEventsResponse) {
        self.bytes += event.encoded_len();
        self.events.push_back(event);
        while (self.events.len() > EVENTS_MAX || self.bytes > BYTES_MAX)
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= oldest.encoded_len();
            self.first += 1;
        }
    }

    /// Returns the number of the next event.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.first + self.events.len() as u64
    }

    /// Returns the number from which on `last` events pass the filters, none of them older than `since`.
    #[must_use]
    pub fn start_of(&self, filters: &Filters, last: u64, since: Option<Timestamp>) -> u64 {
        let order = |time: Option<Timestamp>| time.map(|time| (time.seconds, time.nanos));
        let newest_first = (self.first..self.end()).rev().zip(self.events.iter().rev());
        let wanted = newest_first
            .take_while(|(_, event)| order(event.time) >= order(since))
            .filter(|(_, event)| filters.pass(event))
            .take(usize::try_from(last).unwrap_or(usize::MAX));
        wanted.last().map_or(self.end(), |(number, _)| number)
    }

    /// Returns a client's next event before `end`, and advances its cursor. A client that fell behind gets the number of
    /// events that it has missed.
    pub fn next(&self, cursor: &mut u64, end: u64, filters: &Filters) -> Option<GetEventsResponse> {
        let resumed = self.first.min(end);
        if *cursor < resumed {
            let missed = resumed - std::mem::replace(cursor, resumed);
            return Some(GetEventsResponse {
                event: Some(lost(missed)),
                ..self.events.front()?.clone()
            });
        }
        while *cursor < end {
            let event = self
                .events
                .get(usize::try_from(*cursor - self.first).ok()?)?;
            *cursor += 1;
            if filters.pass(event) {
                return Some(event.clone());
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::tetragon::{Filter, GetEventsRequest};

    use super::*;
    use crate::filter::tests::exec;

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
            history.push(exec(namespace, binary));
        }
        assert_eq!(history.start_of(&filters, 0, None), 3);
        assert_eq!(history.start_of(&filters, 9, Some(Timestamp::default())), 3);
        let mut cursor = history.start_of(&filters, 1, None);
        let mut next = |history: &History| history.next(&mut cursor, u64::MAX, &filters);
        assert_eq!(next(&history), Some(exec("shop", "b")));
        assert_eq!(next(&history), None);
        for _ in 0..EVENTS_MAX + 5 {
            history.push(exec("bank", "d"));
        }
        assert_eq!(next(&history).unwrap().event, Some(lost(5)));
        assert_eq!(next(&history), None);
    }
}
