//! Checks that pods get certificates by their service-account tokens. The test plays the API server.

use bytes::Bytes;
use clustermesh_client::enrolment::enrol;
use clustermesh_process::identity::is_machine;
use clustermesh_process::{CertificateSubject, Organisation, ServerTls};
use clustermesh_rpc::v1::RevokeHolderRequest;
use clustermesh_rpc::v1::enrol_request::Proof;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tonic::Code;

use crate::enrolment::{cluster_with, code, files};
use crate::proofs::asking;
use crate::support::{Cluster, Pki};

const AUDIENCE: &str = "clustermesh.io/enrolment";
const OWN_TOKEN: &str = "of-the-server";

/// Takes tokens of the form `ACCOUNT AUDIENCE NODE...` at their word.
async fn review(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
    assert_eq!(request.uri(), "/apis/authentication.k8s.io/v1/tokenreviews");
    let mut response = Response::default();
    if request.headers()["authorization"] != format!("Bearer {OWN_TOKEN}") {
        *response.status_mut() = StatusCode::UNAUTHORIZED;
        return Ok(response);
    }
    let body = request.collect().await.unwrap().to_bytes();
    let asked: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(asked["spec"]["audiences"], json!([AUDIENCE]));
    let words: Vec<&str> = asked["spec"]["token"]
        .as_str()
        .unwrap()
        .split(' ')
        .collect();
    let status = match &words[..] {
        [account, audience, nodes @ ..] => json!({
            "authenticated": true,
            "audiences": [audience],
            "user": {
                "username": format!("system:serviceaccount:mesh:{account}"),
                "extra": {"authentication.kubernetes.io/node-name": nodes, "authentication.kubernetes.io/pod-name": nodes},
            },
        }),
        _ => json!({"user": {}, "error": "invalid bearer token"}),
    };
    *response.status_mut() = StatusCode::CREATED;
    *response.body_mut() = json!({"status": status}).to_string().into();
    Ok(response)
}

/// A server that serves only pods, and its API server.
async fn cluster(pki: &Pki) -> Cluster {
    cluster_and(pki, "").await
}

/// `more` are further keys of `[enrolment.kubernetes]`.
async fn cluster_and(pki: &Pki, more: &str) -> Cluster {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tls = pki.issue("clustermesh:server", "c1", "api");
    let tls = ServerTls::load_for_strangers(tls).unwrap();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let stream = TlsAcceptor::from(tls.config()).accept(stream).await;
            let stream = TokioIo::new(stream.unwrap());
            tokio::spawn(http1::Builder::new().serve_connection(stream, service_fn(review)));
        }
    });
    let dir = pki.dir.path().display();
    std::fs::write(pki.dir.path().join("token"), format!("{OWN_TOKEN}\n")).unwrap();
    let settings = format!(
        "machines = false\n[enrolment.kubernetes]\nurl = \"https://{address}\"\nca = \"{dir}/ca.crt\"\n\
         token_file = \"{dir}/token\"\naudience = \"{AUDIENCE}\"\ncertificate_life_seconds = 7200\n\
         node_account = \"system:serviceaccount:mesh:agent\"\noperator_account = \"system:serviceaccount:mesh:page\"\n\
         cli_reader_account = \"system:serviceaccount:mesh:reader\"\ncli_operator_account = \"system:serviceaccount:mesh:operator\"\n"
    );
    cluster_with(pki, 1, &(settings + more)).await
}

fn token(account: &str, nodes: &str) -> Proof {
    Proof::ServiceAccountToken(format!("{account} {AUDIENCE} {nodes}").trim().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agents_pod_speaks_for_its_node_and_the_page_for_the_operator() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki).await;
    for (account, organisation, name) in [
        ("agent", Organisation::Node, "n1"),
        ("page", Organisation::Operator, "admin-c1"),
    ] {
        let files = files(&folder, account);
        let asks = asking(&pki, &cluster, "n1", token(account, "n1"));
        let answer = enrol(&asks, &files).await.unwrap();
        let life_ms = answer.expires_unix_ms - answer.now_unix_ms;
        assert!((7_100_000..=7_200_000).contains(&life_ms), "{life_ms}");
        let der = CertificateDer::from_pem_file(&files.cert).unwrap();
        let subject = CertificateSubject::from_certificate(&der).unwrap();
        assert_eq!(
            (subject.organisation, &*subject.common_name),
            (organisation, name)
        );
        assert!(!is_machine(&der));
        let written = cluster
            .client(files)
            .put(crate::support::put("key", "value"))
            .await;
        assert_eq!(written.is_ok(), account == "page", "{written:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_user_gets_no_certificate_although_rbac_allows_it() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki).await;
    let (files, asks) = (
        files(&folder, "user"),
        asking(&pki, &cluster, "cli", token("reader", "")),
    );
    enrol(&asks, &files).await.unwrap();
    let (user, operator) = (cluster.client(files.clone()), cluster.operator(&pki));
    user.mesh_status().await.unwrap();
    let revoke = |undo| {
        operator.revoke_holder(RevokeHolderRequest {
            disconnects: false,
            kind: "user".to_owned(),
            name: "system:serviceaccount:mesh:reader".to_owned(),
            serial: String::new(),
            undo,
        })
    };
    assert!(revoke(true).await.is_err(), "the user is not revoked");
    revoke(false).await.unwrap();
    let refused = enrol(&asks, &files).await.unwrap_err().to_string();
    assert!(refused.contains("is revoked"), "{refused}");
    assert!(cluster.client(files.clone()).mesh_status().await.is_err());
    revoke(true).await.unwrap();
    enrol(&asks, &files).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn users_get_certificates_for_an_hour_and_readers_change_nothing() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki).await;
    for (account, is_operator) in [("reader", false), ("operator", true)] {
        let files = files(&folder, account);
        let asks = asking(&pki, &cluster, "cli", token(account, ""));
        let answer = enrol(&asks, &files).await.unwrap();
        let life_ms = answer.expires_unix_ms - answer.now_unix_ms;
        assert!((3_500_000..=3_600_000).contains(&life_ms), "{life_ms}");
        // The name in the request counts for nothing.
        let user = clustermesh_process::identity::user_id(
            &CertificateDer::from_pem_file(&files.cert).unwrap(),
        );
        assert_eq!(user, Some(format!("system:serviceaccount:mesh:{account}")));
        let client = cluster.client(files);
        client.mesh_status().await.unwrap();
        client.traffic(1, false).await.unwrap();
        client.get("cilium/cluster-config/c1").await.unwrap();
        for outcome in [
            client
                .put(crate::support::put("cilium/a", "b"))
                .await
                .map(drop),
            client.apply(Vec::new(), false).await.map(drop),
            client.delete(Vec::new()).await.map(drop),
            client.promote_member(1).await.map(drop),
            // Hashes of join tokens are there.
            client.get("clustermesh.io/alloc/a").await.map(drop),
        ] {
            let is_denied = outcome.as_ref().is_err_and(|error| error.is_denied());
            assert_eq!(is_denied, !is_operator, "{account}: {outcome:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_audiences_accounts_and_nodes_are_refused_and_delay_nobody() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki).await;
    let files = files(&folder, "n1");
    let ask = async |proof: Proof| enrol(&asking(&pki, &cluster, "n1", proof), &files).await;
    let written = |text: &str| Proof::ServiceAccountToken(text.to_owned());
    // More refusals than a guesser may have.
    for _ in 0..2 {
        for (proof, reason) in [
            (written("garbage"), "does not know this token"),
            (
                written("agent https://kubernetes.default.svc n1"),
                "audience",
            ),
            (token("default", "n1"), "mesh:default asks"),
            (token("agent", "n2"), "runs on node n2"),
            (token("agent", ""), "not bound to a node"),
            (token("agent", "n1 n2"), "not bound to a node"),
        ] {
            let error = ask(proof).await.unwrap_err();
            assert_eq!(code(&error), Some(Code::PermissionDenied), "{error}");
            assert!(error.to_string().contains(reason), "{error}");
        }
    }
    let error = ask(Proof::Approval(true)).await.unwrap_err();
    assert!(
        error.to_string().contains("lets no machines join"),
        "{error}"
    );
    assert!(cluster.operator(&pki).machines().await.is_err());

    // The kubelet replaces the server's own token.
    let own = pki.dir.path().join("token");
    std::fs::write(&own, "ended").unwrap();
    let error = ask(token("agent", "n1")).await.unwrap_err();
    assert_eq!(code(&error), Some(Code::Unavailable), "{error}");
    assert!(error.to_string().contains("401"), "{error}");
    assert!(!files.cert.exists());
    std::fs::write(&own, OWN_TOKEN).unwrap();
    ask(token("agent", "n1")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connectors_pod_joins_as_a_machine_and_again_with_a_new_key_after_it_was_revoked() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let account = "connector_account = \"system:serviceaccount:mesh:connector\"\n";
    let cluster = cluster_and(&pki, account).await;
    let (first, second) = (files(&folder, "first"), files(&folder, "second"));
    for pod in ["c-2", ""] {
        let asks = asking(&pki, &cluster, "c-1", token("connector", pod));
        let error = enrol(&asks, &first).await.unwrap_err().to_string();
        assert!(error.contains("not bound to the pod c-1"), "{error}");
    }
    let asks = asking(&pki, &cluster, "c-1", token("connector", "c-1"));
    for _ in 0..2 {
        let answer = enrol(&asks, &first).await.unwrap();
        assert_eq!((&*answer.namespace, &*answer.workload), ("mesh", "c-1"));
    }
    assert!(is_machine(
        &CertificateDer::from_pem_file(&first.cert).unwrap()
    ));
    let error = enrol(&asks, &second).await.unwrap_err();
    assert_eq!(code(&error), Some(Code::AlreadyExists), "{error}");

    let own = cluster.client(first.clone());
    assert!(own.revoke_own("c-1".into(), String::new()).await.unwrap());
    let error = enrol(&asks, &first).await.unwrap_err();
    assert_eq!(code(&error), Some(Code::PermissionDenied), "{error}");
    enrol(&asks, &second).await.unwrap();
}
