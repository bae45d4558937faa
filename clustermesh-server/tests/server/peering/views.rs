//! Records that another cluster may see by listing and by watch, and their effect on its copy.

use std::collections::BTreeMap;

use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::etcd::rpc::{
    RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchResponse, request_op,
};
use clustermesh_api::keys::prefix_end;
use clustermesh_client::{Client, WatchStream};
use clustermesh_rpc::v1::ObjectRef;
use clustermesh_rpc::v1::peer_status::State;

use super::{address, delete, until_gone, until_state, until_there, with_a_node, write};
use crate::support::{Cluster, Pki, put, soon};

const STATE: &str = "cilium/state/";
const PUBLIC: u32 = 65_601;
const PRIVATE: u32 = 65_602;

async fn apply(operator: &Client, name: &str, spec: &str) -> i64 {
    let manifest = format!(
        r#"{{"apiVersion":"clustermesh.io/v1","kind":"PeerView","metadata":{{"name":"{name}"}},"spec":{spec}}}"#
    );
    let applied = operator.apply(vec![manifest.into()], false).await.unwrap();
    applied.revision
}

async fn write_identity(operator: &Client, id: u32, namespace: &str, tier: &str) {
    let labels = format!("k8s:io.kubernetes.pod.namespace={namespace};k8s:tier={tier};");
    let key = format!("cilium/state/identities/v1/id/{id}");
    operator.put(put(key, labels)).await.unwrap();
}

fn all_shared() -> RangeRequest {
    RangeRequest {
        key: STATE.into(),
        range_end: prefix_end(STATE.as_bytes()).into(),
        ..RangeRequest::default()
    }
}

/// Returns the shared records that a client can read, and the revision.
async fn seen(client: &Client) -> (BTreeMap<String, String>, i64) {
    let response = client.range(all_shared()).await.unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pairs = response
        .kvs
        .iter()
        .map(|kv| (text(&kv.key), text(&kv.value)));
    (pairs.collect(), response.header.unwrap().revision)
}

async fn watch(client: &Client, start_revision: i64) -> WatchStream {
    let request = all_shared();
    let create = WatchCreateRequest {
        key: request.key,
        range_end: request.range_end,
        start_revision,
        ..WatchCreateRequest::default()
    };
    let mut stream = client.watch([create]).await.unwrap();
    assert!(next(&mut stream).await.created);
    stream
}

async fn next(stream: &mut WatchStream) -> WatchResponse {
    let response = soon("a watch response", stream.next()).await;
    response.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_without_a_view_gets_no_identity_of_a_local_namespace() {
    let pki = Pki::new();
    let (cluster, operator) = with_a_node(&pki).await;
    let peer = cluster.client(pki.issue("peer", "c2", "remote-c1"));
    let mut stream = watch(&peer, 0).await;
    let local = serde_json::json!({clustermesh_api::records::LOCAL_LABEL: "false"});
    for (namespace, labels) in [("internal", local), ("public", serde_json::json!({}))] {
        let metadata = serde_json::json!({"namespace": namespace, "name": "p", "labels": labels});
        let workload = serde_json::json!({"apiVersion": "clustermesh.io/v1", "kind": "Workload", "metadata": metadata});
        operator
            .apply(vec![workload.to_string().into()], false)
            .await
            .unwrap();
    }
    let first = next(&mut stream).await.events.remove(0).kv.unwrap();
    assert!(
        String::from_utf8_lossy(&first.value).contains("=public;"),
        "{first:?}"
    );
    let has = async |client, text| {
        seen(client)
            .await
            .0
            .values()
            .any(|value| value.contains(text))
    };
    assert!(has(&operator, "=internal;").await && has(&peer, "=public;").await);
    assert!(!has(&peer, "=internal;").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_lists_and_watches_only_what_its_view_shows() {
    let pki = Pki::new();
    let (cluster, operator) = with_a_node(&pki).await;
    write_identity(&operator, PUBLIC, "shop", "public").await;
    write_identity(&operator, PRIVATE, "shop", "private").await;
    write_identity(&operator, 65_603, "pay", "public").await;
    write(&operator, address(1, 1, 4, PUBLIC)).await;
    write(&operator, address(1, 1, 5, PRIVATE)).await;
    let limited = cluster.client(pki.issue("peer", "c2", "remote-c1"));
    let other = cluster.client(pki.issue("peer", "c3", "remote-c1"));
    let (all, _) = seen(&limited).await;
    assert_eq!(all.len(), 6, "{all:?}");

    // Clients that watch when the view changes have to list again.
    let mut stream = watch(&limited, 0).await;
    let mut ahead = watch(&limited, 10_000).await;
    let limits = r#"{"namespaces":["shop"],"selector":{"tier":"public"}}"#;
    let revision = apply(&operator, "c2", limits).await;
    let end = next(&mut stream).await;
    assert!(
        end.canceled && end.compact_revision == revision + 1,
        "{end:?}"
    );
    assert_eq!(next(&mut ahead).await.compact_revision, revision + 1);
    let mut stream = watch(&limited, revision - 1).await;
    assert!(next(&mut stream).await.compact_revision == revision + 1);

    let (shown, revision) = seen(&limited).await;
    let keys: Vec<_> = shown
        .keys()
        .map(|key| key.rsplit('/').next().unwrap())
        .collect();
    assert_eq!(keys, ["65601", "10.1.1.4", "w1"]);
    assert_eq!(seen(&other).await.0, all);
    let counted = RangeRequest {
        count_only: true,
        ..all_shared()
    };
    assert_eq!(limited.range(counted).await.unwrap().count, 3);
    let first = RangeRequest {
        limit: 2,
        keys_only: true,
        ..all_shared()
    };
    let first = limited.range(first).await.unwrap();
    assert!(first.more && first.kvs.len() == 2 && first.kvs[0].value.is_empty());
    let read = request_op::Request::RequestRange(RangeRequest {
        key: "cilium/state/ip/v1/default/10.1.1.5".into(),
        ..RangeRequest::default()
    });
    let txn = TxnRequest {
        success: vec![RequestOp {
            request: Some(read),
        }],
        ..TxnRequest::default()
    };
    let refused = limited.txn(txn).await.unwrap_err().to_string();
    assert!(refused.contains("permission denied"), "{refused}");

    // A listing and the events after it must equal a later listing. Events must never name hidden
    // records.
    let mut stream = watch(&limited, revision + 1).await;
    for step in 0..200 {
        write(&operator, address(1, 1, 200, PRIVATE)).await;
        let host = 4 + step * 7 % 10;
        let id = if step * 13 % 5 < 2 { PUBLIC } else { PRIVATE };
        if step * 13 % 5 == 4 {
            delete(
                &operator,
                &format!("cilium/state/ip/v1/default/10.1.1.{host}"),
            )
            .await;
        } else {
            write(&operator, address(1, 1, host, id)).await;
        }
    }
    let last = write(&operator, address(1, 1, 99, PUBLIC)).await;
    let mut folded = shown;
    let mut reached = 0;
    while reached < last {
        for event in next(&mut stream).await.events {
            let is_put = event.r#type() == EventType::Put;
            let kv = event.kv.unwrap();
            reached = kv.mod_revision;
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            assert!(!key.ends_with(".200"), "{key}");
            if is_put {
                folded.insert(key, String::from_utf8_lossy(&kv.value).into_owned());
            } else {
                folded.remove(&key);
            }
        }
    }
    assert_eq!(folded, seen(&limited).await.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_follows_the_view_that_its_cluster_has() {
    let pki = Pki::new();
    let (a, at_a) = with_a_node(&pki).await;
    write_identity(&at_a, PUBLIC, "shop", "public").await;
    write(&at_a, address(1, 1, 4, PUBLIC)).await;
    let b = Cluster::start(&pki, 2, &[&a]).await;
    let at_b = b.operator(&pki);
    until_state(&at_b, State::Synced).await;
    let copied = "cilium/cache/ip/v1/c1/10.1.1.4";
    until_there(&at_b, copied).await;

    apply(&at_a, "c2", r#"{"namespaces":["pay"]}"#).await;
    until_gone(&at_b, copied).await;
    until_gone(&at_b, "cilium/cache/identities/v1/c1/id/65601").await;
    until_there(&at_b, "cilium/cache/nodes/v1/c1/w1").await;

    let view = ObjectRef {
        kind: "PeerView".to_owned(),
        namespace: String::new(),
        name: "c2".to_owned(),
    };
    at_a.delete(vec![view]).await.unwrap();
    until_there(&at_b, copied).await;
    until_state(&at_b, State::Synced).await;
}
