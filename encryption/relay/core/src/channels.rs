//! UDP between a node and its server, for bulk traffic. On their stream, TLS and HTTP/2 would cost more than WireGuard itself.
//!
//! As in TURN, a *channel* is a number that stands for the header of a batch, and it fits into the [`Label`]. Both ends see the stream
//! in one order, so they number headers without a message: each new one of a batch with several datagrams opens the next channel.
//!
//! Greetings have full size, and say how many channels their sender knows. A batch takes the stream unless a fresh greeting covers it.
//! So a firewall or a narrow link costs only speed.

use std::collections::VecDeque;
use std::time::Duration;

use clustermesh_rpc::v1::RelayDatagram;

use crate::switch::is_probe;
use crate::wire::{GREETING_BYTES, Greeter, Label, NAME_BYTES_MAX, Tag};

/// Channels of one direction. The oldest makes room. Both ends must have the same limit.
const CHANNELS_MAX: usize = 128;
const GREET_EVERY: Duration = Duration::from_millis(150);
const FRESH_FOR: Duration = Duration::from_millis(600);
/// A node greets until this long after the last bulk traffic.
const AWAKE_FOR: Duration = Duration::from_secs(5);

/// The channels of one direction.
#[derive(Debug, Default)]
struct Headers {
    /// The newest first. It has the number `opened`.
    open: VecDeque<RelayDatagram>,
    opened: u32,
}

impl Headers {
    fn number_of(&self, batch: &RelayDatagram) -> Option<u32> {
        let age = self.open.iter().position(|of| {
            (of.link, of.udp, of.from_port, of.to_port)
                == (batch.link, batch.udp, batch.from_port, batch.to_port)
                && (&of.from_node, &of.to_node, &of.cluster)
                    == (&batch.from_node, &batch.to_node, &batch.cluster)
        })?;
        Some(self.opened - u32::try_from(age).ok()?)
    }

    fn get(&self, number: u32) -> Option<&RelayDatagram> {
        self.open.get(self.opened.checked_sub(number)? as usize)
    }

    /// Opens a channel if the batch calls for one.
    fn note(&mut self, batch: &RelayDatagram) {
        let names = [&batch.cluster, &batch.from_node, &batch.to_node];
        if is_bulk(batch)
            && self.opened < u32::MAX
            && names.iter().all(|name| name.len() <= NAME_BYTES_MAX)
            && self.number_of(batch).is_none()
        {
            self.open.truncate(CHANNELS_MAX - 1);
            self.open.push_front(RelayDatagram {
                data: Default::default(),
                ..batch.clone()
            });
            self.opened += 1;
        }
    }
}

fn is_bulk(batch: &RelayDatagram) -> bool {
    batch.data.len() > batch.segment as usize
}

/// One end of a node's stream.
#[derive(Debug, Default)]
pub struct Channels {
    /// `None` until the server's offer.
    pub greeter: Option<Greeter>,
    sent: Headers,
    received: Headers,
    /// By the last greeting: the newest channel that the other end knows, and the size that passes.
    known: u32,
    proven_bytes: usize,
    fresh_until: Duration,
    awake_until: Duration,
    greet_at: Duration,
}

impl Channels {
    /// The tag of their datagrams.
    #[must_use]
    pub fn tag(&self) -> Option<Tag> {
        Some(self.greeter.as_ref()?.tag)
    }

    /// Takes the batch's datagrams and labels them, if they may go by UDP. Otherwise the batch must take the stream.
    pub fn take_for_udp(&mut self, batch: &mut RelayDatagram, now: Duration) -> Option<Vec<u8>> {
        self.note_traffic(batch, now);
        let label = self.label_for(batch, now)?;
        let mut data = Vec::from(std::mem::take(&mut batch.data));
        label.write(&mut data, batch.segment as usize);
        Some(data)
    }

    /// Call this for each batch that leaves on the stream's own connection, in that order.
    pub fn number_sent(&mut self, batch: &RelayDatagram) {
        self.sent.note(batch);
    }

    /// Probes stay on the stream, so that a full UDP buffer does not make a path seem down.
    fn label_for(&self, batch: &RelayDatagram, now: Duration) -> Option<Label> {
        let segment = batch.segment as usize;
        if now >= self.fresh_until || segment > self.proven_bytes || is_probe(batch) {
            return None;
        }
        let number = self.sent.number_of(batch).filter(|of| *of <= self.known)?;
        let [a, b, c, d] = number.to_be_bytes();
        let (tag, devices) = (self.tag()?, [[a, b], [c, d]].map(u16::from_be_bytes));
        Label::fits(&batch.data, segment).then_some(Label { tag, devices })
    }

    /// Call this for each batch that comes on the stream's own connection, in that order.
    pub fn number_received(&mut self, batch: &RelayDatagram) {
        self.received.note(batch);
    }

    /// Returns the batch that datagrams with this label stand for.
    pub fn restore(
        &mut self,
        label: Label,
        data: &[u8],
        segment: usize,
        now: Duration,
    ) -> Option<RelayDatagram> {
        let [high, low] = label.devices.map(u32::from);
        let header = self.received.get((high << 16) | low);
        let header = header.filter(|_| self.tag() == Some(label.tag))?;
        let mut data = data.to_vec();
        Label::default().write(&mut data, segment);
        let batch = RelayDatagram {
            data: data.into(),
            segment: u32::try_from(segment).ok()?,
            ..header.clone()
        };
        self.note_traffic(&batch, now);
        Some(batch)
    }

    /// Call this for each batch that comes by the stream or a lane.
    pub fn note_traffic(&mut self, batch: &RelayDatagram, now: Duration) {
        if is_bulk(batch) {
            self.awake_until = now + AWAKE_FOR;
        }
    }

    /// Returns whether the node must greet now. The server only answers.
    #[must_use]
    pub fn is_due(&self, now: Duration) -> bool {
        (self.greet_at..self.awake_until).contains(&now)
    }

    /// Returns a greeting of so many bytes. An end that gets none admits to no channel, because UDP may pass only one way.
    pub fn greet(&mut self, bytes: usize, now: Duration) -> Option<Vec<u8>> {
        self.greet_at = now + GREET_EVERY;
        let known = if now < self.fresh_until {
            self.received.opened
        } else {
            0
        };
        let mut body = known.to_be_bytes().to_vec();
        body.resize(body.len().max(bytes.saturating_sub(GREETING_BYTES)), 0);
        Some(self.greeter.as_mut()?.seal(&body))
    }

    /// Returns whether the datagram is a new greeting of the other end.
    pub fn accept(&mut self, datagram: &[u8], now: Duration) -> bool {
        let body = self.greeter.as_mut().and_then(|of| of.open(datagram));
        let Some(known) = body.and_then(<[u8]>::first_chunk::<4>) else {
            return false;
        };
        (self.known, self.proven_bytes) = (u32::from_be_bytes(*known), datagram.len());
        self.fresh_until = now + FRESH_FOR;
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START: Duration = Duration::ZERO;

    /// A node and its server.
    fn ends() -> [Channels; 2] {
        [true, false].map(|is_node| Channels {
            greeter: Some(Greeter::new([1; 3], b"key", is_node)),
            ..Channels::default()
        })
    }

    fn batch(link: u64, segment: u32, count: usize) -> RelayDatagram {
        let mut one = vec![0_u8; segment as usize];
        one[0] = 4;
        RelayDatagram {
            link,
            segment,
            data: one.repeat(count).into(),
            ..RelayDatagram::default()
        }
    }

    fn greet(from: &mut Channels, to: &mut Channels, now: Duration) {
        assert!(to.accept(&from.greet(100, now).unwrap(), now));
    }

    /// Returns whether the batch has gone by UDP. Otherwise it is in `stream`.
    fn pass(
        from: &mut Channels,
        to: &mut Channels,
        stream: &mut VecDeque<RelayDatagram>,
        sent: &RelayDatagram,
        now: Duration,
    ) -> bool {
        let mut batch = sent.clone();
        match from.take_for_udp(&mut batch, now) {
            Some(data) => {
                let (label, segment) = (Label::of(&data).unwrap(), sent.segment as usize);
                assert_eq!(to.restore(label, &data, segment, now).as_ref(), Some(sent));
                true
            }
            None => {
                from.number_sent(&batch);
                stream.push_back(batch);
                false
            }
        }
    }

    #[test]
    fn udp_is_used_only_while_greetings_of_that_size_pass_both_ways() {
        let [mut node, mut server] = ends();
        let (node, server, stream) = (&mut node, &mut server, &mut VecDeque::new());
        let bulk = batch(1, 100, 2);
        node.note_traffic(&batch(1, 100, 1), START);
        assert!(!node.is_due(START));
        assert!(!pass(server, node, stream, &bulk, START));
        node.number_received(&bulk);
        node.note_traffic(&bulk, START);
        assert!(node.is_due(START) && !node.is_due(AWAKE_FOR));
        greet(node, server, START);
        assert!(!pass(server, node, stream, &bulk, START));
        greet(server, node, START);
        greet(node, server, START);
        assert!(pass(server, node, stream, &bulk, START));
        assert!(pass(server, node, stream, &batch(1, 32, 1), START));
        assert!(!pass(server, node, stream, &batch(1, 101, 2), START));
        assert!(!pass(server, node, stream, &bulk, FRESH_FOR));
        greet(node, server, FRESH_FOR);
        assert!(!pass(server, node, stream, &bulk, FRESH_FOR));
    }

    proptest! {
        #[test]
        fn a_batch_keeps_its_header_while_the_stream_lags_drops_and_channels_close(
            steps in proptest::collection::vec((0..9_u8, 0..200_u64, 1..4_usize), 0..900),
        ) {
            let ([mut node, mut server], mut stream) = (ends(), VecDeque::new());
            greet(&mut node, &mut server, START);
            for (step, link, count) in steps {
                let sent = batch(link, 32, count);
                match step {
                    0 => greet(&mut server, &mut node, START),
                    1 => _ = node.take_for_udp(&mut sent.clone(), START),
                    2 => stream.drain(..).for_each(|batch: RelayDatagram| server.number_received(&batch)),
                    _ => _ = pass(&mut node, &mut server, &mut stream, &sent, START),
                }
                prop_assert!(server.received.open.len() <= CHANNELS_MAX);
            }
        }
    }
}
