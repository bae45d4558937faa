//! Paths to nodes that cannot be reached directly, for example because both are behind NATs that change ports.
//!
//! Within the cluster, a relay is a node with `relay.listen`, to which others keep one TLS connection. Towards a peer, the
//! servers of both clusters relay. Either kind passes on WireGuard's datagrams unchanged and cannot read them.
//!
//! WireGuard does not know of relays. A relayed node has a loopback port as its endpoint, and a task of the agent reads
//! from that port. If one node begins to use the relay, the other follows, because a device answers to the address from
//! which it last heard its peer. Both return to the direct path by the same rule: the agent sends handshakes on both
//! ways, first on the direct one.

mod direct;
mod ends;
mod link;
mod metrics;
mod replicas;
mod server;
mod wire;

use std::collections::HashMap;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clustermesh_api::names::hubble_server_name;
use clustermesh_encryption_core::key::PublicKey;
use clustermesh_node_core::encryption::relay::{Frame, PeerCounts, PeerPath};
use clustermesh_process::budget::Budget;
use clustermesh_process::{Backoff, ClientTls, Drain, LastFault, ServerTls, Tasks};
use tracing::{info, warn};

use crate::base::ticks;
use crate::contract::node::Node;
use crate::encryption::devices::Encryption;
use crate::encryption::report::{RelayablePeer, is_relayed};

use ends::{Ends, Place};
use link::Link;
pub use metrics::RelayMetrics;

/// Interval at which the state of the WireGuard devices is polled. The agent reads it as often.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// Longest such interval while there is no other node that this one could reach through a relay.
const POLL_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Memory for datagrams that wait for connections to relays.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// The same for the servers. Each peer gets a share of it.
const WAITING_FOR_SERVERS_BYTES_MAX: usize = 64 << 20;

/// Starts to relay for others and to use relays, as the configuration says. `encryption` is `None` if nothing is encrypted.
pub fn start(
    node: &Node,
    encryption: Option<Arc<Encryption>>,
    metrics: &RelayMetrics,
    drain: &Drain,
) -> anyhow::Result<()> {
    let Some(certificates) = node.config.client().tls else {
        return Ok(());
    };
    if let Some(address) = node.config.relay.listen() {
        let tls = ServerTls::load(certificates.clone()).context("relay.listen")?;
        let served = server::serve(address, tls, node.clone(), metrics.clone(), drain.clone());
        drain.spawn("relay-server", served);
    }
    drain.spawn(
        "relay-warnings",
        warn_of_plaintext(node.clone(), drain.clone()),
    );
    let Some(encryption) = encryption else {
        return Ok(());
    };
    let tls = ClientTls::load(certificates).context("server.tls")?;
    let followed = follow(
        node.clone(),
        encryption,
        tls,
        metrics.clone(),
        drain.clone(),
    );
    drain.spawn("relay", followed);
    Ok(())
}

/// Names the relayed peers to which this node does not encrypt.
pub fn plaintext_warning(node: &Node) -> Option<String> {
    let settings = node.config.encryption.for_model();
    let mut peers = node.signals.relayed_peers.borrow().clone();
    peers.retain(|peer| !settings.covers(peer, false));
    (!peers.is_empty()).then(|| {
        format!(
            "traffic to {} is not encrypted, so it cannot use the relay: check encryption.mode and [encryption.clusters]",
            peers.join(", ")
        )
    })
}

async fn warn_of_plaintext(node: Node, drain: Drain) {
    let mut relayed = node.signals.relayed_peers.subscribe();
    loop {
        if let Some(warning) = plaintext_warning(&node) {
            warn!("{warning}");
        }
        tokio::select! {
            Ok(()) = relayed.changed() => {}
            () = drain.draining() => return,
        }
    }
}

/// Returns the loopback port to which this node's device sends what is for the peer; `None` if it sends directly.
fn relay_port(peer: &RelayablePeer) -> Option<u16> {
    peer.status
        .endpoint
        .filter(is_relayed)
        .map(|endpoint| endpoint.port())
}

/// Keeps the connections to all relays, and decides for each other node whether to use them.
async fn follow(
    node: Node,
    encryption: Arc<Encryption>,
    tls: ClientTls,
    metrics: RelayMetrics,
    drain: Drain,
) {
    let config = &node.config;
    let budget = Budget::new(WAITING_BYTES_MAX);
    let servers = config.relay.servers.iter();
    let (links, queues): (Vec<Arc<Link>>, Vec<_>) = servers
        .map(|(name, address)| {
            let (link, queue) = Link::new(name, address, budget.clone());
            (Arc::new(link), queue)
        })
        .unzip();
    let ends = Ends::new(
        &config.cluster,
        links.clone(),
        Arc::clone(&encryption),
        metrics.clone(),
        &drain,
    );
    let ends = Arc::new(ends);
    // The connections end with this function.
    let mut connections = drain.group();
    for (number, (link, queue)) in links.into_iter().zip(queues).enumerate() {
        let name = hubble_server_name(&config.cluster, link.node());
        let (tls, ends, cluster) = (tls.clone(), Arc::clone(&ends), config.cluster.clone());
        connections.spawn("relay-link", async move {
            let take = |frame: &[u8]| ends.take(number, &cluster, Frame::decode(frame));
            link.keep(queue, tls, name, take).await;
        });
    }
    let budget = Budget::new(WAITING_FOR_SERVERS_BYTES_MAX);
    let streams = replicas::follow(
        node.clone(),
        Arc::clone(&ends),
        budget,
        Tasks::clone(&drain),
    );
    connections.spawn("relay-streams", streams);
    let mut relayed_peers = node.signals.relayed_peers.subscribe();
    let mut follower = Follower {
        cluster: config.cluster.as_str().into(),
        encryption,
        ends,
        paths: HashMap::new(),
        begun: Instant::now(),
        last_fault: LastFault::default(),
    };
    let mut idle = Backoff::new(POLL_EVERY, POLL_PAUSE_MAX);
    let mut polls = ticks::every(POLL_EVERY);
    loop {
        tokio::select! {
            () = polls.tick() => {}
            () = drain.draining() => return,
        }
        let mut clusters = relayed_peers.borrow_and_update().clone();
        if !config.relay.servers.is_empty() {
            clusters.push(config.cluster.clone());
        }
        let peers = follower.encryption.report().relayable_peers();
        // There are none until the records are known.
        let awaits_peers = peers.is_empty();
        let relayed = tokio::task::block_in_place(|| follower.poll(peers, &clusters));
        metrics.peers.set(relayed);
        if clusters.is_empty() && follower.last_fault.current().is_none() {
            let pause = idle.pause();
            tokio::select! {
                () = tokio::time::sleep(pause), if awaits_peers => {}
                Ok(()) = relayed_peers.changed() => {}
                () = drain.draining() => return,
            }
        }
    }
}

struct Follower {
    cluster: Box<str>,
    encryption: Arc<Encryption>,
    ends: Arc<Ends>,
    paths: HashMap<PublicKey, PeerPath>,
    begun: Instant,
    last_fault: LastFault,
}

impl Follower {
    /// Polls all nodes; only those of `clusters` may use relays. Returns how many do.
    fn poll(&mut self, peers: Vec<RelayablePeer>, clusters: &[String]) -> i64 {
        let may_relay = |peer: &RelayablePeer| clusters.iter().any(|name| **name == *peer.cluster);
        let (peers, others): (Vec<_>, Vec<_>) = peers.into_iter().partition(may_relay);
        let places = peers.iter().map(place_of);
        self.ends.set_known(places.collect());
        let mut before = std::mem::take(&mut self.paths);
        let (mut relayed, mut fault) = (0, None);
        // An earlier run or setting may have left them on a relay.
        for peer in others {
            if let (Some(_), Some(direct)) = (relay_port(&peer), peer.direct)
                && let Err(error) = self.encryption.send_to(&peer.key, direct)
            {
                fault = Some(anyhow::Error::from(error));
            }
        }
        for peer in peers {
            let mut path = before.remove(&peer.key).unwrap_or_default();
            match self.poll_peer(&peer, &mut path) {
                Ok(is_relayed) => relayed += i64::from(is_relayed),
                Err(error) => fault = Some(error),
            }
            self.paths.insert(peer.key, path);
        }
        match fault {
            None => _ = self.last_fault.clear(),
            Some(fault) if self.last_fault.raise(&fault) => warn!(
                fault = self.last_fault.current(),
                "cannot use a relay for a node without a direct path; retrying"
            ),
            Some(_) => {}
        }
        relayed
    }

    /// Polls one node. Returns whether it is reached through a relay.
    fn poll_peer(&self, peer: &RelayablePeer, path: &mut PeerPath) -> anyhow::Result<bool> {
        let status = &peer.status;
        // An agent that was restarted finds the ports that the one before has given to the device.
        let port = relay_port(peer);
        let mut counts = PeerCounts {
            has_answered: status.last_handshake.is_some(),
            received_bytes: status.rx_bytes,
            sent_bytes: status.tx_bytes,
        };
        let direct = peer.direct.and_then(v4);
        if direct.is_some() && peer.cluster != self.cluster {
            counts = counts.with_first_handshake();
        }
        let (now, has_relay) = (self.begun.elapsed(), self.ends.has_relay(&peer.cluster));
        let verdict = path.judge(now, port.is_some(), has_relay, counts);
        if let Some(direct) = peer.direct.filter(|_| verdict.leaves_relay) {
            self.encryption.send_to(&peer.key, direct)?;
            return Ok(false);
        }
        let place = place_of(peer);
        if port.is_none() && !verdict.takes_relay {
            if let Some(end) = self.ends.get(&place) {
                end.set(direct, verdict.refuses_data);
            }
            return Ok(false);
        }
        let opened = self.ends.open(&place, port.unwrap_or(0));
        let end = opened.with_context(|| format!("node {}/{}", peer.cluster, peer.node))?;
        end.set(direct, false);
        if port != Some(end.address().port()) {
            self.encryption.send_to(&peer.key, end.address())?;
            info!(
                cluster = &*peer.cluster,
                node = &*peer.node,
                "the node does not answer directly; it is now reached through a relay"
            );
        }
        Ok(true)
    }
}

fn place_of(peer: &RelayablePeer) -> Place {
    (peer.cluster.clone(), peer.node.clone(), peer.port)
}

/// Copies of handshakes are sent over IPv4 only, which is where NATs are.
fn v4(address: SocketAddr) -> Option<SocketAddrV4> {
    match address {
        SocketAddr::V4(v4) => Some(v4),
        SocketAddr::V6(_) => None,
    }
}
