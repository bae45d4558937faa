//! Connections to backends: who shares them, and how they end.

use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio::net::TcpStream;

use super::*;

/// Only ends a hang.
pub(super) async fn patiently<T>(work: impl Future<Output = T>) -> T {
    let ended = tokio::time::timeout(Duration::from_secs(60), work).await;
    ended.expect("it hangs")
}

impl Gateway {
    /// Routes to a backend that gets each connection with its number. Returns the count of connections.
    async fn lead_to<F: Future<Output = ()> + Send + 'static>(
        &self,
        protocol: &str,
        handle: impl Fn(TcpStream, usize) -> F + Send + 'static,
    ) -> Arc<AtomicUsize> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.service("web", &[listener.local_addr().unwrap()]);
        self.route(
            json!({"backends": [{"service": {"name": "web"}, "port": 1, "protocol": protocol}]}),
        );
        let accepted = Arc::new(AtomicUsize::new(0));
        let count = accepted.clone();
        tokio::spawn(async move {
            while let Ok((io, _)) = listener.accept().await {
                io.set_nodelay(true).unwrap();
                tokio::spawn(handle(io, count.fetch_add(1, Ordering::Relaxed)));
            }
        });
        accepted
    }

    async fn http2_client(&self) -> SendRequest<Body> {
        let (near, far) = duplex(1 << 16);
        let (connection, ending) = (self.connection.clone(), self.ending.clone());
        let handle = move |request| connection.clone().handle(request);
        tokio::spawn(async move { serve(far, &ending, handle).await });
        let (sender, driver) = handshake(TokioExecutor::new(), TokioIo::new(near))
            .await
            .unwrap();
        tokio::spawn(driver);
        sender
    }
}

async fn echo_four_streams(io: TcpStream, _: usize) {
    let echo = |request: Request<Incoming>| {
        std::future::ready(io::Result::Ok(Response::new(request.into_body())))
    };
    let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    builder.max_concurrent_streams(4_u32);
    let _ = builder
        .serve_connection(TokioIo::new(io), service_fn(echo))
        .await;
}

#[tokio::test]
async fn paused_readers_stall_no_other_client_in_either_direction() {
    let gateway = Gateway::new();
    gateway.lead_to("HTTP2", echo_four_streams).await;
    // More than all windows hold, so the backend stops reading these uploads, too.
    let large = "x".repeat(8 << 20);
    let mut paused = Vec::new();
    for _ in 0..3 {
        paused.push(patiently(gateway.send(&[], full(&large))).await);
    }
    assert!(patiently(gateway.ask(full(&large))).await.ends_with(&large));
    for response in paused {
        let resumed = patiently(text(response.into_body())).await;
        assert_eq!(resumed.unwrap().len(), large.len());
    }
}

#[tokio::test]
async fn a_clients_streams_share_connections_up_to_the_backends_limit() {
    let gateway = Gateway::new();
    let accepted = gateway.lead_to("HTTP2", echo_four_streams).await;
    // The second round finds the connections in the pool.
    for _ in 0..2 {
        let mut open = Vec::new();
        for streams in [9, 1] {
            let mut client = gateway.http2_client().await;
            for _ in 0..streams {
                let (rest, body) = stream("open");
                let request = Request::post("http://shop.example/").body(body).unwrap();
                open.push((rest, patiently(client.send_request(request)).await.unwrap()));
            }
        }
        assert_eq!(accepted.load(Ordering::Relaxed), 3 + 1);
        for (rest, response) in open {
            drop(rest);
            assert_eq!(
                response.into_body().collect().await.unwrap().to_bytes(),
                "open"
            );
        }
    }
}

/// Reads up to the first DATA frame, sends `last`, and closes.
async fn end_with(mut io: TcpStream, last: &[u8]) {
    const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    io.write_all(SETTINGS).await.unwrap();
    io.read_exact(&mut [0; 24]).await.unwrap();
    let mut header = [1_u8; 9];
    while header[3] != 0 {
        io.read_exact(&mut header).await.unwrap();
        let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
        io.read_exact(&mut payload).await.unwrap();
    }
    io.write_all(last).await.unwrap();
}

#[tokio::test]
async fn a_post_is_sent_again_only_if_the_backend_has_not_processed_it() {
    let goaway =
        |last_stream: u8| vec![0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, last_stream, 0, 0, 0, 0];
    let reset = |code: u8| vec![0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, code];
    let (refused_stream, internal_error) = (7, 2);
    for (frame, failures, expected, connections) in [
        (goaway(0), 1, "200 order", 2),
        (reset(refused_stream), 2, "200 order", 3),
        (goaway(0), 9, "503 the backend refuses", 3),
        (goaway(1), 1, "502", 1),
        (reset(internal_error), 1, "502", 1),
    ] {
        let gateway = Gateway::new();
        let backend = move |io: TcpStream, number: usize| {
            let frame = frame.clone();
            async move {
                if number < failures {
                    end_with(io, &frame).await;
                } else {
                    echo_four_streams(io, number).await;
                }
            }
        };
        let accepted = gateway.lead_to("HTTP2", backend).await;
        let found = patiently(gateway.ask(full("order"))).await;
        assert!(found.starts_with(expected), "{found}, not {expected}");
        assert_eq!(accepted.load(Ordering::Relaxed), connections, "{expected}");
    }
}

#[tokio::test]
async fn a_large_upload_outlives_a_goaway() {
    const SETTINGS_AND_WINDOW: &[u8] =
        b"\0\0\x06\x04\0\0\0\0\0\0\x04\x01\0\0\0\0\0\x04\x08\0\0\0\0\0\x01\0\0\0";
    const GOAWAY: &[u8] = b"\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";
    let gateway = Gateway::new();
    let backend = |mut io: TcpStream, number: usize| async move {
        if number > 0 {
            return echo_four_streams(io, number).await;
        }
        io.write_all(SETTINGS_AND_WINDOW).await.unwrap();
        io.read_exact(&mut vec![0; 2 << 20]).await.unwrap();
        io.write_all(GOAWAY).await.unwrap();
        let _ = tokio::io::copy(&mut io, &mut tokio::io::sink()).await;
    };
    gateway.lead_to("HTTP2", backend).await;
    let large = "x".repeat(3 << 20);
    assert!(patiently(gateway.ask(full(&large))).await.ends_with(&large));
}

#[tokio::test]
async fn a_connection_that_breaks_behind_http_rules_is_retried_as_without_them() {
    for (method, expected) in [("GET", 204_u16), ("POST", 502)] {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let upstream = crate::http::Upstream {
            address: server.local_addr().unwrap(),
            source: None,
            mark: 0,
            namespace: None,
            protocol: crate::http::Protocol::Http1,
            tls: None,
            dedicated: None,
            connect_within: None,
        };
        tokio::spawn(async move {
            server.accept().await.unwrap().0.read_u8().await.unwrap();
            answer_once(server.accept().await.unwrap().0, "").await;
        });
        let rules = move |mut request: Request<Body>| {
            let upstream = upstream.clone();
            async move { crate::http::forward_redirected(&mut request, &upstream).await }
        };
        let gateway = Gateway::new();
        gateway.service("web", &[gateway.backend(None, rules).await]);
        gateway.route(json!({}));
        let request = Request::builder().method(method).body(full("")).unwrap();
        let response = patiently(gateway.connection.clone().handle(request)).await;
        assert_eq!(response.status(), expected, "{method}");
    }
}

/// Answers one request, and closes when the next one arrives, as if that had crossed the FIN.
async fn answer_once(mut io: TcpStream, header: &str) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(io.read_u8().await.unwrap());
    }
    let response = format!("HTTP/1.1 204 No Content\r\n{header}\r\n");
    io.write_all(response.as_bytes()).await.unwrap();
    let _ = io.read_u8().await;
}

#[tokio::test]
async fn no_request_is_lost_to_a_short_keep_alive() {
    for header in ["Keep-Alive: timeout=2\r\n", ""] {
        let gateway = Gateway::new();
        gateway
            .lead_to("HTTP1", move |io, _| answer_once(io, header))
            .await;
        // HTTP rules have no retries either.
        gateway.route(json!({"retry": {"attempts": 0}}));
        for method in ["POST", "POST", "GET"] {
            let request = Request::builder().method(method).body(full("")).unwrap();
            let response = gateway.connection.clone().handle(request).await;
            assert_eq!(response.status(), 204, "{method} {header}");
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(2)).await;
            tokio::time::resume();
        }
    }
}

#[tokio::test]
async fn only_a_total_timeout_ends_a_steady_upload() {
    for (rule, pause_seconds, expected) in [
        (json!({}), 200, 200_u16),
        (json!({}), 400, 504),
        (json!({"idleTimeoutMs": 500_000}), 400, 200),
        (json!({"timeoutMs": 500_000}), 200, 504),
    ] {
        let gateway = Gateway::new();
        let (progress, mut pieces) = mpsc::unbounded_channel();
        let read = move |mut request: Request<Body>| {
            let progress = progress.clone();
            async move {
                while let Some(Ok(_)) = request.body_mut().frame().await {
                    let _ = progress.send(());
                }
                answer(StatusCode::OK, "")
            }
        };
        gateway.service("web", &[gateway.backend(None, read).await]);
        gateway.route(rule.clone());
        let (rest, body) = stream("x");
        let upload = tokio::spawn(async move {
            for _ in 0..4 {
                pieces.recv().await;
                tokio::time::pause();
                tokio::time::sleep(Duration::from_secs(pause_seconds)).await;
                tokio::time::resume();
                let _ = rest.send(Frame::data("x".into()));
            }
        });
        assert_eq!(gateway.send(&[], body).await.status(), expected, "{rule}");
        upload.abort();
        if expected == 504 {
            tokio::time::resume();
        }
    }
}
