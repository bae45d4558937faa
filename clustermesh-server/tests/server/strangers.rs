//! Clients with a wrong certificate, or with none. No call of theirs succeeds, and other clients are not
//! disturbed.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use clustermesh_client::Client;
use clustermesh_process::TlsPaths;
use rcgen::{CertificateParams, DnType, KeyPair, date_time_ymd};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::rustls::version::TLS12;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::bystander::Bystander;
use crate::group::{Group, Replica};
use crate::http2::{closed, http2};
use crate::support::{Cluster, Pki, client, http_get, put, shake_hands, soon, tls_stream};

const CLIENT_PORT: &str = "clustermesh_server_client_port_tls_handshakes_failed_total";
pub const PEER_PORT: &str = "clustermesh_server_peer_port_handshakes_failed_total";

pub async fn handshakes_failed(address: SocketAddr, tls: &TlsPaths, counter: &str) -> u64 {
    let page = http_get(address, tls, "/metrics").await;
    page.lines()
        .find_map(|line| line.strip_prefix(counter)?.trim().parse().ok())
        .unwrap()
}

/// Waits until this many handshakes have failed. The server counts a failure only after it has told the
/// client.
async fn until_handshakes_failed(address: SocketAddr, tls: &TlsPaths, counter: &str, least: u64) {
    soon("every refusal is counted", async {
        while handshakes_failed(address, tls, counter).await < least {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connection_of_a_user_ends_with_its_certificate() {
    let pki = Pki::new();
    // The connection answers no ping, and the keepalive must not end it.
    let limits = "limits = { keepalive_ms = 600000 }";
    let cluster = Cluster::start_with(&pki, 1, &[], limits).await;
    let end = SystemTime::now() + Duration::from_secs(10);
    let tls = pki.issue_with("operator", "c1", "brief", |params| {
        params.not_after = end.into();
    });
    let connection = http2(cluster.address(), &tls).await;
    soon("the end of the connection", closed(connection)).await;
    assert!(SystemTime::now() >= end);
}

/// Certificates of `organisation` that the server must refuse.
fn wrong_certificates(pki: &Pki, organisation: &str) -> [(&'static str, TlsPaths); 4] {
    let with_dates = |name: &str, from: i32, to: i32| {
        let dates = |params: &mut CertificateParams| {
            params.not_before = date_time_ymd(from, 1, 1);
            params.not_after = date_time_ymd(to, 1, 1);
        };
        pki.issue_with(organisation, "c1", name, dates)
    };
    let other = Pki::new();
    let theirs = other.issue(organisation, "c1", "admin-c1");
    let path = |name: &str| pki.dir.path().join(name);
    let foreign = TlsPaths {
        // This client trusts the server, which does not trust it.
        ca: path("ca.crt"),
        cert: path("foreign.crt"),
        key: path("foreign.key"),
    };
    std::fs::copy(theirs.cert, &foreign.cert).unwrap();
    std::fs::copy(theirs.key, &foreign.key).unwrap();
    [
        ("expired", with_dates("expired", 2001, 2002)),
        ("not valid yet", with_dates("early", 4001, 4002)),
        ("of another authority", foreign),
        ("signed by itself", self_signed(pki, organisation)),
    ]
}

/// Configuration of a client that does not know TLS 1.3.
fn old_tls(tls: &TlsPaths) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_file_iter(&tls.ca).unwrap() {
        roots.add(authority.unwrap()).unwrap();
    }
    let chain = CertificateDer::pem_file_iter(&tls.cert).unwrap();
    ClientConfig::builder_with_provider(clustermesh_process::tls::crypto_provider().clone())
        .with_protocol_versions(&[&TLS12])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            chain.map(Result::unwrap).collect(),
            PrivateKeyDer::from_pem_file(&tls.key).unwrap(),
        )
        .unwrap()
}

async fn is_refused(stranger: &Client) -> String {
    let answer = soon("an answer", stranger.put(put("stolen", "x"))).await;
    answer.unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_that_are_wrong_expired_or_missing_give_nothing() {
    let pki = Pki::new();
    let cluster = Cluster::start(&pki, 1, &[]).await;
    let bystander = Bystander::new(cluster.operator(&pki)).await;
    let admin = pki.issue("operator", "c1", "admin-c1");
    let before = handshakes_failed(cluster.address(), &admin, CLIENT_PORT).await;

    let strangers = wrong_certificates(&pki, "operator");
    let count = strangers.len();
    for (what, tls) in strangers {
        let said = is_refused(&client(cluster.address(), tls)).await;
        assert!(!said.contains("etcdserver"), "{what} got an answer: {said}");
    }
    let refused = shake_hands(cluster.address(), old_tls(&admin)).await;
    assert!(refused.is_err(), "TLS 1.2 was spoken");
    let expected = before + count as u64 + 1;
    until_handshakes_failed(cluster.address(), &admin, CLIENT_PORT, expected).await;

    // The server also closes connections that send clear text.
    let mut clear = TcpStream::connect(cluster.address()).await.unwrap();
    clear
        .write_all(b"GET /version HTTP/1.1\r\n\r\n")
        .await
        .unwrap();
    let mut said = Vec::new();
    let _closed = soon("the end", clear.read_to_end(&mut said)).await;
    assert!(!said.starts_with(b"HTTP"), "{said:?}");

    // Clients with a valid certificate without a role here, or of another cluster, can connect but have no
    // rights.
    for tls in [
        pki.issue("stranger", "c1", "x"),
        pki.issue("operator", "c9", "admin-c9"),
        pki.issue("node", "c9", "n"),
    ] {
        let said = is_refused(&client(cluster.address(), tls)).await;
        assert!(said.contains("permission denied"), "{said}");
    }
    let operator = cluster.operator(&pki);
    assert!(operator.get("stolen").await.unwrap().is_none());
    bystander.was_not_disturbed().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_port_of_the_replicas_is_closed_to_everybody_else() {
    let pki = Pki::new();
    let group = Group::start(&pki);
    let leader = group.leader(&[0, 1, 2]).await;
    let bystander = Bystander::new(group.client(leader)).await;
    let Replica {
        address,
        peer_address,
        ..
    } = group.replicas[leader];
    let before = handshakes_failed(address, &group.operator, PEER_PORT).await;
    let strangers = [
        ("of an operator", group.operator.clone()),
        ("of a node", pki.issue("node", "c1", "n1")),
        ("of another cluster", pki.issue("server", "c2", "server")),
    ];
    let strangers: Vec<_> = strangers
        .into_iter()
        .chain(wrong_certificates(&pki, "server"))
        .collect();
    for (what, tls) in &strangers {
        // In TLS 1.3, a client's handshake ends before the server checks its certificate.
        let mut stream = tls_stream(peer_address, tls, b"h2").await;
        let mut said = Vec::new();
        let _closed = soon(what, stream.read_to_end(&mut said)).await;
        assert!(said.is_empty(), "one {what} was told {said:?}");
    }
    let server = pki.issue("server", "c1", "server");
    let refused = shake_hands(peer_address, old_tls(&server)).await;
    assert!(refused.is_err(), "TLS 1.2 was spoken");
    // The server also closes connections that send nothing, and those that send garbage.
    let mut silent = TcpStream::connect(peer_address).await.unwrap();
    let mut garbage = TcpStream::connect(peer_address).await.unwrap();
    garbage.write_all(&[0x5a; 1000]).await.unwrap();
    for (what, stream) in [("silence", &mut silent), ("garbage", &mut garbage)] {
        let _closed = soon(what, stream.read_to_end(&mut Vec::new())).await;
    }
    let expected = before + strangers.len() as u64 + 3;
    until_handshakes_failed(address, &group.operator, PEER_PORT, expected).await;
    bystander.was_not_disturbed().await;
}

fn self_signed(pki: &Pki, organisation: &str) -> TlsPaths {
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(
        DnType::OrganizationName,
        format!("clustermesh:{organisation}"),
    );
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let cert = params.self_signed(&key).unwrap();
    let path = |name: &str| pki.dir.path().join(name);
    let paths = TlsPaths {
        ca: path("ca.crt"),
        cert: path("self.crt"),
        key: path("self.key"),
    };
    std::fs::write(&paths.cert, cert.pem()).unwrap();
    std::fs::write(&paths.key, key.serialize_pem()).unwrap();
    paths
}
