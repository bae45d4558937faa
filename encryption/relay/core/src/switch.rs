//! Decides where a replica forwards datagrams: from a node to a link, or from a link to a node.
//!
//! It never forwards between two peers. Of two own nodes, one must be a machine at the entry port.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_rpc::v1::RelayDatagram;

use crate::probe::{PROBE_BYTES_MAX, sender_of};
use crate::rate::Bucket;
use crate::wire::NAME_BYTES_MAX;

/// The most that GRO joins.
const BATCH_BYTES_MAX: usize = 64 << 10;
/// WireGuard's shortest message.
const SEGMENT_BYTES_MIN: usize = 32;
/// A message takes processor time whatever its size, so it counts as at least so many bytes.
const CHARGED_BYTES_MIN: usize = 512;

/// The other end of a stream, by its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Party {
    /// A node of this cluster.
    Node(String),
    /// The same, if it is a machine that has come by the entry port.
    Machine(String),
    /// A server of that cluster.
    Peer(String),
}

/// Number of a stream. None is used twice.
pub type StreamId = u64;

/// The link that stands for the own cluster. It ends at the same replica.
pub const OWN_LINK: StreamId = u64::MAX;

/// The rate that a batch uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Account {
    ToPeer(String),
    FromPeer(String),
    /// The sender, within the own cluster.
    Node(String),
}

/// Why datagrams are not forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Dropped {
    /// They are neither WireGuard's nor probes, or too long.
    #[error("malformed")]
    Malformed,
    /// The receiver has no stream to this replica, or they are probes and the replica drains.
    #[error("no-route")]
    NoRoute,
    /// The receiver's queue is full.
    #[error("full")]
    Full,
    /// Their pair's datagrams have waited too long in the receiver's queue.
    #[error("delay")]
    Delay,
    /// The peer, or a sender within the cluster, has used up its rate.
    #[error("rate-limit")]
    RateLimit,
    /// They came by UDP, and belong to no link.
    #[error("stranger")]
    Stranger,
}

/// The open streams of one replica.
#[derive(Debug, Default)]
pub struct Switch {
    opened: StreamId,
    parties: BTreeMap<StreamId, Party>,
    /// The oldest first; never empty.
    nodes: BTreeMap<String, Vec<StreamId>>,
    /// Probes have their own. Otherwise a path would seem down whenever it is full.
    buckets: BTreeMap<(Account, bool), Bucket>,
    cluster: String,
    mbits_per_peer: u32,
    is_draining: bool,
}

impl Switch {
    /// Allows each peer so many Mbit/s in each direction.
    #[must_use]
    pub fn new(mbits_per_peer: u32) -> Self {
        Self {
            mbits_per_peer,
            ..Self::default()
        }
    }

    /// Names the own cluster, for the batches on [`OWN_LINK`].
    #[must_use]
    pub fn of_cluster(self, cluster: String) -> Self {
        Self { cluster, ..self }
    }

    /// The streams of a node, the oldest first.
    #[must_use]
    pub fn streams_of(&self, node: &str) -> &[StreamId] {
        self.nodes.get(node).map_or(&[], Vec::as_slice)
    }

    fn newest(&self, node: &str) -> Result<StreamId, Dropped> {
        self.streams_of(node)
            .last()
            .copied()
            .ok_or(Dropped::NoRoute)
    }

    fn is_machine(&self, stream: StreamId) -> bool {
        matches!(self.parties.get(&stream), Some(Party::Machine(_)))
    }

    /// Adds a stream.
    pub fn open(&mut self, party: Party) -> StreamId {
        self.opened += 1;
        if let Party::Node(name) | Party::Machine(name) = &party {
            let streams = self.nodes.entry(name.clone()).or_default();
            streams.push(self.opened);
        }
        self.parties.insert(self.opened, party);
        self.opened
    }

    /// Removes a stream.
    pub fn close(&mut self, stream: StreamId) {
        if let Some(Party::Node(name) | Party::Machine(name)) = self.parties.remove(&stream)
            && let Some(streams) = self.nodes.get_mut(&name)
        {
            streams.retain(|open| *open != stream);
            if streams.is_empty() {
                self.nodes.remove(&name);
                for is_probe in [false, true] {
                    self.buckets
                        .remove(&(Account::Node(name.clone()), is_probe));
                }
            }
        }
    }

    /// From now on data passes, but probes do not. So nodes choose another path before this one ends.
    pub fn drain(&mut self) {
        self.is_draining = true;
    }

    /// Writes the true sender into a batch from `stream`, and returns the stream that gets it.
    ///
    /// # Errors
    /// The batch must be dropped.
    pub fn route(
        &mut self,
        stream: StreamId,
        batch: &mut RelayDatagram,
        now: Duration,
    ) -> Result<StreamId, Dropped> {
        if !is_well_formed(batch) {
            return Err(Dropped::Malformed);
        }
        // GRO may have joined several probes.
        let segment = batch.segment as usize;
        if self.is_draining
            && batch
                .data
                .chunks(segment)
                .all(|one| sender_of(one).is_some())
        {
            return Err(Dropped::NoRoute);
        }
        let (receiver, account) = match self.parties.get(&stream).ok_or(Dropped::NoRoute)? {
            Party::Node(name) | Party::Machine(name) if batch.link == OWN_LINK => {
                let receiver = self.newest(&batch.to_node)?;
                if !self.is_machine(stream) && !self.is_machine(receiver) {
                    return Err(Dropped::NoRoute);
                }
                batch.cluster.clone_from(&self.cluster);
                batch.from_node.clone_from(name);
                batch.udp = false;
                (receiver, Account::Node(name.clone()))
            }
            Party::Node(name) | Party::Machine(name) => {
                let Some(Party::Peer(cluster)) = self.parties.get(&batch.link) else {
                    return Err(Dropped::NoRoute);
                };
                batch.cluster.clone_from(cluster);
                batch.from_node.clone_from(name);
                (batch.link, Account::ToPeer(cluster.clone()))
            }
            Party::Peer(cluster) => {
                batch.cluster.clone_from(cluster);
                batch.link = stream;
                (
                    self.newest(&batch.to_node)?,
                    Account::FromPeer(cluster.clone()),
                )
            }
        };
        let key = (account, is_probe(batch));
        let (bucket, bytes) = (self.buckets.entry(key).or_default(), batch.data.len());
        let taken = bucket.take(bytes.max(CHARGED_BYTES_MIN), self.mbits_per_peer, now);
        taken.map(|()| receiver).map_err(|_| Dropped::RateLimit)
    }
}

/// Returns whether the batch is a single probe.
#[must_use]
pub fn is_probe(batch: &RelayDatagram) -> bool {
    batch.data.len() <= PROBE_BYTES_MAX.min(batch.segment as usize)
        && sender_of(&batch.data).is_some()
}

fn is_well_formed(batch: &RelayDatagram) -> bool {
    let segment = batch.segment as usize;
    let is_known = |one: &[u8]| matches!(one, [1..=4, 0, 0, 0, ..]) || sender_of(one).is_some();
    segment >= SEGMENT_BYTES_MIN
        && (SEGMENT_BYTES_MIN..=BATCH_BYTES_MAX).contains(&batch.data.len())
        && batch.from_node.len().max(batch.to_node.len()) <= NAME_BYTES_MAX
        && batch.data.chunks(segment).all(is_known)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::PING;

    fn batch(kind: u8, to: &str) -> RelayDatagram {
        RelayDatagram {
            cluster: "forged".to_owned(),
            from_node: "forged".to_owned(),
            to_node: to.to_owned(),
            data: [kind, 0, 0, 0].repeat(250).into(),
            segment: 1_000,
            ..RelayDatagram::default()
        }
    }

    #[test]
    fn a_peer_past_its_rate_loses_only_its_own_data() {
        let mut switch = Switch::new(8);
        switch.open(Party::Node("n1".into()));
        let [west, again, north] =
            ["west", "west", "north"].map(|name| switch.open(Party::Peer(name.into())));
        let mut passed = |stream, kind, ms| {
            let now = Duration::from_millis(ms);
            let routed = (0..500).map(|_| switch.route(stream, &mut batch(kind, "n1"), now));
            routed.flatten().count()
        };
        assert_eq!(passed(west, 4, 0), 101);
        assert_eq!(passed(again, 4, 0), 0);
        assert_eq!(passed(west, PING, 0), 101);
        assert_eq!(passed(north, 4, 0), 101);
        assert_eq!(passed(west, 4, 50), 50);
    }

    #[test]
    fn a_draining_replica_passes_handshakes_and_data_but_no_probes() {
        let mut switch = Switch::new(8);
        let node = switch.open(Party::Node("n1".into()));
        let link = switch.open(Party::Peer("west".into()));
        switch.drain();
        for (from, segment) in [(node, 1_000), (link, 1_000), (link, 500)] {
            for kind in [1, 2, 4, PING] {
                let mut sent = RelayDatagram {
                    link,
                    segment,
                    ..batch(kind, "n1")
                };
                let routed = switch.route(from, &mut sent, Duration::ZERO);
                assert_eq!(routed.err(), (kind == PING).then_some(Dropped::NoRoute));
            }
        }
    }

    #[test]
    fn other_protocols_do_not_pass_even_behind_a_good_datagram() {
        let mut switch = Switch::new(8);
        let west = switch.open(Party::Peer("west".into()));
        let cut = |segment| RelayDatagram {
            segment,
            ..batch(4, "n1")
        };
        for mut sent in [batch(9, "n1"), batch(4, &"n".repeat(254)), cut(0), cut(501)] {
            let routed = switch.route(west, &mut sent, Duration::ZERO);
            assert_eq!(routed, Err(Dropped::Malformed));
        }
    }

    #[test]
    fn a_machine_past_its_rate_loses_only_its_own_data() {
        let mut switch = Switch::new(8);
        switch.open(Party::Node("n1".into()));
        let machines = ["v1", "v2"].map(|name| switch.open(Party::Machine(name.into())));
        let sent = RelayDatagram {
            link: OWN_LINK,
            ..batch(4, "n1")
        };
        for stream in machines {
            let routed = (0..500).map(|_| switch.route(stream, &mut sent.clone(), Duration::ZERO));
            assert_eq!(routed.flatten().count(), 101);
            switch.close(stream);
        }
        assert!(switch.buckets.is_empty());
    }

    proptest! {
        #[test]
        fn own_nodes_talk_only_if_one_is_a_machine_and_under_their_true_names(
            are_machines in any::<[bool; 3]>(),
            from in 0..3_usize,
            to in 0..3_usize,
        ) {
            let mut switch = Switch::new(1_000).of_cluster("east".into());
            let streams = [0_usize, 1, 2].map(|number| {
                let party = if are_machines[number] { Party::Machine } else { Party::Node };
                switch.open(party(number.to_string()))
            });
            let mut sent = RelayDatagram { link: OWN_LINK, udp: true, ..batch(4, &to.to_string()) };
            let receiver = switch.route(streams[from], &mut sent, Duration::ZERO).ok();
            prop_assert_eq!(receiver, (are_machines[from] || are_machines[to]).then_some(streams[to]));
            if receiver.is_some() {
                prop_assert_eq!((sent.cluster.as_str(), sent.from_node, sent.udp), ("east", from.to_string(), false));
            }
        }

        #[test]
        fn datagrams_pass_only_between_a_node_and_a_peer_under_their_true_names(
            steps in proptest::collection::vec((0..6_u8, 0..9_u64, 0..9_u64, "[ab]"), 0..60),
        ) {
            let mut switch = Switch::new(1_000);
            let mut open: BTreeMap<StreamId, Party> = BTreeMap::new();
            for (step, stream, link, name) in steps {
                if step < 2 {
                    let party = if step == 0 { Party::Node(name) } else { Party::Peer(name) };
                    open.insert(switch.open(party.clone()), party);
                    continue;
                }
                if step == 2 {
                    switch.close(stream);
                    open.remove(&stream);
                    continue;
                }
                let mut sent = RelayDatagram { link, ..batch(4, &name) };
                let receiver = switch.route(stream, &mut sent, Duration::ZERO).ok();
                match (open.get(&stream), open.get(&link)) {
                    (Some(Party::Node(node)), Some(Party::Peer(_))) => {
                        prop_assert_eq!((receiver, &sent.from_node), (Some(link), node));
                    }
                    (Some(Party::Peer(peer)), _) => {
                        let node = Party::Node(name);
                        let newest = open.iter().rfind(|(_, party)| **party == node).map(|(id, _)| *id);
                        prop_assert_eq!((receiver, &sent.cluster, sent.link), (newest, peer, stream));
                    }
                    _ => prop_assert_eq!(receiver, None),
                }
            }
        }
    }
}
