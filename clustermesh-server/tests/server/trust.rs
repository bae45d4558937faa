//! Checks that a removed CA, a revocation and a forced rotation leave no way in.

use std::fs;
use std::time::{Duration, SystemTime};

use clustermesh_ca::{Authority, Bundle, Certificate};
use clustermesh_client::enrolment::{EnrolError, Enrolling, enrol};
use clustermesh_client::trust::Follower;
use clustermesh_process::{ClientTls, KnownAuthority, TlsPaths};
use clustermesh_rpc::v1::ca_status::Stage;
use clustermesh_rpc::v1::enrol_request::Proof;
use clustermesh_rpc::v1::{RevokeHolderRequest, RotateCaRequest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::Code;

use crate::enrolment::{asking, cluster_with, code, files, token};
use crate::support::{Cluster, Pki, put, soon, tls_stream};

const PAUSE: Duration = Duration::from_millis(100);

async fn is_served(stream: &mut TlsStream<TcpStream>) -> bool {
    let asked = async {
        stream
            .write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")
            .await?;
        stream.read(&mut [0; 4_096]).await
    };
    asked.await.is_ok_and(|bytes| bytes > 0)
}

/// Keeps the connection busy, so that no idle timeout closes it.
async fn until_closed(stream: &mut TlsStream<TcpStream>) {
    soon("the end of the connection", async {
        while is_served(stream).await {
            sleep(PAUSE).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handshake_that_outlasts_its_ca_opens_no_connection() {
    let (pki, other) = (Pki::new(), Pki::new());
    let [ca, other_ca] = [&pki, &other].map(|pki| pki.dir.path().join("ca.crt"));
    let own = fs::read_to_string(&ca).unwrap();
    fs::write(&ca, own.clone() + &fs::read_to_string(other_ca).unwrap()).unwrap();
    let cluster = Cluster::start(&pki, 1, &[]).await;
    let (address, user) = (
        cluster.address(),
        TlsPaths {
            ca: ca.clone(),
            ..other.issue("operator", "c1", "admin")
        },
    );
    let mut earlier = tls_stream(address, &user, b"http/1.1").await;
    assert!(is_served(&mut earlier).await);

    // The server has answered the ClientHello, and waits for the client's certificate.
    let (socket, mut hello) = (TcpStream::connect(address).await.unwrap(), Vec::new());
    let connector = TlsConnector::from(ClientTls::load(user).unwrap().config());
    let mut handshake = connector.connect_with(address.ip().into(), socket, |tls| {
        tls.write_tls(&mut hello).unwrap();
    });
    let socket = handshake.get_mut().unwrap();
    socket.write_all(&hello).await.unwrap();
    socket.peek(&mut [0]).await.unwrap();
    fs::write(&ca, own).unwrap();
    until_closed(&mut earlier).await;
    assert!(!is_served(&mut handshake.await.unwrap()).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peers_revocation_also_ends_connections_whose_certificates_are_not_on_record() {
    let pki = Pki::new();
    let cluster = cluster_with(&pki, 1, "").await;
    let mut streams = Vec::new();
    // The record has room for eight keys.
    for _ in 0..9 {
        let peer = pki.issue("peer", "c2", "remote-c2");
        let mut stream = tls_stream(cluster.address(), &peer, b"http/1.1").await;
        assert!(is_served(&mut stream).await);
        streams.push(stream);
    }
    let request = RevokeHolderRequest {
        kind: "peer".to_owned(),
        name: "c2".to_owned(),
        ..RevokeHolderRequest::default()
    };
    assert_eq!(
        cluster
            .operator(&pki)
            .revoke_holder(request)
            .await
            .unwrap()
            .serials
            .len(),
        8
    );
    for stream in &mut streams {
        until_closed(stream).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_revocation_ends_all_certificates_of_a_user_and_no_others() {
    let pki = Pki::new();
    let cluster = cluster_with(&pki, 1, "").await;
    let operator = cluster.client(pki.issue("operator", "c1", "ann"));
    let revoke = |name: &str| RevokeHolderRequest {
        kind: "user".to_owned(),
        name: name.to_owned(),
        ..RevokeHolderRequest::default()
    };
    let mut streams = Vec::new();
    for role in ["operator", "reader"] {
        let bob = pki.issue(role, "c1", "bob");
        let mut stream = tls_stream(cluster.address(), &bob, b"http/1.1").await;
        assert!(is_served(&mut stream).await);
        streams.push(stream);
    }
    for (name, said) in [
        ("ann", "lock you out"),
        ("bo", "no such certificate of user bo"),
    ] {
        let error = operator.revoke_holder(revoke(name)).await.unwrap_err();
        assert!(error.to_string().contains(said), "{error}");
    }
    let kept = token(&operator, 1).await.info.unwrap().id;
    let of_bob = token(&cluster.client(pki.issue("operator", "c1", "bob")), 1).await;
    let revoked = operator.revoke_holder(revoke("bob")).await.unwrap();
    assert_eq!(revoked.serials.len(), 3);
    assert_eq!(
        revoked.ended,
        [format!("token {}", of_bob.info.unwrap().id)]
    );
    let left = operator.tokens().await.unwrap();
    assert_eq!(
        Vec::from_iter(left.into_iter().map(|token| token.id)),
        [kept]
    );
    for stream in &mut streams {
        until_closed(stream).await;
    }
    operator.ca_status().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_node_loses_its_connection_and_no_other_does() {
    let pki = Pki::new();
    let cluster = cluster_with(&pki, 1, "").await;
    let open = async |name| {
        let mut stream = tls_stream(
            cluster.address(),
            &pki.issue("node", "c1", name),
            b"http/1.1",
        )
        .await;
        assert!(is_served(&mut stream).await);
        stream
    };
    let (mut stolen, mut other) = (open("n1").await, open("n2").await);
    let request = RevokeHolderRequest {
        kind: "node".to_owned(),
        name: "n1".to_owned(),
        ..RevokeHolderRequest::default()
    };
    cluster.operator(&pki).revoke_holder(request).await.unwrap();
    until_closed(&mut stolen).await;
    assert!(is_served(&mut other).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_rotation_ends_tokens_and_the_return_of_absent_machines() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let mut cluster = cluster_with(&pki, 1, "").await;
    cluster.stop().await;
    cluster.extra = [crate::roster::entry_point(), cluster.extra]
        .concat()
        .leak();
    cluster.restart(&pki).await;
    let (admin, ca) = (
        pki.issue("operator", "c1", "admin"),
        pki.dir.path().join("ca.crt"),
    );
    let admin = TlsPaths {
        ca: folder.path().join("admin.ca"),
        ..admin
    };
    fs::copy(&ca, &admin.ca).unwrap();
    let (operator, mut follower) = (cluster.client(admin.clone()), Follower::new(admin));
    let made = token(&operator, 3).await;
    let join = async |node: &str, proof: Proof| {
        let authority = KnownAuthority::Pem((&ca).into());
        enrol(
            &Enrolling {
                authority,
                proof,
                ..asking(&made, node)
            },
            &files(&folder, node),
        )
        .await
    };
    let by_token = || Proof::Token(made.token.clone());
    join("absent", by_token()).await.unwrap();
    join("present", by_token()).await.unwrap();
    operator.init_mesh("prod".to_owned()).await.unwrap();
    let terms = crate::roster::terms("c2");
    operator.invite_cluster(terms).await.unwrap();
    let invitations = async || operator.roster().await.unwrap().invitations.len();
    assert_eq!(invitations().await, 1);
    let forced = RotateCaRequest {
        force: true,
        skip_absent: false,
    };
    operator.rotate_ca(forced).await.unwrap();
    soon("the rotation", async {
        while !operator
            .ca_status()
            .await
            .is_ok_and(|status| status.stage() == Stage::None)
        {
            follower
                .look(&operator, operator.trust_version().await.as_deref())
                .await;
            _ = join("present", Proof::KnownKey(true)).await;
            sleep(5 * PAUSE).await;
        }
    })
    .await;
    assert_eq!(invitations().await, 0);
    join("present", Proof::KnownKey(true)).await.unwrap();
    for (node, proof) in [("new", by_token()), ("absent", Proof::KnownKey(true))] {
        let error = join(node, proof).await.unwrap_err();
        assert_eq!(
            code(&error),
            Some(Code::PermissionDenied),
            "{node}: {error}"
        );
    }
    let asked = join("absent", Proof::Approval(true)).await;
    assert!(matches!(asked, Err(EnrolError::Waiting)), "{asked:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_automatic_rotation_locks_no_peer_out_and_a_locked_out_one_is_named() {
    let (pki, next) = (Pki::new(), Pki::new());
    let (ca, provided) = (pki.dir.path().join("ca.crt"), pki.dir.path().join("next"));
    let mut bundle = Bundle::parse(&fs::read_to_string(&ca).unwrap()).unwrap();
    for _ in 0..4 {
        let former = Authority::create("former", SystemTime::now()).unwrap();
        bundle
            .former
            .push(Certificate::from_pem(&former.certificate).unwrap());
    }
    fs::write(&ca, bundle.pem()).unwrap();
    let peer_ca = pki.dir.path().join("peer.ca");
    fs::copy(&ca, &peer_ca).unwrap();
    let settings = format!(
        "next_ca_cert = '{0}/ca.crt'\nnext_ca_key = '{0}/ca.key'\n\
         [[peers]]\nname = 'c2'\nendpoints = []\nrelay = true\nserver_name = 'c2'\nca = '{1}'\n",
        provided.display(),
        peer_ca.display()
    );
    let cluster = cluster_with(&pki, 1, &settings).await;
    let operator = cluster.operator(&pki);
    let record = async |issuer: &str| {
        let keys = serde_json::json!([{"issuer": issuer}]).to_string();
        operator
            .put(put("clustermesh.io/alloc/trust/holders/peer/c2", keys))
            .await
            .unwrap();
    };
    let until_reported = async |text: &str| {
        soon(text, async {
            while !format!("{:?}", operator.known_mesh_status().await).contains(text) {
                sleep(PAUSE).await;
            }
        })
        .await;
    };
    record("a removed CA").await;
    until_reported("peer-locked-out").await;
    record(&bundle.former[3].key_id).await;
    std::os::unix::fs::symlink(next.dir.path(), provided).unwrap();
    until_reported("would lock out the absent peer c2").await;
    assert_eq!(operator.ca_status().await.unwrap().stage(), Stage::None);
}
