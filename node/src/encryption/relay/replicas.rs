//! Streams to this cluster's servers, which relay to the nodes of peers.
//!
//! A peer's datagrams may arrive at any replica, and replicas do not forward to each other. So the node has a stream to each.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clustermesh_api::v1::{RelayDatagram, RelayMessage};
use clustermesh_client::ClientConfig;
use clustermesh_client::relay::{Queue, keep, receive};
use clustermesh_node_core::encryption::relay::{Frame, relays_for};
use clustermesh_process::Tasks;
use clustermesh_process::budget::Budget;
use tonic::{Status, Streaming};

use super::ends::Ends;
use super::metrics::{Outcome, RelayMetrics};
use crate::contract::node::Node;

/// The open streams, by the number of their endpoint.
#[derive(Default)]
pub struct Replicas(Mutex<BTreeMap<usize, Replica>>);

struct Replica {
    queue: Queue,
    /// The peers that it reaches, by its last heartbeat.
    peers: Vec<String>,
}

impl Replica {
    fn reaches(&self, cluster: &str) -> bool {
        self.peers.iter().any(|peer| peer == cluster)
    }
}

impl Replicas {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<usize, Replica>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether any replica has a stream to the cluster.
    pub fn reach(&self, cluster: &str) -> bool {
        self.lock().values().any(|replica| replica.reaches(cluster))
    }

    /// Sends a datagram to a node of `cluster`. `heard` is as for [`relays_for`].
    pub fn send(
        &self,
        cluster: &str,
        frame: Frame<'_>,
        heard: Option<(usize, Duration)>,
        metrics: &RelayMetrics,
    ) {
        let mut open = self.lock();
        let last = open.keys().next_back().copied().unwrap_or(0);
        let usable: Vec<bool> = (0..=last)
            .map(|number| open.get(&number).is_some_and(|of| of.reaches(cluster)))
            .collect();
        let chosen = relays_for(heard, &usable);
        if chosen.is_empty() {
            metrics.count(Outcome::Unknown);
        }
        for number in chosen {
            let datagram = RelayDatagram {
                cluster: cluster.to_owned(),
                from_node: String::new(),
                to_node: frame.node.to_owned(),
                from_port: frame.from_port.into(),
                to_port: frame.to_port.into(),
                data: frame.datagram.to_vec().into(),
            };
            let is_sent = open
                .get_mut(&number)
                .is_some_and(|of| of.queue.send(datagram));
            metrics.count(if is_sent {
                Outcome::Sent
            } else {
                Outcome::Full
            });
        }
    }
}

/// Keeps a stream to each server while any peer is relayed. Never returns.
pub async fn follow(node: Node, ends: Arc<Ends>, budget: Budget, tasks: Tasks) {
    let mut relayed = node.signals.relayed_peers.subscribe();
    let mut moved = node.signals.server_endpoints.subscribe();
    let (config, mut streams) = (node.config.client(), tasks.group());
    let mut used: Vec<String> = Vec::new();
    loop {
        let endpoints = moved.borrow_and_update().clone();
        let mut wanted = endpoints.unwrap_or_else(|| config.endpoints.clone());
        if relayed.borrow_and_update().is_empty() {
            wanted.clear();
        }
        if wanted != used {
            streams.shutdown().await;
            ends.replicas.lock().clear();
            for (number, endpoint) in wanted.iter().enumerate() {
                let one = ClientConfig {
                    endpoints: vec![endpoint.clone()],
                    ..config.clone()
                };
                let ends = Arc::clone(&ends);
                let kept = keep(one, budget.clone(), move |queue, incoming| {
                    serve(Arc::clone(&ends), number, queue, incoming)
                });
                streams.spawn("relay-stream", kept);
            }
            used = wanted;
        }
        // `node` keeps both senders alive.
        tokio::select! {
            _ = relayed.changed() => {}
            _ = moved.changed() => {}
        }
    }
}

async fn serve(
    ends: Arc<Ends>,
    number: usize,
    queue: Queue,
    incoming: Streaming<RelayMessage>,
) -> Status {
    let (replicas, peers) = (&ends.replicas, Vec::new());
    replicas.lock().insert(number, Replica { queue, peers });
    let take = |message: RelayMessage| {
        if let Some(datagram) = &message.datagram {
            return ends.take(number, &datagram.cluster, frame(datagram));
        }
        let mut open = replicas.lock();
        if let Some(replica) = open.get_mut(&number) {
            replica.peers = message.peers;
        }
    };
    let heartbeat = || -> Result<(), Status> {
        let open = replicas.lock();
        if let Some(replica) = open.get(&number) {
            replica.queue.heartbeat(Vec::new());
        }
        Ok(())
    };
    let status = receive(incoming, take, heartbeat).await;
    replicas.lock().remove(&number);
    status
}

fn frame(datagram: &RelayDatagram) -> Option<Frame<'_>> {
    Some(Frame {
        node: &datagram.from_node,
        to_port: datagram.to_port.try_into().ok()?,
        from_port: datagram.from_port.try_into().ok()?,
        datagram: &datagram.data,
    })
}
