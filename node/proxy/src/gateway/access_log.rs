//! The access log: a line of JSON on standard output when a request ends. No request waits for it.

use std::io::{self, Write as _};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use clustermesh_proxy_core::feed::Exchange;
use http::{HeaderMap, Response};
use http_body_util::BodyExt as _;
use hyper::body::{Frame, SizeHint};
use serde_json::{Value, json};

use crate::http::Body;
use crate::telemetry::Fault;

/// Limit of the lines that wait for standard output.
const LINES_MAX: usize = 4096;
const HEADER_BYTES_MAX: usize = 256;
/// nginx's status for a client that has left before the response.
const ABANDONED: u16 = 499;

static LINES: LazyLock<SyncSender<String>> = LazyLock::new(|| {
    let (sender, lines) = sync_channel::<String>(LINES_MAX);
    // Without the thread, each line counts as lost.
    let _ = std::thread::Builder::new()
        .name("access-log".to_owned())
        .spawn(move || {
            for line in lines {
                if io::stdout().write_all(line.as_bytes()).is_err() {
                    Fault::LogLost.count();
                }
            }
        });
    sender
});

/// The line of one request. It is written when this is dropped, so also if the client leaves.
pub(super) struct Entry {
    fields: Value,
    began: Instant,
    bytes: usize,
    body: Body,
    lines: SyncSender<String>,
}

impl Entry {
    /// The URL of `exchange` has no credentials.
    pub(super) fn begin(exchange: &Exchange, client: IpAddr, headers: &HeaderMap) -> Self {
        let header = |name: &str| {
            let bytes = headers.get(name)?.as_bytes();
            Some(String::from_utf8_lossy(&bytes[..bytes.len().min(HEADER_BYTES_MAX)]).into_owned())
        };
        let routing = exchange.details.routing.clone().unwrap_or_default();
        let fields = json!({"time_ms": exchange.time_ns / 1_000_000, "client": client, "remote": exchange.source,
            "method": exchange.method, "url": exchange.url, "protocol": exchange.protocol, "status": ABANDONED,
            "user_agent": header("user-agent"), "request_id": header("x-request-id"),
            "gateway": routing.gateway, "route": routing.route, "rule": routing.rule, "backend": null});
        Self {
            fields,
            began: Instant::now(),
            bytes: 0,
            body: Body::default(),
            lines: LINES.clone(),
        }
    }

    /// Lasts until the response has been sent.
    pub(super) fn follow(
        mut self,
        response: &mut Response<Body>,
        backend: Option<std::net::SocketAddr>,
    ) {
        self.fields["status"] = response.status().as_u16().into();
        self.fields["backend"] = json!(backend);
        self.body = std::mem::take(response.body_mut());
        *response.body_mut() = self.boxed_unsync();
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.fields["response_bytes"] = self.bytes.into();
        self.fields["duration_ms"] =
            clustermesh_process::clock::millis(self.began.elapsed()).into();
        if self.lines.try_send(format!("{}\n", self.fields)).is_err() {
            Fault::LogLost.count();
        }
    }
}

impl hyper::body::Body for Entry {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame {
            self.bytes += frame.data_ref().map_or(0, Bytes::len);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, StatusCode};

    use super::*;
    use crate::http::answer;
    use crate::telemetry::Pending;

    #[tokio::test]
    async fn each_request_ends_in_one_line_without_secrets_and_never_waits() {
        let (sender, lines) = sync_channel(1);
        let address = std::net::SocketAddr::from(([192, 0, 2, 1], 80));
        let request = Request::get("/a?token=hidden")
            .header("host", "h")
            .header("user-agent", "a\"b")
            .body(())
            .unwrap();
        let begin = || {
            let pending = Pending::begin(&request, "http", address, address);
            let mut entry =
                Entry::begin(&pending.exchange, [192, 0, 2, 9].into(), request.headers());
            entry.lines = sender.clone();
            entry
        };
        let next = || {
            let line = lines.try_recv().unwrap();
            assert!(
                line.contains("http://h/a") && !line.contains("hidden"),
                "{line}"
            );
            let fields: Value = serde_json::from_str(&line).unwrap();
            json!(["status", "response_bytes", "client", "user_agent"].map(|name| &fields[name]))
        };
        let mut response = answer(StatusCode::CREATED, "four");
        begin().follow(&mut response, Some(address));
        assert!(lines.try_recv().is_err());
        response.into_body().collect().await.unwrap();
        assert_eq!(next(), json!([201, 4, "192.0.2.9", "a\"b"]));
        let lost = Fault::LogLost.counted();
        drop([begin(), begin()]);
        assert_eq!(next(), json!([499, 0, "192.0.2.9", "a\"b"]));
        assert!(Fault::LogLost.counted() > lost);
    }
}
