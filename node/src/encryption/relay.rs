//! Paths to nodes that cannot be reached directly, for example because both are behind NATs that change ports.
//!
//! A relay is a node of the cluster with `relay.listen`. Others keep one TLS connection to it. It passes on WireGuard's
//! datagrams unchanged and cannot read them.
//!
//! WireGuard does not know of relays. A relayed node has a loopback port as its endpoint, and a task of the agent reads
//! from that port. If one node begins to use the relay, the other follows, because a device answers to the address from
//! which it last heard its peer. Both return to the direct path by the same rule: the agent sends handshakes on both
//! ways, first on the direct one.

mod direct;
mod ends;
mod link;
mod metrics;
mod server;
mod wire;

use std::collections::HashMap;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clustermesh_api::names::hubble_server_name;
use clustermesh_encryption_core::key::PublicKey;
use clustermesh_node_core::encryption::relay::{PeerCounts, PeerPath};
use clustermesh_process::budget::Budget;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Backoff, ClientTls, Drain, ServerTls};
use tracing::info;

use crate::base::ticks;
use crate::contract::findings::Findings;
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

/// Starts to relay for others and to use relays, as the configuration says. `encryption` is `None` if nothing is encrypted.
pub fn start(
    node: &Node,
    findings: &Findings,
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
    let Some(encryption) = encryption else {
        return Ok(());
    };
    let (node, ending) = (node.clone(), drain.clone());
    if node.config.relay.servers.is_empty() {
        drain.spawn_finite("relay-cleanup", leave_relays(node, encryption, ending));
    } else {
        let tls = ClientTls::load(certificates).context("relay.servers")?;
        drain.spawn(
            "relay",
            follow(
                node,
                findings.clone(),
                encryption,
                tls,
                metrics.clone(),
                ending,
            ),
        );
    }
    Ok(())
}

/// Sends devices back to the direct path if an earlier run used relays and this one does not.
async fn leave_relays(node: Node, encryption: Arc<Encryption>, drain: Drain) {
    let mut backoff = Backoff::new(POLL_EVERY, POLL_PAUSE_MAX);
    loop {
        tokio::select! {
            () = tokio::time::sleep(backoff.pause()) => {}
            () = drain.draining() => return,
        }
        // There are none until the records are known.
        let peers = encryption.report().peers_of(&node.config.cluster);
        if peers.is_empty() {
            continue;
        }
        backoff.reset();
        let mut is_done = true;
        for peer in peers {
            if let (Some(_), Some(direct)) = (relay_port(&peer), peer.direct) {
                let sent = tokio::task::block_in_place(|| encryption.send_to(&peer.key, direct));
                is_done &= sent.is_ok();
            }
        }
        if is_done {
            return;
        }
    }
}

/// Returns the loopback port to which this node's device sends what is for the peer; `None` if it sends directly.
fn relay_port(peer: &RelayablePeer) -> Option<u16> {
    Some(peer.status.endpoint.filter(is_relayed)?.port())
}

/// Keeps the connections to all relays, and decides for each node of the cluster whether to use them.
async fn follow(
    node: Node,
    findings: Findings,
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
            let (link, queue) = Link::new(name, address, budget.clone(), findings.clone());
            (Arc::new(link), queue)
        })
        .unzip();
    let ends = Ends::new(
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
        let (tls, ends) = (tls.clone(), Arc::clone(&ends));
        connections.spawn("relay-link", async move {
            let take = |frame: &[u8]| ends.take(number, frame);
            link.keep(queue, tls, name, take).await;
        });
    }
    let mut follower = Follower {
        encryption,
        ends,
        paths: HashMap::new(),
        begun: Instant::now(),
        step: Step::new(
            Purpose::Task,
            "cannot use a relay for a node without a direct path",
        ),
    };
    let mut polls = ticks::every(POLL_EVERY);
    loop {
        tokio::select! {
            () = polls.tick() => {}
            () = drain.draining() => return,
        }
        tokio::task::block_in_place(|| follower.poll(&config.cluster));
    }
}

struct Follower {
    encryption: Arc<Encryption>,
    ends: Arc<Ends>,
    paths: HashMap<PublicKey, PeerPath>,
    begun: Instant,
    step: Step,
}

impl Follower {
    /// Polls all nodes of the cluster.
    fn poll(&mut self, cluster: &str) {
        let peers = self.encryption.report().peers_of(cluster);
        let places = peers.iter().map(|peer| (peer.node.clone(), peer.port));
        self.ends.set_known(places.collect());
        let mut before = std::mem::take(&mut self.paths);
        let mut fault = None;
        for peer in peers {
            let mut path = before.remove(&peer.key).unwrap_or_default();
            fault = self.poll_peer(&peer, &mut path).err().or(fault);
            self.paths.insert(peer.key, path);
        }
        self.step.note(&fault.map_or(Ok(()), Err));
    }

    /// Polls one node.
    fn poll_peer(&self, peer: &RelayablePeer, path: &mut PeerPath) -> anyhow::Result<()> {
        let status = &peer.status;
        // An agent that was restarted finds the ports that the one before has given to the device.
        let port = relay_port(peer);
        let counts = PeerCounts {
            has_answered: status.last_handshake.is_some(),
            received_bytes: status.rx_bytes,
            sent_bytes: status.tx_bytes,
        };
        let (now, has_relay) = (self.begun.elapsed(), self.ends.has_relay());
        let verdict = path.judge(now, port.is_some(), has_relay, counts);
        if let Some(direct) = peer.direct.filter(|_| verdict.leaves_relay) {
            self.encryption.send_to(&peer.key, direct)?;
            return Ok(());
        }
        let place: Place = (peer.node.clone(), peer.port);
        let direct = peer.direct.and_then(v4);
        if port.is_none() && !verdict.takes_relay {
            if let Some(end) = self.ends.get(&place) {
                end.set(direct, verdict.refuses_data);
            }
            return Ok(());
        }
        let opened = self.ends.open(&place, port.unwrap_or(0));
        let end = opened.with_context(|| format!("node {}", peer.node))?;
        end.set(direct, false);
        if port != Some(end.address().port()) {
            self.encryption.send_to(&peer.key, end.address())?;
            info!(
                node = &*peer.node,
                "the node does not answer directly; it is now reached through a relay"
            );
        }
        Ok(())
    }
}

/// Copies of handshakes are sent over IPv4 only, which is where NATs are.
fn v4(address: SocketAddr) -> Option<SocketAddrV4> {
    match address {
        SocketAddr::V4(v4) => Some(v4),
        SocketAddr::V6(_) => None,
    }
}
