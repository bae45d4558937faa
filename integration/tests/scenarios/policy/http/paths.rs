//! HTTP rules that change, on an IPv6 underlay. The matrix has the other paths.

use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::encrypted::{nothing_in_clear, until_traffic};
use clustermesh_integration::scenario::http::{POLICY, add_api, reads_only, url};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};

use super::{ECHO, EGRESS, echoes};

#[tokio::test(flavor = "multi_thread")]
async fn http_rules_hold_between_clusters_that_route_encrypted_over_ipv6() {
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        routing_mode: RoutingMode::Direct,
        encryption: "mode = \"all\"\nstrict = true",
        underlay_v6: true,
        selects_all_clusters: true,
        ..LabConfig::two_by_two().unwrap()
    };
    let lab = Lab::running(config).await.unwrap();
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let mut proxies = Vec::new();
    let taps = Capture::everywhere(&lab, PODS_IN_CLEAR).await.unwrap();
    for cluster in [a, b] {
        let node = cluster.node(0);
        cluster.route_to_pods().await.unwrap();
        proxies.push(node.start_proxy().await.unwrap());
        until_traffic(node, "encrypted", 1).await.unwrap();
    }
    let (api, _server) = add_api(a, 0).await.unwrap();
    b.apply(&workload("web", "web")).await.unwrap();
    let web = b.node(0).add_pod(NAMESPACE, "web").await.unwrap();

    // The client's rules alone, then those of both sides, then the server's alone.
    let (open, ingress) = (
        EGRESS.replace("  egress:\n", "  egress:\n  - toEntities: [all]\n"),
        format!("{POLICY}{ECHO}"),
    );
    for (cluster, policy, of_other_path) in [(b, EGRESS, 200), (a, &ingress, 403), (b, &open, 403)]
    {
        cluster.apply(policy).await.unwrap();
        for cluster in [a, b] {
            cluster.wait_converged().await.unwrap();
        }
        // A new rule of the server resets the connections that the client's proxy has pooled.
        until("both families follow the rules", || async {
            reads_only(&web, &api).await.map(Some)
        })
        .await
        .unwrap();
        for v6 in [false, true] {
            let at = |path: &str| url(&api, v6, path).unwrap();
            let got = web.curl(&[&at("/admin")]).await.unwrap();
            assert_eq!(got.0, of_other_path, "{policy}");
            echoes(web.command("curl".as_ref()), &at("/echo")).await;
        }
    }
    nothing_in_clear(taps).await.unwrap();
}
