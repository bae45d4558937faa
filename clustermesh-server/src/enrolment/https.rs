//! One HTTPS request to a server of another system, for a JSON document.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use clustermesh_https::{Client, Limits, Proxy};
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::uri::Scheme;
use http::{Request, StatusCode, Uri};

/// Largest document.
pub const DOCUMENT_BYTES_MAX: usize = 256 << 10;
const LIMITS: Limits = Limits {
    connect_timeout: Duration::from_secs(5),
    answer_timeout: Duration::from_secs(5),
    answer_bytes_max: DOCUMENT_BYTES_MAX,
};
const JSON: &str = "application/json";

/// A document that is sent, and the token that allows it.
pub struct Posted<'a> {
    pub bearer: &'a str,
    pub document: String,
}

/// Gets the document at `url`, or the answer to one that is `posted` there. `authorities` is a PEM file with those that may vouch
/// for the host. It is read each time, because the kubelet replaces it.
///
/// # Errors
/// Why there is no document.
pub async fn ask(
    url: &Uri,
    authorities: &Path,
    proxy: Option<&Proxy>,
    posted: Option<Posted<'_>>,
) -> Result<Bytes, String> {
    // A token never travels in clear text, whatever scheme the configuration names.
    let mut parts = url.clone().into_parts();
    parts.scheme = Some(Scheme::HTTPS);
    let url = Uri::from_parts(parts).map_err(|error| error.to_string())?;
    let (request, body) = match posted {
        Some(Posted { bearer, document }) => {
            let request = Request::post(url).header(CONTENT_TYPE, JSON);
            (
                request.header(AUTHORIZATION, format!("Bearer {bearer}")),
                document,
            )
        }
        None => (Request::get(url), String::new()),
    };
    let request = request.header(ACCEPT, JSON).body(Bytes::from(body));
    let request = request.map_err(|error| error.to_string())?;
    let client = Client::new(authorities.to_owned(), proxy.cloned(), LIMITS);
    let answer = client
        .send(request)
        .await
        .map_err(|error| error.to_string())?;
    match answer.status() {
        StatusCode::OK | StatusCode::CREATED => Ok(answer.into_body()),
        status => Err(format!("the answer is {status}")),
    }
}
