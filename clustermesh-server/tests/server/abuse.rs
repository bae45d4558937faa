//! Broken and greedy clients get an error or lose their connection, and other clients are not disturbed.

use clustermesh_api::etcd::rpc::kv_client::KvClient;
use clustermesh_api::etcd::rpc::lease_client::LeaseClient;
use clustermesh_api::etcd::rpc::watch_client::WatchClient;
use clustermesh_api::etcd::rpc::watch_request::RequestUnion;
use clustermesh_api::etcd::rpc::{
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, PutResponse, WatchCreateRequest,
    WatchRequest,
};
use clustermesh_api::limits::MAX_WATCHES_PER_STREAM;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_stream::StreamExt;
use tonic::Code;
use tonic::codec::CompressionEncoding;

use crate::bystander::Bystander;
use crate::http2::{HTTP2_ACK, HTTP2_PING, closed, frame, http2};
use crate::support::{Cluster, Pki, put, soon, tls_stream};

#[tokio::test(flavor = "multi_thread")]
async fn garbage_ends_its_own_connection_only() {
    let pki = Pki::new();
    let cluster = Cluster::start(&pki, 1, &[]).await;
    let client = cluster.operator(&pki);
    let bystander = Bystander::new(client.clone()).await;
    let tls = pki.issue("operator", "c1", "admin-c1");
    let frames: [&[u8]; 5] = [
        // Longer than any frame may be.
        &[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1],
        // DATA and WINDOW_UPDATE on a stream that is not open, then one of a wrong size.
        &[0, 0, 1, 0, 0, 0, 0, 0, 9, 7],
        &[0, 0, 2, 8, 0, 0, 0, 0, 0, 1, 2],
        // HEADERS without valid HPACK.
        &[0, 0, 4, 1, 4, 0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff],
        // SETTINGS of half a setting.
        &[0, 0, 3, 4, 0, 0, 0, 0, 0, 1, 2, 3],
    ];
    for bytes in frames {
        let mut stream = http2(cluster.address(), &tls).await;
        stream.write_all(bytes).await.unwrap();
        soon("the end of the connection", closed(stream)).await;
    }
    for bytes in [&[0; 64][..], &[0xff; 200], b"HELO example.org\r\n\r\n"] {
        let mut stream = tls_stream(cluster.address(), &tls, b"http/1.1").await;
        stream.write_all(bytes).await.unwrap();
        soon("the end of the connection", closed(stream)).await;
        let mut stream = TcpStream::connect(cluster.address()).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        soon("the end of the connection", closed(stream)).await;
    }

    // This is a valid message of another type. Its first field is a number, but the call expects bytes there.
    let mut grpc = tonic::client::Grpc::new(client.channel());
    grpc.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<LeaseRevokeRequest, PutResponse>::default();
    let path = http::uri::PathAndQuery::from_static("/etcdserverpb.KV/Put");
    let request = tonic::Request::new(LeaseRevokeRequest { id: 7 });
    let error = grpc.unary(request, path, codec).await.unwrap_err();
    assert_eq!(error.code(), Code::Internal, "{error}");
    bystander.was_not_disturbed().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pings_of_an_idle_client_are_answered_and_never_held_against_it() {
    const PINGS: u8 = 100;
    let pki = Pki::new();
    let cluster = Cluster::start(&pki, 1, &[]).await;
    let tls = pki.issue("operator", "c1", "admin-c1");
    // Clients ping about every 15 s. Some servers close a connection that pings without a call, or too often.
    let mut stream = http2(cluster.address(), &tls).await;
    let mut answered = 0;
    for number in 0..PINGS {
        stream
            .write_all(&[
                0, 0, 8, HTTP2_PING, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, number,
            ])
            .await
            .unwrap();
        while answered <= number {
            let (kind, flags, payload) = soon("a frame", frame(&mut stream)).await.unwrap();
            assert_ne!(kind, 7, "GOAWAY after {answered} pings: {payload:?}");
            if kind == HTTP2_PING && flags == HTTP2_ACK {
                assert_eq!(payload[7], number);
                answered += 1;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_watch_too_many_is_refused_and_the_others_go_on() {
    let pki = Pki::new();
    let cluster = Cluster::start(&pki, 1, &[]).await;
    let client = cluster.operator(&pki);
    let watch = WatchCreateRequest {
        key: "w".into(),
        ..WatchCreateRequest::default()
    };
    let mut stream = client.watch([watch.clone()]).await.unwrap();
    for number in 0..=MAX_WATCHES_PER_STREAM {
        let response = soon("a watch response", stream.next())
            .await
            .unwrap()
            .unwrap();
        assert!(response.created);
        if number == MAX_WATCHES_PER_STREAM {
            assert!(response.canceled && response.watch_id == -1);
            assert!(
                response.cancel_reason.contains("another stream"),
                "{response:?}"
            );
        } else {
            assert!(!response.canceled, "{number}: {response:?}");
            stream.create(watch.clone()).await.unwrap();
        }
    }
    client.put(put("w", "x")).await.unwrap();
    let event = soon("an event", stream.next()).await.unwrap().unwrap();
    assert_eq!(event.events.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_count_against_the_quota_and_end_with_etcds_error() {
    const AT_ONCE: i64 = 64;
    let pki = Pki::new();
    let cluster = Cluster::start_with(&pki, 1, &[], "quota_bytes = 100000").await;
    let client = cluster.operator(&pki);
    let grant = async |id| {
        let request = LeaseGrantRequest { ttl: 600, id };
        LeaseClient::new(client.channel())
            .lease_grant(request)
            .await
    };
    let error = 'refused: {
        for first in (1..4_000).step_by(64) {
            let grants = (first..first + AT_ONCE).map(&grant);
            for answer in futures_util::future::join_all(grants).await {
                if let Err(error) = answer {
                    break 'refused error;
                }
            }
        }
        panic!("4,000 leases were granted within a quota of 100,000 bytes");
    };
    assert_eq!(error.code(), Code::ResourceExhausted, "{error}");
    assert_eq!(error.message(), "etcdserver: mvcc: database space exceeded");
    // Requests that free space are still accepted.
    LeaseClient::new(client.channel())
        .lease_revoke(LeaseRevokeRequest { id: 1 })
        .await
        .unwrap();
    let large = PutRequest {
        key: "k".into(),
        value: vec![b'x'; 2_000].into(),
        ..PutRequest::default()
    };
    let error = client.put(large).await.unwrap_err();
    assert!(error.to_string().contains("space exceeded"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_requests_are_taken_and_none_grows_past_the_limit() {
    // Several times the limit. The client answers no keepalive while it compresses, so much more would cost its connection.
    const BOMB_BYTES: usize = 8 << 20;
    let pki = Pki::new();
    let cluster = Cluster::start(&pki, 1, &[]).await;
    let client = cluster.operator(&pki);
    let mut kv = KvClient::new(client.channel()).send_compressed(CompressionEncoding::Gzip);
    kv.put(put("a", "x".repeat(100_000))).await.unwrap();
    let seen = client.get("a").await.unwrap().unwrap();
    assert_eq!(seen.value.len(), 100_000);
    // This has 8 KiB on the wire.
    let error = kv.put(put("a", "x".repeat(BOMB_BYTES))).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted, "{error}");
    assert!(error.message().contains("while decompressing"), "{error}");

    let mut watch = WatchClient::new(client.channel()).send_compressed(CompressionEncoding::Gzip);
    let create = WatchCreateRequest {
        key: "a".into(),
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = tokio_stream::iter([create]).chain(tokio_stream::pending());
    let mut watched = watch.watch(requests).await.unwrap().into_inner();
    let created = soon("a watch", watched.message()).await.unwrap().unwrap();
    assert!(created.created);
}
