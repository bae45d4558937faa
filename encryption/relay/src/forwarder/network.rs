//! The forwarder's transports: raw sockets, a stream to each replica, and the nodes that relay. Also this node's public endpoints.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use clustermesh_relay_core::chooser::{Link, Path};
use clustermesh_relay_core::switch::OWN_LINK;
use clustermesh_relay_core::wire::{
    Greeter, Label, Nonce, Tag, binding_request, bound_address, runs,
};
use clustermesh_rpc::v1::{RelayDatagram, RelayLink, RelayMessage};
use tokio::sync::Notify;

use super::feed::{Device, Settings};
use super::node_relay::NodeRelay;
use super::raw::Raw;
use crate::hop::Hop;
use crate::udp::Batch;

/// An open stream to a replica, and that replica's links.
pub struct Stream {
    pub hop: Hop,
    links: Vec<RelayLink>,
    /// The replicas that this one reaches, with itself; 0 until it says so.
    pub replicas: u32,
    begun: Instant,
}

impl Stream {
    pub fn new(hop: Hop) -> Self {
        Self {
            hop,
            links: Vec::new(),
            replicas: 0,
            begun: Instant::now(),
        }
    }

    /// Takes a message, and returns its batch.
    pub fn take(&mut self, message: RelayMessage) -> Option<RelayDatagram> {
        let mut channels = self.hop.queue.channels();
        if let Some(listed) = message.links {
            (self.links, self.replicas) = (listed.links, listed.replicas);
        }
        if let Some(offer) = message.udp_offer {
            channels.greeter = Some(Greeter::new(*offer.tag.first_chunk()?, &offer.key, true));
        }
        let now = self.begun.elapsed();
        message
            .datagram
            .inspect(|batch| channels.note_traffic(batch, now))
    }

    /// The address that answers binding requests for this link, and their tag. For the own cluster, that is the dialled entry point.
    fn reflector(&self, link: &RelayLink, is_entry_point: bool) -> Option<(SocketAddr, Tag)> {
        if link.id == OWN_LINK && is_entry_point {
            let tag = self.hop.queue.channels().tag()?;
            return Some((self.hop.udp.as_ref()?.1.remote, tag));
        }
        Some((link.reflector.parse().ok()?, *link.tag.first_chunk()?))
    }

    /// Takes the replica's UDP, and returns its batches.
    pub fn take_udp(&mut self, batch: Batch<'_>) -> Vec<RelayDatagram> {
        let (mut channels, now) = (self.hop.queue.channels(), self.begun.elapsed());
        let mut batches = Vec::new();
        for (label, data) in runs(batch.data, batch.segment, Label::of) {
            match label {
                Some(label) => batches.extend(channels.restore(label, data, batch.segment, now)),
                None => data
                    .chunks(batch.segment)
                    .for_each(|one| _ = channels.accept(one, now)),
            }
        }
        batches
    }
}

pub struct Network {
    pub settings: Settings,
    pub streams: BTreeMap<u64, Stream>,
    /// In the order of the settings.
    pub node_relays: Vec<NodeRelay>,
    /// For IPv4 and IPv6.
    raw: [Option<Arc<Raw>>; 2],
    /// The last binding request to each peer's entry point.
    asked: BTreeMap<String, Nonce>,
    /// The endpoints of this node's ports, as those peers see them.
    seen: BTreeMap<(u16, String), SocketAddr>,
    rounds: usize,
    /// A stream has ended, or has told its number of replicas.
    pub streams_changed: Arc<Notify>,
}

impl Network {
    pub fn new(settings: Settings, raw: [Option<Arc<Raw>>; 2]) -> Self {
        Self {
            settings,
            streams: BTreeMap::new(),
            node_relays: Vec::new(),
            raw,
            asked: BTreeMap::new(),
            seen: BTreeMap::new(),
            rounds: 0,
            streams_changed: Arc::default(),
        }
    }

    /// Returns the relayed paths to a device.
    pub fn paths_to(&self, device: &Device) -> Vec<Path> {
        if device.uses_node_relays {
            let relays = self.node_relays.iter().enumerate();
            let connected = relays.filter(|(_, relay)| relay.queue.is_some());
            return connected
                .map(|(number, _)| Path::NodeRelay(number))
                .collect();
        }
        let mut paths = Vec::new();
        for (&stream, open) in &self.streams {
            for of in open
                .links
                .iter()
                .filter(|link| link.cluster == device.cluster)
            {
                let link = Link { stream, id: of.id };
                paths.extend(of.udp.then_some(Path::RelayUdp(link)));
                paths.push(Path::RelayTcp(link));
            }
        }
        paths
    }

    /// Returns false if the batch is dropped.
    pub fn send(&mut self, to: &Device, path: Path, data: &[u8], segment: usize) -> bool {
        let (link, udp) = match path {
            Path::Direct(address) | Path::Public(address) => {
                let mut datagrams = data.chunks(segment);
                return datagrams.all(|one| self.send_raw(to.own_port, address, one));
            }
            Path::NodeRelay(number) => {
                let relay = self.node_relays.get(number);
                return relay
                    .is_some_and(|relay| data.chunks(segment).all(|one| relay.send(to, one)));
            }
            Path::RelayUdp(link) => (link, true),
            Path::RelayTcp(link) => (link, false),
        };
        let batch = RelayDatagram {
            cluster: to.cluster.clone(),
            from_node: String::new(),
            to_node: to.node.clone(),
            from_port: to.own_port.into(),
            to_port: to.port.into(),
            data: Bytes::copy_from_slice(data),
            segment: u32::try_from(segment).unwrap_or(u32::MAX),
            link: link.id,
            udp,
        };
        let stream = self.streams.get_mut(&link.stream);
        stream.is_some_and(|open| open.hop.send(batch, open.begun.elapsed()))
    }

    /// Returns the reason for each node that relays and has no connection.
    pub fn relay_faults(&self) -> BTreeMap<String, String> {
        let relays = self.settings.node_relays.keys().zip(&self.node_relays);
        let faults = relays.filter_map(|(node, relay)| Some((node.clone(), relay.fault.clone()?)));
        faults.collect()
    }

    /// A replica that is cut off knows of too few.
    pub fn running_replicas(&self) -> usize {
        let told = self.streams.values().map(|open| open.replicas);
        told.max().unwrap_or(0) as usize
    }

    /// Greets the replicas with which there is bulk traffic.
    pub fn greet(&mut self) {
        for open in self.streams.values_mut() {
            let now = open.begun.elapsed();
            if self.settings.has_channels && open.hop.queue.channels().is_due(now) {
                open.hop.greet(self.settings.probe_bytes, now);
            }
        }
    }

    fn send_raw(&self, from_port: u16, to: SocketAddr, datagram: &[u8]) -> bool {
        let raw = self.raw[usize::from(to.is_ipv6())].as_ref();
        raw.is_some_and(|raw| raw.send(from_port, to, datagram))
    }

    /// Asks each peer's entry point for this node's public endpoints.
    pub fn ask_for_bindings(&mut self) {
        let mut by_peer: BTreeMap<&String, Vec<(SocketAddr, Tag)>> = BTreeMap::new();
        for open in self.streams.values() {
            for link in &open.links {
                if let Some(reflector) = open.reflector(link, self.settings.is_entry_point) {
                    by_peer.entry(&link.cluster).or_default().push(reflector);
                }
            }
        }
        self.seen.retain(|(_, peer), _| by_peer.contains_key(peer));
        self.asked.clear();
        self.rounds += 1;
        for (peer, links) in by_peer {
            // A load balancer picks the replica, which knows only the tags of its own links.
            let (to, tag) = links[self.rounds % links.len()];
            let nonce: Nonce = rand::random();
            self.asked.insert(peer.clone(), nonce);
            for port in self.settings.ports {
                self.send_raw(port, to, &binding_request(tag, nonce));
            }
        }
    }

    pub fn take_binding(&mut self, port: u16, response: &[u8]) {
        for (peer, nonce) in &self.asked {
            if let Some(address) = bound_address(response, *nonce) {
                self.seen.insert((port, peer.clone()), address);
            }
        }
    }

    /// Returns the endpoint at which that device may reach this node's. A peer without an entry point gets another peer's view.
    pub fn public_for(&self, device: &Device) -> Option<SocketAddr> {
        let port = device.own_port;
        if let Some(address) = self.settings.public_address {
            return Some(SocketAddr::new(address, port));
        }
        let any = || Some(self.seen.iter().find(|(of, _)| of.0 == port)?.1);
        let own = self.seen.get(&(port, device.cluster.clone()));
        own.or_else(any).copied()
    }
}
