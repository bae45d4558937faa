//! One HTTPS request to a server of another system, for a JSON document.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clustermesh_process::tls::strangers::outside_config;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST};
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Largest document.
pub const DOCUMENT_BYTES_MAX: usize = 256 << 10;
/// Time limit for connection, handshake and answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const JSON: &str = "application/json";

/// A document that is sent, and the token that allows it.
pub struct Posted<'a> {
    pub bearer: &'a str,
    pub document: String,
}

/// Gets the document at `url`, or the answer to one that is `posted` there. `authorities` is a PEM file with those that may vouch
/// for the host. Follows no redirection: the configuration alone says who is asked.
///
/// # Errors
/// Why there is no document.
pub async fn ask(
    url: &Uri,
    authorities: &Path,
    posted: Option<Posted<'_>>,
) -> Result<Bytes, String> {
    let late = || format!("no answer within {} s", ANSWER_TIMEOUT.as_secs());
    let answer = timeout(ANSWER_TIMEOUT, exchange(url, authorities, posted)).await;
    answer
        .map_err(|_| late())?
        .map_err(|error| error.to_string())
}

async fn exchange(
    url: &Uri,
    authorities: &Path,
    posted: Option<Posted<'_>>,
) -> anyhow::Result<Bytes> {
    let host = url.host().unwrap_or_default();
    let bare_host = host.trim_matches(['[', ']']);
    let name = ServerName::try_from(bare_host.to_owned())?;
    let tls = TlsConnector::from(Arc::new(outside_config(authorities)?));
    let stream = TcpStream::connect((bare_host, url.port_u16().unwrap_or(443))).await?;
    let stream = tls.connect(name, stream).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Its task ends with this call. The answer has its error, too.
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let authority = match url.port() {
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    };
    let (request, body) = match posted {
        Some(Posted { bearer, document }) => {
            let request = Request::post(path).header(CONTENT_TYPE, JSON);
            (
                request.header(AUTHORIZATION, format!("Bearer {bearer}")),
                document,
            )
        }
        None => (Request::get(path), String::new()),
    };
    let request = request.header(HOST, authority).header(ACCEPT, JSON);
    let request = request.body(Full::new(Bytes::from(body)))?;
    let response = sender.send_request(request).await?;
    let status = response.status();
    anyhow::ensure!(
        matches!(status, StatusCode::OK | StatusCode::CREATED),
        "the answer is {status}"
    );
    let body = Limited::new(response.into_body(), DOCUMENT_BYTES_MAX);
    let body = body.collect().await.map_err(anyhow::Error::from_boxed)?;
    Ok(body.to_bytes())
}
