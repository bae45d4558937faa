//! Backends that are silent, and those that are only slow.

use std::net::IpAddr;
use std::time::Duration;

use clustermesh_proxy_core::health::Health;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::connections::patiently;
use super::*;
use crate::health;
use crate::http::silence::deafen;

const DONE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ndone";

async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

async fn only_backend() -> (Gateway, TcpListener) {
    let (gateway, (listener, address)) = (Gateway::new(), listener().await);
    gateway.service("web", &[address]);
    gateway.route(json!({}));
    (gateway, listener)
}

/// Reads a request whose body ends with `!`.
async fn read_request(io: &mut TcpStream) {
    let mut request = Vec::new();
    while request.last() != Some(&b'!') {
        assert_ne!(io.read_buf(&mut request).await.unwrap(), 0);
    }
}

#[tokio::test]
async fn a_slow_post_to_a_live_backend_that_takes_no_connections_gets_its_answer() {
    // The large one closes the window, so the backend gets window probes in place of keepalives.
    let slow = async |bytes: usize| {
        let (gateway, listener) = only_backend().await;
        let backend = async {
            let (mut io, _) = listener.accept().await.unwrap();
            deafen(&listener);
            sleep(Duration::from_secs(8)).await;
            read_request(&mut io).await;
            io.write_all(DONE).await.unwrap();
            std::future::pending::<()>().await;
        };
        tokio::select! {
            got = gateway.ask(full(&("x".repeat(bytes) + "!"))) => assert_eq!(got, "200 done"),
            () = backend => {}
        }
    };
    patiently(async { tokio::join!(slow(0), slow(16 << 20)) }).await;
}

#[tokio::test]
async fn a_request_ends_when_its_connection_answers_neither_probes_nor_data() {
    let dying = async |has_got_it: bool| {
        let (gateway, listener) = only_backend().await;
        let first = async {
            let (mut io, _) = listener.accept().await.unwrap();
            read_request(&mut io).await;
            let lasting = b"HTTP/1.1 204 No Content\r\nkeep-alive: timeout=600\r\n\r\n";
            io.write_all(lasting).await.unwrap();
            io
        };
        let (got, mut io) = tokio::join!(gateway.ask(full("!")), first);
        assert_eq!(got, "204 ");
        let die = async {
            if has_got_it {
                read_request(&mut io).await;
                socket2::SockRef::from(&io).set_tcp_quickack(true).unwrap();
            }
            deafen(&io);
        };
        let ((), got) = tokio::join!(biased; die, gateway.ask(full("!")));
        assert_eq!(got, "502 the node of the backend is dead\n");
    };
    patiently(async { tokio::join!(dying(true), dying(false)) }).await;
}

#[tokio::test]
async fn a_connect_without_an_answer_moves_to_another_backend_before_its_timeout() {
    let (gateway, (dead, address)) = (Gateway::new(), listener().await);
    deafen(&dead);
    let live = gateway.answering(200, "live").await;
    // Far longer than the test waits.
    gateway.route(json!({"connectTimeoutMs": 600_000}));
    gateway.service("web", &[address, live]);
    let all = (0..40).map(|_| gateway.ask(full("body")));
    let got = patiently(futures_util::future::join_all(all)).await;
    assert_eq!(got, ["200 live"; 40]);
}

#[tokio::test]
async fn a_backend_whose_handshake_is_late_gets_the_request_if_the_others_refuse() {
    let (gateway, (late, address)) = (Gateway::new(), listener().await);
    deafen(&late);
    gateway.route(json!({"connectTimeoutMs": 600_000}));
    // It keeps the port from other tests, and refuses.
    let bound = tokio::net::TcpSocket::new_v4().unwrap();
    bound.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let closed = bound.local_addr().unwrap();
    gateway.service("web", &[address, closed]);
    let backend = async {
        sleep(Duration::from_millis(1_500)).await;
        socket2::SockRef::from(&late).detach_filter().unwrap();
        loop {
            let (mut io, _) = late.accept().await.unwrap();
            tokio::spawn(async move {
                read_request(&mut io).await;
                io.write_all(DONE).await.unwrap();
            });
        }
    };
    let all = (0..10).map(|_| gateway.ask(full("!")));
    tokio::select! {
        got = patiently(futures_util::future::join_all(all)) => assert_eq!(got, ["200 done"; 10]),
        () = backend => {}
    }
}

/// Sends a request to the only backend, whose node pauses once it has got it. Then a second backend comes, and answers with 204.
async fn status_after_pause(method: &str, backend: IpAddr, seconds: u64) -> u16 {
    let (gateway, listener) = (
        Gateway::new(),
        TcpListener::bind((backend, 0)).await.unwrap(),
    );
    gateway.service("web", &[listener.local_addr().unwrap()]);
    gateway.route(json!({}));
    let pauses = async {
        let (mut io, _) = listener.accept().await.unwrap();
        io.read_u8().await.unwrap();
        socket2::SockRef::from(&io).set_tcp_quickack(true).unwrap();
        deafen(&io);
        gateway.service("web", &[gateway.answering(204, "").await]);
        sleep(Duration::from_secs(seconds)).await;
        socket2::SockRef::from(&io).detach_filter().unwrap();
        // Later than the end of a wait that has missed the recovery.
        sleep(Duration::from_secs(13_u64.saturating_sub(seconds))).await;
        io.write_all(DONE).await.unwrap();
        std::future::pending::<u16>().await
    };
    let request = Request::builder().method(method).body(full("")).unwrap();
    tokio::select! {
        response = gateway.connection.clone().handle(request) => response.status().as_u16(),
        status = pauses => status,
    }
}

#[tokio::test]
async fn a_request_waits_out_a_pause_unless_it_can_be_repeated_elsewhere() {
    // Health is shared by the process, and no other test has these addresses.
    let [dead, spared] = [1, 2].map(|host| IpAddr::from([127, 0, 74, host]));
    health::set(&Health {
        dead: ["127.0.74.0/24".parse().unwrap()].into(),
        spared: [spared].into(),
        egress_digest: 0,
    });
    let cases = [
        ("GET", dead, 5, 204),
        ("POST", dead, 5, 200),
        ("POST", dead, 40, 502),
        ("POST", spared, 15, 200),
    ];
    let checks = cases.map(|(method, backend, seconds, expected)| async move {
        let status = status_after_pause(method, backend, seconds).await;
        assert_eq!(status, expected, "{method} {backend} {seconds} s");
    });
    patiently(futures_util::future::join_all(checks)).await;
}
