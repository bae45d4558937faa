//! The open streams of one replica, and the way of each batch between them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clustermesh_relay::hop::Hop;
use clustermesh_relay::stream::{Bundle, Queue};
use clustermesh_relay::udp::{Batch, Flow, Socket};
use clustermesh_relay_core::switch::{Dropped, OWN_LINK, Party, StreamId, Switch};
use clustermesh_relay_core::wire::{Devices, Greeter, Label, Tag, binding_response, runs, tag_of};
use clustermesh_rpc::v1::{RelayDatagram, RelayLink, RelayLinks, RelayMessage, RelayUdpOffer};
use tokio::sync::Notify;

use crate::metrics::{ClusterLabels, ReasonLabels, RelayMetrics};

/// A connection notices a revocation when it is used. So a stream sends heartbeats this often while it receives UDP.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// A stream to a peer's server.
#[derive(Default)]
struct Link {
    /// As nodes get it.
    listed: RelayLink,
    /// Its number at the replica that has dialled.
    slot: Option<u64>,
    devices: Devices,
    greeter: Option<Greeter>,
    /// The socket and flow of the last greeting. Datagrams from elsewhere are dropped.
    udp: Option<(Arc<Socket>, Flow)>,
    /// It has carried a batch, on any path.
    used: Arc<Notify>,
}

struct Stream {
    hop: Hop,
    check_at: Duration,
    /// The version of the links that its node has.
    told: u64,
    /// The number that all streams of its forwarder have, behind a load balancer.
    slot: Option<u64>,
    /// The number by which its lanes name it. It is random, because they may reach another replica.
    number: u64,
    /// Its part of the metric.
    lanes: i64,
}

pub(super) struct Streams {
    switch: Switch,
    streams: HashMap<StreamId, Stream>,
    links: BTreeMap<StreamId, Link>,
    /// Listed only while machines may come by the entry port.
    own_link: Option<RelayLink>,
    replicas: u32,
    /// Counts changes of the listed links.
    version: u64,
    /// The streams that peers and nodes have dialled.
    accepted: HashMap<Tag, StreamId>,
    by_number: HashMap<u64, (Party, StreamId)>,
    begun: Instant,
    metrics: RelayMetrics,
}

impl Streams {
    /// With `own_cluster`, it also relays within that one.
    pub fn new(mbits_per_peer: u32, own_cluster: Option<String>, metrics: RelayMetrics) -> Self {
        Self {
            switch: Switch::new(mbits_per_peer).of_cluster(own_cluster.clone().unwrap_or_default()),
            streams: HashMap::new(),
            links: BTreeMap::new(),
            replicas: 0,
            version: own_cluster.is_some().into(),
            own_link: own_cluster.map(|cluster| RelayLink {
                id: OWN_LINK,
                cluster,
                ..RelayLink::default()
            }),
            accepted: HashMap::new(),
            by_number: HashMap::new(),
            begun: Instant::now(),
            metrics,
        }
    }

    pub fn open(&mut self, party: Party, queue: Queue) -> StreamId {
        let id = self.switch.open(party.clone());
        self.streams.insert(
            id,
            Stream {
                hop: Hop::new(queue),
                check_at: Duration::ZERO,
                told: 0,
                slot: None,
                number: 0,
                lanes: 0,
            },
        );
        if let Party::Peer(cluster) = party {
            let link = self.links.entry(id).or_default();
            (link.listed.id, link.listed.cluster) = (id, cluster);
            self.note_change();
        }
        id
    }

    pub fn close(&mut self, id: StreamId) {
        self.switch.close(id);
        if let Some(mut stream) = self.streams.remove(&id) {
            stream.report(0, &self.metrics);
            self.by_number.remove(&stream.number);
            let tag = stream.hop.queue.channels().tag();
            if let Some(tag) = tag {
                self.accepted.remove(&tag);
            }
        }
        if self.links.remove(&id).is_some() {
            self.accepted.retain(|_, link| *link != id);
            self.note_change();
        }
    }

    pub fn drain(&mut self) {
        self.switch.drain();
    }

    pub fn set_replicas(&mut self, replicas: u32) {
        if std::mem::replace(&mut self.replicas, replicas) != replicas {
            self.note_change();
        }
    }

    fn note_change(&mut self) {
        self.version += 1;
        for (id, stream) in &self.streams {
            if !self.links.contains_key(id) {
                stream.hop.queue.hasten();
            }
        }
    }

    /// The stream with this number, if that party has dialled it.
    pub fn bundle(&self, party: &Party, number: u64) -> Option<Bundle> {
        let (_, id) = self
            .by_number
            .get(&number)
            .filter(|known| known.0 == *party)?;
        Some(self.streams.get(id)?.hop.queue.bundle())
    }

    /// Notified whenever the link carries a batch.
    pub fn uses_of(&self, id: StreamId) -> Arc<Notify> {
        let link = self.links.get(&id);
        link.map(|link| Arc::clone(&link.used)).unwrap_or_default()
    }

    /// Changed links go to a node with its heartbeat, so a peer that flaps causes one list a second. Peers get none.
    pub fn heartbeat(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let lanes = stream.hop.queue.lanes();
        stream.report(lanes, &self.metrics);
        let is_news = stream.told != self.version && !self.links.contains_key(&id);
        let listed = self.links.values().map(|link| &link.listed);
        let message = RelayMessage {
            links: is_news.then(|| RelayLinks {
                links: listed.chain(&self.own_link).cloned().collect(),
                replicas: self.replicas,
            }),
            ..RelayMessage::default()
        };
        if stream.hop.queue.tell(message) {
            stream.told = self.version;
        }
    }

    /// The peer of a link, and the address of its UDP.
    pub fn udp_remote(&self, id: StreamId) -> Option<(String, IpAddr)> {
        let link = self.links.get(&id)?;
        Some((
            link.listed.cluster.clone(),
            link.udp.as_ref()?.1.remote.ip(),
        ))
    }

    /// A link sends no datagrams by UDP until this allows it.
    pub fn allow_udp(&mut self, id: StreamId, is_allowed: bool) {
        if let Some(link) = self.links.get_mut(&id)
            && std::mem::replace(&mut link.listed.udp, is_allowed) != is_allowed
        {
            self.note_change();
        }
    }

    /// Whether the caller has a stream here already, and dials this one to reach another replica.
    pub fn has_twin(&self, party: &Party, slot: u64) -> bool {
        match party {
            Party::Peer(_) => self.links.values().any(|link| link.slot == Some(slot ^ 1)),
            Party::Node(name) | Party::Machine(name) => {
                let ids = self.switch.streams_of(name).iter();
                ids.filter_map(|id| self.streams.get(id))
                    .any(|stream| stream.slot == Some(slot))
            }
        }
    }

    /// Offers UDP to the peer or node that has dialled this stream. Returns its number for lanes.
    pub fn accept(&mut self, id: StreamId, party: Party, slot: Option<u64>) -> u64 {
        let number = rand::random_range(1..=u64::MAX);
        let mut tags = std::iter::repeat_with(rand::random::<Tag>);
        if let Some(tag) = tags.find(|tag| !self.accepted.contains_key(tag))
            && let Some(stream) = self.streams.get_mut(&id)
        {
            stream.number = number;
            self.by_number.insert(number, (party, id));
            let key: [u8; 32] = rand::random();
            let greeter = Some(Greeter::new(tag, &key, false));
            match self.links.get_mut(&id) {
                Some(link) => (link.greeter, link.slot) = (greeter, slot),
                None => {
                    stream.hop.queue.channels().greeter = greeter;
                    stream.slot = slot;
                }
            }
            self.accepted.insert(tag, id);
            let (tag, key) = (Bytes::copy_from_slice(&tag), Bytes::copy_from_slice(&key));
            stream.hop.queue.tell(RelayMessage {
                udp_offer: Some(RelayUdpOffer { tag, key }),
                ..RelayMessage::default()
            });
        }
        number
    }

    /// Returns the next greeting of a link; `None` without an offer.
    pub fn greet(&mut self, id: StreamId) -> Option<Vec<u8>> {
        Some(self.links.get_mut(&id)?.greeter.as_mut()?.greet())
    }

    /// Takes a message of a stream.
    pub fn take(&mut self, id: StreamId, message: RelayMessage) {
        let taken = match (message.datagram, self.links.get_mut(&id)) {
            (Some(batch), link) => {
                if let (None, Some(stream)) = (link, self.streams.get_mut(&id)) {
                    let now = self.begun.elapsed();
                    stream.hop.queue.channels().note_traffic(&batch, now);
                }
                // A slice would keep its whole receive buffer alive, which the budget does not count.
                let data = Bytes::copy_from_slice(&batch.data);
                self.forward(id, RelayDatagram { data, ..batch })
            }
            (None, Some(link)) => {
                if let Some(offer) = message.udp_offer
                    && let Some(tag) = offer.tag.first_chunk()
                    && link.greeter.is_none()
                {
                    link.greeter = Some(Greeter::new(*tag, &offer.key, true));
                }
                let fits = message.device.is_none_or(|new| link.devices.learn(new));
                fits.ok_or(Dropped::Malformed)
            }
            (None, None) => Ok(()),
        };
        self.count(taken);
    }

    /// Takes a batch from the socket of the `dialled` link, or from the one for all others. Returns whether it had a greeting.
    pub fn take_udp(
        &mut self,
        dialled: Option<StreamId>,
        socket: &Arc<Socket>,
        batch: Batch<'_>,
    ) -> bool {
        let mut is_greeted = false;
        for (label, data) in runs(batch.data, batch.segment, Label::of) {
            if let Some(label) = label {
                let id = dialled.or_else(|| self.accepted.get(&label.tag).copied());
                let taken = self.take_labelled(id, label, Batch { data, ..batch });
                self.count(taken);
                continue;
            }
            for datagram in data.chunks(batch.segment) {
                let taken = self.take_control(dialled, socket, batch.flow, datagram);
                is_greeted |= taken.is_some();
                self.count(taken.ok_or(Dropped::Stranger));
            }
        }
        is_greeted
    }

    /// Takes a greeting or a binding request. A stranger gets no answer, and leaves no state.
    fn take_control(
        &mut self,
        dialled: Option<StreamId>,
        socket: &Arc<Socket>,
        flow: Flow,
        datagram: &[u8],
    ) -> Option<()> {
        let id = dialled.or_else(|| self.accepted.get(&tag_of(datagram)?).copied())?;
        if let (None, Some(response)) = (dialled, binding_response(datagram, flow.remote)) {
            socket.send(flow, &response, response.len());
            return Some(());
        }
        let Some(link) = self.links.get_mut(&id) else {
            let (hop, now) = (&mut self.streams.get_mut(&id)?.hop, self.begun.elapsed());
            hop.queue.channels().accept(datagram, now).then_some(())?;
            hop.udp = Some((Arc::clone(socket), flow));
            hop.greet(datagram.len(), now);
            return Some(());
        };
        let greeter = link.greeter.as_mut()?;
        greeter.accept(datagram).then_some(())?;
        let before = link.listed.clone();
        if dialled.is_some() {
            link.listed.reflector = flow.remote.to_string();
            link.listed.tag = Bytes::copy_from_slice(&greeter.tag);
        } else {
            let answer = greeter.greet();
            socket.send(flow, &answer, answer.len());
        }
        let known = link.udp.replace((Arc::clone(socket), flow));
        // The next heartbeat decides whether this address may be used.
        if known.is_none_or(|(_, known)| known != flow) {
            self.streams.get(&id)?.hop.queue.hasten();
        }
        if before != link.listed {
            self.note_change();
        }
        Some(())
    }

    fn take_labelled(
        &mut self,
        id: Option<StreamId>,
        label: Label,
        run: Batch<'_>,
    ) -> Result<(), Dropped> {
        let id = id.ok_or(Dropped::Stranger)?;
        let Stream { hop, check_at, .. } = self.streams.get_mut(&id).ok_or(Dropped::Stranger)?;
        let now = self.begun.elapsed();
        if now >= *check_at {
            *check_at = now + CHECK_EVERY;
            hop.queue.tell(RelayMessage::default());
            // The heartbeat checks the sender's rights, and must not rest while only UDP arrives.
            hop.queue.hasten();
        }
        if hop.udp.as_ref().is_some_and(|(_, flow)| *flow == run.flow) {
            let batch = hop
                .queue
                .channels()
                .restore(label, run.data, run.segment, now);
            return self.forward(id, batch.ok_or(Dropped::NoRoute)?);
        }
        let link = self.links.get(&id).filter(|link| {
            link.udp.as_ref().is_some_and(|(_, flow)| *flow == run.flow)
                && link.greeter.as_ref().is_some_and(|of| of.tag == label.tag)
        });
        let link = link.ok_or(Dropped::Stranger)?;
        let [from, to] = link.devices.of(label).ok_or(Dropped::NoRoute)?;
        let mut data = run.data.to_vec();
        Label::default().write(&mut data, run.segment);
        let batch = RelayDatagram {
            cluster: String::new(),
            from_node: from.node.clone(),
            to_node: to.node.clone(),
            from_port: from.port,
            to_port: to.port,
            data: data.into(),
            segment: u32::try_from(run.segment).unwrap_or(0),
            link: link.listed.id,
            udp: true,
        };
        self.forward(batch.link, batch)
    }

    fn forward(&mut self, from: StreamId, mut batch: RelayDatagram) -> Result<(), Dropped> {
        let now = self.begun.elapsed();
        let to = self.switch.route(from, &mut batch, now)?;
        for link in [from, to].iter().filter_map(|id| self.links.get(id)) {
            link.used.notify_one();
        }
        let hop = &mut self.streams.get_mut(&to).ok_or(Dropped::NoRoute)?.hop;
        let (cluster, bytes) = (batch.cluster.clone(), batch.data.len() as u64);
        let is_sent = match self.links.get_mut(&to) {
            Some(link) if batch.udp && Label::fits(&batch.data, batch.segment as usize) => {
                link.send_udp(&hop.queue, batch).ok_or(Dropped::NoRoute)?
            }
            Some(_) => hop.queue.send(batch),
            None => hop.send(batch, now),
        };
        if !is_sent {
            return Err(Dropped::Full);
        }
        let (forwarded, labels) = (&self.metrics.forwarded_bytes, ClusterLabels { cluster });
        forwarded.get_or_create(&labels).inc_by(bytes);
        Ok(())
    }

    fn count(&self, outcome: Result<(), Dropped>) {
        if let Err(dropped) = outcome {
            let labels = ReasonLabels {
                reason: dropped.to_string(),
            };
            self.metrics.dropped.get_or_create(&labels).inc();
        }
    }
}

impl Stream {
    fn report(&mut self, lanes: usize, metrics: &RelayMetrics) {
        let lanes = i64::try_from(lanes).unwrap_or(0);
        metrics
            .lanes
            .inc_by(lanes - std::mem::replace(&mut self.lanes, lanes));
        let drops = self.hop.queue.take_drops();
        for (dropped, count) in [(Dropped::Delay, drops.delay), (Dropped::Full, drops.full)] {
            if count > 0 {
                let reason = dropped.to_string();
                let labels = ReasonLabels { reason };
                metrics.dropped.get_or_create(&labels).inc_by(count);
            }
        }
    }
}

impl Link {
    /// Returns whether the socket has taken the batch; `None` if the other server could not know it.
    fn send_udp(&mut self, queue: &Queue, batch: RelayDatagram) -> Option<bool> {
        let ((socket, flow), tag) = (self.udp.as_ref()?, self.greeter.as_ref()?.tag);
        self.listed.udp.then_some(())?;
        let announce = |device| {
            queue.tell(RelayMessage {
                device: Some(device),
                ..RelayMessage::default()
            })
        };
        let numbers = &mut self.devices;
        let devices = [
            numbers.number(&batch.from_node, batch.from_port, announce)?,
            numbers.number(&batch.to_node, batch.to_port, announce)?,
        ];
        let (mut data, segment) = (Vec::from(batch.data), batch.segment as usize);
        Label { tag, devices }.write(&mut data, segment);
        Some(socket.send(*flow, &data, segment))
    }
}
