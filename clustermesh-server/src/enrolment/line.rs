//! The server's side of a group's join line: the key that the line pins, and the script that it runs.
//!
//! A saved line must outlast upgrades and rotations of the CA, so it names neither a program's hash nor a CA. curl can pin only the key
//! of a server's own certificate. So a client that offers no ALPN gets a certificate for that key, and all others get the usual one.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clustermesh_ca::Pair;
use clustermesh_decisions::enrolment::{LineKey, line_key};
use clustermesh_process::tls::strangers::pinned_config;
use http::Response;
use http_body_util::Full;
use tokio_rustls::rustls::ServerConfig;
use tonic::Status;
use tonic::body::Body;

use crate::mesh::reader::StateReader;
use crate::store::Store;

/// Saved lines name this path.
pub(super) const SCRIPT_PATH: &str = "/join.sh";
const CATCH_UP_WAIT: Duration = Duration::from_secs(2);

pub(super) fn script() -> Response<Body> {
    let text = Bytes::from_static(include_bytes!("join.sh"));
    Response::new(Body::new(Full::new(text)))
}

pub(super) fn fresh_key() -> Result<LineKey, Status> {
    let pair = Pair::self_signed("join.clustermesh.internal");
    let Pair { certificate, key } = pair.map_err(|error| Status::internal(error.to_string()))?;
    Ok(LineKey {
        certificate,
        private_key: key,
    })
}

/// The TLS configuration with the pinned key; `None` if the cluster has no such key.
///
/// # Errors
/// This replica may merely lag. A line retries a closed connection, but gives up at another key.
pub(super) async fn tls(store: &Store) -> io::Result<Option<Arc<ServerConfig>>> {
    let read = || store.read(|state| line_key(&StateReader(state)));
    if read().is_none() && !matches!(store.linearize_within(CATCH_UP_WAIT).await, Ok(true)) {
        return Err(io::Error::other(
            "no quorum confirms that there is no group",
        ));
    }
    let Some(key) = read() else {
        return Ok(None);
    };
    let config = pinned_config(&key.certificate, &key.private_key);
    Ok(Some(Arc::new(config.map_err(io::Error::other)?)))
}
