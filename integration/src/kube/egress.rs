//! The owner of a namespace writes an egress policy. It counts while an operator grants its gateway.

use anyhow::{Context as _, Result, ensure};

use super::manifests::NAMESPACE;
use super::rows::{CLIENT, REQUESTS, ask_until, clusters};
use super::{Scene, family};
use crate::demo::Measured;
use crate::scenario::outside::{self, NETWORKS};
use crate::scenario::until;

const ANNOTATION: &str = "clustermesh.io/egress-gateways";

pub async fn egress(scene: &Scene) -> Result<Measured> {
    let [a, _] = clusters(scene)?;
    let home = scene.lab.cluster(0);
    let _host = outside::open(&scene.lab, home).await?;
    let pods = a.get("pods --selector=app=client").await?;
    let node = pods["items"][0]["spec"]["nodeName"].as_str();
    let mut nodes = [home.node(0), home.node(1)];
    if nodes[0].name() != node.context("no client")? {
        nodes.reverse();
    }
    let name = nodes[1].name();
    let [own, gateway] = nodes.map(family::node);
    let server = outside::server(own.contains(':'));
    let until_arrives_as = async |address: &str| {
        ask_until(a, CLIENT, &server, |report| {
            report["by_name"][address] == REQUESTS
        })
        .await
    };

    let [v4, v6] = NETWORKS;
    let path = a.folder().join("egress.yaml");
    let policy = format!(
        r#"apiVersion: clustermesh.io/v1
kind: EgressGatewayPolicy
metadata: {{namespace: {NAMESPACE}, name: bank}}
spec:
  podSelector: {{matchLabels: {{app: client}}}}
  destinationCIDRs: ["{v4}", "{v6}"]
  gateways: [{{node: {name}}}]
"#
    );
    std::fs::write(&path, policy)?;
    let bind = "create rolebinding owner --clusterrole=admin --user=owner";
    a.kubectl(&format!("{bind} --namespace={NAMESPACE}"))
        .await?;
    let apply = format!("apply --as=owner --filename {}", path.display());
    // The API server hears of the binding a moment later.
    until("the owner may write the policy", || async {
        Ok(a.kubectl(&apply).await.ok())
    })
    .await?;
    let annotate = format!("annotate namespace {NAMESPACE} {ANNOTATION}");
    let by_owner = a.kubectl(&format!("{annotate}={name} --as=owner")).await;
    ensure!(by_owner.is_err(), "the owner has granted the gateway");
    until("an event names the missing grant", || async {
        let events = a
            .get("events --field-selector=involvedObject.name=bank")
            .await?;
        Ok(events.to_string().contains(ANNOTATION).then_some(()))
    })
    .await?;
    until_arrives_as(&own).await?;

    a.kubectl(&format!("{annotate}={name}")).await?;
    until_arrives_as(&gateway).await?;
    a.kubectl(&format!("{annotate}-")).await?;
    until_arrives_as(&own).await?;
    Ok(Measured::statement(format!("the pod arrives as {gateway}")))
}
