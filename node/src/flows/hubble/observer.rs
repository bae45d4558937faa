//! The history and the clients that read it.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use clustermesh_api::hubble::flow::Verdict;
use clustermesh_api::hubble::observer::{GetFlowsRequest, GetFlowsResponse};
use clustermesh_api::hubble::peer::{ChangeNotification, ChangeNotificationType};
use clustermesh_observer::{
    Answer, History, LookBack, Members, Part, Query, Seen, Selection, explain, flow,
};
use clustermesh_process::Drain;
use tokio::sync::watch;

use super::now_unix_ns;
use crate::base::channels::ClientSender;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::flows::config::Hubble;
use crate::runtime::RuntimeClient;

/// Limit of flows that are named or filtered before other tasks get a turn.
pub(super) const FLOWS_AT_ONCE_MAX: usize = 256;
/// Interval at which the list of nodes is checked, even without a notice of changes.
const MEMBERS_POLLED_EVERY: Duration = Duration::from_secs(10);

/// State that the recorder and all clients share.
pub(super) struct Observer {
    pub(super) node: Node,
    /// `CLUSTER/NODE`.
    pub(super) node_name: String,
    socket: PathBuf,
    /// True if other nodes reach this one on the configured port.
    has_port: bool,
    history: Mutex<History>,
    /// Knows the processes behind connections.
    runtime: Option<RuntimeClient>,
    /// Notifies clients when the history has grown.
    pub(super) grown: watch::Sender<()>,
    pub(super) started: Instant,
    pub(super) drain: Drain,
}

/// The client has gone.
pub(super) struct Gone;

impl Observer {
    pub(super) fn new(
        node: Node,
        socket: PathBuf,
        has_port: bool,
        history: History,
        drain: Drain,
    ) -> Self {
        Self {
            node_name: format!("{}/{}", node.config.cluster, node.config.node),
            runtime: RuntimeClient::of(&node.config),
            node,
            socket,
            has_port,
            history: Mutex::new(history),
            grown: watch::Sender::new(()),
            started: Instant::now(),
            drain,
        }
    }

    /// Sends an export all new flows, until it drops its receiver.
    pub(super) async fn follow(&self, export: &ClientSender<GetFlowsResponse>) -> io::Result<()> {
        let request = GetFlowsRequest {
            follow: true,
            ..GetFlowsRequest::default()
        };
        let query = Query::parse(&request).map_err(io::Error::other)?;
        let _ = self.answer(query, export).await;
        Ok(())
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a client the flows that it asks for; with `follow` until it disconnects. Only a small part is in memory at
    /// once, because more is read only after the client has taken that.
    pub(super) async fn answer(
        &self,
        query: Query,
        client: &ClientSender<GetFlowsResponse>,
    ) -> Result<(), Gone> {
        let mut grown = self.grown.subscribe();
        let follows = query.follow;
        let (oldest, end) = {
            let history = self.history();
            (history.oldest(), history.next())
        };
        let mut from = if !query.wants_history() {
            end
        } else if query.wants_last() {
            self.begin_of_last(&query, end).await
        } else {
            oldest
        };
        let mut selection = Selection::new(query);
        while follows || from < end {
            let piece = self.history().piece(from);
            let mut part = piece.unpack();
            if !follows {
                // The client did not ask for flows that came after its request.
                let left = usize::try_from(end.saturating_sub(part.first)).unwrap_or(usize::MAX);
                part.flows.truncate(left);
                part.missed = part.missed.min(end - from);
            }
            selection.miss(part.missed);
            from = part.next;
            for flows in part.flows.chunks(FLOWS_AT_ONCE_MAX) {
                let mut answers = self.select(&mut selection, flows);
                if follows {
                    answers.extend(selection.rest());
                }
                self.send(&mut answers, client).await?;
                let last = flows.last();
                if last.is_some_and(|last| selection.ends_before(last.time_unix_ns)) {
                    return self.end(&mut selection, client).await;
                }
                // Without a pause, a client that wants few flows would never wait, and other tasks would get no turn.
                tokio::task::yield_now().await;
            }
            if part.flows.is_empty() && follows && grown.changed().await.is_err() {
                return Ok(());
            }
        }
        self.end(&mut selection, client).await
    }

    /// Reports losses after the last flow.
    async fn end(
        &self,
        selection: &mut Selection,
        client: &ClientSender<GetFlowsResponse>,
    ) -> Result<(), Gone> {
        let mut rest: Vec<Answer> = selection.rest().into_iter().collect();
        self.send(&mut rest, client).await
    }

    /// Returns the number at which the last flows before `end` begin that the client wants.
    async fn begin_of_last(&self, query: &Query, end: u64) -> u64 {
        let mut back = LookBack::new(query, end);
        let mut before = end;
        loop {
            let piece = self.history().piece_before(before);
            let Some(piece) = piece else { break };
            if !back.goes_on(piece.newest_unix_ns().unwrap_or(u64::MAX)) {
                break;
            }
            let part = piece.unpack();
            self.look_back(&mut back, &part);
            before = part.first;
            // Other tasks get a turn.
            tokio::task::yield_now().await;
        }
        back.begin()
    }

    fn look_back(&self, back: &mut LookBack<'_>, part: &Part) {
        let mut number = part.first + part.flows.len() as u64;
        for flows in part.flows.rchunks(FLOWS_AT_ONCE_MAX) {
            let model = self.node.reconciler.snapshot();
            let subjects = model.as_ref().map(|model| &model.policies().subjects);
            for seen in flows.iter().rev() {
                number -= 1;
                back.look(number, seen, || flow(seen, &self.node_name, subjects));
            }
        }
    }

    fn select(&self, selection: &mut Selection, flows: &[Seen]) -> Vec<Answer> {
        let model = self.node.reconciler.snapshot();
        let subjects = model.as_ref().map(|model| &model.policies().subjects);
        let mut answers = Vec::new();
        for seen in flows {
            if selection.ends_before(seen.time_unix_ns) {
                break;
            }
            let describe = || flow(seen, &self.node_name, subjects);
            answers.extend(selection.judge(seen, describe));
        }
        answers
    }

    async fn send(
        &self,
        answers: &mut [Answer],
        client: &ClientSender<GetFlowsResponse>,
    ) -> Result<(), Gone> {
        self.explain(answers);
        if let Some(runtime) = &self.runtime {
            let flows = answers
                .iter_mut()
                .filter_map(|of| of.flow.as_mut())
                .collect();
            runtime.add_clients(flows).await;
        }
        for answer in answers {
            let answer = std::mem::take(answer);
            for message in answer.messages(&self.node_name, now_unix_ns()) {
                client.send(Ok(message)).await.map_err(|_| Gone)?;
            }
        }
        Ok(())
    }

    /// Names the policies that caused drops. The last result is reused, because most drops belong to few connections.
    fn explain(&self, answers: &mut [Answer]) {
        if answers.iter().all(|answer| answer.denied.is_none()) {
            return;
        }
        let Some(model) = self.node.reconciler.snapshot() else {
            return;
        };
        let mut last = None;
        for answer in answers {
            let (Some(flow), Some(attempt)) = (&mut answer.flow, answer.denied) else {
                continue;
            };
            let denial = match last.take() {
                Some((asked, denial)) if asked == attempt => denial,
                _ => model.explain_drop(&attempt, flow.verdict() == Verdict::Audit),
            };
            explain(flow, attempt.direction, &denial);
            last = Some((attempt, denial));
        }
    }

    /// Tells a client the nodes of this cluster, and all changes until it disconnects.
    pub(super) async fn announce(
        &self,
        client: &ClientSender<ChangeNotification>,
    ) -> Result<(), Gone> {
        if !self.has_port {
            let own = ChangeNotification {
                name: self.node_name.clone(),
                address: format!("unix://{}", self.socket.display()),
                r#type: ChangeNotificationType::PeerAdded.into(),
                tls: None,
            };
            client.send(Ok(own)).await.map_err(|_| Gone)?;
            client.closed().await;
            return Err(Gone);
        }
        let mut changes = self.node.inputs.subscribe(&[Topic::Nodes]);
        let mut members = Members::new(
            &self.node.config.cluster,
            self.node.config.section::<Hubble>().port,
        );
        let mut known = BTreeMap::new();
        loop {
            // Until the records have been listed again, no node counts as gone.
            known = self
                .node
                .reconciler
                .read(|model| model.members())
                .unwrap_or(known);
            known.extend(self.own_address());
            for change in members.changes(known.clone()) {
                client.send(Ok(change)).await.map_err(|_| Gone)?;
            }
            // If the sender is gone, there are no more changes, and the timeout still applies.
            let _ = tokio::time::timeout(MEMBERS_POLLED_EVERY, changes.changed()).await;
        }
    }

    fn own_address(&self) -> Option<(Box<str>, IpAddr)> {
        let underlay = self.node.signals.underlay.borrow();
        let addresses = &underlay.addresses;
        let v4 = addresses.iter().find(|address| address.is_ipv4());
        let address = v4.or(addresses.first())?;
        Some((self.node.config.node.as_str().into(), *address))
    }
}
