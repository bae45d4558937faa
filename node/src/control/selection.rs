//! Asks the record stream for the pods of other clusters that this node needs.

use std::time::Duration;

use clustermesh_node_core::policy::RemoteSet;
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::{AgentWatchRequest, RemoteIdentities};
use tokio::time::{Instant, sleep_until};
use tracing::info;

use crate::contract::node::Node;

/// Pods that are no longer needed go once a stream has had its records for so long.
const SURPLUS_STAYS: Duration = Duration::from_secs(30);
/// Shortest time between two requests, and its growth with their size.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_PER_IDENTITY: Duration = Duration::from_micros(50);
const LAST_RUN: &str = "last run";

/// Keeps the kernel's addresses over a restart, until the features know what they need.
pub(crate) fn inherit(node: &Node, in_kernel: RemoteSet) {
    node.signals.remote_pods().set(LAST_RUN, in_kernel);
}

/// The pods whose addresses the records have from this message on, if it says that.
pub(super) fn of_message(message: &Message) -> Option<RemoteSet> {
    let set = |of: &RemoteIdentities| RemoteSet::Of(of.identities.iter().copied().collect());
    match message {
        Message::Start(start) if !start.full_listing => None,
        Message::Start(start) if !start.lacks_remote_pods => Some(RemoteSet::All),
        Message::Start(start) => Some(
            start
                .remote_identities
                .as_ref()
                .map_or(RemoteSet::EMPTY, set),
        ),
        Message::Events(events) => events.remote_identities.as_ref().map(set),
        _ => None,
    }
}

pub(super) struct Selection {
    node: Node,
    /// Of the present stream.
    asked: RemoteSet,
    next_request: Instant,
    /// When this run first had its records.
    listed_at: Option<Instant>,
    /// The last server sends either all pods or none.
    has_old_server: bool,
}

impl Selection {
    pub(super) fn new(node: Node) -> Self {
        Self {
            node,
            asked: RemoteSet::EMPTY,
            next_request: Instant::now(),
            listed_at: None,
            has_old_server: false,
        }
    }

    fn wanted(&self) -> RemoteSet {
        let node = &self.node;
        let needed = node.signals.remote_pods().needed();
        // In reduced mode, only complete knowledge shows whether policies close the machine.
        let needs_all = node.signals.reduced.borrow().is_some()
            || node.config.remote_pods_max() == 0
            || (self.has_old_server && needed != RemoteSet::EMPTY)
            || node.features.all().iter().any(|of| of.needs_remote_pods());
        if needs_all { RemoteSet::All } else { needed }
    }

    /// Returns this part of the next request, and whether that may resume.
    pub(super) async fn request(&mut self) -> (AgentWatchRequest, bool) {
        sleep_until(self.next_request).await;
        self.asked = self.wanted();
        let identities = Vec::from_iter(self.asked.identities());
        self.next_request = Instant::now()
            + PAUSE
            + PAUSE_PER_IDENTITY * u32::try_from(identities.len()).unwrap_or(0);
        let held = self.node.signals.remote_pods().held().clone();
        let (takes_all, has_all) = (self.asked == RemoteSet::All, held == RemoteSet::All);
        if takes_all && !has_all {
            info!(
                "this node needs the addresses of all pods in other clusters; listing everything"
            );
        }
        let request = AgentWatchRequest {
            remote_pods_max: if takes_all {
                0
            } else {
                self.node.config.remote_pods_max()
            },
            lacks_remote_pods: !has_all,
            remote_identities: Some(RemoteIdentities { identities }),
            held_remote_identities: held.identities().collect(),
            ..AgentWatchRequest::default()
        };
        let is_stuck = self.has_old_server && held != RemoteSet::EMPTY;
        (request, has_all || !(takes_all || is_stuck))
    }

    /// False if the message must be dropped, and the stream opened again.
    pub(super) fn accept(&mut self, message: &Message) -> bool {
        let mut interest = self.node.signals.remote_pods();
        if let Message::Start(start) = message {
            self.has_old_server = start.remote_identities.is_none();
            let selects = self.asked != RemoteSet::EMPTY
                || (!start.full_listing && *interest.held() != RemoteSet::EMPTY);
            if self.has_old_server && start.lacks_remote_pods && selects {
                return false;
            }
        }
        of_message(message).is_none_or(|next| interest.accept(&next))
    }

    /// Whether a stream that has its records must be opened again for other pods.
    pub(super) fn is_outdated(&mut self) -> bool {
        if self.listed_at.get_or_insert_with(Instant::now).elapsed() > SURPLUS_STAYS {
            inherit(&self.node, RemoteSet::EMPTY);
        }
        let has_all = *self.node.signals.remote_pods().held() == RemoteSet::All;
        // In a small mesh, the server sends all pods whatever the request says.
        if has_all && self.asked != RemoteSet::All {
            return false;
        }
        let wanted = self.wanted();
        !self.asked.covers(&wanted)
            || (wanted != self.asked && self.next_request.elapsed() > SURPLUS_STAYS)
    }
}
