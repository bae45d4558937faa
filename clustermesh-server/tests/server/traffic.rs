//! Sums of flows, and denied calls: agents report them, operators and peers ask for them.

use clustermesh_client::Client;
use clustermesh_rpc::v1::session_request::Message as Asked;
use clustermesh_rpc::v1::{
    ClusterTraffic, Denial, FlowEnd, FlowPair, PolicyReport, ReportApplied, ReportFlows,
};

use crate::agents::{hello, welcome};
use crate::group::{Group, REPLICAS};
use crate::support::{Cluster, Pki, client, soon};

/// Flows from `web` of `c1` to a service.
fn pair(cluster: &str, service: &str, flows: u64) -> FlowPair {
    let end = |cluster: &str, name: &str| {
        Some(FlowEnd {
            cluster: cluster.to_owned(),
            namespace: "shop".to_owned(),
            name: name.to_owned(),
        })
    };
    FlowPair {
        source: end("c1", "web"),
        destination: end(cluster, service),
        protocol: 6,
        port: 80,
        flows,
        ..FlowPair::default()
    }
}

/// Asks until the first cluster of the answer tells of flows.
async fn until_told(operator: &Client, peers: bool) -> Vec<ClusterTraffic> {
    soon("sums of flows", async {
        loop {
            let clusters = operator.traffic(1, peers).await.unwrap().clusters;
            if clusters.iter().any(|told| !told.pairs.is_empty()) {
                return clusters;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_see_all_flows_and_a_peer_those_with_its_own_cluster() {
    let pki = Pki::new();
    let one = Cluster::start(&pki, 1, &[]).await;
    let other = Cluster::start(&pki, 2, &[&one]).await;
    let (session, _) = welcome(&one.node(&pki, "w1"), hello("w1", "i", "192.0.2.1")).await;
    let report = ReportFlows {
        pairs: vec![pair("c1", "db", 3), pair("c2", "cart", 2)],
        others: 1,
    };
    let sent = session.sender.send(Asked::ReportFlows(report));
    sent.await.unwrap();

    let told = until_told(&one.operator(&pki), true).await;
    assert_eq!(told.len(), 1);
    assert_eq!((told[0].cluster.as_str(), told[0].others), ("c1", 1));
    assert_eq!(told[0].pairs, [pair("c1", "db", 3), pair("c2", "cart", 2)]);

    let told = until_told(&other.operator(&pki), true).await;
    let [own, peer] = &told[..] else {
        panic!("{told:?}");
    };
    assert_eq!((own.cluster.as_str(), own.pairs.len()), ("c2", 0));
    assert_eq!((peer.cluster.as_str(), peer.problem.as_str()), ("c1", ""));
    assert_eq!(peer.pairs, [pair("c2", "cart", 2)]);

    // A cluster that may not see everything learns of no flows.
    let view = r#"{"apiVersion":"clustermesh.io/v1","kind":"PeerView","metadata":{"name":"c2"},"spec":{"namespaces":["shop"]}}"#;
    let operator = one.operator(&pki);
    operator.apply(vec![view.into()], false).await.unwrap();
    let told = other.operator(&pki).traffic(1, true).await.unwrap();
    let peer = &told.clusters[1];
    assert!(peer.pairs.is_empty(), "{peer:?}");
    assert!(peer.problem.contains("PeerView"), "{peer:?}");

    let agent = one.node(&pki, "w1").traffic(1, false).await;
    let refusal = agent.unwrap_err().to_string();
    assert!(refusal.contains("permission denied"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_learns_of_no_flows_of_a_service_that_it_does_not_know_unless_the_operator_says_so()
{
    const SERVICE: &str = r#"{"apiVersion":"clustermesh.io/v1","kind":"Service","metadata":{"namespace":"shop","name":"web","annotations":{"service.cilium.io/global":"false"}},"spec":{"selector":{"app":"web"},"ports":[{"port":80}]}}"#;
    for (setting, is_shown) in [("", false), ("peers_see_all_flows = true", true)] {
        let pki = Pki::new();
        let one = Cluster::start_with(&pki, 1, &[], setting).await;
        let other = Cluster::start(&pki, 2, &[&one]).await;
        let operator = one.operator(&pki);
        operator.apply(vec![SERVICE.into()], false).await.unwrap();
        let (session, _) = welcome(&one.node(&pki, "w1"), hello("w1", "i", "192.0.2.1")).await;
        let report = ReportFlows {
            pairs: vec![pair("c2", "cart", 2)],
            others: 0,
        };
        let sent = session.sender.send(Asked::ReportFlows(report));
        sent.await.unwrap();
        until_told(&operator, false).await;
        let told = other.operator(&pki).traffic(1, true).await.unwrap();
        let peer = &told.clusters[1];
        assert_eq!(peer.problem, "");
        assert_eq!(!peer.pairs.is_empty(), is_shown, "{peer:?}");
        let shared = SERVICE.replace("false", "true");
        operator.apply(vec![shared.into()], false).await.unwrap();
        let told = until_told(&other.operator(&pki), true).await;
        assert_eq!(told[1].pairs, [pair("c2", "cart", 2)]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_knows_what_agents_report_to_another() {
    let pki = Pki::new();
    let group = Group::start(&pki);
    let all: Vec<usize> = (0..REPLICAS).collect();
    group.leader(&all).await;
    let agent = client(group.replicas[0].address, pki.issue("node", "c1", "w1"));
    let (session, _) = welcome(&agent, hello("w1", "i", "192.0.2.1")).await;
    let report = ReportFlows {
        pairs: vec![pair("c1", "db", 3)],
        others: 0,
    };
    let sent = session.sender.send(Asked::ReportFlows(report));
    sent.await.unwrap();
    for index in all {
        let told = until_told(&group.client(index), false).await;
        assert_eq!(told[0].pairs, [pair("c1", "db", 3)]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_for_denials_waits_until_they_change() {
    const POD: &str = r#"{"apiVersion":"clustermesh.io/v1","kind":"Workload","metadata":{"namespace":"shop","name":"db"},"spec":{"node":"w1"}}"#;
    let pki = Pki::new();
    let one = Cluster::start(&pki, 1, &[]).await;
    let operator = one.operator(&pki);
    operator.apply(vec![POD.into()], false).await.unwrap();
    let (session, _) = welcome(&one.node(&pki, "w1"), hello("w1", "i", "192.0.2.1")).await;
    let report = |denials| {
        Asked::ReportApplied(ReportApplied {
            policies: Some(PolicyReport {
                denials,
                ..PolicyReport::default()
            }),
            ..ReportApplied::default()
        })
    };
    let known = operator.denials(false).await.unwrap().digest;
    let mut next = std::pin::pin!(operator.next_denials(known));
    session.sender.send(report(Vec::new())).await.unwrap();
    let early = tokio::time::timeout(std::time::Duration::from_secs(2), &mut next).await;
    assert!(early.is_err(), "{early:?}");

    let FlowPair {
        source,
        destination,
        ..
    } = pair("c1", "db", 1);
    let denials = vec![Denial {
        source,
        destination,
        ..Denial::default()
    }];
    session.sender.send(report(denials.clone())).await.unwrap();
    let answer = soon("the changed denials", next).await.unwrap();
    assert_eq!(answer.clusters[0].denials, denials);
}
