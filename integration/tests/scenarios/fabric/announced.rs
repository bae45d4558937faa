//! The routes that nodes announce.

use clustermesh_integration::scenario::announce::{NODE_ASN, ROUTER_ASN, neighbor};
use clustermesh_integration::scenario::{NAMESPACE, outside, workload};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn bird_gets_attributes_and_a_graceful_shutdown_over_a_signed_session() {
    let (mut lab, _speakers) = start(2).await;
    let cluster = lab.cluster(0);
    let bird = bird(&lab, ROUTER_ASN, "password \"sesame\";", "").await;
    let router = |seconds: u16| {
        let more = format!(
            "{WITH_PASSWORD}, gracefulShutdownSeconds: {seconds}, advertisements: [\
             {{type: LoadBalancerIP, communities: ['65000:7', 'large:1:2:3'], localPreference: 250}}, \
             {{type: LoadBalancerIP, pools: [routed], communities: [no-export], localPreference: 200}}, \
             {{type: LoadBalancerIP, family: IPv6, aggregationLength: 24, aggregationLengthV6: 64}}, \
             {{type: LoadBalancerIP, pools: [other], communities: ['9:9']}}, \
             {{type: LoadBalancerIP, serviceSelector: {{matchLabels: {{a: b}}}}, communities: ['9:9']}}, \
             {{type: PodCIDR, nodeSelector: {{matchLabels: {{a: b}}}}, communities: ['9:9']}}]"
        );
        neighbor(ROUTER, ROUTER_ASN, &more)
    };
    cluster.apply(&router(600)).await.unwrap();
    status_shows(cluster, &["does not have the password default/rack"]).await;
    cluster.apply(&password("sesame")).await.unwrap();
    let [first, second] = ["bgp1", "bgp2"].map(|name| format!("show route all protocol {name}"));
    let normal = [
        VIP,
        "2001:db8::/64",
        "local_pref: 250",
        "(65000,7) (65535,65281)",
        "(1, 2, 3)",
        "!(9,9)",
        "!/24",
        "!(65535,0)",
    ];
    let draining = [VIP, "local_pref: 0", "(65000,7) (65535,0)"];
    shows(|| bird.ask(&first), &normal).await;
    shows(
        || bgp_routes(cluster.node(0)),
        &["198.51.100.7/32 announced - 250 65000:7,no-export,1:2:3"],
    )
    .await;

    set_drained(cluster.node(0), true);
    shows(|| bird.ask(&first), &draining).await;
    shows(|| bird.ask(&second), &normal).await;
    // If all nodes are drained, none withdraws.
    set_drained(cluster.node(1), true);
    shows(
        || bgp_routes(cluster.node(0)),
        &["no other node can take over"],
    )
    .await;
    shows(|| bird.ask(&second), &draining).await;
    cluster.apply(&router(1)).await.unwrap();
    cluster.wait_converged().await.unwrap();
    set_drained(cluster.node(1), false);
    shows(|| bird.ask(&first), &["!via"]).await;
    shows(|| bird.ask(&second), &normal).await;
    status_shows(cluster, &["2 of 2 established"]).await;

    // The cache lacks the password, which the speaker must keep.
    set_drained(cluster.node(0), false);
    shows(|| bird.ask(&first), &normal).await;
    crate::cache::restart_alone(lab.cluster_mut(0))
        .await
        .unwrap();
    let applied =
        || async { Ok(lab.cluster(0).node(0).agent_status().await?["applied"].to_string()) };
    shows(applied, &["revision"]).await;
    shows(|| bird.ask(&first), &normal).await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_route_to_an_egress_address_follows_its_gateway() {
    let (lab, _speakers) = start(2).await;
    let cluster = lab.cluster(0);
    let bird = bird(&lab, NODE_ASN, "", "").await;
    let _outside = outside::open(&lab, cluster).await.unwrap();
    cluster
        .apply(&(neighbor(ROUTER, NODE_ASN, ", egressIPs: true") + &workload("billing", "billing")))
        .await
        .unwrap();
    let pod = cluster.node(0).add_pod(NAMESPACE, "billing").await.unwrap();
    for (gateway, other) in [
        (cluster.node(1), cluster.node(0)),
        (cluster.node(0), cluster.node(1)),
    ] {
        // No network of the lab has this address, so replies need the route.
        let policy = format!(
            "apiVersion: clustermesh.io/v1\nkind: EgressGatewayPolicy\nmetadata: {{name: billing, namespace: {NAMESPACE}}}\n\
             spec: {{destinationCIDRs: [{}], addresses: [192.0.2.50], gateways: [{{node: {}}}]}}",
            outside::NETWORKS[0],
            gateway.name()
        );
        cluster.apply(&policy).await.unwrap();
        shows(
            || bird.ask("show route 192.0.2.50/32"),
            &[via(gateway), format!("!{}", via(other))],
        )
        .await;
        let to = outside::server(false);
        let probe = [
            "probe",
            "--to",
            &to,
            "--attempts",
            "1",
            "--timeout-ms",
            "500",
        ];
        shows(
            || async { Ok(pod.traffic(&probe).await?.to_string()) },
            &["192.0.2.50"],
        )
        .await;
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}
