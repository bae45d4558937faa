//! The controller's policy for a first installation admits the pods that no agent has adopted, and nobody else.

use anyhow::Result;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::PORT;
use clustermesh_integration::scenario::{NAMESPACE, workload};

use super::{POLICY, Scene, until_endpoints};
use crate::verdict::Drops;

const INSTALLATION: &str = "
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: clustermesh-installation}
spec:
  endpointSelector: {}
  enableDefaultDeny: {ingress: false, egress: false}
  ingress: [{fromCIDR: [10.1.0.0/16]}]
  egress: [{toCIDR: [10.1.0.0/16]}]
";

async fn scenario(lab: &mut Lab) -> Result<()> {
    let scene = Scene::without_mesh(lab).await?;
    lab.start().await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let ([server, unadopted], [stranger, _]) = (&scene.pods[..], &scene.strangers[..]) else {
        anyhow::bail!("each of two nodes has two pods");
    };
    a.apply(&(workload(server.name(), "web") + &workload(stranger.name(), "mute") + POLICY))
        .await?;
    b.apply(&workload("far", "web")).await?;
    let far = b.node(0).add_pod(NAMESPACE, "far").await?;
    until_endpoints(a.node(0), 2).await?;
    let drops = Drops::at(a.node(0).bpffs());
    let [to_server, to_unadopted] =
        [server, unadopted].map(|pod| pod.address(false).map(|ip| format!("{ip}:{PORT}")));
    let (to_server, to_unadopted) = (to_server?, to_unadopted?);
    for is_installing in [false, true] {
        if is_installing {
            a.apply(INSTALLATION).await?;
        }
        a.wait_converged().await?;
        b.wait_converged().await?;
        drops
            .check_pod(unadopted, &to_server, is_installing)
            .await?;
        drops
            .check_pod(stranger, &to_unadopted, is_installing)
            .await?;
        drops.check_pod(stranger, &to_server, false).await?;
        drops.check_pod(&far, &to_server, false).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unadopted_pods_pass_policies_only_during_the_installation() {
    Lab::within(LabConfig::two_by_two().unwrap(), scenario)
        .await
        .unwrap();
}
