//! Turns the conntrack events of the eBPF programs into beginnings and ends of connections, each reported once. A sweep of the
//! table finds the ends that have no event.

use std::collections::HashMap;
use std::net::SocketAddr;

use clustermesh_ebpf::abi::{CONNECTION_ENDED, NOTICE_BEGUN, NOTICE_BYTES, NOTICE_ENDED, Notice};
use clustermesh_ebpf::{Error, Maps};
use clustermesh_netlink::Translation;

use crate::conntrack::{self, keys, lives, read};

/// Limit of connections that are remembered: the table holds no more. For others only an event reports the end.
const OPEN_MAX: usize = 1 << 18;
/// Seconds for which a connection is left alone after an event, and within which the event of an end is read.
const QUIET_SECONDS: u32 = 5;

/// Protocol, client and receiver of a connection.
pub type Ends = (u8, SocketAddr, SocketAddr);

/// A beginning or an end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// The connection.
    pub found: Translation,
    /// Its time, see [`conntrack::seconds`].
    pub seconds: u32,
}

/// The connections of the table that are open, by protocol and ends, each with its beginning and the bytes reported since.
#[derive(Default)]
pub struct Watched(HashMap<Ends, Event>);

impl Watched {
    /// Takes in those that have begun before this run.
    pub fn add_earlier(&mut self, maps: &Maps) -> Result<(), Error> {
        let all = conntrack::translations(maps)?.into_iter();
        for found in all.filter(|found| !found.is_closing) {
            let earlier = Event { found, seconds: 0 };
            self.0.entry(ends(&found)).or_insert(earlier);
        }
        Ok(())
    }

    /// Returns the open connections.
    pub fn open(&self) -> impl Iterator<Item = &Translation> {
        self.0.values().map(|event| &event.found)
    }

    /// Adds the meaning of a conntrack event to `events`.
    pub fn note(&mut self, notice: &Notice, events: &mut Vec<Event>) {
        let mut found = read(&notice.key, &notice.value);
        let (ends, seconds) = (ends(&found), notice.value.seen_seconds);
        match notice.event {
            NOTICE_BEGUN => {
                if let Some(held) = self.0.get(&ends) {
                    // The pod has repeated its first packet.
                    if held.found.seen_as == found.seen_as {
                        return;
                    }
                    events.push(end(held.found, 0, seconds));
                }
                if self.0.len() < OPEN_MAX {
                    self.0.insert(ends, Event { found, seconds });
                }
                events.push(Event { found, seconds });
            }
            NOTICE_BYTES => {
                if let Some(held) = self.0.get_mut(&ends) {
                    held.found.bytes += u64::from(notice.bytes);
                }
            }
            NOTICE_ENDED => {
                found.bytes = self.0.remove(&ends).map_or(0, |held| held.found.bytes);
                events.push(end(found, notice.bytes.into(), seconds));
            }
            _ => {}
        }
    }

    /// Adds the ends of connections that have fallen silent, or whose entries are gone.
    pub fn sweep(&mut self, maps: &Maps, now: u32, events: &mut Vec<Event>) -> Result<(), Error> {
        let is_old = |seconds: u32| now.saturating_sub(seconds) > QUIET_SECONDS;
        let mut over = Vec::new();
        for held in self.0.values().filter(|held| is_old(held.seconds)) {
            let [request, answer] = keys(&held.found);
            // Another connection may have the port by now.
            let answers = maps.connection(&answer)?;
            let answers = answers.filter(|value| read(&answer, value).from == held.found.from);
            let is_open = answers.is_some_and(|value| {
                let has_ended = value.flags & CONNECTION_ENDED != 0 && is_old(value.seen_seconds);
                lives(&answer, &value, now) && !has_ended
            });
            if !is_open {
                let both = answers.into_iter().chain(maps.connection(&request)?);
                let bytes = both.map(|value| u64::from(value.unreported_bytes())).sum();
                over.push(end(held.found, bytes, now));
            }
        }
        for event in &over {
            self.0.remove(&ends(&event.found));
        }
        events.append(&mut over);
        Ok(())
    }
}

pub const fn ends(found: &Translation) -> Ends {
    (found.protocol, found.from, found.to)
}

const fn end(found: Translation, more_bytes: u64, seconds: u32) -> Event {
    let found = Translation {
        is_over: true,
        bytes: found.bytes + more_bytes,
        ..found
    };
    Event { found, seconds }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::CONNECTION_KEPT;
    use clustermesh_node_core::records::{PROTOCOL_TCP, PROTOCOL_UDP};

    use super::*;
    use crate::conntrack::tests::{connection, entries};
    use crate::test_support::maps;

    fn notice(found: &Translation, side: usize, event: u32, bytes: u32) -> Notice {
        let (key, value) = entries(found, 0, 1_000)[side];
        Notice {
            key,
            value,
            event,
            bytes,
        }
    }

    /// Port, whether it is an end, and bytes.
    fn reported(events: &[Event]) -> Vec<(u16, bool, u64)> {
        let reported =
            |Event { found, .. }: &Event| (found.seen_as.port(), found.is_over, found.bytes);
        events.iter().map(reported).collect()
    }

    #[test]
    fn beginnings_and_ends_are_reported_once_with_all_bytes() {
        let first = connection(PROTOCOL_TCP, 4_000, "192.0.2.1:20000");
        let second = connection(PROTOCOL_TCP, 4_000, "192.0.2.1:20001");
        let (mut watched, mut events) = (Watched::default(), Vec::new());
        for notice in [
            notice(&first, 0, NOTICE_BEGUN, 0),
            notice(&first, 0, NOTICE_BEGUN, 0),
            notice(&second, 0, NOTICE_BEGUN, 0),
            notice(&second, 1, NOTICE_BYTES, u32::MAX),
            notice(&second, 1, NOTICE_ENDED, 1),
        ] {
            watched.note(&notice, &mut events);
        }
        let expected = [
            (20_000, false, 0),
            (20_000, true, 0),
            (20_001, false, 0),
            (20_001, true, 1 << 32),
        ];
        assert_eq!(reported(&events), expected);
        assert_eq!(watched.open().count(), 0);
    }

    #[test]
    fn connections_end_that_have_fallen_silent_or_are_gone() {
        let maps = &maps();
        let open = connection(PROTOCOL_TCP, 4_000, "192.0.2.1:20000");
        let silent = connection(PROTOCOL_UDP, 4_001, "192.0.2.1:20001");
        let gone = connection(PROTOCOL_TCP, 4_002, "192.0.2.1:20002");
        maps.kept_connections
            .upsert(&entries(&open, CONNECTION_KEPT, 1_000))
            .unwrap();
        maps.connections
            .upsert(&entries(&silent, 0, 1_000))
            .unwrap();
        let mut watched = Watched::default();
        for found in [open, silent, gone] {
            watched.note(&notice(&found, 0, NOTICE_BEGUN, 0), &mut Vec::new());
        }
        for (now, expected) in [
            (1_001, &[][..]),
            (1_010, &[(20_002, true, 0)]),
            (1_200, &[(20_001, true, 200)]),
            (2_000, &[]),
        ] {
            let mut events = Vec::new();
            watched.sweep(maps, now, &mut events).unwrap();
            assert_eq!(reported(&events), expected, "{now}");
        }
    }
}
