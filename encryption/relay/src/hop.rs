//! The sending side of a relay stream, with the UDP channels beside it. Nodes and servers use the same.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_rpc::v1::RelayDatagram;

use crate::stream::Queue;
use crate::udp::{Flow, Socket};

/// The way to the other end of a stream.
#[derive(Debug)]
pub struct Hop {
    /// The stream.
    pub queue: Queue,
    /// The socket and flow of its channels. Only a node's stream has any.
    pub udp: Option<(Arc<Socket>, Flow)>,
}

impl Hop {
    /// Begins without UDP.
    #[must_use]
    pub fn new(queue: Queue) -> Self {
        Self { queue, udp: None }
    }

    /// Returns false if the batch is dropped.
    pub fn send(&mut self, mut batch: RelayDatagram, now: Duration) -> bool {
        let segment = batch.segment as usize;
        let labelled = self.queue.channels().take_for_udp(&mut batch, now);
        match (labelled, &self.udp) {
            (Some(data), Some((socket, flow))) => socket.send(*flow, &data, segment),
            (Some(_), None) => false,
            (None, _) => self.queue.send(batch),
        }
    }

    /// Sends a greeting of so many bytes.
    pub fn greet(&mut self, bytes: usize, now: Duration) {
        let Some((socket, flow)) = &self.udp else {
            return;
        };
        let greeting = self.queue.channels().greet(bytes, now);
        if let Some(greeting) = greeting {
            socket.send(*flow, &greeting, greeting.len());
        }
    }
}
