//! TCP ports for clients with a certificate of the mesh: Hubble's and the relay's.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use clustermesh_process::identity::{is_machine, public_key_sha256};
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{CertificateSubject, ServerTls, TlsConnection};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

/// Time limit for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between attempts to bind a port.
const BIND_RETRY_AFTER: Duration = Duration::from_secs(10);

/// Calls `bind` until it succeeds. Until then, `failure` and `place` make a condition.
pub async fn bind_when_free<F: Future<Output = io::Result<TcpListener>>>(
    bind: impl Fn() -> F,
    failure: &'static str,
    place: impl std::fmt::Display,
) -> TcpListener {
    let step = Step::new(Purpose::Listen, failure);
    loop {
        match bind().await {
            Ok(socket) => return socket,
            Err(error) => step.fail(format_args!("{place}: {error}")),
        }
        sleep(BIND_RETRY_AFTER).await;
    }
}

/// Does the TLS handshake. Also returns whose certificate the client has. `place` names the port in the log.
///
/// # Errors
/// The client has no valid certificate, or takes too long.
pub async fn handshake(
    stream: TcpStream,
    remote: SocketAddr,
    tls: &ServerTls,
    place: &str,
) -> Result<(TlsConnection, CertificateSubject), String> {
    stream
        .set_nodelay(true)
        .map_err(|error| error.to_string())?;
    let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream))
        .await
        .map_err(|_| "TLS handshake timed out".to_owned())?
        .inspect_err(|error| tls.refused(place, &remote, error))
        .map_err(|error| format!("TLS handshake: {error}"))?;
    let subject = stream.peer_subject()?;
    Ok((stream, subject))
}

/// The key of a client that is a machine, as its node record has it; `None` for other certificates.
pub fn machine_key(connection: &TlsConnection) -> Option<String> {
    let leaf = connection
        .peer_certificate()
        .filter(|leaf| is_machine(leaf))?;
    let key = public_key_sha256(leaf).unwrap_or_default();
    Some(hex::encode(key))
}
