//! The return from a VM's own copies of peers to those of its servers.
//!
//! A server that returns has the copies from before its outage, until it has reached the peers again. They would lead to pods that
//! are gone. So the VM sets them aside until their watermark has caught up. All other records pass at once.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::keys::RecordKey;
use clustermesh_rpc::v1::Watermark;
use clustermesh_rpc::v1::agent_watch_response::Message;

use super::copy::PeerChange;
use super::relay::config_key;

/// A revision of a peer's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The store.
    pub store_id: u64,
    /// The revision.
    pub revision: i64,
}

/// The peers whose records the agent keeps against its servers' stream.
#[derive(Debug, Default)]
pub struct Handover {
    held: BTreeMap<String, Held>,
    is_listing: bool,
}

#[derive(Debug)]
struct Held {
    position: Position,
    /// The agent's records.
    read: BTreeMap<Bytes, Bytes>,
    /// Those of the stream.
    set_aside: BTreeMap<Bytes, Bytes>,
}

/// The cluster that a key names.
pub(super) fn cluster_of(key: &[u8]) -> Option<String> {
    RecordKey::parse(key).ok()?.cluster().map(str::to_owned)
}

impl Handover {
    /// The next stream must begin with a full listing.
    pub(super) fn hold(&mut self, peer: String, position: Position, read: BTreeMap<Bytes, Bytes>) {
        let held = Held {
            position,
            read,
            set_aside: BTreeMap::new(),
        };
        self.held.insert(peer, held);
    }

    /// Edits an unpacked message of the stream, and returns the changes that must follow it.
    ///
    /// With `is_overdue`, the servers' copies win however old they are. Otherwise a peer could keep its records by a false revision.
    pub fn filter(&mut self, message: &mut Message, is_overdue: bool) -> Vec<PeerChange> {
        if self.held.is_empty() {
            return Vec::new();
        }
        let (mut watermarks, mut configured): (&[Watermark], _) = (&[], None);
        match message {
            Message::Start(start) => {
                configured = start.peers_known.then_some(&start.peers);
                self.is_listing = start.full_listing;
                if start.full_listing {
                    self.held.retain(|peer, held| {
                        held.set_aside.clear();
                        configured.is_none_or(|peers| peers.contains(peer))
                    });
                }
            }
            Message::Listing(listing) => {
                listing.kvs.retain(|kv| self.passes(kv, true));
                if listing.last {
                    self.is_listing = false;
                    let read = self.held.values().flat_map(|held| &held.read);
                    listing.kvs.extend(read.map(|(key, value)| KeyValue {
                        key: key.clone(),
                        value: value.clone(),
                        ..KeyValue::default()
                    }));
                }
            }
            Message::Events(all) => all.events.retain(|event| {
                let is_put = event.r#type() == EventType::Put;
                event.kv.as_ref().is_none_or(|kv| self.passes(kv, is_put))
            }),
            Message::Watermarks(all) => watermarks = &all.watermarks,
            Message::Progress(_) => {}
        }
        self.release(watermarks, configured, is_overdue)
    }

    /// Lets the servers' copies win without a message, because a quiet mesh sends none. Returns the changes.
    pub fn expire(&mut self) -> Vec<PeerChange> {
        self.release(&[], None, true)
    }

    fn release(
        &mut self,
        watermarks: &[Watermark],
        configured: Option<&Vec<String>>,
        is_overdue: bool,
    ) -> Vec<PeerChange> {
        if self.is_listing {
            return Vec::new();
        }
        let released = self.held.extract_if(.., |peer, held| {
            let Position { store_id, revision } = held.position;
            let has_caught_up = watermarks.iter().any(|mark| {
                mark.cluster == *peer && mark.store_id == store_id && mark.revision >= revision
            });
            // A new store may have no copy yet.
            let has_copy = held.set_aside.contains_key(&config_key(peer)[..]);
            has_caught_up
                || (is_overdue && has_copy)
                || configured.is_some_and(|peers| !peers.contains(peer))
        });
        released.flat_map(|(_, held)| held.difference()).collect()
    }

    fn passes(&mut self, kv: &KeyValue, is_put: bool) -> bool {
        let Some(held) = cluster_of(&kv.key).and_then(|peer| self.held.get_mut(&peer)) else {
            return true;
        };
        match is_put {
            true => held.set_aside.insert(kv.key.clone(), kv.value.clone()),
            false => held.set_aside.remove(&kv.key),
        };
        false
    }
}

impl Held {
    fn difference(mut self) -> Vec<PeerChange> {
        let mut changes = Vec::new();
        for (key, value) in self.set_aside {
            if self.read.remove(&key).as_ref() != Some(&value) {
                let value = Some(value);
                changes.push(PeerChange { key, value });
            }
        }
        let gone = self.read.into_keys();
        changes.extend(gone.map(|key| PeerChange { key, value: None }));
        changes
    }
}
