//! Asks agents, through their sessions, to dial this replica for a client that waits.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use clustermesh_rpc::v1::session_response::Message;
use clustermesh_rpc::v1::{CallBack, SessionResponse};
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

/// Limit of clients that wait for one agent.
const WAITING_MAX: usize = 32;

type Responses = mpsc::Sender<Result<SessionResponse, Status>>;

#[derive(Debug)]
struct Agent {
    session: Responses,
    /// Any call of the agent suits any of them, because TLS begins afterwards.
    waiting: VecDeque<oneshot::Sender<DuplexStream>>,
}

/// The agents that have a session with this replica. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct CallBacks(Arc<Mutex<BTreeMap<String, Agent>>>);

impl CallBacks {
    pub(crate) fn add(&self, node: &str, session: &Responses) {
        let agent = Agent {
            session: session.clone(),
            waiting: VecDeque::new(),
        };
        self.0.lock().insert(node.to_owned(), agent);
    }

    /// Leaves a newer session of the node in place.
    pub(crate) fn remove(&self, node: &str, session: &Responses) {
        let mut agents = self.0.lock();
        if agents
            .get(node)
            .is_some_and(|agent| agent.session.same_channel(session))
        {
            agents.remove(node);
        }
    }

    /// The receiver gets the stream to the agent.
    pub(crate) fn request(&self, node: &str) -> Result<oneshot::Receiver<DuplexStream>, Status> {
        let mut agents = self.0.lock();
        let agent = agents
            .get_mut(node)
            .ok_or_else(|| Status::not_found("the agent has no session with this replica"))?;
        agent.waiting.retain(|client| !client.is_closed());
        let message = Some(Message::CallBack(CallBack {}));
        if agent.waiting.len() >= WAITING_MAX
            || agent
                .session
                .try_send(Ok(SessionResponse { message }))
                .is_err()
        {
            return Err(Status::resource_exhausted(
                "too many messages wait for the agent; try again",
            ));
        }
        let (client, stream) = oneshot::channel();
        agent.waiting.push_back(client);
        Ok(stream)
    }

    /// Gives the stream to the client that has waited longest.
    pub(crate) fn answer(&self, node: &str, mut stream: DuplexStream) -> Result<(), Status> {
        let mut agents = self.0.lock();
        while let Some(client) = agents
            .get_mut(node)
            .and_then(|agent| agent.waiting.pop_front())
        {
            match client.send(stream) {
                Ok(()) => return Ok(()),
                Err(unwanted) => stream = unwanted,
            }
        }
        Err(Status::not_found(format!(
            "no client waits for node {node}"
        )))
    }
}
