//! Remembers failed TLS handshakes. They are all that the server sees of an agent with a wrong clock or CA.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_client::failure::classify;
use clustermesh_conditions::handshake::diagnose;
use clustermesh_rpc::v1::{ConnectionFailure, NodeStatus, PeerStatus, node_status, peer_status};
use parking_lot::Mutex;

/// An agent tries again well within this time.
const KEPT_FOR: Duration = Duration::from_secs(30);

/// The time and kind of an address's last failure.
type Failure = Option<(Instant, ConnectionFailure)>;

/// Only the addresses of absent nodes and peers have an entry, so strangers cannot fill it. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailedHandshakes(Arc<Mutex<BTreeMap<IpAddr, Failure>>>);

impl FailedHandshakes {
    pub(crate) fn note(&self, remote: IpAddr, error: &io::Error) {
        let error = classify(error);
        if diagnose(error).is_some()
            && let Some(failure) = self.0.lock().get_mut(&remote.to_canonical())
        {
            *failure = Some((Instant::now(), error));
        }
    }

    /// Sets `handshake_failure` of the absent ones among all nodes and peers, and watches their addresses from now on.
    pub(crate) fn explain(
        &self,
        nodes: &mut [NodeStatus],
        peers: &mut [PeerStatus],
        address_of_peer: impl Fn(&str) -> Option<IpAddr>,
    ) {
        let mut watched = self.0.lock();
        let before = std::mem::take(&mut *watched);
        let mut watch = |address: IpAddr| {
            let address = address.to_canonical();
            let failure = before
                .get(&address)
                .copied()
                .flatten()
                .filter(|(time, _)| time.elapsed() < KEPT_FOR);
            watched.insert(address, failure);
            failure.map(|(_, kind)| kind)
        };
        for node in nodes
            .iter_mut()
            .filter(|node| node.state() == node_status::State::Stale)
        {
            let failure = node
                .underlay_addresses
                .iter()
                .filter_map(|text| watch(text.parse().ok()?))
                .max();
            node.set_handshake_failure(failure.unwrap_or_default());
        }
        for peer in peers
            .iter_mut()
            .filter(|peer| peer.state() != peer_status::State::Synced)
        {
            let failure = address_of_peer(&peer.cluster).and_then(&mut watch);
            peer.set_handshake_failure(failure.unwrap_or_default());
        }
    }
}
