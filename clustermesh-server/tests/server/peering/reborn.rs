//! Peers that come back as another cluster, or in an earlier state.

use std::path::Path;

use clustermesh_rpc::v1::peer_status::State;

use super::{COPY, address, node, until_gone, until_state, until_there, with_a_node, write};
use crate::support::{Cluster, Pki};

fn copy_folder(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([from, to])
        .status();
    assert!(copied.unwrap().success());
}

/// An etcd that is restored with its old members has its old cluster id, too.
#[tokio::test(flavor = "multi_thread")]
async fn a_peer_whose_data_is_as_it_was_earlier_is_copied_anew() {
    let pki = Pki::new();
    let (mut peer, at_peer) = with_a_node(&pki).await;
    write(&at_peer, address(1, 1, 4, 65_600)).await;
    peer.stop().await;
    let (data, earlier) = (
        peer.dir.path().join("data"),
        peer.dir.path().join("earlier"),
    );
    copy_folder(&data, &earlier);
    peer.restart(&pki).await;
    let at_peer = peer.operator(&pki);
    for host in 10..40 {
        write(&at_peer, address(1, 1, host, 65_600)).await;
    }
    let own = Cluster::start(&pki, 2, &[&peer]).await;
    let at_own = own.operator(&pki);
    let copied = until_state(&at_own, State::Synced).await;
    assert_eq!(copied.endpoints, 31, "{copied:?}");

    peer.stop().await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&earlier, &data).unwrap();
    peer.restart(&pki).await;
    // The copy has passed the revision of this change.
    let written = write(&peer.operator(&pki), address(1, 1, 5, 65_600)).await;
    assert!(written < copied.revision);
    until_there(&at_own, &format!("{COPY}5")).await;
    until_gone(&at_own, &format!("{COPY}39")).await;
    let status = until_state(&at_own, State::Synced).await;
    assert_eq!(status.endpoints, 2, "{status:?}");
    assert_eq!(status.store_id, copied.store_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_peer_gets_its_ranges_back_under_the_new_name() {
    let pki = Pki::new();
    let (mut peer, _) = with_a_node(&pki).await;
    let mut own = Cluster::start(&pki, 2, &[&peer]).await;
    until_state(&own.operator(&pki), State::Synced).await;
    // It is installed again, with an empty store.
    peer.stop().await;
    std::fs::remove_dir_all(peer.dir.path().join("data")).unwrap();
    "south".clone_into(&mut peer.name);
    peer.restart(&pki).await;
    let (key, value) = node(1, "w1", 1);
    let renamed = |text: String| text.replace("c1", "south");
    write(&peer.operator(&pki), (renamed(key), renamed(value))).await;
    let status = until_state(&own.operator(&pki), State::Refused).await;
    let remedy = "check that the peer's cluster name is really c1";
    assert!(status.last_error.contains(remedy), "{status:?}");
    assert_eq!(
        status.nodes, 1,
        "its records stay until an operator decides"
    );

    own.stop().await;
    own.forget_peers();
    own.add_peer(&peer);
    own.restart(&pki).await;
    let at_own = own.operator(&pki);
    until_there(&at_own, "cilium/cache/nodes/v1/south/w1").await;
    until_gone(&at_own, "cilium/cache/nodes/v1/c1/w1").await;
    let status = until_state(&at_own, State::Synced).await;
    assert_eq!((status.cluster.as_str(), status.cluster_id), ("south", 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_peer_that_has_passed_the_cursor_is_copied_anew() {
    let pki = Pki::new();
    let (mut peer, _) = with_a_node(&pki).await;
    peer.stop().await;
    let [data, earlier] = ["data", "earlier"].map(|name| peer.dir.path().join(name));
    copy_folder(&data, &earlier);
    peer.restart(&pki).await;
    for host in 10..15 {
        write(&peer.operator(&pki), address(1, 1, host, 65_600)).await;
    }
    let mut own = Cluster::start(&pki, 2, &[&peer]).await;
    let copied = until_state(&own.operator(&pki), State::Synced).await;
    own.stop().await;

    peer.stop().await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&earlier, &data).unwrap();
    peer.restart(&pki).await;
    for host in 20..30 {
        write(&peer.operator(&pki), address(1, 1, host, 65_600)).await;
    }
    assert!(peer.server().store().revision() > copied.revision);
    own.restart(&pki).await;
    let at_own = own.operator(&pki);
    until_there(&at_own, &format!("{COPY}20")).await;
    until_gone(&at_own, &format!("{COPY}10")).await;
}
