//! ServiceImportPolicies change a stored copy, also while the peer is unreachable, and across restarts.

use clustermesh_api::records::EXCLUDED_LABEL;
use clustermesh_client::Client;
use clustermesh_rpc::v1::peer_status::State;

use super::{behind, until_state, with_a_node, write};
use crate::support::{Gate, Pki, until};

const COPY: &str = "cilium/cache/services/v1/c1/shop/";

fn service(name: &str, host: u8) -> (String, String) {
    let value = format!(
        r#"{{"cluster":"c1","namespace":"shop","name":"{name}","clusterID":1,"shared":true,"backends":{{"10.1.1.{host}":{{"http":{{"Protocol":"TCP","Port":80}}}}}}}}"#
    );
    (format!("cilium/state/services/v1/c1/shop/{name}"), value)
}

async fn allow(operator: &Client, service: &str) {
    let manifest = format!(
        r#"{{"apiVersion":"clustermesh.io/v1","kind":"ServiceImportPolicy","metadata":{{"namespace":"shop","name":"a"}},"spec":{{"clusters":["c1"],"services":["{service}"]}}}}"#
    );
    operator.apply(vec![manifest.into()], false).await.unwrap();
}

async fn until_has(client: &Client, name: &str, text: &str) {
    let key = format!("{COPY}{name}");
    until(client, &key, |value| {
        value.is_some_and(|value| value.contains(text))
    })
    .await;
}

async fn revision_of(client: &Client, name: &str) -> i64 {
    let copy = client.get(format!("{COPY}{name}")).await.unwrap();
    copy.unwrap().mod_revision
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_holds_for_stored_records_through_outages_and_restarts() {
    let pki = Pki::new();
    let (a, at_a) = with_a_node(&pki).await;
    let gate = Gate::before(a.address()).await;
    let mut b = behind(&pki, &a, &gate).await;
    let at_b = b.operator(&pki);
    for name in ["cart", "db"] {
        write(&at_a, service(name, 4)).await;
        until_has(&at_b, name, "10.1.1.4").await;
    }
    let cart = revision_of(&at_b, "cart").await;
    allow(&at_b, "cart").await;
    let mut wait = at_b.wait(std::time::Duration::from_secs(20)).await.unwrap();
    let awaited = loop {
        let progress = wait.next().await.unwrap().unwrap();
        if progress.done {
            break progress.targets[0].revision;
        }
    };
    until_has(&at_b, "db", EXCLUDED_LABEL).await;
    let db = revision_of(&at_b, "db").await;
    assert!(db <= awaited, "the wait has ended before the exclusion");
    assert_eq!(revision_of(&at_b, "cart").await, cart);

    // The excluded record is never written again, so no agent can have seen its backend.
    b.stop().await;
    write(&at_a, service("db", 5)).await;
    write(&at_a, service("cart", 5)).await;
    b.restart(&pki).await;
    let at_b = b.operator(&pki);
    until_has(&at_b, "cart", "10.1.1.5").await;
    let status = until_state(&at_b, State::Synced).await;
    assert!(status.refused_records.is_empty(), "{status:?}");
    assert_eq!(revision_of(&at_b, "db").await, db);

    // Exclusion needs no peer. The allowed record has no new event, and must return after a restart all the same.
    gate.set_open(false);
    until_state(&at_b, State::Unreachable).await;
    allow(&at_b, "db").await;
    until_has(&at_b, "cart", EXCLUDED_LABEL).await;
    b.stop().await;
    gate.set_open(true);
    b.restart(&pki).await;
    let at_b = b.operator(&pki);
    until_has(&at_b, "db", "10.1.1.5").await;
    until_has(&at_b, "cart", EXCLUDED_LABEL).await;

    allow(&at_b, "*").await;
    until_has(&at_b, "cart", "10.1.1.5").await;
}
