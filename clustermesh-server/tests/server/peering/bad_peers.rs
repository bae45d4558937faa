//! Peers that are silent, send garbage, hang up, or want to be copied again and again. Records that were copied stay, and
//! other peers are not affected.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::rpc::kv_server::{Kv, KvServer};
use clustermesh_api::etcd::rpc::watch_server::{Watch, WatchServer};
use clustermesh_api::etcd::rpc::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader, TxnRequest,
    TxnResponse, WatchRequest, WatchResponse,
};
use clustermesh_process::ServerTls;
use clustermesh_rpc::v1::peer_status::State;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use super::{COPY, address, behind, node, until_state, until_there, with_a_node, write};
use crate::support::{Cluster, Gate, Pki, soon};

const NOISE: u8 = 0x5a;
/// All records of a peer are copied at most so many times without a pause.
const LISTINGS_AT_ONCE_MAX: u32 = 8;
/// Connections within [`QUIET`], with pauses that grow.
const CONNECTIONS_MAX: u32 = 8;
/// Many more listings or connections would have begun in this time.
const QUIET: Duration = Duration::from_secs(2);

/// Handling of the peer's answers on their way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answers {
    Pass,
    /// They are held back, and the connection stays open.
    Wait,
    Noise,
}

/// A line to a peer. Requests always pass.
struct Line {
    address: SocketAddr,
    answers: watch::Sender<Answers>,
}

impl Line {
    async fn to(peer: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (answers, state) = watch::channel(Answers::Pass);
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(peer).await else {
                    continue;
                };
                let (mut requests, to_near) = near.into_split();
                let (from_far, mut to_far) = far.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut requests, &mut to_far).await });
                tokio::spawn(carry(from_far, to_near, state.clone()));
            }
        });
        Self { address, answers }
    }
}

async fn carry(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut state: watch::Receiver<Answers>,
) {
    let mut buffer = [0; 4_096];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        let state = state.wait_for(|answers| *answers != Answers::Wait).await;
        let Ok(answers) = state.map(|answers| *answers) else {
            return;
        };
        let bytes = &mut buffer[..count];
        if answers == Answers::Noise {
            bytes.fill(NOISE);
        }
        if to.write_all(bytes).await.is_err() {
            return;
        }
    }
}

/// A server with a certificate of cluster `c1`. `serve` gets each connection.
async fn pretender<F: Future<Output = ()> + Send + 'static>(
    pki: &Pki,
    serve: impl Fn(TlsStream<TcpStream>) -> F + Send + 'static,
) -> SocketAddr {
    let tls = ServerTls::load(pki.issue("server", "c1", "pretender")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = TlsAcceptor::from(tls.config()).accept(stream).await {
                tokio::spawn(serve(stream));
            }
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_is_silent_or_sends_noise_is_given_up_until_its_answers_make_sense() {
    let pki = Pki::new();
    let (bad, at_bad) = with_a_node(&pki).await;
    write(&at_bad, address(1, 1, 4, 65_600)).await;
    let good = Cluster::start(&pki, 3, &[]).await;
    let at_good = good.operator(&pki);
    let line = Line::to(bad.address()).await;
    let gate = Gate::before(line.address).await;
    let mut own = behind(&pki, &bad, &gate).await;
    own.stop().await;
    own.add_peer(&good);
    own.restart(&pki).await;
    let at_own = own.operator(&pki);
    until_state(&at_own, State::Synced).await;
    for (third, answers) in [(1, Answers::Wait), (2, Answers::Noise)] {
        line.answers.send_replace(answers);
        let status = until_state(&at_own, State::Unreachable).await;
        assert!(!status.last_error.is_empty(), "{answers:?}: {status:?}");
        let kept = at_own.get(format!("{COPY}4")).await.unwrap();
        assert!(kept.is_some(), "{answers:?}");
        let name = format!("w{third}");
        write(&at_good, node(3, &name, third + 20)).await;
        until_there(&at_own, &format!("cilium/cache/nodes/v1/c3/{name}")).await;
        write(&at_bad, address(1, 1, third + 4, 65_600)).await;
        line.answers.send_replace(Answers::Pass);
        until_there(&at_own, &format!("{COPY}{}", third + 4)).await;
        until_state(&at_own, State::Synced).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn noise_from_a_peer_with_a_good_certificate_ends_the_connection_only() {
    let pki = Pki::new();
    let peer = Cluster::start(&pki, 1, &[]).await;
    let babbler = pretender(&pki, |mut stream: TlsStream<TcpStream>| async move {
        while stream.write_all(&[NOISE; 4_096]).await.is_ok() {}
    })
    .await;
    let own = behind(&pki, &peer, &Gate::before(babbler).await).await;
    let at_own = own.operator(&pki);
    let status = soon("another attempt", async {
        loop {
            let status = until_state(&at_own, State::Unreachable).await;
            if status.reconnects > 1 {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert!(!status.last_error.is_empty(), "{status:?}");
    write(&at_own, node(2, "own", 1)).await;
}

/// The answer to readers who want to follow the changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    /// The history is gone.
    Gone,
    /// There is nothing new, and the stream ends.
    End,
    /// None, although the connection lives.
    Never,
}

/// The store of cluster `c1`, without records.
#[derive(Clone)]
struct Empty {
    answer: Answer,
    /// How often its nodes were listed.
    listings: Arc<AtomicU32>,
    /// How often its changes were asked for. Unless the history is gone, each connection does so once.
    connections: Arc<AtomicU32>,
}

impl Empty {
    /// Serves such a store. Returns a cluster that has it as a peer.
    async fn peer_of(pki: &Pki, answer: Answer) -> (Self, Cluster) {
        let store = Self {
            answer,
            listings: Arc::default(),
            connections: Arc::default(),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let plain = listener.local_addr().unwrap();
        let router = Server::builder()
            .add_service(KvServer::new(store.clone()))
            .add_service(WatchServer::new(store.clone()));
        tokio::spawn(router.serve_with_incoming(TcpIncoming::from(listener)));
        let address = pretender(pki, move |mut near: TlsStream<TcpStream>| async move {
            if let Ok(mut far) = TcpStream::connect(plain).await {
                let _ended = tokio::io::copy_bidirectional(&mut near, &mut far).await;
            }
        })
        .await;
        let named = Cluster::start(pki, 1, &[]).await;
        let own = behind(pki, &named, &Gate::before(address).await).await;
        (store, own)
    }
}

fn header() -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: 7,
        revision: 5,
        ..ResponseHeader::default()
    })
}

fn read_only() -> Status {
    Status::permission_denied("this store can only be read")
}

#[tonic::async_trait]
impl Kv for Empty {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let RangeRequest { key, keys_only, .. } = request.into_inner();
        if key.starts_with(b"cilium/state/nodes/") && !keys_only {
            self.listings.fetch_add(1, Ordering::Relaxed);
        }
        let config = KeyValue {
            value: r#"{"id":1,"capabilities":{}}"#.into(),
            mod_revision: 1,
            version: 1,
            key,
            ..KeyValue::default()
        };
        let is_config = config.key == "cilium/cluster-config/c1";
        Ok(Response::new(RangeResponse {
            header: header(),
            count: i64::from(is_config),
            kvs: is_config.then_some(config).into_iter().collect(),
            more: false,
        }))
    }

    type RangeStreamStream = ReceiverStream<Result<RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        _: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented(""))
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
impl Watch for Empty {
    type WatchStream = ReceiverStream<Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.connections.fetch_add(1, Ordering::Relaxed);
        if self.answer == Answer::Never {
            return std::future::pending().await;
        }
        let (responses, stream) = mpsc::channel(1);
        let mut requests = request.into_inner();
        let is_gone = self.answer == Answer::Gone;
        tokio::spawn(async move {
            let answer = WatchResponse {
                header: header(),
                canceled: is_gone,
                compact_revision: if is_gone { 6 } else { 0 },
                ..WatchResponse::default()
            };
            let _taken = responses.send(Ok(answer)).await;
            while let (true, Ok(Some(_))) = (is_gone, requests.message().await) {}
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_wants_to_be_copied_again_and_again_has_to_wait() {
    let pki = Pki::new();
    let (store, own) = Empty::peer_of(&pki, Answer::Gone).await;
    let listings = || store.listings.load(Ordering::Relaxed);
    soon("the last listing without a pause", async {
        while listings() < LISTINGS_AT_ONCE_MAX {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    tokio::time::sleep(QUIET).await;
    assert_eq!(listings(), LISTINGS_AT_ONCE_MAX);
    write(&own.operator(&pki), node(2, "own", 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_always_hangs_up_is_called_less_and_less_often() {
    let pki = Pki::new();
    let (store, own) = Empty::peer_of(&pki, Answer::End).await;
    let connections = || store.connections.load(Ordering::Relaxed);
    soon("the first connection", async {
        while connections() == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    tokio::time::sleep(QUIET).await;
    assert!(connections() <= CONNECTIONS_MAX, "{}", connections());
    write(&own.operator(&pki), node(2, "own", 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_never_opens_the_stream_of_changes_is_called_again() {
    let pki = Pki::new();
    let (store, own) = Empty::peer_of(&pki, Answer::Never).await;
    soon("the second connection", async {
        while store.connections.load(Ordering::Relaxed) < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    write(&own.operator(&pki), node(2, "own", 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_a_peer_writes_again_unchanged_are_not_written_here() {
    const ROUNDS: usize = 50;
    let pki = Pki::new();
    let (peer, at_peer) = with_a_node(&pki).await;
    write(&at_peer, address(1, 1, 4, 65_600)).await;
    let own = Cluster::start(&pki, 2, &[&peer]).await;
    let at_own = own.operator(&pki);
    until_state(&at_own, State::Synced).await;
    let before = at_own.get(format!("{COPY}4")).await.unwrap().unwrap();
    let mut last = 0;
    for _ in 0..ROUNDS {
        last = write(&at_peer, address(1, 1, 4, 65_600)).await;
    }
    soon("the last revision", async {
        while until_state(&at_own, State::Synced).await.revision < last {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    let after = at_own.get(format!("{COPY}4")).await.unwrap().unwrap();
    assert_eq!(after, before);
}
