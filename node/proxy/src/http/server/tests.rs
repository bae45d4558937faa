//! Bad input and the drain, on a connection in memory and in virtual time.

use clustermesh_process::{DrainTrigger, drain};
use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::Instant;

use super::*;

const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;

/// The server reads each body and answers `done`. It never answers `/index.html`. The number counts its requests.
fn connect() -> (DuplexStream, DrainTrigger, Arc<AtomicU64>) {
    let ((client, server), (trigger, drain)) = (duplex(1 << 20), drain());
    let ending = Ending {
        tasks: Tasks::clone(&drain),
        has_successor: Arc::new(true.into()),
    };
    let handled = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&handled);
    let handle = move |request: Request<Body>| {
        count.fetch_add(1, Ordering::Relaxed);
        async move {
            if request.uri() == "/index.html" || request.into_body().collect().await.is_err() {
                std::future::pending::<()>().await;
            }
            answer(StatusCode::OK, "done")
        }
    };
    tokio::spawn(async move { serve(server, &ending, handle).await });
    (client, trigger, handled)
}

async fn ask(client: &mut DuplexStream, request: &str) -> String {
    client.write_all(request.as_bytes()).await.unwrap();
    let mut got = Vec::with_capacity(1_024);
    client.read_buf(&mut got).await.unwrap();
    String::from_utf8(got).unwrap()
}

/// Reads until the server has closed the connection.
async fn rest(mut client: DuplexStream) -> Vec<u8> {
    let mut got = Vec::new();
    let read = timeout(2 * HEAD_WITHIN, client.read_to_end(&mut got)).await;
    read.expect("the connection stays open").unwrap();
    got
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn preface() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &*frame(4, 0, 0, &[])].concat()
}

/// `GET /index.html` by HPACK's static table, and its cancellation.
fn get_and_reset(number: u32) -> [Vec<u8>; 2] {
    [
        frame(HEADERS, 5, 2 * number + 1, &[0x82, 0x86, 0x85]),
        frame(RST_STREAM, 0, 2 * number + 1, &8_u32.to_be_bytes()),
    ]
}

/// The error code of the first GOAWAY.
fn goaway(mut bytes: &[u8]) -> Option<u8> {
    while *bytes.get(3)? != GOAWAY {
        bytes = &bytes[9 + usize::from(u16::from_be_bytes([bytes[1], bytes[2]]))..];
    }
    Some(bytes[16])
}

#[tokio::test(start_paused = true)]
async fn conflicting_lengths_are_refused_in_any_order_and_on_a_used_connection() {
    let (length, coding) = ("Content-Length: 5\r\n", "Transfer-Encoding: chunked\r\n");
    let post = |headers: &str| format!("POST / HTTP/1.1\r\nHost: a\r\n{headers}\r\n0\r\n\r\n");
    for headers in [[length, coding], [coding, length]] {
        for earlier in [0, 2] {
            let (mut client, _trigger, handled) = connect();
            for request in [post(length), post(coding)].iter().take(earlier) {
                assert!(ask(&mut client, request).await.ends_with("done"));
            }
            let before = Fault::Malformed.counted();
            let got = ask(&mut client, &post(&headers.concat())).await;
            assert!(got.starts_with("HTTP/1.1 400") && got.contains("one Content-Length"));
            assert_eq!(rest(client).await, b"");
            assert_eq!(handled.load(Ordering::Relaxed), earlier as u64);
            assert!(Fault::Malformed.counted() > before);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_oversized_head_gets_431_in_both_versions() {
    let (long, before) = ("a".repeat(70_000), Fault::HeadTooLarge.counted());
    let (mut client, _trigger, _) = connect();
    let got = ask(&mut client, &format!("GET / HTTP/1.1\r\nA: {long}\r\n\r\n")).await;
    assert!(got.starts_with("HTTP/1.1 431"), "{got}");
    rest(client).await;

    let (client, _trigger, _) = connect();
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    for (value, status) in [(&*long, 431), ("short", 200)] {
        let request = Request::get("http://a/").header("a", value);
        let response = sender.send_request(request.body(String::new()).unwrap());
        assert_eq!(response.await.unwrap().status(), status);
    }
    assert_eq!(Fault::HeadTooLarge.counted(), before + 2);
}

#[tokio::test(start_paused = true)]
async fn the_response_to_head_has_no_body_in_http2() {
    let (client, _trigger, _) = connect();
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let request = Request::head("http://a/").body(String::new()).unwrap();
    let body = sender.send_request(request).await.unwrap().into_body();
    assert_eq!(body.collect().await.unwrap().to_bytes(), "");
}

#[tokio::test(start_paused = true)]
async fn a_head_that_trickles_is_cut_off_also_on_a_used_connection() {
    for is_used in [false, true] {
        let (mut client, _trigger, _) = connect();
        if is_used {
            ask(&mut client, GET).await;
        }
        let (begun, before) = (Instant::now(), Fault::Idle.counted());
        client.write_all(b"GET / HTTP/1.1\r\nA: ").await.unwrap();
        while client.write_all(b"a").await.is_ok() {
            assert!(begun.elapsed() <= HEAD_WITHIN);
            sleep(Duration::from_secs(7)).await;
        }
        assert!(Fault::Idle.counted() > before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_body_may_be_slow_and_gets_408_when_it_stalls() {
    let (mut client, _trigger, _) = connect();
    let post = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\n";
    for piece in [post, "a", "b"] {
        client.write_all(piece.as_bytes()).await.unwrap();
        sleep(Duration::from_secs(50)).await;
    }
    assert!(ask(&mut client, "c").await.ends_with("done"));
    assert_eq!(Fault::SlowBody.counted(), 0);
    client.write_all(post.as_bytes()).await.unwrap();
    assert!(rest(client).await.starts_with(b"HTTP/1.1 408"));
    assert_eq!(Fault::SlowBody.counted(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_stream_resets_ends_its_connection_at_any_pace() {
    let (mut client, _trigger, _) = connect();
    let burst: Vec<_> = (0..200).flat_map(get_and_reset).flatten().collect();
    client
        .write_all(&[preface(), burst].concat())
        .await
        .unwrap();
    // ENHANCE_YOUR_CALM.
    assert_eq!(goaway(&rest(client).await), Some(11));
    assert_eq!(Fault::Flood.counted(), 1);

    // The library's own limit sees only streams that are reset before they are accepted.
    let (mut client, _trigger, handled) = connect();
    client.write_all(&preface()).await.unwrap();
    for frame in (0..1_000).flat_map(get_and_reset) {
        let _ = client.write_all(&frame).await;
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(goaway(&rest(client).await), Some(0));
    assert_eq!(handled.load(Ordering::Relaxed), CANCELLED_MAX + 1);
    assert_eq!(Fault::Flood.counted(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_drain_with_a_successor_closes_an_http1_connection_only_after_a_response() {
    for is_used in [false, true] {
        let (mut client, trigger, _) = connect();
        if is_used {
            assert!(!ask(&mut client, GET).await.contains("connection: close"));
        }
        trigger.drain(Duration::ZERO).await;
        sleep(HEAD_WITHIN / 2).await;
        let got = ask(&mut client, GET).await;
        assert!(got.contains("connection: close") && got.ends_with("done"));
        assert_eq!(rest(client).await, b"");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_client_may_finish_its_upload_but_not_for_ever() {
    let (mut client, _trigger, _) = connect();
    let head = "POST / HTTP/1.1\r\nHost: a\r\nHost: b\r\nContent-Length: 9000000\r\n\r\n";
    client.write_all(head.as_bytes()).await.unwrap();
    client.write_all(&vec![0; 4 << 20]).await.unwrap();
    let begun = Instant::now();
    while client.write_all(b"a").await.is_ok() {
        assert!(begun.elapsed() <= HEAD_WITHIN);
        sleep(Duration::from_secs(1)).await;
    }
    assert!(rest(client).await.starts_with(b"HTTP/1.1 400"));
}
