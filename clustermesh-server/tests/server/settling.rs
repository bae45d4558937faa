//! After a start, new numbers wait for the nodes and for nothing else.

use std::time::Duration;

use clustermesh_client::{Client, NodeSession};
use clustermesh_rpc::v1::Hello;
use clustermesh_rpc::v1::session_response::Message;

use crate::support::{Cluster, Pki, soon};

async fn join(client: &Client) -> NodeSession {
    let hello = Hello {
        node: "n1".to_owned(),
        instance_id: "run".to_owned(),
        underlay_addresses: vec!["192.0.2.1".to_owned()],
        ..Hello::default()
    };
    let mut session = client.node_session(hello).await.unwrap();
    let answer = session.responses.next().await.unwrap().unwrap();
    assert!(matches!(answer.message, Some(Message::Welcome(_))));
    session
}

async fn is_applied(client: &Client, name: &str, app: &str) -> bool {
    let metadata = serde_json::json!({"namespace": "shop", "name": name, "labels": {"app": app}});
    let json = serde_json::json!({"apiVersion": "clustermesh.io/v1", "kind": "Workload", "metadata": metadata, "spec": {}});
    client
        .apply(vec![json.to_string().into()], false)
        .await
        .is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_identity_waits_for_the_known_node_while_other_plans_pass() {
    let pki = Pki::new();
    let mut cluster = Cluster::start(&pki, 1, &[]).await;
    assert!(is_applied(&cluster.operator(&pki), "a", "old").await);
    let _before = join(&cluster.node(&pki, "n1")).await;
    cluster.stop().await;
    cluster.settle_seconds = 3_600;
    cluster.restart(&pki).await;

    let operator = cluster.operator(&pki);
    let mut new = Box::pin(async { while !is_applied(&operator, "b", "new").await {} });
    assert!(
        tokio::time::timeout(Duration::from_millis(500), &mut new)
            .await
            .is_err()
    );
    assert!(is_applied(&operator, "c", "old").await);
    let _after = join(&cluster.node(&pki, "n1")).await;
    soon("the new identity", new).await;
}
