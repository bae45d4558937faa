//! The server's end: accepts a tunnel for a workload, and connects to it from the client's address.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clustermesh_ebpf_abi::{MTLS_PORT, PROXY_MTLS_MARK_BIT, mtls_tunnel_mark, proxy_mark};
use clustermesh_proxy_core::mtls::{Refusal, inner_port};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use h2::RecvStream;
use h2::server::{Connection, SendResponse};
use http::{HeaderValue, Request, Response, StatusCode};
use socket2::{SockRef, Socket};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::client::USED_FOR_MAX;
use super::relay::{CHUNK_BYTES, relay};
use super::tls::Verifier;
use super::{
    Call, Ends, HANDSHAKE_WITHIN, PORT_CLOSED, STREAM_ERRORS_MAX, STREAM_WINDOW_BYTES, STREAMS_MAX,
    TUNNEL_WINDOW_BYTES, keep_alive, reset,
};
use crate::http::Watched;

/// A tunnel then gets GOAWAY, so a client cannot keep an identity that it no longer has.
const OPEN_FOR_MAX: Duration = USED_FOR_MAX.saturating_mul(2);
/// Limit of the head of a request. HBONE needs only `:authority`.
const HEAD_BYTES_MAX: u32 = 8 << 10;

type Tunnel<'a> = Connection<TlsStream<&'a mut TcpStream>, Bytes>;

impl Call<'_> {
    /// Serves a tunnel to its end.
    pub(super) async fn receive(&self, mut io: Watched) {
        let (mut tunnel, handle, ends) = match self.accept(io.unwatched()).await {
            Ok(accepted) => accepted,
            Err(refusal) => return self.report(MTLS_PORT, Err(refusal)),
        };
        let mut streams = FuturesUnordered::new();
        // This polls its futures only when they are woken. Otherwise each frame would take a lock that all threads share.
        let watch = |is_withdrawal: bool| {
            let ends = &ends;
            async move {
                if is_withdrawal {
                    self.mtls.until_withdrawn(ends).await;
                } else {
                    tokio::select! {
                        () = self.context.ending.tasks.draining() => {}
                        () = sleep(OPEN_FOR_MAX) => {}
                    }
                }
                is_withdrawal
            }
        };
        let mut endings = FuturesUnordered::from_iter([true, false].map(watch));
        loop {
            tokio::select! {
                biased;
                Some(is_withdrawn) = endings.next() => {
                    if is_withdrawn {
                        reset(&handle);
                        break;
                    }
                    tunnel.graceful_shutdown();
                }
                Some(()) = streams.next() => {}
                next = tunnel.accept() => {
                    let Some(Ok((request, mut respond))) = next else { break };
                    let identity = self.connection.identity;
                    if self.mtls.0.borrow().still_trusts(&ends.peer, identity) {
                        streams.push(self.stream(&ends, request, respond));
                    } else {
                        // The client tries a new tunnel, whose handshake decides.
                        refuse(&mut respond, StatusCode::MISDIRECTED_REQUEST, false);
                        tunnel.graceful_shutdown();
                    }
                }
            }
        }
        drop((tunnel, handle));
        // They deliver what they have received, and reset their connections unless those have ended.
        while streams.next().await.is_some() {}
    }

    async fn accept<'a>(
        &self,
        socket: &'a mut TcpStream,
    ) -> Result<(Tunnel<'a>, Socket, Ends), Refusal> {
        // Any pod of the mesh can reach this port, and must not use up the listener's connections.
        let (client, identity) = (self.connection.source.ip(), self.connection.identity);
        let is_stranger = !self.mtls.0.borrow().members.contains_key(&identity);
        let strangers = &self.context.limits.mtls.strangers;
        let waiting = is_stranger.then(|| strangers.take(Some(client)));
        let _waiting = waiting.transpose().or(Err(Refusal::NoMember))?;
        let (local, own) = self.local().await?;
        let verifier = {
            let state = self.mtls.0.borrow();
            let expected = state.members.get(&identity).cloned();
            Verifier::new(Arc::clone(&state.bundles), expected)
        };
        let config = own.as_server(Arc::clone(&verifier));
        let mark = mtls_tunnel_mark(local.workload.ifindex);
        let handshake = async move {
            keep_alive(socket)?;
            let handle = SockRef::from(&*socket).try_clone()?;
            handle.set_mark(mark)?;
            let tls = TlsAcceptor::from(Arc::new(config?)).accept(socket).await?;
            let mut builder = h2::server::Builder::new();
            builder
                .initial_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(TUNNEL_WINDOW_BYTES)
                .max_frame_size(CHUNK_BYTES)
                .max_send_buffer_size(CHUNK_BYTES as usize)
                .max_local_error_reset_streams(Some(STREAM_ERRORS_MAX))
                .max_header_list_size(HEAD_BYTES_MAX)
                // A client frees a place before its last frames have left.
                .max_concurrent_streams(2 * STREAMS_MAX);
            anyhow::Ok((builder.handshake::<_, Bytes>(tls).await?, handle))
        };
        let handshake = timeout(HANDSHAKE_WITHIN, handshake).await;
        let handshake = handshake.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let handshake = handshake.map_err(|error| self.failed(error));
        let ((tunnel, handle), peer) = verifier.conclude(handshake)?;
        let ends = Ends {
            address: self.connection.destination.ip(),
            local,
            own,
            peer,
        };
        Ok((tunnel, handle, ends))
    }

    /// Serves one connection of the tunnel.
    async fn stream(
        &self,
        ends: &Ends,
        request: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
    ) {
        let asked = inner_port(&request);
        let mut is_closed = false;
        let connected = async {
            let (client, workload) = (self.connection.source.ip(), ends.local.workload.identity);
            let limits = &self.context.limits.mtls;
            let of_client = limits.clients.take(Some(client)).or(Err(Refusal::Limit))?;
            // By this mark, the workload's policies evaluate the connection under the verified identity.
            let mark = proxy_mark(self.connection.identity) | PROXY_MTLS_MARK_BIT;
            let socket = self.dial(asked?, mark).await;
            is_closed = socket
                .as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
            let socket = socket.or(Err(Refusal::Unreachable))?;
            // Only now, so that clients which the policies deny take nothing of the workload's share.
            let Ok(of_workload) = limits.workloads.take(Some(workload)) else {
                reset(&SockRef::from(&socket));
                return Err(Refusal::Limit);
            };
            Ok((socket, (of_client, of_workload)))
        };
        let connected = connected.await;
        let outcome = connected.as_ref().map(|_| ends).map_err(|refusal| *refusal);
        self.report(asked.unwrap_or(MTLS_PORT), outcome);
        let status = match connected {
            Ok((mut socket, _permits)) => {
                return match respond.send_response(Response::new(()), false) {
                    Ok(send) => relay(&mut socket, send, request.into_body()).await,
                    Err(_) => reset(&SockRef::from(&socket)),
                };
            }
            Err(Refusal::Limit) => StatusCode::TOO_MANY_REQUESTS,
            Err(Refusal::Unreachable) => StatusCode::SERVICE_UNAVAILABLE,
            Err(_) => StatusCode::BAD_REQUEST,
        };
        refuse(&mut respond, status, is_closed);
    }
}

fn refuse(respond: &mut SendResponse<Bytes>, status: StatusCode, is_closed: bool) {
    let mut response = Response::new(());
    *response.status_mut() = status;
    if is_closed {
        response
            .headers_mut()
            .insert(PORT_CLOSED.0, HeaderValue::from_static(PORT_CLOSED.1));
    }
    // The client may have reset the stream.
    let _ = respond.send_response(response, true);
}
