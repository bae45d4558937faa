//! Several node records of one cluster with the same tunnel endpoint, as when a replaced machine's record stays.
//!
//! The datapath and WireGuard know one node for each address. So one record holds it, and the others wait outside the maps.
//! No record shows which machine is there, so the probes decide: a holder keeps the address until it is dead. A waiting record
//! cannot be probed, so the records take turns until one answers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_ebpf_abi::NODE_INDEX_LOCAL;

use crate::kernel::tables;
use crate::model::Model;
use crate::model::sources::{OWN, SourceId};
use crate::records::NodeRecord;
use crate::refused::{Item, Reason};

/// Shortest turn, milliseconds. A WireGuard handshake is retried after 5 s, and a node that was dead must answer several probes.
const TURN_MS: u64 = 10_000;
/// Holders that are probed although nothing else depends on them.
const WATCHED_MAX: usize = 64;

type Endpoint = (SourceId, IpAddr);

#[derive(Clone, Default)]
pub(super) struct Duplicates {
    /// The records that wait, the next one first.
    queues: BTreeMap<Endpoint, Vec<Box<str>>>,
    /// Until then the holder keeps the address, even if it is dead.
    turn_ends_ms: BTreeMap<Endpoint, u64>,
}

impl Model {
    /// The index of the node that holds an address within its cluster.
    fn holder_of(&self, (source, address): Endpoint) -> Option<u32> {
        if source == OWN && self.settings.underlay.contains(&address) {
            return Some(NODE_INDEX_LOCAL);
        }
        self.nodes.first_claimant(source, address)
    }

    /// The node other than `index` that holds a record's tunnel endpoint.
    pub(super) fn rival_of(
        &self,
        source: SourceId,
        record: &NodeRecord,
        index: Option<u32>,
    ) -> Option<u32> {
        let holder = self.holder_of((source, self.path_to(record)?.0));
        holder.filter(|_| holder != index)
    }

    /// The records that wait for the tunnel endpoint of this one.
    pub(in crate::model) fn duplicates_of(
        &self,
        source: SourceId,
        record: &NodeRecord,
    ) -> &[Box<str>] {
        let endpoint = self.path_to(record).map(|(address, _)| (source, address));
        let queue = endpoint.and_then(|of| self.nodes.duplicates.queues.get(&of));
        queue.map_or(&[], Vec::as_slice)
    }

    /// Makes a record wait if another one holds its tunnel endpoint. Returns true if the caller must not place it.
    pub(super) fn queue_duplicate(
        &mut self,
        source: SourceId,
        name: &str,
        record: &Arc<NodeRecord>,
    ) -> bool {
        let (Some(holder), Some((address, _))) =
            (self.rival_of(source, record, None), self.path_to(record))
        else {
            return false;
        };
        let endpoint = (source, address);
        // The order of a listing says nothing, so the choice of the last run stays.
        let displaces = self.listing
            && self.remote_node_at(holder).is_some_and(|held| {
                self.path_to(held.record).is_some_and(|of| of.0 == address)
                    && self.traces_of(record, endpoint) > self.traces_of(held.record, endpoint)
            });
        if displaces {
            self.displace(endpoint, holder);
        } else {
            self.enqueue(endpoint, name.into(), Arc::clone(record));
        }
        !displaces
    }

    /// How many of a record's router addresses and keys the kernel has for its cluster's node at that address.
    fn traces_of(&self, record: &NodeRecord, (source, address): Endpoint) -> usize {
        let held = self.actual.node_at(tables::address(address));
        let id = self.sources.cluster_id(source);
        let Some((index, _)) = held.filter(|(_, node)| Some(node.cluster_id) == id) else {
            return 0;
        };
        let routers = record.routers.iter().filter(|router| {
            let entry = self.actual.ipcache.get(&tables::host_key(**router));
            entry.is_some_and(|of| of.node_index == index)
        });
        let keys = record.keys.iter();
        let keys = keys.filter(|of| self.wireguard.peers.contains_key(&of.key));
        routers.count() + keys.count()
    }

    fn enqueue(&mut self, endpoint: Endpoint, name: Box<str>, record: Arc<NodeRecord>) {
        let (source, address) = endpoint;
        self.refuse(
            Item::Node(source, name.clone()),
            Reason::AddressConflict,
            format!("node {}/{name}", self.sources.name(source)),
            format!(
                "another node of its cluster has its address {address} too, and only the one that answers is reached; \
                 remove the outdated record there with `clustermesh delete node NAME`"
            ),
        );
        let queue = self.nodes.duplicates.queues.entry(endpoint).or_default();
        queue.push(name.clone());
        self.nodes.insert((source, name), record, None);
        self.nodes_changed = true;
    }

    /// Forgets a record that waits.
    pub(super) fn dequeue(&mut self, source: SourceId, name: &str, record: &NodeRecord) {
        for address in &record.underlay {
            let (queues, endpoint) = (&mut self.nodes.duplicates.queues, (source, *address));
            if let Some(queue) = queues.get_mut(&endpoint) {
                queue.retain(|of| **of != *name);
                if queue.is_empty() {
                    queues.remove(&endpoint);
                }
            }
        }
    }

    /// Sends the holder to the end of the queue, and returns its name.
    fn displace(&mut self, endpoint: Endpoint, holder: u32) -> Option<Box<str>> {
        let name = self.nodes.names.get(&holder)?.clone();
        let record = self.withdraw_node(endpoint.0, &name)?;
        self.enqueue(endpoint, name.clone(), record);
        Some(name)
    }

    /// Gives each address that has lost its holder to the next record.
    pub(super) fn promote_duplicates(&mut self) {
        let queues = self.nodes.duplicates.queues.iter();
        let free = queues.filter(|(endpoint, _)| self.holder_of(**endpoint).is_none());
        let next = free.filter_map(|((source, _), queue)| Some((*source, queue.first()?.clone())));
        self.renew_named(next.collect());
    }

    fn contested(&self) -> impl Iterator<Item = (Endpoint, u32)> {
        let endpoints = self.nodes.duplicates.queues.keys();
        let held = endpoints.filter_map(|of| Some((*of, self.holder_of(*of)?)));
        held.filter(|(_, holder)| *holder != NODE_INDEX_LOCAL)
    }

    /// The holders for whose addresses others wait. Their death must be noticed without traffic to them.
    pub(in crate::model) fn contested_nodes(&self) -> impl Iterator<Item = u32> {
        self.contested().map(|(_, holder)| holder).take(WATCHED_MAX)
    }

    /// The dead holders whose turn is over.
    pub(in crate::model) fn ended_turns(&self, now_ms: u64) -> Vec<(Endpoint, u32)> {
        let ended = self.contested().filter(|(endpoint, holder)| {
            let end_ms = self.nodes.duplicates.turn_ends_ms.get(endpoint);
            self.nodes.dead.contains(holder) && end_ms.is_none_or(|end_ms| now_ms >= *end_ms)
        });
        ended.collect()
    }

    pub(in crate::model) fn take_turns(&mut self, now_ms: u64) {
        let ended = self.ended_turns(now_ms);
        let ends = &mut self.nodes.duplicates.turn_ends_ms;
        ends.retain(|_, end_ms| now_ms < *end_ms);
        ends.extend(
            ended
                .iter()
                .map(|(endpoint, _)| (*endpoint, now_ms + TURN_MS)),
        );
        let mut displaced = Vec::new();
        for (endpoint, holder) in ended {
            displaced.extend(
                self.displace(endpoint, holder)
                    .map(|name| (endpoint.0, name)),
            );
        }
        self.promote_duplicates();
        // One that held it only as a further address returns to the maps.
        self.renew_named(displaced);
    }
}
