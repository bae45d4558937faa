//! Services of type LoadBalancer. Each row has a lab of its own, whose agents replace kube-proxy.

use std::net::SocketAddr;

use anyhow::{Result, ensure};

use super::report::Measured;
use super::scene::Scene;
use crate::lab::Lab;
use crate::promise;
use crate::scenario::announce::{
    self, Bird, FAILOVER_MS_MAX, NODE_ASN, Routes, backend, failover, holder, neighbor, pool,
    route_via, speaker, until_reached, web,
};

async fn in_own_lab(row: impl AsyncFnOnce(&Lab) -> Result<Measured>) -> Result<Measured> {
    let mut lab = announce::lab(2).await?;
    let result = match lab.start().await {
        Ok(()) => row(&lab).await,
        Err(error) => Err(error),
    };
    let left = lab.remove().await;
    ensure!(left.is_empty(), "clean-up: {left:?}");
    result
}

pub async fn l2(scene: &mut Scene) -> Result<Measured> {
    in_own_lab(async |lab| {
        let cluster = lab.cluster(0);
        let _backends = [
            backend(cluster, cluster.node(0)).await?,
            backend(cluster, cluster.node(1)).await?,
        ];
        let spec = format!(
            r#"addresses: [172.30.1.240, "fd30:1::240"], l2: {}"#,
            !scene.sabotaged()
        );
        cluster
            .apply(&[pool("lan", &spec), web(", externalTrafficPolicy: Local")].concat())
            .await?;
        let (v4, v6): (SocketAddr, SocketAddr) =
            ("172.30.1.240:80".parse()?, "[fd30:1::240]:80".parse()?);
        for to in [v4, v6] {
            until_reached(cluster, to, scene.seconds_max()).await?;
        }
        cluster.wait_converged().await?;
        let first = holder(cluster, v4).await?;
        let ms = failover(lab, cluster, v4, cluster.power_off_node(first)).await?;
        until_reached(cluster, v6, scene.seconds_max()).await?;
        promise::enforce(
            "another node answers for a LoadBalancer address",
            ms,
            FAILOVER_MS_MAX,
        )?;
        let [lost, next] = [first, 1 - first].map(|index| cluster.node(index).name());
        let text = format!(
            "{} on {lost}, then on {next} after {ms} ms; IPv4 and IPv6",
            v4.ip()
        );
        Ok(Measured::new(
            ms as f64,
            "ms until another node answers",
            text,
        ))
    })
    .await
}

pub async fn bgp(scene: &mut Scene) -> Result<Measured> {
    in_own_lab(async |lab| {
        let cluster = lab.cluster(0);
        let _backend = backend(cluster, cluster.node(0)).await?;
        let (mut nodes, mut speakers, mut routes) = (Vec::new(), Vec::new(), Routes::new());
        for node in cluster.nodes() {
            nodes.push((node.underlay_addresses().0, NODE_ASN));
            speakers.push(speaker(node)?);
            route_via(&mut routes, node, node.pod_cidrs().await?);
            route_via(&mut routes, node, ["198.51.100.7/32", "2001:db8::7/128"]);
        }
        let bird = Bird::start(lab, cluster, &nodes).await?;
        let routed = pool(
            "routed",
            r#"addresses: [198.51.100.7, "2001:db8::7"], l2: false"#,
        );
        let router = neighbor("172.30.1.1", NODE_ASN + u32::from(scene.sabotaged()), "");
        cluster.apply(&[routed, web(""), router].concat()).await?;
        bird.until_routes(&routes, scene.seconds_max()).await?;
        for to in ["198.51.100.7:80", "[2001:db8::7]:80"] {
            until_reached(cluster, to.parse()?, scene.seconds_max()).await?;
        }
        let count = routes.len();
        Ok(Measured::statement(format!(
            "{count} prefixes of both families; the router reaches the Service by them"
        )))
    })
    .await
}
