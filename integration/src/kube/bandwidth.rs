//! A pod's annotations limit its bandwidth. They reach the plugin in the words of a real container runtime.

use std::path::Path;

use anyhow::{Result, ensure};

use super::Scene;
use super::images::TRAFFIC;
use super::manifests::{NAMESPACE, PORT};
use super::rows::clusters;
use crate::demo::Measured;
use crate::lab::host::run;

const MEGABITS_PER_SECOND: u32 = 8;

pub async fn bandwidth(scene: &Scene) -> Result<Measured> {
    let [a, _] = clusters(scene)?;
    let node = scene.lab.cluster(0).node(0);
    let name = node.name();
    let pod = format!(
        r#"apiVersion: v1
kind: Pod
metadata:
  namespace: {NAMESPACE}
  name: limited
  annotations: {{kubernetes.io/ingress-bandwidth: {MEGABITS_PER_SECOND}M}}
spec:
  nodeName: {name}
  terminationGracePeriodSeconds: 0
  containers: [{{name: limited, image: "{TRAFFIC}", args: [serve, --name, limited, --tcp, "{PORT}"]}}]
"#
    );
    a.apply("limited", &pod).await?;
    let which = format!("pod/limited --namespace={NAMESPACE}");
    a.wait(&format!("wait {which} --for=condition=Ready"))
        .await?;
    let queues = run(node.command(Path::new("tc")).args(["qdisc", "show"])).await?;
    let queues = String::from_utf8_lossy(&queues.stdout);
    let rate = format!("rate {MEGABITS_PER_SECOND}Mbit");
    ensure!(queues.contains(&rate), "no queue has the {rate}: {queues}");
    a.kubectl(&format!("delete {which}")).await?;
    Ok(Measured::statement(format!("its queue has the {rate}")))
}
