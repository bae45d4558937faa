//! Checks that machines join without a token of the cluster: by an operator's approval, and by signed tokens.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clustermesh_client::JoinToken;
use clustermesh_client::enrolment::{EnrolError, Enrolling, enrol, key_sha256};
use clustermesh_process::KnownAuthority;
use clustermesh_rpc::v1::enrol_request::Proof;
use clustermesh_rpc::v1::{ApproveMachineRequest, DenyMachineRequest, join_request};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use tonic::Code;

use crate::enrolment::{cluster_with, code, files, token};
use crate::support::{Cluster, Pki};

pub fn asking(pki: &Pki, cluster: &Cluster, node: &str, proof: Proof) -> Enrolling {
    Enrolling {
        url: format!("https://{}", cluster.server().enrolment_address().unwrap()),
        authority: KnownAuthority::Pem(pki.dir.path().join("ca.crt").into()),
        node: node.to_owned(),
        proof,
    }
}

fn approval(name: &str, key_sha256: String) -> ApproveMachineRequest {
    ApproveMachineRequest {
        name: name.to_owned(),
        key_sha256,
        labels: BTreeMap::from([("app".to_owned(), "db".to_owned())]),
        ..ApproveMachineRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_lets_in_the_machine_with_the_right_key_and_refuses_the_other() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster_with(&pki, 1, "").await;
    let operator = cluster.operator(&pki);
    let asks = asking(&pki, &cluster, "db-1", Proof::Approval(true));
    let (db, thief) = (files(&folder, "db-1"), files(&folder, "thief"));
    let (first, second) = tokio::join!(enrol(&asks, &db), enrol(&asks, &thief));
    assert!(matches!(first, Err(EnrolError::Waiting)), "{first:?}");
    assert!(matches!(second, Err(EnrolError::Waiting)), "{second:?}");
    assert!(!db.cert.exists());

    let known = operator.join_requests().await.unwrap();
    assert_eq!(known.requests.len(), 2);
    assert_eq!(known.requests[0].from, "127.0.0.1");
    // A machine that knows the cluster by this hash trusts its server.
    let made = token(&operator, 1).await;
    let made: JoinToken = made.token.parse().unwrap();
    let authority = made.authority_sha256.iter();
    let authority: String = authority.map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(known.authority_sha256, authority);

    let unclear = operator.approve_machine(approval("db-1", String::new()));
    assert!(unclear.await.is_err());
    let key = key_sha256(&db).unwrap();
    let approved = operator.approve_machine(approval("db-1", key[..16].to_owned()));
    assert_eq!(approved.await.unwrap(), key);
    enrol(&asks, &db).await.unwrap();
    let machines = operator.machines().await.unwrap();
    assert_eq!((machines.len(), machines[0].name.as_str()), (1, "db-1"));

    let refusal = DenyMachineRequest {
        name: "db-1".to_owned(),
        key_sha256: String::new(),
    };
    operator.deny_machine(refusal).await.unwrap();
    let error = enrol(&asks, &thief).await.unwrap_err();
    assert_eq!(code(&error), Some(Code::PermissionDenied), "{error}");
    let left = operator.join_requests().await.unwrap().requests;
    assert_eq!(left.len(), 1);
    assert_eq!(left[0].state(), join_request::State::Denied);
    // A member is no operator.
    let member = cluster.client(db);
    assert!(member.join_requests().await.unwrap_err().is_denied());
    let own = member.approve_machine(approval("db-2", key));
    assert!(own.await.unwrap_err().is_denied());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_was_approved_beforehand_does_not_wait() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster_with(&pki, 1, "requests_max = 0\n").await;
    let operator = cluster.operator(&pki);
    let db = files(&folder, "db-1");
    let key = key_sha256(&db).unwrap();
    operator
        .approve_machine(approval("db-1", key))
        .await
        .unwrap();
    let asks = asking(&pki, &cluster, "db-1", Proof::Approval(true));
    let error = enrol(&asks, &files(&folder, "thief")).await.unwrap_err();
    assert!(error.to_string().contains("requests_max"), "{error}");
    enrol(&asks, &db).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_that_are_turned_away_do_not_delay_one_with_a_token() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster_with(&pki, 1, "requests_max = 0\n").await;
    let made = token(&cluster.operator(&pki), 1).await;
    let asks = asking(&pki, &cluster, "db-1", Proof::Approval(true));
    let db = files(&folder, "db-1");
    for _ in 0..10 {
        let error = enrol(&asks, &db).await.unwrap_err();
        assert_eq!(code(&error), Some(Code::FailedPrecondition), "{error}");
    }
    let error = enrol(&asks, &db).await.unwrap_err();
    assert_eq!(code(&error), Some(Code::ResourceExhausted), "{error}");
    let brings = asking(&pki, &cluster, "db-1", Proof::Token(made.token));
    enrol(&brings, &db).await.unwrap();
}

/// A signed token with these claims beside the usual ones, and the document with its issuer's key.
fn signed(repository: &str) -> (String, Value) {
    let random = SystemRandom::new();
    let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
    let document = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    let pair = EcdsaKeyPair::from_pkcs8(algorithm, document.as_ref(), &random).unwrap();
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let claims = json!({
        "iss": "https://ci.example.net", "aud": "c1", "repository": repository,
        "exp": now.unwrap().as_secs() + 300
    });
    let encoded = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let text = format!(
        "{}.{}",
        encoded(br#"{"alg":"ES256"}"#),
        encoded(claims.to_string().as_bytes())
    );
    let signature = pair.sign(&random, text.as_bytes()).unwrap();
    let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
    let keys = json!({"keys": [{"kty": "EC", "crv": "P-256", "x": encoded(x), "y": encoded(y)}]});
    (format!("{text}.{}", encoded(signature.as_ref())), keys)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_token_of_a_trusted_issuer_lets_in_one_machine_with_the_operators_labels() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let keys = folder.path().join("ci.json");
    let issuer = format!(
        "[[issuers]]\nname = \"ci\"\nissuer = \"https://ci.example.net\"\naudience = \"c1\"\njwks_file = {keys:?}\n\
         claims = {{ repository = \"shop/web\" }}\nlabels = {{ app = \"runner\" }}\n"
    );
    let cluster = cluster_with(&pki, 1, &issuer).await;
    let (token, document) = signed("shop/web");
    let asks = |node: &str, token: &str| {
        asking(&pki, &cluster, node, Proof::SignedToken(token.to_owned()))
    };
    let runner = files(&folder, "ci-1");
    let error = enrol(&asks("ci-1", &token), &runner).await.unwrap_err();
    assert_eq!(code(&error), Some(Code::Unavailable), "{error}");
    std::fs::write(&keys, document.to_string()).unwrap();
    enrol(&asks("ci-1", &token), &runner).await.unwrap();
    let machines = cluster.operator(&pki).machines().await.unwrap();
    assert_eq!(machines[0].labels["app"], "runner");

    // The token is spent, and other tokens are not let in.
    let second = files(&folder, "ci-2");
    let error = enrol(&asks("ci-2", &token), &second).await.unwrap_err();
    assert!(error.to_string().contains("another machine"), "{error}");
    let (forged, _) = signed("shop/web");
    let error = enrol(&asks("ci-2", &forged), &second).await.unwrap_err();
    assert!(error.to_string().contains("signature"), "{error}");
    let (other, document) = signed("shop/other");
    std::fs::write(&keys, document.to_string()).unwrap();
    let error = enrol(&asks("ci-2", &other), &second).await.unwrap_err();
    assert!(error.to_string().contains("repository"), "{error}");
    assert_eq!(code(&error), Some(Code::PermissionDenied), "{error}");
}
