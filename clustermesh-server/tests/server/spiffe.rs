//! SVIDs: who gets one, what it is good for, and where the CA's key stays.

mod rotation;

use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_ca::{Authority, JwtSigner};
use clustermesh_client::SvidKey;
use clustermesh_client::enrolment::enrol;
use clustermesh_process::files::write_durably;
use clustermesh_process::{CertificateSubject, TlsPaths};
use clustermesh_rpc::v1::{SignJwtRequest, SignSvidRequest};
use clustermesh_server::certificates;
use clustermesh_server::config::Config;
use tonic::Code;

use crate::enrolment::{asking, cluster_with, files, token};
use crate::support::{Cluster, Pki};

const WEB: &str = r#"{"apiVersion": "clustermesh.io/v1", "kind": "Workload",
    "metadata": {"namespace": "shop", "name": "web-0"}, "spec": {"node": "n1", "serviceAccount": "web"}}"#;

fn create_ca(pki: &Pki, name: &str) {
    let ca = Authority::create(name, SystemTime::now()).unwrap();
    for (suffix, pem) in [("crt", ca.certificate), ("key", ca.key)] {
        write_durably(
            &pki.dir.path().join(format!("{name}.{suffix}")),
            pem.as_bytes(),
        )
        .unwrap();
    }
}

fn table(pki: &Pki, certificate: &str, key: &str) -> &'static str {
    let [certificate, key] = [certificate, key].map(|name| pki.dir.path().join(name));
    let jwt = pki.dir.path().join("jwt.key");
    write_durably(&jwt, JwtSigner::create().unwrap().as_bytes()).unwrap();
    format!("[spiffe]\nca_cert = {certificate:?}\nca_key = {key:?}\njwt_key = {jwt:?}\n").leak()
}

fn for_x509(namespace: &str, name: &str) -> SignSvidRequest {
    SignSvidRequest {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        signing_request: SvidKey::generate().unwrap().signing_request.into(),
        ..SignSvidRequest::default()
    }
}

fn for_jwt(namespace: &str, name: &str) -> SignJwtRequest {
    SignJwtRequest {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        audiences: vec!["db".to_owned()],
        ..SignJwtRequest::default()
    }
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_node_gets_an_svid_and_the_server_takes_it_for_nobody() {
    let pki = Pki::new();
    create_ca(&pki, "spiffe");
    let cluster = Cluster::start_with(&pki, 1, &[], table(&pki, "spiffe.crt", "spiffe.key")).await;
    let operator = cluster.operator(&pki);
    operator.apply(vec![WEB.into()], false).await.unwrap();
    let key = SvidKey::generate().unwrap();
    let request = SignSvidRequest {
        namespace: "shop".to_owned(),
        name: "web-0".to_owned(),
        signing_request: key.signing_request.into(),
        ..SignSvidRequest::default()
    };
    let peer = cluster.client(pki.issue("peer", "c2", "n1"));
    for other in [&cluster.node(&pki, "n2"), &operator, &peer] {
        let error = other.sign_svid(request.clone()).await.unwrap_err();
        assert_eq!(error.code(), Some(Code::PermissionDenied), "{error}");
        let error = other.sign_jwt(for_jwt("shop", "web-0")).await.unwrap_err();
        assert_eq!(error.code(), Some(Code::PermissionDenied), "{error}");
    }
    let node = cluster.node(&pki, "n1");
    let jwt = node.sign_jwt(for_jwt("shop", "web-0")).await.unwrap();
    assert_eq!(
        (&*jwt.spiffe_id, jwt.life_seconds),
        ("spiffe://c1/ns/shop/sa/web", 5_400)
    );
    let for_nobody = SignJwtRequest {
        audiences: Vec::new(),
        ..for_jwt("shop", "web-0")
    };
    let error = node.sign_jwt(for_nobody).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::InvalidArgument), "{error}");
    let damaged = SignSvidRequest {
        signing_request: "nothing".into(),
        ..request.clone()
    };
    let error = node.sign_svid(damaged).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::InvalidArgument), "{error}");
    let svid = node.sign_svid(request.clone()).await.unwrap();
    assert_eq!(
        (&*svid.spiffe_id, svid.life_seconds),
        ("spiffe://c1/ns/shop/sa/web", 86_400)
    );

    // Each of two barriers is enough: the SVID names no role, and its CA is not trusted.
    assert!(CertificateSubject::from_certificate(&svid.certificate.to_vec().into()).is_err());
    let write = |label: &str, der: &[u8]| {
        let path = pki.dir.path().join(label);
        write_durably(&path, pem(label, der).as_bytes()).unwrap();
        path
    };
    let workload = cluster.client(TlsPaths {
        ca: pki.dir.path().join("ca.crt"),
        cert: write("CERTIFICATE", &svid.certificate),
        key: write("PRIVATE KEY", &key.key),
    });
    let error = workload.sign_svid(request).await.unwrap_err();
    assert_ne!(
        error.code(),
        Some(Code::PermissionDenied),
        "TLS let it in: {error}"
    );

    let everything = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    };
    let stored = format!("{:?}", operator.range(everything).await.unwrap());
    let line = |name: &str| {
        let pem = std::fs::read_to_string(pki.dir.path().join(name)).unwrap();
        pem.lines().nth(1).unwrap().to_owned()
    };
    assert!(stored.contains(&line("spiffe.crt")) && !stored.contains(&line("spiffe.key")));
    assert!(stored.contains("ES256") && !stored.contains(&line("jwt.key")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_vm_gets_no_svid() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    create_ca(&pki, "spiffe");
    let cluster = cluster_with(&pki, 1, table(&pki, "spiffe.crt", "spiffe.key")).await;
    let (operator, own) = (cluster.operator(&pki), files(&folder, "db-1"));
    enrol(&asking(&token(&operator, 1).await, "db-1"), &own)
        .await
        .unwrap();
    let namespace = operator.machines().await.unwrap().remove(0).namespace;
    let vm = cluster.client(own);
    let ask = async || {
        let x509 = vm.sign_svid(for_x509(&namespace, "db-1")).await.map(drop);
        [
            x509,
            vm.sign_jwt(for_jwt(&namespace, "db-1")).await.map(drop),
        ]
    };
    ask().await.into_iter().for_each(Result::unwrap);
    operator.revoke_machine("db-1".to_owned()).await.unwrap();
    for error in ask().await.map(Result::unwrap_err) {
        // Only this code makes the agent drop the SVIDs that it has.
        assert_eq!(error.code(), Some(Code::PermissionDenied), "{error}");
        assert!(error.to_string().contains("revoked"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ca_of_the_nodes_and_a_key_of_another_root_are_refused() {
    let pki = Pki::new();
    create_ca(&pki, "spiffe");
    create_ca(&pki, "other");
    let mut cluster = Cluster::start(&pki, 1, &[]).await;
    for (certificate, key, wanted) in [
        ("ca.crt", "ca.key", "a CA of their own"),
        ("spiffe.crt", "other.key", "put the signing CA first"),
    ] {
        cluster.extra = table(&pki, certificate, key);
        let config = Config::load(&cluster.configure(&pki)).unwrap();
        let error = certificates::check(&config).unwrap_err();
        assert!(error.contains(wanted), "{error}");
    }
}
