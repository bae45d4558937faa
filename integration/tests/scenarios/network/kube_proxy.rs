//! Options of Services with the kube-proxy replacement, from the manifest to the packets.

use std::net::SocketAddr;

use clustermesh_integration::lab::host::run;
use clustermesh_integration::scenario::announce::{
    self, backend, holder, pool, probe, until_reached, web,
};
use clustermesh_integration::scenario::{WAIT_SECONDS_MAX, until};
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn source_ranges_admit_only_their_clients_to_a_load_balancer_address() {
    let mut lab = announce::lab(2).await.unwrap();
    lab.start().await.unwrap();
    let cluster = lab.cluster(0);
    let [v4, v6]: [SocketAddr; 2] =
        ["172.30.1.240:80", "[fd30:1::240]:80"].map(|to| to.parse().unwrap());
    let lan = pool("lan", r#"addresses: [172.30.1.240, "fd30:1::240"]"#);
    let with_range = |range: &str| web(&format!(", loadBalancerSourceRanges: [\"{range}\"]"));
    cluster
        .apply(&[with_range("172.30.1.0/24"), lan].concat())
        .await
        .unwrap();
    let (pod, _server) = backend(cluster, cluster.node(0)).await.unwrap();

    // The router is in both ranges, and pods are in neither. A family without a range admits nobody.
    for (range, open, closed) in [("172.30.1.0/24", v4, v6), ("fd30:1::/64", v6, v4)] {
        cluster.apply(&with_range(range)).await.unwrap();
        cluster.wait_converged().await.unwrap();
        until_reached(cluster, open, WAIT_SECONDS_MAX)
            .await
            .unwrap();
        let node = cluster.node(holder(cluster, closed).await.unwrap());
        let before = node.drops("source-range").await.unwrap();
        until("the router's packets are dropped", || async {
            assert_eq!(probe(cluster, closed).await?["ok"], 0);
            Ok((node.drops("source-range").await? > before).then_some(()))
        })
        .await
        .unwrap();

        let before = cluster.node(0).drops("source-range").await.unwrap();
        until("a pod's packets are dropped", || async {
            let mut ask = pod.traffic_command();
            ask.args([
                "probe",
                "--attempts=1",
                "--timeout-ms=300",
                "--to",
                &open.to_string(),
            ]);
            let report: Value = serde_json::from_slice(&run(&mut ask).await?.stdout)?;
            assert_eq!(report["ok"], 0);
            Ok((cluster.node(0).drops("source-range").await? > before).then_some(()))
        })
        .await
        .unwrap();
    }
}
