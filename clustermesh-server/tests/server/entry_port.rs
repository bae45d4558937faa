//! Checks that the entry port serves machines only while they may join, and each role only its own calls.

use std::net::SocketAddr;

use clustermesh_client::enrolment::{Enrolling, enrol, renew};
use clustermesh_rpc::v1::enrol_request::Proof;
use tonic::Code;

use crate::enrolment::{asking, cluster_with, code, files, token};
use crate::group::free_port;
use crate::support::{Pki, client};

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_gets_only_its_own_calls_and_only_while_machines_may_join() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let entry = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut cluster = cluster_with(&pki, 1, "").await;
    cluster.stop().await;
    cluster.extra = format!(
        "listen_entry = '{entry}'\nadvertise.endpoints = ['{entry}']\n{}entry_point = true\n",
        cluster.extra
    )
    .leak();
    cluster.restart(&pki).await;
    let made = token(&cluster.operator(&pki), 2).await;
    assert_eq!(made.url, format!("https://{entry}"));
    let own = files(&folder, "db-1");
    let member = enrol(&asking(&made, "db-1"), &own).await.unwrap();
    assert_eq!(member.servers, [made.url.as_str()]);
    let machine = client(entry, own.clone());
    renew(&machine, &own).await.unwrap();

    // The client port allows this call to all three.
    let address = "cilium/cache/ip/v1/c2/10.2.0.4";
    let others = ["node", "operator"].map(|role| pki.issue(role, "c1", "x"));
    for tls in others.into_iter().chain([own.clone()]) {
        let inside = client(cluster.address(), tls.clone());
        inside.get(address).await.unwrap();
        assert!(client(entry, tls).get(address).await.is_err());
    }
    let inside = client(cluster.address(), own.clone());
    let route = inside.get("clustermesh.io/proxyroutes/v1/pay/api").await;
    assert!(route.unwrap_err().is_denied());
    let node = client(entry, pki.issue("node", "c1", "x"));
    let error = renew(&node, &own).await.unwrap_err();
    assert_ne!(code(&error), Some(Code::PermissionDenied), "{error}");
    let pod = Enrolling {
        proof: Proof::ServiceAccountToken("token".to_owned()),
        ..asking(&made, "n1")
    };
    let error = enrol(&pod, &files(&folder, "n1")).await.unwrap_err();
    assert!(error.to_string().contains("only machines"), "{error}");

    // A guesser must wait. A machine with a token does not, though it has the same address.
    let (second, mut guess) = (files(&folder, "db-2"), asking(&made, "db-2"));
    guess.proof = Proof::KnownKey(true);
    for attempt in 0..11 {
        let error = enrol(&guess, &second).await.unwrap_err();
        assert_eq!(code(&error) == Some(Code::ResourceExhausted), attempt == 10);
    }
    enrol(&asking(&made, "db-2"), &second).await.unwrap();

    let open = cluster.extra;
    for closed in [
        format!("{open}machines = false\n"),
        open.replace("entry_point = true", ""),
    ] {
        cluster.stop().await;
        cluster.extra = closed.leak();
        cluster.restart(&pki).await;
        let error = enrol(&asking(&made, "db-2"), &second).await.unwrap_err();
        assert_eq!(code(&error), None, "{error}");
        let error = renew(&client(entry, own.clone()), &own).await.unwrap_err();
        assert_ne!(code(&error), Some(Code::Unimplemented), "{error}");
    }
}
