//! The sending side of a relay stream, with the UDP channels beside it. Nodes and servers use the same.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::v1::RelayDatagram;
use clustermesh_client::relay::Queue;
use clustermesh_relay_core::channels::Channels;
use clustermesh_relay_core::switch::is_probe;

use crate::udp::{Flow, Socket};

/// The way to the other end of a stream.
#[derive(Debug)]
pub struct Hop {
    /// The stream.
    pub queue: Queue,
    /// Only a node's stream has any.
    pub channels: Channels,
    /// Their socket and flow.
    pub udp: Option<(Arc<Socket>, Flow)>,
}

impl Hop {
    /// Begins without UDP.
    #[must_use]
    pub fn new(queue: Queue) -> Self {
        Self {
            queue,
            channels: Channels::default(),
            udp: None,
        }
    }

    /// Returns false if the batch is dropped.
    pub fn send(&mut self, batch: RelayDatagram, now: Duration) -> bool {
        let (udp, queue) = (self.udp.as_ref(), &mut self.queue);
        self.channels.send(
            batch,
            now,
            |data, segment| udp.is_some_and(|(socket, flow)| socket.send(*flow, data, segment)),
            |batch| queue.send(is_probe(&batch), batch),
        )
    }

    /// Sends a greeting of so many bytes.
    pub fn greet(&mut self, bytes: usize, now: Duration) {
        if let Some((socket, flow)) = &self.udp
            && let Some(greeting) = self.channels.greet(bytes, now)
        {
            socket.send(*flow, &greeting, greeting.len());
        }
    }
}
