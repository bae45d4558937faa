use clustermesh_rpc::v1::{EncryptionReport, PolicyReport, SourceRevision};

use super::*;

fn source(cluster: &str, store_id: u64, revision: i64) -> SourceRevision {
    SourceRevision {
        cluster: cluster.to_owned(),
        store_id,
        revision,
    }
}

fn status() -> MeshStatusResponse {
    let node = |name: &str, state: node_status::State, applied| NodeStatus {
        node: name.to_owned(),
        state: state.into(),
        applied,
        last_report_age_ms: 40,
        agent_version: "0.1.0".to_owned(),
        pod_cidrs: vec!["10.1.0.0/24".to_owned()],
        ..NodeStatus::default()
    };
    let mut first = node(
        "w1",
        node_status::State::Connected,
        vec![source("c1", 0xab, 120), source("c2", 0xcd, 77)],
    );
    first.encryption = Some(EncryptionReport {
        backend: "userspace".to_owned(),
        encrypted: 3,
        ..EncryptionReport::default()
    });
    MeshStatusResponse {
        cluster: "c1".to_owned(),
        cluster_id: 1,
        store_id: 0xab,
        revision: 120,
        server_version: "0.1.0".to_owned(),
        peers: vec![PeerStatus {
            cluster: "c2".to_owned(),
            cluster_id: 2,
            state: peer_status::State::Synced.into(),
            revision: 77,
            store_id: 0xcd,
            nodes: 2,
            refused_records: BTreeMap::from([("cluster-id".to_owned(), 3)]),
            ..PeerStatus::default()
        }],
        nodes: vec![
            first,
            node(
                "w2",
                node_status::State::Stale,
                vec![source("c1", 0xab, 110), source("c2", 0xee, 99)],
            ),
        ],
        ..MeshStatusResponse::default()
    }
}

#[test]
fn a_node_with_host_policies_says_so() {
    let mut status = status();
    status.nodes[1].policies = Some(PolicyReport {
        host_firewall: true,
        ..PolicyReport::default()
    });
    let json = to_json(&status);
    assert_eq!(json["nodes"][1]["policies"]["hostFirewall"], true);
}

#[test]
fn the_table_says_what_every_node_has_applied() {
    assert_eq!(
        to_text(&status(), false),
        "\
Cluster c1 (id 1), store ab, revision 120, server 0.1.0

Peers
  CLUSTER  ID  STATE   REVISION  NODES  ENDPOINTS  IDENTITIES  SERVICES  REFUSED       LAST ERROR
  c2       2   synced  77        2      0          0           0         cluster-id:3  -

Nodes: everything applied on 1 of 2
  NAME  STATE      APPLIED                  REPORT     POD CIDRS    ENCRYPTION              REFUSED  VERSION
  w1    connected  c1=120 c2=77             40 ms ago  10.1.0.0/24  userspace: 3 encrypted  -        0.1.0
  w2    stale      c1=110 (10 behind) c2=-  40 ms ago  10.1.0.0/24  -                       -        0.1.0
"
    );
}

#[test]
fn of_many_peers_only_those_that_need_attention_are_listed_by_default() {
    let mut status = status();
    for number in 10..40 {
        let cluster = format!("p{number}");
        status.nodes[0].applied.push(source(&cluster, 1, 5));
        status.peers.push(PeerStatus {
            cluster,
            state: peer_status::State::Synced.into(),
            store_id: 1,
            revision: 5,
            mapped_pod_cidrs: [("10.1.0.0/16".to_owned(), "240.1.0.0/16".to_owned())].into(),
            ..PeerStatus::default()
        });
    }
    status.peers[30].set_state(peer_status::State::Unreachable);
    let text = to_text(&status, false);
    for part in [
        "Peers: 30 of 31 synced",
        "cluster-id:3",
        "p39      0   unreachable",
        "connected  c1=120  ",
        "c1=110 (10 behind), c2=-, p10=-, p11=-, p12=- and 27 more",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!text.contains("p20"), "{text}");
    assert_eq!(to_text(&status, true).matches("p20").count(), 4);
}

#[test]
fn a_connected_peer_may_come_with_a_warning() {
    let mut status = status();
    status.peers[0].warning = "set it in both clusters".to_owned();
    assert!(to_text(&status, false).contains("cluster-id:3  set it in both clusters\n"));
    status.peers[0].last_error = "timed out".to_owned();
    assert!(to_text(&status, false).contains("cluster-id:3  timed out\n"));
}

#[test]
fn a_revision_of_another_store_is_not_taken_for_one_of_this() {
    let json = to_json(&status());
    assert_eq!(
        json["nodes"][0]["applied"]["c2"],
        json!({ "revision": 77, "behind": 0 })
    );
    assert_eq!(
        json["nodes"][1]["applied"]["c2"],
        json!({ "revision": null, "behind": null })
    );
    assert_eq!(json["nodes"][1]["applied"]["c1"]["behind"], 10);
    assert_eq!(
        (json["storeID"].as_str(), json["revision"].as_i64()),
        (Some("ab"), Some(120))
    );
}

#[test]
fn what_a_restarted_server_refused_is_unknown_and_not_nothing() {
    let peer = |incomplete, counts: &[(&str, u64)]| PeerStatus {
        refused_incomplete: incomplete,
        refused_records: counts
            .iter()
            .map(|(reason, count)| ((*reason).to_owned(), *count))
            .collect(),
        ..PeerStatus::default()
    };
    assert_eq!(refused_of(&peer(false, &[])), "");
    assert_eq!(refused_of(&peer(false, &[("quota", 3)])), "quota:3");
    assert_eq!(refused_of(&peer(true, &[])), "unknown");
    assert_eq!(refused_of(&peer(true, &[("quota", 3)])), "quota:3,unknown");
}
