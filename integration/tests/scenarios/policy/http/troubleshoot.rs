//! `troubleshoot` under policies that rightly deny some clients and requests.

use clustermesh_integration::lab::cluster::Cluster;

use super::*;

const SERVICE: &str = "{apiVersion: v1, kind: Service, \
     metadata: {namespace: shop, name: api, annotations: {service.cilium.io/global: 'true'}}, \
     spec: {selector: {app: api}, ports: [{name: web, port: 80, targetPort: 8000}]}}";

/// Asks again, because a busy machine can delay the command's packets.
async fn expect(cluster: &Cluster, arguments: &str, passes: bool, phrases: &[&str]) {
    let said = until(arguments, || async {
        let words = Vec::from_iter(
            ["troubleshoot"]
                .into_iter()
                .chain(arguments.split_whitespace()),
        );
        let output = cluster.try_cli(&words).await?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let has_all = phrases.iter().all(|phrase| text.contains(phrase));
        anyhow::ensure!(output.status.success() == passes && has_all, "{text}");
        Ok(Some(text))
    });
    println!("{}", said.await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn troubleshoot_follows_the_policies_of_its_own_cluster_and_of_a_peer() {
    let mut lab = Lab::build(LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two().unwrap()
    })
    .await
    .unwrap();
    lab.start().await.unwrap();
    let (home, peer) = (lab.cluster(0), lab.cluster(1));
    let _proxy = home.node(0).start_proxy().await.unwrap();
    let (_api, _server) = add_api(home, 0).await.unwrap();
    let of_any_cluster =
        "{app: web}, matchExpressions: [{key: io.cilium.k8s.policy.cluster, operator: Exists}]";
    home.apply(&POLICY.replace("{app: web}", of_any_cluster))
        .await
        .unwrap();
    let mut pods = Vec::new();
    for (cluster, denial) in [
        (home, "CiliumNetworkPolicy shop/api: no rule allows"),
        (peer, "a network policy answers"),
    ] {
        cluster.apply(SERVICE).await.unwrap();
        for name in ["stranger", "web"] {
            cluster.apply(&workload(name, name)).await.unwrap();
            pods.push(cluster.node(0).add_pod(NAMESPACE, name).await.unwrap());
        }
        cluster.wait_converged().await.unwrap();
        // The stranger has the lower address, and nobody has called yet.
        expect(cluster, "shop/api", true, &["pod shop/web"]).await;
        let vip = cluster
            .service_address(NAMESPACE, "api", false)
            .await
            .unwrap();
        let get = |path: &str| format!("shop/web http://{vip}{path}");
        expect(cluster, &get("/orders/1"), true, &["status 200"]).await;
        expect(
            cluster,
            &get("/admin"),
            false,
            &["FAILING at ingress-policy", "403", denial],
        )
        .await;
        expect(cluster, "shop/web shop/api:web", true, &["port 80;"]).await;
        expect(
            cluster,
            "shop/web shop/api:pg",
            false,
            &["no port named pg", "[\"web\"]"],
        )
        .await;
    }
    apply(&lab, &POLICY.replace("app: web", "app: nobody")).await;
    for cluster in [home, peer] {
        expect(cluster, "shop/api", false, &["FAILING at ingress-policy"]).await;
    }
}
