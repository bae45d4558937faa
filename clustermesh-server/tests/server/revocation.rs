//! A revoked certificate ends connections that are already open, whichever side has opened them.

use std::time::Duration;

use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_client::Client;

use crate::group::Group;
use crate::strangers::{PEER_PORT, handshakes_failed};
use crate::support::{Pki, put, soon};

/// Repeats a write that meets a change of the leader.
async fn write(client: &Client, key: &str) {
    soon("a write", async {
        while client.put(put(key, "x")).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

/// Revokes the replica at this distance from the leader. Only the two others get the CRL.
async fn revoke_replica(distance: usize) {
    let pki = Pki::new();
    let group = Group::start(&pki);
    let revoked = (group.leader(&[0, 1, 2]).await + distance) % 3;
    let others = [(revoked + 1) % 3, (revoked + 2) % 3];
    let outsider = group.client(revoked);
    write(&outsider, "before").await;
    for other in others {
        pki.revoke(Group::serial(revoked), &group.replicas[other].tls.ca);
    }
    soon("the revoked replica loses its leader", async {
        loop {
            // It tries to connect again, which both refuse.
            let mut is_refused = true;
            for other in others {
                let address = group.replicas[other].address;
                is_refused &= handshakes_failed(address, &group.operator, PEER_PORT).await > 0;
            }
            let errors = group.status(revoked).await.unwrap_or_default().errors;
            if is_refused && errors.iter().any(|error| error.contains("no leader")) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    let leader = group.leader(&others).await;
    write(&group.client(leader), "after").await;

    assert!(outsider.put(put("own", "x")).await.is_err());
    let local = RangeRequest {
        key: "after".into(),
        serializable: true,
        ..RangeRequest::default()
    };
    assert_eq!(outsider.range(local).await.unwrap().kvs, []);
    assert_eq!(group.client(leader).get("own").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_follower_neither_reads_nor_writes() {
    revoke_replica(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_leader_is_replaced() {
    revoke_replica(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_leaves_a_server_whose_certificate_is_revoked() {
    let pki = Pki::new();
    let group = Group::start_of(1, &pki, "");
    let client = group.client(0);
    write(&client, "key").await;
    pki.revoke(Group::serial(0), &group.operator.ca);
    soon("the client refuses the server", async {
        loop {
            let error = client.get("key").await.err();
            if error.is_some_and(|error| error.to_string().to_lowercase().contains("revoked")) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}
