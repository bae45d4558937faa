//! Holds the SYN of a redirected connection in a netfilter queue, until its server has answered the proxy's own.
//!
//! So the client sees its server's acceptance, refusal or silence, as it would without a proxy. Moved SYNs, the search for
//! refusing backends and outlier detection all watch that handshake. They thus work through any chain of proxies, and policies
//! judge each backend that a client moves to.
//!
//! The queue fails open. A SYN that nobody holds is accepted at once, and the proxy connects afterwards. Rules apply either way.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use clustermesh_ebpf_abi::{PROXY_MTLS_EGRESS_MARK, PROXY_MTLS_MARK_BIT};
use clustermesh_netlink::{PacketQueue, Queued};
use clustermesh_process::permits::Permits;
use clustermesh_proxy_core::policy::Connection;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::Context;
use crate::http::{HalfOpen, Upstream};
use crate::link::{REFUSED_MARK, SYN_QUEUE};
use crate::mtls::{Mtls, Opened};
use crate::namespace::Namespace;
use crate::policy::Workloads;
use crate::telemetry::Fault;

/// Limits of the SYNs that are held: in all, and of one local workload.
const HELD_MAX: (u32, usize) = (4_096, 1_024);
/// Time for the client's ACK. The kernel delays the proxy's own for 200 ms, so no server accepts a probe or a forged SYN.
const HALF_OPEN_FOR: Duration = Duration::from_millis(150);
/// The same for a place in a tunnel, whose client is on this node.
const TUNNEL_KEPT_FOR: Duration = Duration::from_secs(2);

/// The proxy's connection to the server, which waits for its client.
pub(crate) enum Prepared {
    Direct(HalfOpen),
    Tunnelled(Box<Opened>),
}

/// Why there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unprepared {
    /// The client gets a reset.
    Refused,
    /// The client gets nothing. A late reset could end a connection that has moved to another backend.
    Silent,
    /// The proxy lacks something itself. It accepts the client, and can then say so.
    Unable,
}

/// The client, the server, and the mark. One connection may pass the proxy for several reasons.
pub(crate) type Key = (SocketAddr, SocketAddr, u32);

struct Ready {
    prepared: Prepared,
    worker: Handle,
    _wakes_its_task: oneshot::Sender<()>,
}

/// The handshakes that are under way; `None` while the server has not answered. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Handshakes(Arc<Mutex<HashMap<Key, Option<Ready>>>>);

/// Reads it from an accepted socket.
pub(crate) fn key(client: &TcpStream, source: SocketAddr) -> Option<Key> {
    let (local, mark) = (
        client.local_addr().ok()?,
        SockRef::from(client).mark().ok()?,
    );
    Some((
        source,
        SocketAddr::new(local.ip().to_canonical(), local.port()),
        mark,
    ))
}

fn decide(queue: &Weak<PacketQueue>, id: u32, mark: Option<u32>) {
    if let Some(Err(error)) = queue.upgrade().map(|queue| queue.decide(id, mark)) {
        debug!(%error, "cannot release a SYN; its client sends it again");
    }
}

impl Handshakes {
    fn lock(&self) -> MutexGuard<'_, HashMap<Key, Option<Ready>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The worker that has connected for an accepted client.
    pub fn worker(&self, client: &TcpStream, source: SocketAddr) -> Option<Handle> {
        let key = key(client, source)?;
        Some(self.lock().get(&key)?.as_ref()?.worker.clone())
    }

    /// Takes that connection.
    pub fn take(&self, key: Key) -> Option<Prepared> {
        Some(self.lock().remove(&key)??.prepared)
    }

    /// Binds the namespace's queue. The future holds SYNs until the drain.
    pub fn hold(
        self,
        namespace: Namespace,
        context: Context,
        mtls: Mtls,
        workloads: watch::Receiver<Workloads>,
    ) -> io::Result<impl Future<Output = ()> + Send> {
        let queue = Arc::new(namespace.enter(|| PacketQueue::bind(SYN_QUEUE, 2 * HELD_MAX.0))?);
        let holder = Arc::new(Holder {
            handshakes: self,
            queue: Arc::downgrade(&queue),
            permits: Permits::new(HELD_MAX.0 as usize, HELD_MAX.1),
            workloads,
            namespace,
            context,
            mtls,
        });
        Ok(async move {
            let mut recent = 0;
            let ended = loop {
                tokio::select! {
                    biased;
                    () = holder.context.ending.tasks.draining() => break Ok(()),
                    syn = queue.receive() => match syn {
                        Ok(syn) => {
                            recent = syn.id;
                            holder.begin(syn);
                        }
                        Err(error) => break Err(error),
                    },
                }
            };
            if let Err(error) = queue.release(recent).and(ended) {
                warn!(%error, "the queue of SYNs has failed; connections do not fail over until it is open again");
            }
        })
    }
}

struct Holder {
    handshakes: Handshakes,
    /// A successor can bind the queue only after this proxy has closed it.
    queue: Weak<PacketQueue>,
    permits: Permits<Arc<str>>,
    workloads: watch::Receiver<Workloads>,
    namespace: Namespace,
    context: Context,
    mtls: Mtls,
}

impl Holder {
    fn begin(self: &Arc<Self>, Queued { id, mark, headers }: Queued) {
        let Some(syn) = headers.filter(|of| of.destination.port() != 0) else {
            return decide(&self.queue, id, Some(mark));
        };
        let key = (syn.source, syn.destination, mark);
        let is_ready = self.handshakes.lock().get(&key).map(Option::is_some);
        if let Some(is_ready) = is_ready {
            // A retransmission.
            return decide(&self.queue, id, is_ready.then_some(mark));
        }
        let is_outbound = mark & PROXY_MTLS_EGRESS_MARK != 0;
        let pod = if is_outbound {
            syn.source.ip()
        } else {
            syn.destination.ip()
        };
        let workload = self.workloads.borrow().get(&pod).cloned();
        // A pod without rules has a share of its own.
        let holder = workload.unwrap_or_else(|| pod.to_string().into());
        let Ok(permit) = self.permits.take(Some(holder)) else {
            Fault::HeldSynLimit.count();
            return decide(&self.queue, id, Some(mark));
        };
        self.handshakes.lock().insert(key, None);
        let holder = Arc::clone(self);
        self.context.workers.next().spawn(async move {
            let _permit = permit;
            holder.answer(id, key).await;
        });
    }

    async fn answer(&self, id: u32, key: Key) {
        let prepared = match self.connect(key).await {
            Ok(prepared) => prepared,
            Err(why) => {
                self.handshakes.lock().remove(&key);
                let mark = match why {
                    Unprepared::Refused => Some(REFUSED_MARK),
                    Unprepared::Silent => None,
                    Unprepared::Unable => Some(key.2),
                };
                return decide(&self.queue, id, mark);
            }
        };
        let patience = match prepared {
            Prepared::Direct(_) => HALF_OPEN_FOR,
            Prepared::Tunnelled(_) => TUNNEL_KEPT_FOR,
        };
        let (_wakes_its_task, taken) = oneshot::channel();
        let ready = Ready {
            prepared,
            worker: Handle::current(),
            _wakes_its_task,
        };
        self.handshakes.lock().insert(key, Some(ready));
        decide(&self.queue, id, Some(key.2));
        if timeout(patience, taken).await.is_err() {
            let _closed_outside_the_lock = self.handshakes.lock().remove(&key);
        }
    }

    async fn connect(&self, (source, destination, mark): Key) -> Result<Prepared, Unprepared> {
        let connection = Connection::marked(source, destination, mark);
        if mark & PROXY_MTLS_MARK_BIT != 0 {
            let opened = Box::pin(
                self.mtls
                    .prepare(connection, &self.context, &self.namespace),
            );
            return Ok(Prepared::Tunnelled(Box::new(opened.await?)));
        }
        let upstream = Upstream::transparent(&connection, &self.namespace);
        let why = match HalfOpen::dial(&upstream)
            .await
            .map_err(|error| error.kind())
        {
            Ok(server) => return Ok(Prepared::Direct(server)),
            Err(ErrorKind::TimedOut) => Unprepared::Silent,
            Err(
                ErrorKind::ConnectionRefused
                | ErrorKind::HostUnreachable
                | ErrorKind::NetworkUnreachable,
            ) => Unprepared::Refused,
            Err(_) => return Err(Unprepared::Unable),
        };
        Fault::BackendUnreachable.count();
        Err(why)
    }
}
