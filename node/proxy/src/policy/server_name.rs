//! `serverNames`: reads the name in a ClientHello (SNI), and relays the connection if a rule has it. Nothing is decrypted.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_proxy_core::feed::{Event, RefusedName};
use clustermesh_proxy_core::policy::{Connection, Rules, normal_server_name};
use tokio::io::{AsyncRead, AsyncWriteExt as _, copy_bidirectional};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::debug;

use crate::http::{TLS_HANDSHAKE, Upstream, Watched, dial};
use crate::telemetry::{Events, Fault};

/// Time for the first byte, and then for the rest of the ClientHello.
const HELLO_WITHIN: Duration = Duration::from_secs(30);
/// A record with the fatal alert `access_denied` (RFC 8446, 6).
const ACCESS_DENIED: [u8; 7] = [21, 3, 3, 0, 2, 2, 49];

/// Whether the client speaks TLS; `None` if it sends nothing.
pub(super) async fn begins_handshake(io: &Watched) -> Option<bool> {
    let mut first = [0];
    let peeked = timeout(HELLO_WITHIN, io.socket().peek(&mut first)).await;
    let count = peeked.inspect_err(|_| Fault::Idle.count()).ok()?.ok()?;
    (count != 0).then_some(first == [TLS_HANDSHAKE])
}

/// Relays the connection for as long as the rules allow its name.
pub(super) async fn relay(
    mut io: Watched,
    connection: &Connection,
    upstream: &Upstream,
    mut rules: watch::Receiver<Arc<Rules>>,
    events: &Events,
) {
    let mut hello = Vec::new();
    let name = await_name(&mut io, &mut hello).await;
    let allow = |rules: &Arc<Rules>| rules.allow_name(connection, name.as_deref());
    let is_allowed = allow(&rules.borrow());
    if !is_allowed {
        Fault::ServerName.count();
        events.send(refused(connection, name.clone(), false));
        // The client may be gone.
        let _ = io.write_all(&ACCESS_DENIED).await;
        return;
    }
    let relayed = async {
        let server = dial(upstream).await;
        let mut server = server.inspect_err(|_| Fault::BackendUnreachable.count())?;
        server.write_all(&hello).await?;
        copy_bidirectional(&mut io, &mut server).await
    };
    let withdrawn = async { rules.wait_for(|rules| !allow(rules)).await.is_ok() };
    let outcome = tokio::select! {
        outcome = relayed => outcome,
        true = withdrawn => Err(io::Error::other("no rule allows its server name any more")),
    };
    if let Err(error) = outcome {
        debug!(%error, ?connection, "a TLS connection has ended");
    }
}

/// Reports an observed connection that is not HTTP, if rules in audit mode would refuse it.
pub(super) fn audit(rules: &Rules, connection: &Connection, name: Option<String>, events: &Events) {
    let audited = rules.audited(connection);
    if audited.is_some_and(|rules| !rules.allow_name(connection, name.as_deref())) {
        events.send(refused(connection, name, true));
    }
}

fn refused(connection: &Connection, name: Option<String>, audited: bool) -> Event {
    Event::ServerName(Box::new(RefusedName {
        source: connection.source,
        destination: connection.destination,
        is_egress: connection.is_egress,
        identity: connection.identity,
        name: name.unwrap_or_default(),
        audited,
    }))
}

/// [`read_name`] with a timeout.
pub(super) async fn await_name(io: impl AsyncRead + Unpin, hello: &mut Vec<u8>) -> Option<String> {
    timeout(HELLO_WITHIN, read_name(io, hello)).await.ok()?
}

/// Reads until the ClientHello is complete, and keeps all bytes in `hello`. `None` if it is invalid, too long, or has no name.
pub async fn read_name(io: impl AsyncRead + Unpin, hello: &mut Vec<u8>) -> Option<String> {
    let accepted = crate::hello::read(io, hello).await?;
    accepted
        .client_hello()
        .server_name()
        .map(normal_server_name)
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConfig, ClientConnection, RootCertStore};
    use tokio::io::AsyncReadExt as _;

    use super::*;

    fn client_hello(name: &'static str, record_bytes: Option<usize>) -> Vec<u8> {
        let provider = clustermesh_process::tls::crypto_provider().clone();
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        config.max_fragment_size = record_bytes;
        let mut client = ClientConnection::new(config.into(), name.try_into().unwrap()).unwrap();
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        bytes
    }

    #[tokio::test]
    async fn a_name_is_found_however_records_and_segments_are_cut() {
        for record_bytes in [None, Some(32)] {
            let sent = client_hello("Pay.example.org", record_bytes);
            for at in 0..sent.len() {
                let (first, rest) = sent.split_at(at);
                let mut kept = Vec::new();
                let name = read_name(first.chain(rest), &mut kept).await;
                assert_eq!((name.as_deref(), &kept), (Some("pay.example.org"), &sent));
                assert_eq!(read_name(first, &mut Vec::new()).await, None, "{at}");
            }
        }
        let by_address = client_hello("192.0.2.7", None);
        assert_eq!(read_name(&*by_address, &mut Vec::new()).await, None);
        assert_eq!(
            read_name(tokio::io::repeat(TLS_HANDSHAKE), &mut Vec::new()).await,
            None
        );
    }
}
