//! An HTTP/1.1 and h2c server that tells what it got.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http::header::{CONNECTION, SERVER, TRAILER, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tokio::net::TcpListener;

use super::end_signal;

type Body = UnsyncBoxBody<Bytes, hyper::Error>;

/// Serves until SIGTERM. The answer is `CLIENT METHOD TARGET VERSION`, with two exceptions. A path that ends
/// in `/echo` returns the body as it comes, and a trailer. After an upgrade or `CONNECT`, the server echoes bytes.
/// `X-Forwarded-For` returns in the response.
///
/// # Errors
/// When the port is taken.
pub async fn serve(listen: SocketAddr, name: &str) -> Result<()> {
    let name = HeaderValue::from_str(name)?;
    let mut end = end_signal()?;
    let listener = TcpListener::bind(listen).await;
    let listener = listener.with_context(|| format!("TCP at {listen}"))?;
    clustermesh_process::notify_ready()?;
    loop {
        let (stream, client) = tokio::select! {
            _ = end.recv() => return Ok(()),
            Ok(accepted) = listener.accept() => accepted,
        };
        stream.set_nodelay(true)?;
        let client = client.ip().to_canonical();
        let name = name.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let forwarded = request.headers().get("x-forwarded-for").cloned();
            let mut response = answer(request, client);
            response.headers_mut().insert(SERVER, name.clone());
            if let Some(value) = forwarded {
                response.headers_mut().insert("x-forwarded-for", value);
            }
            std::future::ready(Ok::<_, !>(response))
        });
        tokio::spawn(async move {
            let builder = Builder::new(TokioExecutor::new());
            // The client reports a failed connection.
            let _ = builder
                .serve_connection_with_upgrades(TokioIo::new(stream), service)
                .await;
        });
    }
}

fn answer(mut request: Request<Incoming>, client: IpAddr) -> Response<Body> {
    let text = |text: String| {
        Response::new(
            Full::from(text)
                .map_err(|never| match never {})
                .boxed_unsync(),
        )
    };
    let protocol = request.headers().get(UPGRADE).cloned();
    if protocol.is_some() || request.method() == Method::CONNECT {
        let upgraded = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut from, mut to) = tokio::io::split(TokioIo::new(upgraded.await.ok()?));
            tokio::io::copy(&mut from, &mut to).await.ok()
        });
        let mut response = text(String::new());
        if let Some(protocol) = protocol {
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            let headers = [
                (CONNECTION, HeaderValue::from_static("upgrade")),
                (UPGRADE, protocol),
            ];
            response.headers_mut().extend(headers);
        }
        return response;
    }
    if request.uri().path().ends_with("/echo") {
        let mut trailers = HeaderMap::new();
        trailers.insert("x-end", HeaderValue::from_static("reached"));
        // This hides the length, because HTTP/1.1 has trailers only after chunks.
        let body = request.into_body().map_frame(|frame| frame);
        let body = body.with_trailers(std::future::ready(Some(Ok(trailers))));
        let mut response = Response::new(body.boxed_unsync());
        response
            .headers_mut()
            .insert(TRAILER, HeaderValue::from_static("x-end"));
        return response;
    }
    let target = request
        .uri()
        .path_and_query()
        .map_or("", |target| target.as_str());
    text(format!(
        "{client} {} {target} {:?}",
        request.method(),
        request.version()
    ))
}
