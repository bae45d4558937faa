//! While its own servers send no records, a VM reads those of the peers from their servers.
//!
//! [`DelegateCopies`] checks and maps them, and [`Handover`] decides when the own servers' copies count again.

mod reader;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::agent::{PEER_UNREADABLE, READS_FROM_PEER};
use clustermesh_node_core::policy::RemoteSet;
use clustermesh_peering::{DelegateCopies, Handover, PeerChange, Position};
use clustermesh_rpc::v1::Watermark;
use clustermesh_rpc::v1::agent_watch_response::Message;
use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, SelectAll};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep_until};

use super::{record_cache, selection};
use crate::contract::node::Node;
use reader::{Reader, Update};

/// A server that only restarts is back before half of this.
const BEGINS_WITHIN: Duration = Duration::from_secs(10);
/// The time that returned servers have to catch up with the peers.
const HANDOVER_MAX: Duration = Duration::from_secs(60);

/// The directory of the certificates for the peers.
pub(super) fn tls_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("peer-tls")
}

/// Does nothing on a node, and while the stream works.
pub(super) struct Delegate {
    node: Node,
    state: State,
    handover: Handover,
    returned_at: Instant,
}

enum State {
    Idle,
    BeginsAt(Instant),
    Reading(Box<Outage>),
    /// The cache is missing, which is a condition of its own, or it names no peer.
    Unable,
}

struct Outage {
    copies: DelegateCopies,
    updates: SelectAll<BoxStream<'static, (String, Update)>>,
    /// The servers that have sent the accepted listings.
    sources: BTreeMap<String, String>,
    conditions: BTreeMap<String, Condition>,
}

impl Delegate {
    pub(super) fn new(node: Node) -> Self {
        let mut delegate = Self {
            node,
            state: State::Idle,
            handover: Handover::default(),
            returned_at: Instant::now(),
        };
        delegate.note_outage();
        delegate
    }

    /// Notes that no stream is open.
    pub(super) fn note_outage(&mut self) {
        if self.node.config.machine.is_some() && matches!(self.state, State::Idle) {
            let wait = BEGINS_WITHIN.mul_f64(rand::random_range(0.5..1.0));
            self.state = State::BeginsAt(Instant::now() + wait);
        }
    }

    /// Waits until a peer has sent records, and returns the changes of the cached ones with the revision that they reach. Safe to drop while waiting.
    pub(super) async fn next(&mut self) -> (Vec<PeerChange>, Watermark) {
        loop {
            match &mut self.state {
                State::Idle | State::Unable => return std::future::pending().await,
                State::BeginsAt(start) => {
                    sleep_until(*start).await;
                    let outage = block_in_place(|| Outage::begin(&self.node));
                    self.state = outage.map_or(State::Unable, State::Reading);
                }
                State::Reading(outage) => {
                    let Some((peer, update)) = outage.updates.next().await else {
                        return std::future::pending().await;
                    };
                    if let Some(taken) = block_in_place(|| outage.take(&self.node, peer, update)) {
                        return taken;
                    }
                }
            }
        }
    }

    /// Takes and edits a message of the own servers. Returns the changes that must follow it.
    pub(super) fn filter(&mut self, message: &mut Message) -> Vec<PeerChange> {
        if let Message::Start(start) = message
            && let State::Reading(outage) = std::mem::replace(&mut self.state, State::Idle)
        {
            self.node.findings.replace(READS_FROM_PEER.code, []);
            self.returned_at = Instant::now();
            // A stream resumes only if the peers have changed nothing.
            if start.full_listing {
                block_in_place(|| outage.copies.hand_over(&mut self.handover));
            }
        }
        let is_overdue = self.is_overdue();
        self.handover.filter(message, is_overdue)
    }

    /// Returns the changes to the own servers' copies, once those have had their time to catch up.
    pub(super) fn expire(&mut self) -> Vec<PeerChange> {
        // A new stream may not have sent its first message yet.
        if matches!(self.state, State::Idle) && self.is_overdue() {
            self.handover.expire()
        } else {
            Vec::new()
        }
    }

    fn is_overdue(&self) -> bool {
        self.returned_at.elapsed() > HANDOVER_MAX
    }
}

impl Outage {
    fn begin(node: &Node) -> Option<Box<Self>> {
        let mut messages = record_cache::listing(node.files.dir()).ok()?;
        let pods = match selection::of_message(&messages.next()?)? {
            RemoteSet::All => None,
            RemoteSet::Of(identities) => Some(identities),
        };
        let kvs = messages.flat_map(|message| match message {
            Message::Listing(listing) => listing.kvs,
            _ => Vec::new(),
        });
        let copies = DelegateCopies::new(kvs.map(|kv| (kv.key, kv.value)), pods)?;
        let readers = copies.access().iter();
        let updates = readers.map(|(peer, access)| Reader::updates(node, peer, access));
        Some(Box::new(Self {
            updates: updates.collect(),
            copies,
            sources: BTreeMap::new(),
            conditions: BTreeMap::new(),
        }))
    }

    /// Returns `None` if the update has no records that count.
    fn take(
        &mut self,
        node: &Node,
        peer: String,
        update: Update,
    ) -> Option<(Vec<PeerChange>, Watermark)> {
        let mut reached = Position::default();
        let taken = match update {
            Update::Listed(export, source) => {
                self.sources.insert(peer.clone(), source);
                reached = export.position;
                let listed = self.copies.list(&peer, export);
                listed.map_err(|refusal| refusal.to_string())
            }
            Update::Changed(_, _) if !self.sources.contains_key(&peer) => return None,
            Update::Changed(events, position) => {
                reached = position;
                Ok(self.copies.ingest(&peer, &events, position.revision))
            }
            Update::Failed(error) => Err(error),
        };
        let object = format!("peer {peer}");
        let condition = match &taken {
            Err(error) => {
                self.sources.remove(&peer);
                let cause = format!(
                    "this VM keeps its cached records, because it cannot read them there: {error}"
                );
                PEER_UNREADABLE.raise(object, cause)
            }
            Ok(_) => {
                let source = self.sources.get(&peer)?;
                let mut cause = format!("this VM reads its records from {source}");
                if let Some(refusal) = self.copies.refusal(&peer) {
                    cause = format!("{cause}, and refuses some, such as {refusal}");
                }
                READS_FROM_PEER.raise(object, cause)
            }
        };
        self.conditions.insert(peer.clone(), condition);
        let conditions = self.conditions.values().cloned();
        node.findings.replace(READS_FROM_PEER.code, conditions);
        let watermark = Watermark {
            cluster: peer,
            store_id: reached.store_id,
            revision: reached.revision,
        };
        Some((taken.ok()?, watermark))
    }
}
