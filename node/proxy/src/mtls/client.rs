//! The client's end: leads a pod's connection into a pooled tunnel. Each thread has its own tunnels.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clustermesh_ebpf_abi::{MTLS_PORT, mtls_tunnel_mark};
use clustermesh_process::permits::Permit;
use clustermesh_proxy_core::mtls::Refusal;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::{Method, Request, StatusCode};
use socket2::SockRef;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;

use super::relay::{CHUNK_BYTES, relay};
use super::tls::{Credential, Verifier, now_seconds};
use super::{
    Call, Ends, HANDSHAKE_WITHIN, Local, PORT_CLOSED, STREAM_ERRORS_MAX, STREAM_WINDOW_BYTES,
    STREAMS_MAX, TUNNEL_WINDOW_BYTES, keep_alive, reset,
};
use crate::health;
use crate::http::Watched;
use crate::http::silence::{Witness, Witnessed};

/// A tunnel takes new connections for at most so long. The server's end allows more.
pub(super) const USED_FOR_MAX: Duration = Duration::from_secs(600);
/// A tunnel is closed after one to two such periods without a new connection, once its open ones have ended.
const UNUSED_PERIOD: Duration = Duration::from_secs(60);
/// Limit of the pairs of client and server for which one thread keeps tunnels. Others get a tunnel for each connection.
const PAIRS_MAX: usize = 4_096;
/// Time for the answer to CONNECT. The other proxy has five seconds to connect to the server.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// A pooled tunnel may have ended. Nothing of the connection is sent before the answer, so another one can take it.
const ATTEMPTS_MAX: usize = 3;

/// The tunnels of one pair. The lock makes concurrent connections share a handshake.
type Tunnels = Arc<Mutex<Vec<Tunnel>>>;

thread_local! {
    /// By the addresses of client and server, and the server's identity.
    static POOL: RefCell<HashMap<(IpAddr, IpAddr, u32), Tunnels>> = RefCell::default();
}

struct Tunnel {
    sender: SendRequest<Bytes>,
    ends: Arc<Ends>,
    witness: Witness,
    /// It is closed when the tunnel takes no more connections.
    places: Arc<Semaphore>,
    usable_until: Instant,
    used: Instant,
    epoch: u64,
}

/// One connection's place in a tunnel.
struct Lease {
    sender: SendRequest<Bytes>,
    ends: Arc<Ends>,
    witness: Witness,
    place: OwnedSemaphorePermit,
    is_reused: bool,
}

/// A connection that the server has accepted.
pub struct Opened {
    lease: Lease,
    send: SendStream<Bytes>,
    receive: RecvStream,
    _permit: Permit<u32>,
}

impl Tunnel {
    fn lease(&mut self, is_reused: bool) -> Option<Lease> {
        let place = Arc::clone(&self.places).try_acquire_owned().ok()?;
        self.used = Instant::now();
        Some(Lease {
            sender: self.sender.clone(),
            ends: Arc::clone(&self.ends),
            witness: self.witness.clone(),
            place,
            is_reused,
        })
    }
}

/// Drops this thread's unused tunnels, for ever.
pub async fn expire_idle() {
    loop {
        sleep(UNUSED_PERIOD).await;
        POOL.with_borrow_mut(|pool| {
            pool.retain(|_, tunnels| {
                tunnels.try_lock().map_or(true, |mut tunnels| {
                    tunnels.retain(|tunnel| tunnel.used.elapsed() < UNUSED_PERIOD);
                    !tunnels.is_empty()
                })
            });
        });
    }
}

impl Call<'_> {
    /// Relays a pod's connection through a tunnel, or resets it.
    pub(super) async fn send(&self, mut io: Watched, prepared: Option<Box<Opened>>) {
        let opened = match prepared {
            Some(opened) => Ok(*opened),
            None => self.reach().await,
        };
        let Ok(Opened {
            lease,
            send,
            receive,
            _permit,
        }) = opened
        else {
            return reset(&SockRef::from(io.socket()));
        };
        self.report(self.connection.destination.port(), Ok(&lease.ends));
        let (client, server) = (self.connection.source, self.connection.destination);
        let _carried = lease.witness.carry(client, server);
        relay(io.unwatched(), send, receive).await;
    }

    /// Connects to the server through a tunnel, or reports why that has failed.
    pub(super) async fn reach(&self) -> Result<Opened, Refusal> {
        let opened = async {
            let (local, own) = self.local().await?;
            let workloads = &self.context.limits.mtls.workloads;
            let _permit = workloads
                .take(Some(local.workload.identity))
                .or(Err(Refusal::Limit))?;
            let (lease, send, receive) = self.open(&local, &own).await?;
            Ok::<_, Refusal>(Opened {
                lease,
                send,
                receive,
                _permit,
            })
        };
        let server = self.connection.destination;
        let opened = tokio::select! {
            biased;
            opened = opened => opened,
            () = health::until_lost(server.ip()) => Err(Refusal::Tunnel),
        };
        opened.inspect_err(|refusal| self.report(server.port(), Err(*refusal)))
    }

    async fn open(
        &self,
        local: &Arc<Local>,
        own: &Arc<Credential>,
    ) -> Result<(Lease, SendStream<Bytes>, RecvStream), Refusal> {
        for _ in 0..ATTEMPTS_MAX {
            let lease = timeout(HANDSHAKE_WITHIN, self.lease(local, own)).await;
            let lease = lease.map_err(|elapsed| self.failed(elapsed))??;
            let request = Request::builder().method(Method::CONNECT);
            let request = request
                .uri(self.connection.destination.to_string())
                .body(());
            let request = request.map_err(|error| self.failed(error))?;
            let sender = lease.sender.clone();
            let asked = async move {
                let (response, send) = sender.ready().await?.send_request(request, false)?;
                Ok::<_, h2::Error>((response.await?, send))
            };
            let may_retry = match timeout(ANSWER_WITHIN, asked).await {
                Ok(Ok((response, send))) => match response.status() {
                    StatusCode::OK => return Ok((lease, send, response.into_body())),
                    StatusCode::MISDIRECTED_REQUEST => true,
                    StatusCode::TOO_MANY_REQUESTS => return Err(Refusal::Limit),
                    StatusCode::SERVICE_UNAVAILABLE => {
                        if response
                            .headers()
                            .get(PORT_CLOSED.0)
                            .is_some_and(|of| of == PORT_CLOSED.1)
                        {
                            health::report_refusal(self.connection.destination, true);
                        }
                        return Err(Refusal::Unreachable);
                    }
                    _ => return Err(Refusal::BadRequest),
                },
                Ok(Err(error)) => {
                    self.failed(&error);
                    lease.is_reused || error.is_go_away()
                }
                Err(_) => lease.is_reused,
            };
            lease.place.semaphore().close();
            if !may_retry {
                break;
            }
        }
        Err(Refusal::Tunnel)
    }

    async fn lease(&self, local: &Arc<Local>, own: &Arc<Credential>) -> Result<Lease, Refusal> {
        let (client, server) = self.connection.pod_and_peer();
        let key = (client, server, self.connection.identity);
        let tunnels = POOL.with_borrow_mut(|pool| {
            if pool.len() >= PAIRS_MAX && !pool.contains_key(&key) {
                return Tunnels::default();
            }
            Arc::clone(pool.entry(key).or_default())
        });
        let mut tunnels = tunnels.lock().await;
        tunnels.retain(|tunnel| {
            Arc::ptr_eq(&tunnel.ends.local, local)
                && !tunnel.places.is_closed()
                && !health::read(|of| of.is_lost(server, tunnel.epoch))
                && Instant::now() < tunnel.usable_until
                && self.mtls.0.borrow().still_trusts(&tunnel.ends.peer, key.2)
        });
        if let Some(lease) = tunnels.iter_mut().find_map(|tunnel| tunnel.lease(true)) {
            return Ok(lease);
        }
        // Boxed, because this rare step would make the future of every connection large.
        let mut tunnel = Box::pin(self.connect(local, own)).await?;
        let lease = tunnel.lease(false).ok_or(Refusal::Tunnel)?;
        tunnels.push(tunnel);
        Ok(lease)
    }

    async fn connect(&self, local: &Arc<Local>, own: &Arc<Credential>) -> Result<Tunnel, Refusal> {
        let verifier = {
            let state = self.mtls.0.borrow();
            let expected = state.members.get(&self.connection.identity);
            let expected = Arc::clone(expected.ok_or(Refusal::NoMember)?);
            Verifier::new(Arc::clone(&state.bundles), Some(expected))
        };
        let (address, server) = self.connection.pod_and_peer();
        let handshake = async {
            let config = own.as_client(Arc::clone(&verifier))?;
            let mark = mtls_tunnel_mark(local.workload.ifindex);
            let socket = self.dial(MTLS_PORT, mark).await?;
            keep_alive(&socket)?;
            let handle = SockRef::from(&socket).try_clone()?;
            let (socket, witness) = Witnessed::new(socket);
            let connector = TlsConnector::from(Arc::new(config));
            let tls = connector.connect(server.into(), socket).await?;
            let mut builder = h2::client::Builder::new();
            builder
                .initial_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(TUNNEL_WINDOW_BYTES)
                .max_frame_size(CHUNK_BYTES)
                .max_send_buffer_size(CHUNK_BYTES as usize)
                .max_local_error_reset_streams(Some(STREAM_ERRORS_MAX))
                .enable_push(false);
            anyhow::Ok((handle, witness, builder.handshake::<_, Bytes>(tls).await?))
        };
        let handshake = handshake.await.map_err(|error| self.failed(error));
        let ((handle, witness, (sender, connection)), peer) = verifier.conclude(handshake)?;
        // Half of the remaining time leaves room for clocks that differ. A tunnel with an expired SVID ends by the cutoff.
        let expires_seconds = peer.expires_seconds.min(own.expires_seconds);
        let usable = expires_seconds
            .checked_sub(now_seconds())
            .map_or(USED_FOR_MAX, |left| Duration::from_secs(left) / 2);
        let tunnel = Tunnel {
            sender,
            ends: Arc::new(Ends {
                address,
                local: Arc::clone(local),
                own: Arc::clone(own),
                peer,
            }),
            witness,
            places: Arc::new(Semaphore::new(STREAMS_MAX as usize)),
            usable_until: Instant::now() + usable.min(USED_FOR_MAX),
            used: Instant::now(),
            epoch: health::epoch(),
        };
        let (mtls, ends) = (self.mtls.clone(), Arc::clone(&tunnel.ends));
        let places = Arc::clone(&tunnel.places);
        // It ends with its last connection after the pool has dropped it. Its error reaches those connections.
        tokio::spawn(async move {
            tokio::select! {
                _ = connection => {}
                () = mtls.until_withdrawn(&ends) => reset(&handle),
            }
            places.close();
        });
        Ok(tunnel)
    }
}
