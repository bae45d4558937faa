//! Connections that pass the proxy only to be seen. Those that are not HTTP are relayed byte for byte.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_ebpf_abi::PROXY_OBSERVED_MARK_BIT;
use clustermesh_proxy_core::policy::{Connection, Rules};
use clustermesh_proxy_core::sniff::{self, SNIFFED_BYTES_MAX};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncWriteExt as _, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::server_name::await_name;
use crate::http::{TLS_HANDSHAKE, Upstream, dial};
use crate::telemetry::Fault;

/// After this silence the proxy connects to the server, because in protocols such as MySQL the server speaks first.
const CLIENT_FIRST_WITHIN: Duration = Duration::from_millis(10);
/// A head that has begun gets so many pauses. Short messages of other protocols may look like its beginning.
const HEAD_PAUSES_MAX: usize = 10;
const HEAD_PAUSE: Duration = Duration::from_millis(5);
/// A relayed connection may be idle for ever, so only probes find a side that is gone.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(300);

/// Whether the annotation or audit mode, and no enforced rule, has redirected the connection.
pub(super) const fn is_observed(mark: u32) -> bool {
    mark & PROXY_OBSERVED_MARK_BIT != 0
}

/// Ends when an HTTP rule begins to cover the connection. The client must then connect again, under that rule.
pub(super) async fn overruled(connection: &Connection, mut rules: watch::Receiver<Arc<Rules>>) {
    // A rule that covers it from the start is lifted by a plain one.
    let _ = rules.wait_for(|all| !all.cover(connection)).await.is_ok();
    if rules.wait_for(|all| all.cover(connection)).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Relays the connection to its end, unless it is HTTP. Then it returns true, and has read nothing.
/// `audit` gets the TLS server name of a relayed client that speaks first.
pub(super) async fn relay_unless_http(
    client: &TcpStream,
    upstream: &Upstream,
    audit: Option<impl FnOnce(Option<String>)>,
) -> bool {
    let outcome = async {
        let mut server = None;
        let (mut first, mut greeting) = ([0], [0]);
        let mut has_begun = timeout(CLIENT_FIRST_WITHIN, client.peek(&mut first))
            .await
            .is_ok();
        if !has_begun {
            let server = server.insert(connect(upstream).await?);
            has_begun = tokio::select! {
                biased;
                _ = server.peek(&mut greeting) => false,
                _ = client.peek(&mut first) => true,
            };
        }
        if has_begun && is_http(client).await? {
            return Ok(true);
        }
        let server = match server {
            Some(server) => server,
            None => connect(upstream).await?,
        };
        let audit = audit.filter(|_| has_begun);
        relay(client, server, audit).await.map(|()| false)
    };
    outcome.await.unwrap_or_else(|error: io::Error| {
        debug!(%error, server = %upstream.address, "a relayed connection has failed");
        reset(client);
        false
    })
}

async fn connect(upstream: &Upstream) -> io::Result<TcpStream> {
    let server = dial(upstream).await;
    server.inspect_err(|_| Fault::BackendUnreachable.count())
}

async fn is_http(client: &TcpStream) -> io::Result<bool> {
    let mut bytes = vec![0; SNIFFED_BYTES_MAX];
    for _ in 0..HEAD_PAUSES_MAX {
        let count = client.peek(&mut bytes).await?;
        match sniff::is_http(&bytes[..count]) {
            Some(is_http) => return Ok(is_http),
            None if count == 0 => break,
            // A socket with unread bytes is always readable, so there is nothing else to wait for.
            None => sleep(HEAD_PAUSE).await,
        }
    }
    Ok(false)
}

async fn relay(
    client: &TcpStream,
    mut server: TcpStream,
    audit: Option<impl FnOnce(Option<String>)>,
) -> io::Result<()> {
    let probes = TcpKeepalive::new().with_time(KEEPALIVE_AFTER);
    for side in [client, &server] {
        SockRef::from(side).set_tcp_keepalive(&probes)?;
    }
    // A second descriptor has no idle timeout.
    let mut client = TcpStream::from_std(SockRef::from(client).try_clone()?.into())?;
    let mut first = [0];
    if let Some(audit) = audit
        && client.peek(&mut first).await? != 0
    {
        let mut hello = Vec::new();
        let name = match first {
            [TLS_HANDSHAKE] => await_name(&mut client, &mut hello).await,
            _ => None,
        };
        audit(name);
        server.write_all(&hello).await?;
    }
    let copied = copy_bidirectional(&mut client, &mut server).await;
    copied.map(drop).inspect_err(|_| reset(&server))
}

/// Makes the close a reset, so that this side does not take a failure for the end of the data.
fn reset(side: &TcpStream) {
    // The socket may have failed already.
    let _ = SockRef::from(side).set_linger(Some(Duration::ZERO));
}
