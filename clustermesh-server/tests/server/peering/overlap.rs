//! Two clusters whose pods have the same IPv4 range.

use clustermesh_client::Client;
use clustermesh_rpc::v1::PeerStatus;
use clustermesh_rpc::v1::peer_status::State;

use super::{address, until_gone, until_state, until_there, with_a_node, write};
use crate::support::{Cluster, Pki, soon};

/// The peer, copied, once its warning `fits`.
async fn until_warned(client: &Client, fits: impl Fn(&str) -> bool) -> PeerStatus {
    soon("the warning", async {
        loop {
            let peer = until_state(client, State::Synced).await;
            if fits(&peer.warning) {
                return peer;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await
}

async fn copied_addresses(client: &Client) -> usize {
    let records = client.list_prefix("cilium/cache/ip/").collect(1_000).await;
    records.unwrap().kvs.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_addresses_are_copied_only_while_both_clusters_allow_it_and_both_say_why() {
    let pki = Pki::new();
    let (mut a, at_a) = with_a_node(&pki).await;
    write(&at_a, address(1, 1, 4, 65_600)).await;
    // It must not copy anything before it has the range of the first one.
    let mut b = Cluster::start(&pki, 2, &[]).await;
    b.stop().await;
    b.add_peer(&a);
    (b.pods, b.allow_overlap) = (1, true);
    // The operator names the peer's real range, not the mapped one.
    b.extra_of_peers = "pod_cidrs = [\"10.1.0.0/16\"]";
    b.restart(&pki).await;
    a.stop().await;
    a.add_peer(&b);
    a.restart(&pki).await;
    let (at_a, at_b) = (a.operator(&pki), b.operator(&pki));
    let pod = "cilium/cache/ip/v1/c1/244.0.1.4";

    // Only the second one allows it.
    let seen = until_warned(&at_b, |text| {
        text.contains("set here for c1, but not in c1")
    })
    .await;
    assert_eq!(seen.refused_records.get("overlap"), Some(&1), "{seen:?}");
    until_warned(&at_a, |text| {
        text.contains("set in c2 for this cluster, but not here")
    })
    .await;
    assert_eq!(copied_addresses(&at_b).await, 0);

    // The second one hears of it without being started again.
    a.stop().await;
    a.allow_overlap = true;
    a.restart(&pki).await;
    until_there(&at_b, pod).await;
    until_warned(&at_b, str::is_empty).await;
    until_warned(&a.operator(&pki), str::is_empty).await;
    assert_eq!(copied_addresses(&at_b).await, 1);

    a.stop().await;
    a.allow_overlap = false;
    a.restart(&pki).await;
    until_gone(&at_b, pod).await;
    until_warned(&at_b, |text| !text.is_empty()).await;
    assert_eq!(copied_addresses(&at_b).await, 0);
}
