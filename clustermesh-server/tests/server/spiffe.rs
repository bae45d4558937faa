//! SVIDs: who gets one, what it is good for, and where the CA's key stays.

use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_api::v1::SignSvidRequest;
use clustermesh_ca::Authority;
use clustermesh_client::SvidKey;
use clustermesh_process::files::write_durably;
use clustermesh_process::{CertificateSubject, TlsPaths};
use clustermesh_server::certificates;
use clustermesh_server::config::Config;
use tonic::Code;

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
    format!("[spiffe]\nca_cert = {certificate:?}\nca_key = {key:?}\n").leak()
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
    }
    let node = cluster.node(&pki, "n1");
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
        let pem = format!(
            "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
            STANDARD.encode(der)
        );
        write_durably(&path, pem.as_bytes()).unwrap();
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
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ca_of_the_nodes_and_a_key_of_another_root_are_refused() {
    let pki = Pki::new();
    create_ca(&pki, "spiffe");
    create_ca(&pki, "other");
    let mut cluster = Cluster::start(&pki, 1, &[]).await;
    for (certificate, key, wanted) in [
        ("ca.crt", "ca.key", "a CA of their own"),
        ("spiffe.crt", "other.key", "put the signing root first"),
    ] {
        cluster.extra = table(&pki, certificate, key);
        let config = Config::load(&cluster.configure(&pki)).unwrap();
        let error = certificates::check(&config).unwrap_err();
        assert!(error.contains(wanted), "{error}");
    }
}
