//! Decides where a replica forwards a WireGuard datagram: from a node to a peer's server, or from there to a node.
//!
//! It never forwards between two peers or two own nodes. A peer has a stream for each of its replicas, and its nodes may not
//! be connected to all of those. So the relay learns, as a switch does, behind which stream each node is.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_api::v1::RelayDatagram;

const DATAGRAM_BYTES_MAX: usize = 16 << 10;
const NAME_BYTES_MAX: usize = 253;
/// Nodes of one peer whose stream is remembered. Past that, all are learnt again.
const LEARNT_NODES_MAX: usize = 16_384;
/// WireGuard answers data within ten seconds.
const LEARNT_FOR: Duration = Duration::from_secs(12);

/// The other end of a stream, by its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Party {
    /// A node of this cluster.
    Node(String),
    /// A server of that cluster.
    Peer(String),
}

/// Number of a stream. None is used twice.
pub type StreamId = u64;

/// Why a datagram is not forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Dropped {
    /// It is not WireGuard's, or too long.
    #[error("malformed")]
    Malformed,
    /// The receiver has no stream to this replica.
    #[error("no-route")]
    NoRoute,
    /// The receiver's queue is full.
    #[error("full")]
    Full,
}

/// The open streams of one replica.
#[derive(Debug, Default)]
pub struct Routes {
    opened: StreamId,
    nodes: BTreeMap<String, Streams>,
    peers: BTreeMap<String, Streams>,
}

#[derive(Debug, Default)]
struct Streams {
    /// The oldest first; never empty.
    open: Vec<StreamId>,
    /// The stream and time of the last datagram from each node of a peer.
    learnt: BTreeMap<String, (StreamId, Duration)>,
}

impl Routes {
    /// Adds a stream.
    pub fn open(&mut self, party: &Party) -> StreamId {
        self.opened += 1;
        let entry = match party {
            Party::Node(name) => self.nodes.entry(name.clone()),
            Party::Peer(name) => self.peers.entry(name.clone()),
        };
        entry.or_default().open.push(self.opened);
        self.opened
    }

    /// Removes a stream.
    pub fn close(&mut self, party: &Party, stream: StreamId) {
        let (all, name) = match party {
            Party::Node(name) => (&mut self.nodes, name),
            Party::Peer(name) => (&mut self.peers, name),
        };
        if let Some(streams) = all.get_mut(name) {
            streams.open.retain(|open| *open != stream);
            streams.learnt.retain(|_, (on, _)| *on != stream);
            if streams.open.is_empty() {
                all.remove(name);
            }
        }
    }

    /// The clusters that `party` can send to. A peer does not learn of the others.
    #[must_use]
    pub fn peers_for(&self, party: &Party) -> Vec<String> {
        match party {
            Party::Node(_) => self.peers.keys().cloned().collect(),
            Party::Peer(_) => Vec::new(),
        }
    }

    /// Writes the true sender into a datagram from `stream`, and returns the streams that get it. `now` counts from any fixed moment.
    ///
    /// # Errors
    /// The datagram must be dropped.
    pub fn route(
        &mut self,
        from: &Party,
        stream: StreamId,
        datagram: &mut RelayDatagram,
        now: Duration,
    ) -> Result<Vec<StreamId>, Dropped> {
        if !matches!(datagram.data[..], [1..=4, 0, 0, 0, ..])
            || datagram.data.len() > DATAGRAM_BYTES_MAX
            || datagram.from_node.len().max(datagram.to_node.len()) > NAME_BYTES_MAX
        {
            return Err(Dropped::Malformed);
        }
        match from {
            Party::Node(name) => {
                datagram.from_node.clone_from(name);
                let peer = self.peers.get(&datagram.cluster).ok_or(Dropped::NoRoute)?;
                Ok(match peer.learnt.get(&datagram.to_node) {
                    Some((on, at)) if now.saturating_sub(*at) < LEARNT_FOR => vec![*on],
                    // WireGuard drops the duplicates.
                    _ => peer.open.clone(),
                })
            }
            Party::Peer(name) => {
                datagram.cluster.clone_from(name);
                let learnt = &mut self.peers.get_mut(name).ok_or(Dropped::NoRoute)?.learnt;
                if learnt.len() >= LEARNT_NODES_MAX {
                    learnt.clear();
                }
                learnt.insert(datagram.from_node.clone(), (stream, now));
                let node = self.nodes.get(&datagram.to_node);
                let newest = node.and_then(|node| node.open.last());
                Ok(vec![*newest.ok_or(Dropped::NoRoute)?])
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn datagram(cluster: &str, from: &str, to: &str) -> RelayDatagram {
        RelayDatagram {
            cluster: cluster.to_owned(),
            from_node: from.to_owned(),
            to_node: to.to_owned(),
            data: vec![4_u8, 0, 0, 0].into(),
            ..RelayDatagram::default()
        }
    }

    #[test]
    fn a_node_is_answered_on_the_stream_where_it_was_heard() {
        let (node, west) = (Party::Node("n1".into()), Party::Peer("west".into()));
        let mut routes = Routes::default();
        let [own, first, second] = [&node, &west, &west].map(|party| routes.open(party));
        let answer = |routes: &mut Routes, now| {
            routes.route(&node, own, &mut datagram("west", "", "w1"), now)
        };
        let start = Duration::ZERO;
        assert_eq!(answer(&mut routes, start), Ok(vec![first, second]));
        let heard = routes.route(&west, first, &mut datagram("", "w1", "n1"), start);
        assert_eq!(heard, Ok(vec![own]));
        assert_eq!(answer(&mut routes, start), Ok(vec![first]));
        assert_eq!(answer(&mut routes, LEARNT_FOR), Ok(vec![first, second]));
        routes.close(&west, first);
        assert_eq!(answer(&mut routes, start), Ok(vec![second]));
        assert_eq!(routes.peers_for(&node), ["west"]);
        assert!(routes.peers_for(&west).is_empty());
        routes.close(&west, second);
        assert_eq!(answer(&mut routes, start), Err(Dropped::NoRoute));
    }

    #[test]
    fn a_peer_cannot_fill_the_memory_or_send_other_protocols() {
        let (mut routes, west) = (Routes::default(), Party::Peer("west".into()));
        let stream = routes.open(&west);
        let mut send =
            |mut sent: RelayDatagram| routes.route(&west, stream, &mut sent, Duration::ZERO);
        for number in 0..=LEARNT_NODES_MAX {
            assert_eq!(
                send(datagram("", &number.to_string(), "n1")),
                Err(Dropped::NoRoute)
            );
        }
        assert_eq!(
            send(datagram("", &"w".repeat(254), "n1")),
            Err(Dropped::Malformed)
        );
        for data in [b"GET /".to_vec(), [4, 0, 0, 0].repeat(4_097)] {
            let sent = RelayDatagram {
                data: data.into(),
                ..datagram("", "w1", "n1")
            };
            assert_eq!(send(sent), Err(Dropped::Malformed));
        }
        assert!(routes.peers["west"].learnt.len() <= LEARNT_NODES_MAX);
    }

    proptest! {
        #[test]
        fn datagrams_pass_only_between_a_node_and_a_peer_under_their_true_names(
            steps in proptest::collection::vec((0..6_u8, any::<usize>(), "[ab]", "[ab]", "[ab]"), 0..60),
        ) {
            let mut routes = Routes::default();
            let mut open: Vec<(StreamId, Party)> = Vec::new();
            for (step, place, cluster, from, to) in steps {
                if step < 2 || open.is_empty() {
                    let party = if step == 0 { Party::Node(from) } else { Party::Peer(cluster) };
                    open.push((routes.open(&party), party));
                    continue;
                }
                let (stream, party) = open[place % open.len()].clone();
                if step == 2 {
                    routes.close(&party, stream);
                    open.retain(|(other, _)| *other != stream);
                    continue;
                }
                let mut sent = datagram(&cluster, &from, &to);
                let streams = routes.route(&party, stream, &mut sent, Duration::ZERO).unwrap_or_default();
                let (named, receiver) = match party {
                    Party::Node(_) => (Party::Node(sent.from_node), Party::Peer(cluster)),
                    Party::Peer(_) => (Party::Peer(sent.cluster), Party::Node(to)),
                };
                prop_assert_eq!(named, party);
                prop_assert_eq!(streams.is_empty(), open.iter().all(|(_, other)| *other != receiver));
                prop_assert!(streams.iter().all(|id| open.contains(&(*id, receiver.clone()))));
            }
        }
    }
}
