//! State of each peer, for status, waits and metrics. While this replica leads, it comes from its own links, otherwise
//! from the leader.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_client::{Client, ClientConfig, ClientError, Route};
use clustermesh_rpc::v1::ConnectionFailure;
use clustermesh_rpc::v1::peer_status::State;
use clustermesh_rpc::v1::{PeerStatus, SourceRevision};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::addresses::AddressBook;
use super::meeting::NOT_DIALLED;
use crate::config::{Origin, PeerConfig};
use crate::mesh::gossip::wire::{Hint, Leading, SILENCE_MAX};
use crate::store::Store;

/// A peer must say its present revision by then.
const REVISION_TIMEOUT: Duration = Duration::from_secs(3);
/// Two rounds of gossip.
const TOLD_FOR: Duration = Duration::from_secs(1);
/// Most bytes that are kept of an error's text. The peer may have written it.
const MAX_ERROR_BYTES: usize = 1024;
/// The same for each meeting point.
const MAX_DIAL_ERROR_BYTES: usize = 320;
/// Status at a replica that does not lead and has heard nothing from the leader.
const NOT_TOLD: &str = "status unknown: no report from the leader yet";

/// All configured peers; clones share them.
#[derive(Debug, Clone, Default)]
pub struct PeerStatuses {
    inner: Arc<Mutex<Inner>>,
    pub(crate) addresses: AddressBook,
    /// Makes the links ask their peers for the revision.
    pub(super) awaited: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Inner {
    peers: BTreeMap<String, Peer>,
    told: Option<Told>,
    /// When a client of this replica last waited for the peers' revisions.
    awaited_here: Option<Instant>,
}

#[derive(Debug)]
struct Peer {
    /// The link's, while this replica leads and is connected.
    linked: Option<Client>,
    /// For questions of a replica that does not lead; it connects when it is first asked.
    asked: Client,
    /// The endpoint of the link's last handshake, until somebody takes it.
    reached: Option<String>,
    /// Source address of the peer's last call to this replica.
    caller: Option<IpAddr>,
    /// The last one that any replica has got.
    hint: Option<Hint>,
    /// Its time, if this replica has got it.
    hinted_here: Option<Instant>,
    /// Without what stands in the store: revisions and counts.
    status: PeerStatus,
}

/// The leader's last report.
#[derive(Debug)]
struct Told {
    term: u64,
    heard: Instant,
    peers: BTreeMap<String, PeerStatus>,
}

impl Inner {
    /// The status of `peer`: this replica's own while it `leads`, else what the leader told of it.
    fn status(&self, name: &str, peer: &Peer, leads: bool) -> PeerStatus {
        if leads {
            return peer.status.clone();
        }
        let heard = self
            .told
            .as_ref()
            .filter(|told| told.heard.elapsed() < SILENCE_MAX)
            .and_then(|told| told.peers.get(name));
        heard.cloned().unwrap_or_else(|| PeerStatus {
            last_error: NOT_TOLD.to_owned(),
            meeting_points: peer.status.meeting_points.clone(),
            ..begun(name, peer.status.relay, peer.status.of_roster)
        })
    }
}

fn begun(peer: &str, relay: bool, of_roster: bool) -> PeerStatus {
    PeerStatus {
        relay,
        of_roster,
        cluster: peer.to_owned(),
        state: State::Connecting.into(),
        refused_incomplete: true,
        ..PeerStatus::default()
    }
}

impl PeerStatuses {
    /// A peer that is configured, and how it is reached.
    ///
    /// # Errors
    /// The configuration cannot be used.
    pub(super) fn add(
        &self,
        peer: &PeerConfig,
        config: &ClientConfig,
        route: Option<Arc<dyn Route>>,
    ) -> Result<(), ClientError> {
        let meeting_point = |name: &str| {
            let fault = if peer.entry_points().any(|entry| entry.name == name) {
                String::new()
            } else {
                format!("meeting point {name}: {NOT_DIALLED}")
            };
            (name.to_owned(), fault)
        };
        let known = Peer {
            linked: None,
            asked: Client::new_through(config, route)?,
            reached: None,
            caller: None,
            hint: None,
            hinted_here: None,
            status: PeerStatus {
                meeting_points: peer.via.names().map(meeting_point).collect(),
                ..begun(&peer.name, peer.relay, peer.origin == Origin::Roster)
            },
        };
        self.addresses.remove(&peer.name);
        self.inner.lock().peers.insert(peer.name.clone(), known);
        Ok(())
    }

    pub(super) fn remove(&self, name: &str) {
        self.addresses.remove(name);
        self.inner.lock().peers.remove(name);
    }

    /// Notes the source address of a call by the peer `name`. Its server may have moved there.
    pub fn called_from(&self, name: &str, address: IpAddr) {
        if let Some(peer) = self.inner.lock().peers.get_mut(name) {
            peer.caller = Some(address);
        }
    }

    pub(crate) fn is_listed(&self, name: &str) -> bool {
        self.inner.lock().peers.contains_key(name)
    }

    pub(crate) fn caller(&self, name: &str) -> Option<IpAddr> {
        self.inner.lock().peers.get(name)?.caller
    }

    pub(super) fn take_hint(&self, hint: Hint) {
        self.note_hint(hint, Some(Instant::now()));
    }

    pub(crate) fn take_told_hints(&self, hints: Vec<Hint>) {
        hints
            .into_iter()
            .for_each(|hint| self.note_hint(hint, None));
    }

    fn note_hint(&self, hint: Hint, hinted_here: Option<Instant>) {
        if let Some(peer) = self.inner.lock().peers.get_mut(&hint.peer) {
            (peer.hint, peer.hinted_here) = (Some(hint), hinted_here);
        }
    }

    pub(crate) fn hints_to_tell(&self) -> Vec<Hint> {
        let inner = self.inner.lock();
        let is_fresh = |peer: &&Peer| peer.hinted_here.is_some_and(|at| at.elapsed() < TOLD_FOR);
        inner
            .peers
            .values()
            .filter(is_fresh)
            .filter_map(|peer| peer.hint.clone())
            .collect()
    }

    /// Makes the copies' cursors follow the peers closely for a second, whichever replica leads.
    pub(crate) fn await_revisions(&self) {
        self.inner.lock().awaited_here = Some(Instant::now());
        self.hurry_links();
    }

    pub(crate) fn is_awaited_here(&self) -> bool {
        let since = self.inner.lock().awaited_here;
        since.is_some_and(|at| at.elapsed() < TOLD_FOR)
    }

    pub(crate) fn hurry_links(&self) {
        self.awaited.send_replace(());
    }

    pub(super) fn hint(&self, name: &str) -> Option<Hint> {
        self.inner.lock().peers.get(name)?.hint.clone()
    }

    /// Points the own client of a peer at its present servers.
    pub(super) fn set_endpoints(&self, name: &str, endpoints: Vec<String>) {
        if let Some(peer) = self.inner.lock().peers.get(name) {
            // The link reports a list that cannot be used.
            _ = peer.asked.set_endpoints(endpoints);
        }
    }

    /// All peers by name, without revisions and counts, as the replica of `store` knows them.
    #[must_use]
    pub fn all(&self, store: &Store) -> Vec<PeerStatus> {
        let leads = store.leading_term().is_some();
        let inner = self.inner.lock();
        let peers = inner.peers.iter();
        peers
            .map(|(name, peer)| inner.status(name, peer, leads))
            .collect()
    }

    /// Returns the report of the leader in `term` for the other replicas.
    pub(crate) fn to_tell(&self, term: u64) -> Leading {
        let inner = self.inner.lock();
        let peers = inner.peers.values();
        Leading {
            term,
            peers: peers.map(|peer| peer.status.clone()).collect(),
        }
    }

    /// Takes what a leader told. One of an older term is not heard while a newer one is.
    pub(crate) fn take_from_leader(&self, leading: Leading) {
        let mut inner = self.inner.lock();
        let newer = inner
            .told
            .as_ref()
            .is_some_and(|told| told.term > leading.term && told.heard.elapsed() < SILENCE_MAX);
        if newer {
            return;
        }
        // Peers that this replica is not configured with are not its own to tell of.
        let peers = leading
            .peers
            .into_iter()
            .filter(|peer| inner.peers.contains_key(&peer.cluster))
            .map(|peer| (peer.cluster.clone(), peer))
            .collect();
        inner.told = Some(Told {
            term: leading.term,
            heard: Instant::now(),
            peers,
        });
    }

    pub(super) fn update(&self, peer: &str, change: impl FnOnce(&mut PeerStatus)) {
        if let Some(peer) = self.inner.lock().peers.get_mut(peer) {
            change(&mut peer.status);
        }
    }

    pub(super) fn connected(&self, peer: &str, client: Client) {
        if let Some(peer) = self.inner.lock().peers.get_mut(peer) {
            peer.reached = Some(client.endpoint());
            peer.linked = Some(client);
            peer.status.last_contact_unix_ms = clustermesh_raft::wall_clock();
        }
    }

    /// `fault` is empty if the dial has succeeded.
    pub(super) fn dialled_through(&self, peer: &str, meeting_point: &str, mut fault: String) {
        fault.truncate(fault.floor_char_boundary(MAX_DIAL_ERROR_BYTES));
        self.update(peer, |status| {
            if let Some(last) = status.meeting_points.get_mut(meeting_point) {
                *last = fault;
            }
        });
    }

    pub(super) fn heard(&self, peer: &str) {
        self.update(peer, |status| {
            status.last_contact_unix_ms = clustermesh_raft::wall_clock();
        });
    }

    /// Resets the status, which is of an earlier term. Only the next leader knows the peer's state.
    pub(super) fn not_leading(&self, name: &str) {
        if let Some(peer) = self.inner.lock().peers.get_mut(name) {
            peer.linked = None;
            peer.status = PeerStatus {
                reconnects: peer.status.reconnects,
                meeting_points: std::mem::take(&mut peer.status.meeting_points),
                ..begun(name, peer.status.relay, peer.status.of_roster)
            };
        }
    }

    pub(super) fn ended(
        &self,
        peer: &str,
        state: State,
        failure: ConnectionFailure,
        mut reason: String,
    ) {
        reason.truncate(reason.floor_char_boundary(MAX_ERROR_BYTES));
        if let Some(peer) = self.inner.lock().peers.get_mut(peer) {
            peer.linked = None;
            peer.status.set_state(state);
            peer.status.set_failure(failure);
            peer.status.last_error = reason;
            peer.status.reconnects += 1;
        }
    }

    pub(super) fn take_reached(&self, name: &str) -> Option<String> {
        self.inner.lock().peers.get_mut(name)?.reached.take()
    }

    pub(super) fn client(&self, name: &str) -> Option<Client> {
        let inner = self.inner.lock();
        let peer = inner.peers.get(name)?;
        Some(peer.linked.as_ref().unwrap_or(&peer.asked).clone())
    }

    /// A client of each peer, for questions to its server.
    #[must_use]
    pub fn clients(&self) -> Vec<(String, Client)> {
        let inner = self.inner.lock();
        let peers = inner.peers.iter();
        peers
            .map(|(name, peer)| {
                let client = peer.linked.as_ref().unwrap_or(&peer.asked);
                (name.clone(), client.clone())
            })
            .collect()
    }

    /// Asks the peer itself for its present revision, over the leader's link or a connection of its own.
    ///
    /// # Errors
    /// A text that says why there is no answer.
    pub async fn present_revision(
        &self,
        store: &Store,
        peer: &str,
    ) -> Result<SourceRevision, String> {
        let leads = store.leading_term().is_some();
        let client = {
            let inner = self.inner.lock();
            let Some(known) = inner.peers.get(peer) else {
                return Err(format!("cluster {peer} is not a peer"));
            };
            let status = inner.status(peer, known, leads);
            let copied = matches!(status.state(), State::Syncing | State::Synced);
            let client = if leads {
                known.linked.as_ref()
            } else {
                Some(&known.asked)
            };
            // Without a copy there is nothing to wait for but the reason: a refused peer is connected to again and
            // again.
            client.filter(|_| copied).cloned().ok_or_else(|| {
                let reason = match status.last_error.as_str() {
                    "" => "the first connection is still being set up",
                    error => error,
                };
                format!("cluster {peer} is not connected: {reason}")
            })?
        };
        match timeout(REVISION_TIMEOUT, ask(&client, peer)).await {
            Ok(Ok(source)) => Ok(source),
            Ok(Err(error)) => Err(format!("cluster {peer}: {error}")),
            Err(_) => Err(format!("cluster {peer} does not answer")),
        }
    }
}

/// A linearizable read of one key: its header has the revision.
async fn ask(client: &Client, peer: &str) -> Result<SourceRevision, ClientError> {
    let response = client
        .range(RangeRequest {
            key: config_key(peer).into(),
            count_only: true,
            ..RangeRequest::default()
        })
        .await?;
    let header = response.header.unwrap_or_default();
    Ok(SourceRevision {
        cluster: peer.to_owned(),
        store_id: header.cluster_id,
        revision: header.revision,
    })
}

/// The key of a cluster's configuration.
pub(super) fn config_key(cluster: &str) -> Vec<u8> {
    clustermesh_api::keys::RecordKey::ClusterConfig {
        cluster: cluster.to_owned(),
    }
    .to_bytes()
}
