//! Memory of connections: which side began, and which of their packets were shown already.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, Hasher as _, RandomState};

use clustermesh_ebpf_abi::{FlowRecord, HOOK_FROM_HOST, HOOK_FROM_PROBE, VERDICT_FORWARDED};

use crate::TcpFlag;
use clustermesh_node_core::records::PROTOCOL_TCP;

/// Connections that are remembered. Of more, those without packets for longest are forgotten.
pub const CONNECTIONS_MAX: usize = 32_768;
/// Kinds of packets that are remembered.
const KINDS_MAX: usize = 65_536;
/// Probes of the agent that are remembered. Their answers come within a second.
const PROBES_MAX: usize = 8_192;
/// UDP has no flags that mark a beginning. A connection that is first seen within this time after the first record may
/// be older.
const UNKNOWN_NS: u64 = 2_000_000_000;

/// A connection in one direction: 63 bits of a keyed hash of its ends and protocol, and one bit for the direction.
///
/// Senders do not know the key. So they cannot cause collisions, and tables of tuples may have a fast hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Tuple(u64);

impl Tuple {
    fn of(record: &FlowRecord, key: &RandomState) -> Self {
        let source = (u128::from_ne_bytes(record.source), record.source_port_be);
        let destination = (
            u128::from_ne_bytes(record.destination),
            record.destination_port_be,
        );
        let is_descending = source > destination;
        let ((low, [a, b]), (high, [c, d])) = if is_descending {
            (destination, source)
        } else {
            (source, destination)
        };
        let mut hasher = key.build_hasher();
        hasher.write([low.to_ne_bytes(), high.to_ne_bytes()].as_flattened());
        hasher.write(&[a, b, c, d, record.protocol]);
        Self((hasher.finish() << 1) | u64::from(is_descending))
    }

    fn reversed(self) -> Self {
        Self(self.0 ^ 1)
    }
}

/// For keys with a [`Tuple`].
type ByTuple<K, V> = Recent<K, V, foldhash::fast::RandomState>;

/// Packets that look the same to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct PacketKind {
    tuple: Tuple,
    hook: u8,
    verdict: u8,
    path_or_reason: u16,
    /// Flags that begin or end a connection; ICMP's type.
    kind: u8,
}

/// Connections and packets seen so far.
#[derive(Debug)]
pub struct Connections {
    key: RandomState,
    /// Whether the side that sent the first packet is known to have begun.
    tuples: ByTuple<Tuple, bool>,
    /// When something like this was last shown, nanoseconds since the boot.
    shown: ByTuple<PacketKind, u64>,
    /// Connections by which the agent has probed a port.
    probes: ByTuple<Tuple, ()>,
    began_ns: Option<u64>,
}

impl Default for Connections {
    fn default() -> Self {
        Self {
            key: RandomState::new(),
            tuples: Recent::new(CONNECTIONS_MAX),
            shown: Recent::new(KINDS_MAX),
            probes: Recent::new(PROBES_MAX),
            began_ns: None,
        }
    }
}

impl Connections {
    /// Gives a record of the agent's own probes the hook that users see. Returns true if it is a forwarded packet of a probe of a
    /// TCP port, or of its answer. Each pod has a dozen of those a second.
    pub fn note_probe(&mut self, record: &mut FlowRecord) -> bool {
        let is_sent = record.hook == HOOK_FROM_PROBE;
        if is_sent {
            record.hook = HOOK_FROM_HOST;
        }
        if record.protocol != PROTOCOL_TCP {
            return false;
        }
        let tuple = Tuple::of(record, &self.key);
        let is_probes = if is_sent {
            self.probes.insert(tuple, ());
            true
        } else if record.hook == HOOK_FROM_HOST {
            // Another program has the port now.
            self.probes.forget(&tuple);
            false
        } else {
            self.probes.get(&tuple.reversed()).is_some()
        };
        is_probes && record.verdict == VERDICT_FORWARDED
    }

    /// Whether the packet goes to the side that began; `None` = nobody knows.
    pub fn is_reply(&mut self, record: &FlowRecord) -> Option<bool> {
        let tuple = Tuple::of(record, &self.key);
        let began_ns = *self.began_ns.get_or_insert(record.time_ns);
        match record.protocol {
            // Echo requests and their answers.
            1 | 58 => match (record.protocol, record.flags_or_type) {
                (1, 8) | (58, 128) => Some(false),
                (1, 0) | (58, 129) => Some(true),
                _ => None,
            },
            6 if TcpFlag::Syn.is_in(record) => {
                let is_reply = TcpFlag::Ack.is_in(record);
                let (first, other) = if is_reply {
                    (tuple.reversed(), tuple)
                } else {
                    (tuple, tuple.reversed())
                };
                self.tuples.forget(&other);
                self.tuples.insert(first, true);
                Some(is_reply)
            }
            6 | 17 | 132 => {
                if let Some(is_known) = self.tuples.get(&tuple) {
                    return is_known.then_some(false);
                }
                if let Some(is_known) = self.tuples.get(&tuple.reversed()) {
                    return is_known.then_some(true);
                }
                let is_young = record.time_ns.saturating_sub(began_ns) >= UNKNOWN_NS;
                let is_known = record.protocol != 6 && is_young;
                self.tuples.insert(tuple, is_known);
                is_known.then_some(false)
            }
            _ => None,
        }
    }

    /// False if such a packet was shown less than `quiet_ns` ago. Dropped packets are always shown.
    pub fn is_news(&mut self, record: &FlowRecord, quiet_ns: u64) -> bool {
        if record.verdict != VERDICT_FORWARDED || quiet_ns == 0 {
            return true;
        }
        let marks = TcpFlag::Syn as u8 | TcpFlag::Fin as u8 | TcpFlag::Rst as u8;
        let packet = PacketKind {
            tuple: Tuple::of(record, &self.key),
            hook: record.hook,
            verdict: record.verdict,
            path_or_reason: record.path_or_reason,
            kind: match record.protocol {
                6 => record.flags_or_type & marks,
                _ => record.flags_or_type,
            },
        };
        let last_ns = self.shown.get(&packet);
        let is_news =
            last_ns.is_none_or(|last_ns| record.time_ns.saturating_sub(last_ns) >= quiet_ns);
        if is_news {
            self.shown.insert(packet, record.time_ns);
        }
        is_news
    }
}

/// The entries that were used last, in two halves: when the young half is full, it takes the place of the old one.
#[derive(Debug)]
pub(super) struct Recent<K, V, S = RandomState> {
    young: HashMap<K, V, S>,
    old: HashMap<K, V, S>,
    half_max: usize,
}

impl<K: Eq + Hash + Copy, V: Clone, S: BuildHasher + Default> Recent<K, V, S> {
    pub(super) fn new(entries_max: usize) -> Self {
        Self {
            young: HashMap::default(),
            old: HashMap::default(),
            half_max: entries_max / 2,
        }
    }

    pub(super) fn get(&mut self, key: &K) -> Option<V> {
        if let Some(value) = self.young.get(key) {
            return Some(value.clone());
        }
        let value = self.old.remove(key)?;
        self.insert(*key, value.clone());
        Some(value)
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        if self.young.len() >= self.half_max && !self.young.contains_key(&key) {
            // A new table would rehash its entries as it grows, and fault its pages in.
            std::mem::swap(&mut self.old, &mut self.young);
            self.young.clear();
        }
        self.young.insert(key, value);
    }

    fn forget(&mut self, key: &K) {
        self.young.remove(key);
        self.old.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf_abi::{HOOK_FROM_POD, VERDICT_DROPPED, v4_mapped};

    use super::*;

    #[test]
    fn the_table_of_forgotten_entries_is_used_again() {
        let mut recent: Recent<u32, ()> = Recent::new(2_000);
        for key in 0..=2_000 {
            recent.insert(key, ());
        }
        assert_eq!((recent.young.len(), recent.old.len()), (1, 1_000));
        assert!(recent.young.capacity() >= 1_000);
    }

    #[test]
    fn probes_and_their_answers_are_told_from_other_packets_of_the_host() {
        let (host, pod) = (([10, 1, 0, 1], 40_000_u16), ([10, 1, 0, 4], 80_u16));
        let record = |hook, verdict| {
            let (from, to) = match hook {
                HOOK_FROM_POD => (pod, host),
                _ => (host, pod),
            };
            FlowRecord {
                time_ns: 1,
                source: v4_mapped(from.0),
                destination: v4_mapped(to.0),
                source_identity: 1,
                path_or_reason: 0,
                flags_or_type: 0,
                lost_before: 0,
                length_bytes: 60,
                source_port_be: from.1.to_be_bytes(),
                destination_port_be: to.1.to_be_bytes(),
                protocol: PROTOCOL_TCP,
                hook,
                verdict,
                policy_direction: 0,
                destination_identity: 2,
            }
        };
        let mut connections = Connections::default();
        for (place, (hook, verdict, expected)) in [
            (HOOK_FROM_POD, VERDICT_FORWARDED, false),
            (HOOK_FROM_PROBE, VERDICT_FORWARDED, true),
            (HOOK_FROM_POD, VERDICT_FORWARDED, true),
            // An operator must see that a policy keeps a pod from being ready.
            (HOOK_FROM_PROBE, VERDICT_DROPPED, false),
            (HOOK_FROM_POD, VERDICT_DROPPED, false),
            // The kubelet gets the same port.
            (HOOK_FROM_HOST, VERDICT_FORWARDED, false),
            (HOOK_FROM_POD, VERDICT_FORWARDED, false),
        ]
        .into_iter()
        .enumerate()
        {
            let mut record = record(hook, verdict);
            assert_eq!(connections.note_probe(&mut record), expected, "{place}");
            assert_ne!(record.hook, HOOK_FROM_PROBE);
        }
    }

    #[test]
    fn what_is_used_stays_and_the_rest_makes_room() {
        let mut recent: Recent<u32, u32> = Recent::new(8);
        for key in 0..100 {
            recent.insert(key, key);
            assert_eq!(recent.get(&0), Some(0), "after {key}");
            assert!(recent.young.len() + recent.old.len() <= 8);
        }
        assert_eq!(recent.get(&99), Some(99));
        assert_eq!(recent.get(&50), None);
        recent.forget(&0);
        assert_eq!(recent.get(&0), None);
    }
}
