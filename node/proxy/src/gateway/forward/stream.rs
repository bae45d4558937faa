//! Relays the bytes of a TCP or TLS connection to a backend.

use std::io;

use clustermesh_api::manifest::Protocol;
use clustermesh_proxy_core::balance::Outcome;
use clustermesh_proxy_core::route::DeniedBackend;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::send::{CONNECTS_MAX, Forwarder, MOVE_AFTER, MOVES_MAX};
use crate::http::{Upstream, dial};
use crate::telemetry::Fault;

impl Forwarder {
    /// Relays until both sides have closed. `hello` has the bytes that were read from a client whose TLS passes through.
    pub(in crate::gateway) async fn relay(
        &self,
        mut client: impl AsyncRead + AsyncWrite + Unpin,
        (port, server_name): (u16, &str),
        hello: Option<Vec<u8>>,
    ) -> io::Result<()> {
        let (mut backend, upstream) = self.connect(port, server_name).await?;
        match (hello, &upstream.tls) {
            (Some(hello), _) => backend.write_all(&hello).await?,
            (None, Some(tls)) => {
                let connected = tls.connect(backend, &upstream, None).await;
                let connected = connected.inspect_err(|_| Fault::BackendTls.count());
                let mut backend = connected.map_err(io::Error::other)?;
                return copy_bidirectional(&mut client, &mut backend)
                    .await
                    .map(drop);
            }
            (None, None) => {}
        }
        copy_bidirectional(&mut client, &mut backend)
            .await
            .map(drop)
    }

    async fn connect(&self, port: u16, server_name: &str) -> io::Result<(TcpStream, Upstream)> {
        let found =
            self.state
                .read()
                .router
                .stream((port, Protocol::Tcp), server_name, rand::random());
        let Some(to) = found else {
            Fault::NoRoute.count();
            return Err(io::Error::other("no route has a valid backend for it"));
        };
        let (mut tried, mut unreachable) = (Vec::new(), Vec::new());
        while unreachable.len() < CONNECTS_MAX
            && let Some(mut attempt) = self.begin(&to, &tried, &unreachable)
            && let Ok(upstream) = self.upstream(&to, attempt.address)
        {
            let overdue = async {
                sleep(MOVE_AFTER).await;
                self.has_other(&to, upstream.address, &tried)
            };
            let dialled = tokio::select! {
                biased;
                dialled = dial(&upstream) => Some(dialled),
                true = overdue, if tried.len() - unreachable.len() < MOVES_MAX => None,
            };
            match dialled {
                Some(Ok(backend)) => {
                    attempt.outcome = Outcome::Served;
                    return Ok((backend, upstream));
                }
                Some(Err(_)) => unreachable.push(attempt.address),
                None => {}
            }
            attempt.outcome = Outcome::Failed;
            tried.push(attempt.address);
            Fault::Retried.count();
        }
        if let Some(backend) = self.denied(&to) {
            return Err(io::Error::other(DeniedBackend(backend)));
        }
        Fault::BackendUnreachable.count();
        Err(io::Error::other("no backend takes it"))
    }
}
