//! All gRPC services of the client port as one, for gRPC itself and for the JSON gateway.
//!
//! A client that sends etcd's `hasleader: true` prefers an error to a replica that is cut off. Its calls are refused
//! while there is no leader, and its streams end when the leader is lost. A machine that an operator has revoked is cut
//! off in the same way, although its certificate is still valid. So is one that the store does not know: it has joined
//! after the snapshot that was restored. And so is a cluster that is no peer any more.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use clustermesh_decisions::claims::ClaimError;
use clustermesh_decisions::enrolment::{check_certificate, machine_name};
use clustermesh_process::tick::tick;
use http::{HeaderMap, Request, Response};
use hyper::body::Frame;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt;

use crate::auth::{Caller, ReadingPeers, is_transit_call};
use crate::etcd::{KvService, Unary};
use crate::mesh::peering::PeerStatuses;
use crate::mesh::reader::{ChangedKeys, StateReader};
use crate::mesh::store_copy::StoreCopy;
use crate::response_budget::ResponseBudget;
use crate::store::Store;

const OPEN_SESSION: &str = "/clustermesh.v1.NodeSession/Open";
/// Interval at which the conditions of open calls are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The services; clones share them.
#[derive(Debug, Clone)]
pub struct Services {
    routes: Routes,
    kv: Arc<KvService>,
    store: Store,
    peers: ReadingPeers,
    statuses: PeerStatuses,
    copy: StoreCopy,
    open: OpenCalls,
}

impl Services {
    /// Answers calls of `routes` from `store`. Answers count against `budget` until clients have read them.
    #[must_use]
    pub fn new(
        routes: Routes,
        store: Store,
        budget: ResponseBudget,
        peers: ReadingPeers,
        statuses: PeerStatuses,
        copy: StoreCopy,
    ) -> Self {
        Self {
            routes: routes.prepare(),
            kv: Arc::new(KvService::new(store.clone(), budget)),
            open: OpenCalls::default(),
            store,
            peers,
            statuses,
            copy,
        }
    }

    /// Ends the open calls whose conditions fail. It sleeps while there are none. Never returns.
    pub fn check_open_calls(&self) -> impl Future<Output = ()> + use<> {
        // The routes hold the drain, which would then last until its deadline.
        let (open, store) = (self.open.clone(), self.store.clone());
        async move {
            loop {
                open.first.notified().await;
                let mut changes = ChangedKeys::default();
                loop {
                    tick(CHECK_INTERVAL).await;
                    if !open.check(&store, &mut changes) {
                        break;
                    }
                }
            }
        }
    }

    /// The other clusters that may call.
    #[must_use]
    pub const fn peers(&self) -> &ReadingPeers {
        &self.peers
    }

    /// The caller as of now: a cluster that is no peer has no role. Also notes where a peer calls from.
    #[must_use]
    pub fn admitted(&self, caller: Arc<Caller>) -> Arc<Caller> {
        if let (Some(peer), Some(address)) = (caller.peer(), caller.address()) {
            self.statuses.called_from(peer, address);
        }
        match self.peers.check(&caller, true) {
            Ok(()) => caller,
            Err(reason) => Arc::new(Caller::nobody(reason)),
        }
    }

    /// Answers one call; errors are in the response, as gRPC has them.
    pub async fn call<B>(&self, request: Request<B>) -> Response<Body>
    where
        B: hyper::body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let caller = request.extensions().get::<Arc<Caller>>();
        tracing::debug!(
            method = request.uri().path(),
            by = caller.map(|of| of.describe(None)),
            "received a call"
        );
        let is_command =
            caller.is_some_and(|caller| StoreCopy::is_command(request.uri().path(), caller));
        let mut conditions = Conditions {
            needs_leader: needs_leader(request.headers()),
            is_transit: is_transit_call(request.uri().path()),
            node: caller.cloned().filter(|caller| caller.node().is_some()),
            peer: caller
                .filter(|caller| caller.peer().is_some())
                .map(|caller| (Arc::clone(caller), self.peers.clone())),
        };
        // This replica may be behind, and the machine new or just revoked.
        if let Err(ClaimError::UnknownMachine(_) | ClaimError::NameOfMachine(_)) =
            conditions.check_node(&self.store)
            && let Err(status) = Box::pin(self.store.linearize()).await
        {
            return status.into_http();
        }
        // That session takes the name from the machine. It checks the certificate itself, with each message.
        if request.uri().path() == OPEN_SESSION
            && let Err(ClaimError::NameOfMachine(_)) = conditions.check_node(&self.store)
        {
            conditions.node = None;
        }
        if let Err(status) = conditions.check(&self.store, |_| true) {
            return status.into_http();
        }
        let request = request.map(Body::new);
        let unary = Unary::of(request.uri().path());
        let mut response = match unary {
            Some(unary) => unary.answer(&self.kv, request).await,
            None => match self.routes.clone().oneshot(request).await {
                Ok(response) => response,
                Err(never) => never,
            },
        };
        if is_command {
            Box::pin(self.copy.confirm(response.headers_mut())).await;
        }
        if conditions.can_end() {
            response.map(|body| {
                let call = Arc::new(conditions);
                Body::new(While {
                    body: Some(body),
                    refusal: self.open.watch(&call),
                    _call: call,
                })
            })
        } else {
            response
        }
    }
}

fn needs_leader(headers: &HeaderMap) -> bool {
    headers
        .get("hasleader")
        .is_some_and(|value| value == "true")
}

/// Conditions that must hold as long as a call lasts.
#[derive(Debug)]
struct Conditions {
    needs_leader: bool,
    /// A member of any group may make this call.
    is_transit: bool,
    /// The node that calls.
    node: Option<Arc<Caller>>,
    /// The cluster that calls, and those that may.
    peer: Option<(Arc<Caller>, ReadingPeers)>,
}

impl Conditions {
    fn can_end(&self) -> bool {
        self.needs_leader || self.node.is_some() || self.peer.is_some()
    }

    /// Reads a node's record only if it `may_have_changed`.
    fn check(&self, store: &Store, may_have_changed: impl Fn(&str) -> bool) -> Result<(), Status> {
        if self.needs_leader {
            store.check_leader()?;
        }
        if let Some((caller, listed)) = &self.peer {
            let checked = listed.check(caller, self.is_transit);
            checked.map_err(Status::permission_denied)?;
        }
        let node = self.node.as_deref().and_then(Caller::node);
        if !node.is_some_and(may_have_changed) {
            return Ok(());
        }
        let checked = self.check_node(store);
        checked.map_err(|error| Status::permission_denied(error.to_string()))
    }

    fn check_node(&self, store: &Store) -> Result<(), ClaimError> {
        match self.node.as_deref().and_then(Caller::node_certificate) {
            Some(certificate) => {
                store.read(|state| check_certificate(&StateReader(state), certificate))
            }
            None => Ok(()),
        }
    }
}

/// The calls that have conditions. One task checks them all, because a timer for each would wake thousands of tasks a second.
#[derive(Debug, Clone, Default)]
struct OpenCalls {
    calls: Arc<Mutex<Vec<OpenCall>>>,
    /// Wakes that task.
    first: Arc<Notify>,
}

#[derive(Debug)]
struct OpenCall {
    conditions: Weak<Conditions>,
    refusal: oneshot::Sender<Status>,
    /// Its machine's record may have changed before it came here.
    is_new: bool,
}

impl OpenCalls {
    /// The result gets the reason once the conditions fail.
    fn watch(&self, conditions: &Arc<Conditions>) -> oneshot::Receiver<Status> {
        let (sender, refusal) = oneshot::channel();
        let mut calls = self.calls.lock();
        calls.push(OpenCall {
            conditions: Arc::downgrade(conditions),
            refusal: sender,
            is_new: true,
        });
        if calls.len() == 1 {
            self.first.notify_one();
        }
        refusal
    }

    /// Returns whether any call is left.
    fn check(&self, store: &Store, changes: &mut ChangedKeys) -> bool {
        let keys = changes.take(store);
        let machines = keys.iter().flatten().filter_map(|key| machine_name(key));
        let machines = BTreeSet::from_iter(machines);
        let mut calls = self.calls.lock();
        for mut call in std::mem::take(&mut *calls) {
            let is_unknown = std::mem::take(&mut call.is_new) || keys.is_none();
            let may_have_changed = |node: &str| is_unknown || machines.contains(node);
            let conditions = call.conditions.upgrade();
            match conditions.map(|conditions| conditions.check(store, may_have_changed)) {
                None => {}
                Some(Ok(())) => calls.push(call),
                // The call may have ended meanwhile.
                Some(Err(status)) => _ = call.refusal.send(status),
            }
        }
        !calls.is_empty()
    }
}

/// An answer that ends with an error once its conditions do not hold any more.
struct While {
    /// Until it was ended.
    body: Option<Body>,
    /// It is checked as long as this holds it.
    _call: Arc<dyn Send + Sync>,
    refusal: oneshot::Receiver<Status>,
}

impl hyper::body::Body for While {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(body) = &mut this.body else {
            return Poll::Ready(None);
        };
        // First, because the body of a slow reader is always ready.
        let Poll::Ready(refusal) = Pin::new(&mut this.refusal).poll(context) else {
            return Pin::new(body).poll_frame(context);
        };
        let status = refusal.unwrap_or_else(|_| Status::unavailable("etcdserver: server stopped"));
        this.body = None;
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(
            status
                .add_header(&mut trailers)
                .map(|()| Frame::trailers(trailers)),
        ))
    }

    fn is_end_stream(&self) -> bool {
        self.body
            .as_ref()
            .is_none_or(hyper::body::Body::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use hyper::body::Body as _;

    use super::*;

    #[tokio::test]
    async fn a_refusal_ends_an_answer_that_has_more_to_send() {
        for is_refused in [false, true] {
            let (sender, refusal) = oneshot::channel();
            let mut answer = While {
                body: Some(Body::new("records".to_owned())),
                _call: Arc::new(()),
                refusal,
            };
            if is_refused {
                sender.send(Status::permission_denied("removed")).unwrap();
            }
            let frame = poll_fn(|context| Pin::new(&mut answer).poll_frame(context)).await;
            assert_eq!(frame.unwrap().unwrap().is_trailers(), is_refused);
        }
    }
}
