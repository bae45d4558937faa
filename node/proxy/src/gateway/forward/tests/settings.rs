//! Settings of gateways, and requests that arrive as they were sent.

use std::io::Read as _;

use http_body_util::StreamBody;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, duplex};

use super::*;

#[tokio::test]
async fn a_chunked_body_arrives_with_a_length_and_returns_compressed() {
    let gateway = Gateway::new();
    let settings = json!({"bufferRequests": true, "compression": {"types": ["text/plain"], "bytesMin": 10},
        "hsts": "max-age=9", "trustedProxies": ["127.0.0.1/32"], "forwardedHeaders": true});
    let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80}]);
    gateway.set("edge", json!({"Gateway": {"namespace": "shop", "name": "edge", "listeners": listeners, "settings": settings}}));
    let echo = |request: Request<Body>| async move {
        let status = match request.headers().contains_key("content-length") {
            true => StatusCode::OK,
            false => StatusCode::LENGTH_REQUIRED,
        };
        answer(
            status,
            request.into_body().collect().await.unwrap().to_bytes(),
        )
    };
    gateway.service("web", &[gateway.backend(None, echo).await]);
    gateway.route(json!({"access": {"bodyBytesMax": 200_000}}));
    for (bytes, coding, scheme, status, is_compressed) in [
        (1, "gzip", "http", 200, false),
        (20_000, "br, GZIP;q=0.5", "https", 200, true),
        (100, "gzip;q=0.0", "https", 200, false),
        (50_000, "gzip", "http", 413, false),
    ] {
        let chunks = [1_u8, 2, 3, 4, 5].map(|byte| vec![byte; bytes]);
        let frames = chunks
            .clone()
            .map(|of| Ok::<_, io::Error>(Frame::data(Bytes::from(of))));
        let request = Request::post("/")
            .header("host", "a")
            .header("accept-encoding", coding)
            .header("x-forwarded-proto", scheme);
        let request = request
            .body(StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync())
            .unwrap();
        let (head, body) = gateway
            .connection
            .clone()
            .handle(request)
            .await
            .into_parts();
        assert_eq!(head.status.as_u16(), status);
        assert_eq!(
            head.headers.contains_key("strict-transport-security"),
            scheme == "https"
        );
        assert_eq!(head.headers.contains_key("content-encoding"), is_compressed);
        let mut body = body.collect().await.unwrap().to_bytes().to_vec();
        if is_compressed {
            let packed = std::mem::take(&mut body);
            flate2::read::GzDecoder::new(&packed[..])
                .read_to_end(&mut body)
                .unwrap();
        }
        assert!(status != 200 || body == chunks.concat());
    }
}

/// An HTTP/1 connection to the gateway.
fn connect(gateway: &Gateway) -> BufReader<DuplexStream> {
    let (near, far) = duplex(7);
    let (connection, ending) = (gateway.connection.clone(), gateway.ending.clone());
    let keeps_case = connection.forwarder.state.keeps_case();
    let handle = move |request| connection.clone().handle(request);
    tokio::spawn(async move { crate::http::serve_cased(far, &ending, keeps_case, handle).await });
    BufReader::new(near)
}

/// The response, which ends with `$`.
async fn exchange(client: &mut BufReader<DuplexStream>, request: &str) -> String {
    client.write_all(request.as_bytes()).await.unwrap();
    let mut got = Vec::new();
    client.read_until(b'$', &mut got).await.unwrap();
    String::from_utf8(got).unwrap()
}

#[tokio::test]
async fn raw_characters_are_escaped_in_each_query_and_in_no_body() {
    let gateway = Gateway::new();
    let echo = |request: Request<Body>| async move {
        let (head, body) = request.into_parts();
        let body = text(body).await.unwrap();
        answer(StatusCode::OK, format!("{} {body}$", head.uri))
    };
    gateway.service("web", &[gateway.backend(None, echo).await]);
    gateway.route(json!({}));
    let mut client = connect(&gateway);
    // With one of these lengths, the body begins a read.
    for length in 1..=7 {
        let host = "a".repeat(length);
        for rest in [
            "content-length: 7\r\n\r\nGET /?<",
            "transfer-encoding: chunked\r\n\r\n7\r\nGET /?<\r\n0\r\n\r\n",
        ] {
            let got = exchange(
                &mut client,
                &format!("PUT /?<a> HTTP/1.1\r\nhost: {host}\r\n{rest}"),
            )
            .await;
            assert!(got.ends_with("/?%3Ca%3E GET /?<$"), "{got}");
        }
    }
}

fn with_settings(settings: Value) -> Gateway {
    let mut gateway = Gateway::new();
    Arc::get_mut(&mut gateway.connection)
        .unwrap()
        .forwarder
        .state
        .1 = Some(80);
    let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80}]);
    gateway.set("edge", json!({"Gateway": {"namespace": "shop", "name": "edge", "listeners": listeners, "settings": settings}}));
    gateway.route(json!({}));
    gateway
}

#[tokio::test]
async fn names_of_headers_keep_their_case_on_request() {
    for keeps_case in [false, true] {
        let gateway = with_settings(json!({"preserveHeaderCase": keeps_case}));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        gateway.service("web", &[listener.local_addr().unwrap()]);
        tokio::spawn(async move {
            let mut io = BufReader::new(listener.accept().await.unwrap().0);
            let mut seen = String::new();
            while io.read_line(&mut seen).await.unwrap() > 2 {}
            let response = format!("HTTP/1.1 200 OK\r\nETag: a\r\n\r\n{seen}$");
            io.write_all(response.as_bytes()).await.unwrap();
        });
        let got = exchange(
            &mut connect(&gateway),
            "GET / HTTP/1.1\r\nhost: a\r\nSOAPAction: b\r\n\r\n",
        )
        .await;
        for name in ["ETag", "SOAPAction", "X-Forwarded-For"] {
            assert_eq!(got.contains(name), keeps_case, "{got}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_connect_timeout_includes_the_wait_for_new_backends() {
    let (gateway, closed) = (Gateway::new(), tokio::net::TcpSocket::new_v4().unwrap());
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    gateway.service("web", &[closed.local_addr().unwrap()]);
    gateway.route(json!({"connectTimeoutMs": 1_000}));
    let began = tokio::time::Instant::now();
    assert_eq!(
        gateway.send(&[], Body::default()).await.status().as_u16(),
        503
    );
    assert_eq!(began.elapsed().as_secs(), 1);
}
