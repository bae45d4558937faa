use std::net::SocketAddr;

use clustermesh_process::{ServerTls, TlsPaths};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket};
use tokio_rustls::TlsAcceptor;

use super::probe::{Failure, Refusal, probe};
use super::*;
use crate::dev_ca::{IssueArgs, Role, init, issue};

/// An authority with a server and an operator.
fn authority() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    init(folder.path(), false).unwrap();
    for (role, name, sans) in [
        (Role::Server, "s1", vec!["127.0.0.1".to_owned()]),
        (Role::Operator, "admin", Vec::new()),
    ] {
        let wanted = IssueArgs {
            role,
            name: name.to_owned(),
            cluster: "c1".to_owned(),
            sans,
            dir: folder.path().to_owned(),
            out: None,
            days: 365,
            force: false,
        };
        issue(&wanted).unwrap();
    }
    folder
}

fn files(folder: &Path, name: &str) -> TlsPaths {
    TlsPaths {
        ca: folder.join("ca.crt"),
        cert: folder.join(format!("{name}.crt")),
        key: folder.join(format!("{name}.key")),
    }
}

/// A server on loopback that answers every request with its version.
async fn server(folder: &Path) -> SocketAddr {
    let tls = ServerTls::load(files(folder, "s1")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = TlsAcceptor::from(tls.config()).accept(stream).await {
                answer(stream).await;
            }
        }
    });
    address
}

async fn answer(mut stream: tokio_rustls::server::TlsStream<tokio::net::TcpStream>) {
    let body = r#"{"etcdserver":"3.7.3","clustermesh":"0.1.0"}"#;
    let page = format!(
        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut read = Vec::new();
    let mut piece = [0; 4_096];
    while let Ok(count @ 1..) = stream.read(&mut piece).await {
        read.extend_from_slice(&piece[..count]);
        if read.ends_with(b"\r\n\r\n") {
            read.clear();
            stream.write_all(page.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
        }
    }
}

fn target(address: SocketAddr, tls: TlsPaths) -> Target {
    Target {
        url: format!("https://{address}"),
        tls: Some(tls.into()),
        server_name: None,
        large_page: "/version",
        route: None,
    }
}

#[tokio::test]
async fn a_server_is_asked_up_to_a_request_of_many_packets() {
    let ours = authority();
    let address = server(ours.path()).await;
    let target = target(address, files(ours.path(), "admin"));
    let found = probe(&target).await;
    assert_eq!(found.failure, None);
    assert!(found.large.is_some());
    let checks = judge::way("s1", &target, &found, &OF_FLAGS, "");
    assert!(checks.iter().all(|check| check.ok), "{checks:?}");
    let tls = checks.iter().find(|check| check.check == "TLS").unwrap();
    assert!(tls.found.contains("for 127.0.0.1"), "{tls:?}");
    let page = probe::page(&target, "/version", 100).await.unwrap();
    assert!(page.is_whole && page.status == 200);
}

#[tokio::test]
async fn a_refused_certificate_is_shown_with_the_reason() {
    let (ours, theirs) = (authority(), authority());
    let address = server(ours.path()).await;
    let own = files(ours.path(), "admin");

    let mut other_name = target(address, own.clone());
    other_name.server_name = Some("s9.example".to_owned());
    let found = probe(&other_name).await;
    assert_eq!(found.failure, Some(Failure::Handshake(Refusal::OtherName)));
    assert_eq!(found.certificate.unwrap().names, ["127.0.0.1"]);

    let found = probe(&target(address, files(theirs.path(), "admin"))).await;
    assert_eq!(
        found.failure,
        Some(Failure::Handshake(Refusal::UnknownAuthority))
    );
    assert!(found.certificate.is_some());

    // The server may close the connection before its reason is read.
    let stranger = TlsPaths {
        ca: own.ca,
        ..files(theirs.path(), "admin")
    };
    let found = probe(&target(address, stranger)).await;
    assert!(
        matches!(
            found.failure,
            Some(Failure::Handshake(Refusal::Ours(_)) | Failure::Request(_))
        ),
        "{found:?}"
    );
}

#[tokio::test]
async fn a_port_that_nobody_listens_on_ends_the_way() {
    let ours = authority();
    // Bound, so that no other program gets the port.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    let found = probe(&target(address, files(ours.path(), "admin"))).await;
    assert_eq!(found.failure, Some(Failure::Connect));
    assert_eq!(found.refused.len(), 1);
}
