//! A peer fills our store neither with history nor with live records.

use super::*;

const QUOTA: &str = "quota_bytes = 400000";
const IDENTITY: u32 = 65_537;

fn has_alarm(cluster: &Cluster) -> bool {
    cluster
        .server()
        .store()
        .read(|state| state.alarms().next().is_some())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peers_churn_is_compacted_and_all_of_it_arrives() {
    let pki = Pki::new();
    let (a, at_a) = with_a_node(&pki).await;
    let b = Cluster::start_with(&pki, 2, &[&a], QUOTA).await;
    let at_b = b.operator(&pki);
    for id in IDENTITY..IDENTITY + 40 {
        write_all(&at_a, (10..110).map(|host| address(1, 1, host, id))).await;
        until(&at_b, &format!("{COPY}109"), |value| {
            value.is_some_and(|value| value.contains(&id.to_string()))
        })
        .await;
        at_b.put(put("own", "x".repeat(1_000))).await.unwrap();
    }
    assert!(b.server().store().early_compactions() > 0 && !has_alarm(&b));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_copy_stops_growing_alone_and_goes_on_when_there_is_space() {
    let pki = Pki::new();
    let (a, at_a) = with_a_node(&pki).await;
    let small = Cluster::start(&pki, 3, &[]).await;
    let b = Cluster::start_with(&pki, 2, &[&a, &small], QUOTA).await;
    let at_b = b.operator(&pki);
    until_state(&at_b, State::Synced).await;
    at_b.put(put("own", "x".repeat(290_000))).await.unwrap();
    for hosts in [10..130, 130..250] {
        write_all(&at_a, hosts.map(|host| address(1, 1, host, IDENTITY))).await;
    }
    let until_refused = async |is_any: bool| {
        while until_state(&at_b, State::Synced)
            .await
            .refused_records
            .is_empty()
            == is_any
        {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    soon("refused records", until_refused(true)).await;
    write(&small.operator(&pki), node(3, "w3", 3)).await;
    until_there(&at_b, "cilium/cache/nodes/v1/c3/w3").await;
    at_b.put(put("more", "x".repeat(30_000))).await.unwrap();
    assert!(!has_alarm(&b));

    assert!(
        at_b.put(put("too-much", "x".repeat(100_000)))
            .await
            .is_err()
            && has_alarm(&b)
    );
    delete(&at_b, "own").await;
    soon("the end of the alarm", async {
        while has_alarm(&b) {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await;
    until_there(&at_b, &format!("{COPY}249")).await;
    soon("no refused records", until_refused(false)).await;
}
