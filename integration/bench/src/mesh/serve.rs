//! A played cluster's port: the part of etcd's API that a server reads other clusters by, over mutual TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};

use anyhow::{Context, Result};
use bytes::Bytes;
use clustermesh_api::etcd::mvcc::Event;
use clustermesh_api::etcd::rpc::kv_server::{Kv, KvServer};
use clustermesh_api::etcd::rpc::watch_request::RequestUnion;
use clustermesh_api::etcd::rpc::watch_server::{Watch, WatchServer};
use clustermesh_api::etcd::rpc::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use clustermesh_process::ServerTls;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status, Streaming};
use tracing::debug;

use super::keyspace::Keyspace;

/// Connections that wait to be served.
const CONNECTIONS_WAITING_MAX: usize = 8;
/// Responses that wait for the connection.
const RESPONSES_WAITING_MAX: usize = 64;
/// Id in responses that are for all watches of a stream.
const ALL_WATCHES: i64 = -1;

/// Serves a cluster until it is dropped.
///
/// # Errors
/// When the port breaks.
pub(super) async fn serve(
    keyspace: Arc<Keyspace>,
    tls: ServerTls,
    listener: TcpListener,
) -> Result<()> {
    let (accepted, incoming) = mpsc::channel(CONNECTIONS_WAITING_MAX);
    let service = Service(keyspace);
    let router = Server::builder()
        .add_service(KvServer::new(service.clone()))
        .add_service(WatchServer::new(service));
    tokio::select! {
        ended = accept(listener, tls, accepted) => ended,
        served = router.serve_with_incoming(ReceiverStream::new(incoming)) => {
            served.context("the port of a played cluster")
        }
    }
}

/// Does the TLS handshake with each client.
///
/// # Errors
/// When the port breaks.
pub(crate) async fn accept(
    listener: TcpListener,
    tls: ServerTls,
    accepted: mpsc::Sender<io::Result<Secured>>,
) -> Result<()> {
    loop {
        let (stream, remote) = listener.accept().await?;
        stream.set_nodelay(true)?;
        match TlsAcceptor::from(tls.config()).accept(stream).await {
            Ok(stream) => accepted
                .send(Ok(Secured(stream)))
                .await
                .ok()
                .context("nobody serves the connections")?,
            // The measured server may be killed at any time.
            Err(error) => debug!(%remote, %error, "no TLS connection"),
        }
    }
}

/// A connection after its handshake.
pub(crate) struct Secured(TlsStream<TcpStream>);

impl Connected for Secured {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Secured {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut TaskContext<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Secured {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut TaskContext<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().0).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0).poll_shutdown(context)
    }
}

#[derive(Clone)]
struct Service(Arc<Keyspace>);

fn read_only() -> Status {
    Status::permission_denied("a played cluster can only be read")
}

#[tonic::async_trait]
impl Kv for Service {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        Ok(Response::new(self.0.range(request.get_ref())))
    }

    type RangeStreamStream = ReceiverStream<Result<RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        _: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("a played cluster lists in pages"))
    }

    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        Err(read_only())
    }

    async fn delete_range(
        &self,
        _: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        Err(read_only())
    }

    async fn txn(&self, _: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        Err(read_only())
    }

    async fn compact(
        &self,
        _: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        Err(read_only())
    }
}

#[tonic::async_trait]
impl Watch for Service {
    type WatchStream = ReceiverStream<Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (responses, stream) = mpsc::channel(RESPONSES_WAITING_MAX);
        let watches = Watches {
            keyspace: Arc::clone(&self.0),
            open: Vec::new(),
        };
        tokio::spawn(watches.run(request.into_inner(), responses));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// The watches of one stream.
struct Watches {
    keyspace: Arc<Keyspace>,
    open: Vec<OpenWatch>,
}

struct OpenWatch {
    id: i64,
    first: Bytes,
    /// Empty: `first` alone.
    end: Bytes,
    /// Events from this revision on are still to be sent.
    next_revision: i64,
}

impl OpenWatch {
    fn wants(&self, event: &Event) -> bool {
        event.kv.as_ref().is_some_and(|kv| {
            let is_inside = if self.end.is_empty() {
                kv.key == self.first
            } else {
                kv.key >= self.first && kv.key < self.end
            };
            is_inside && kv.mod_revision >= self.next_revision
        })
    }
}

impl Watches {
    /// Answers until the reader is gone.
    async fn run(
        mut self,
        mut requests: Streaming<WatchRequest>,
        responses: mpsc::Sender<Result<WatchResponse, Status>>,
    ) {
        let mut changes = self.keyspace.changes();
        loop {
            let request = tokio::select! {
                request = requests.message() => match request {
                    Ok(Some(request)) => request.request_union,
                    Ok(None) | Err(_) => return,
                },
                changed = changes.changed() => match changed {
                    Ok(()) => None,
                    Err(_) => return,
                },
            };
            let mut answers = Vec::new();
            let mut asks_for_progress = false;
            match request {
                Some(RequestUnion::CreateRequest(wanted)) => answers.push(self.create(wanted)),
                Some(RequestUnion::ProgressRequest(_)) => asks_for_progress = true,
                Some(RequestUnion::CancelRequest(ended)) => {
                    self.open.retain(|watch| watch.id != ended.watch_id);
                }
                None => {}
            }
            let revision = self.hand_out(&mut answers);
            if asks_for_progress {
                // It comes behind all events up to its revision.
                answers.push(self.answer(ALL_WATCHES, revision));
            }
            for answer in answers {
                if responses.send(Ok(answer)).await.is_err() {
                    return;
                }
            }
        }
    }

    fn answer(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse {
            header: Some(self.keyspace.header(revision)),
            watch_id,
            ..WatchResponse::default()
        }
    }

    fn create(&mut self, wanted: WatchCreateRequest) -> WatchResponse {
        let revision = self.keyspace.revision();
        let next_revision = if wanted.start_revision > 0 {
            wanted.start_revision
        } else {
            revision + 1
        };
        let answer = self.answer(wanted.watch_id, revision);
        if self.keyspace.since(next_revision).is_none() {
            return WatchResponse {
                canceled: true,
                compact_revision: revision,
                ..answer
            };
        }
        self.open.push(OpenWatch {
            id: wanted.watch_id,
            first: wanted.key,
            end: wanted.range_end,
            next_revision,
        });
        WatchResponse {
            created: true,
            ..answer
        }
    }

    /// Adds the new events of each watch. Returns the revision that all of them have reached.
    fn hand_out(&mut self, answers: &mut Vec<WatchResponse>) -> i64 {
        let Some(oldest) = self.open.iter().map(|watch| watch.next_revision).min() else {
            return self.keyspace.revision();
        };
        let Some((events, revision)) = self.keyspace.since(oldest) else {
            // This reader is so late that it has to list everything again.
            let revision = self.keyspace.revision();
            for watch in std::mem::take(&mut self.open) {
                answers.push(WatchResponse {
                    canceled: true,
                    compact_revision: revision,
                    ..self.answer(watch.id, revision)
                });
            }
            return revision;
        };
        let header = Some(self.keyspace.header(revision));
        for watch in &mut self.open {
            let events: Vec<Event> = events
                .iter()
                .filter(|event| watch.wants(event))
                .cloned()
                .collect();
            watch.next_revision = watch.next_revision.max(revision + 1);
            if !events.is_empty() {
                answers.push(WatchResponse {
                    header,
                    watch_id: watch.id,
                    events,
                    ..WatchResponse::default()
                });
            }
        }
        revision
    }
}
