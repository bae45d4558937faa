//! Follows the guides of the four uses, as they are written. The lab plays the cloud: it provides a load balancer, CoreDNS, an image and a VM.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use tokio::process::Command;

use super::cluster::KubeCluster;
use super::rows::PRODUCT_NAMESPACE;
use super::{Scene, Tools, coredns, images, install, nat};
use crate::demo::Measured;
use crate::lab::machine::Machine;
use crate::pages::{exec_line, follow, write_script};

/// The contexts of the guides.
pub(super) const CLUSTERS: [&str; 3] = ["east", "west", "dev"];
/// The guides' image, and the programs that they call in it.
const IMAGE: (&str, [&str; 5]) = (
    "busybox:1.37",
    [
        "busybox",
        "sh=busybox",
        "httpd=busybox",
        "wget=busybox",
        "sleep=busybox",
    ],
);
/// So many outputs of each page are checked at least.
const OUTPUTS_MIN: usize = 2;

pub(super) async fn guides(scene: &mut Scene) -> Result<Measured> {
    nat::up_behind_nat(scene).await?;
    let ([east, west, _], tools) = (scene.clusters(), &scene.tools) else {
        bail!("this row needs three clusters");
    };
    let directory = scene.lab.folder().join("reader");
    let bash = || shell(scene, east, &directory);
    let page = |name: &str| tools.scripts.join(format!("../../docs/guides/{name}.md"));

    // The VM is behind another NAT than the cluster that it joins.
    let spare = scene.lab.config().agents_per_cluster;
    let vm = Machine::boot(scene.lab.cluster(2).node(spare), "db-1").await?;
    let ssh = format!("shift\n{} -c \"$*\"\n", exec_line(&vm.command("sh"))?);
    write_script(&directory.join("bin/ssh"), &ssh)?;

    let mut outputs = Vec::new();
    let roster = page("roster");
    tokio::select! {
        checked = follow(&roster, &directory, bash) => outputs.push(checked?),
        Err(error) = play_load_balancer(scene, east) => return Err(error),
    }
    let of_host = Tools {
        binaries: "/bin".into(),
        ..tools.clone()
    };
    let busybox = images::pack_one(&of_host, scene.lab.folder(), IMAGE.0, &IMAGE.1, "").await?;
    let dns = coredns::image(scene).await?;
    for cluster in [east, west] {
        cluster.kubectl("delete namespace shop").await?;
        cluster.import_image(&busybox).await?;
        coredns::deploy(cluster, &dns).await?;
    }
    for name in ["services", "vms", "encryption"] {
        outputs.push(follow(&page(name), &directory, bash).await?);
    }
    ensure!(
        outputs.iter().all(|checked| *checked >= OUTPUTS_MIN),
        "a guide shows too little: {outputs:?} outputs"
    );
    let checked: usize = outputs.iter().sum();
    Ok(Measured::statement(format!(
        "all steps succeed, and {checked} outputs are as shown"
    )))
}

/// The reader's shell. It has a context for each cluster.
fn shell(scene: &Scene, east: &KubeCluster, directory: &Path) -> Command {
    let kubeconfigs = scene.clusters().iter().map(KubeCluster::kubeconfig);
    let (tools, own) = (&scene.tools, directory.join("bin"));
    let first = [&own, &tools.binaries, &tools.programs].map(|folder| folder.display().to_string());
    let mut bash = east.outside_command(Path::new("bash"));
    bash.env(
        "PATH",
        format!("{}:{}", first.join(":"), install::path(tools)),
    )
    .env(
        "KUBECONFIG",
        std::env::join_paths(kubeconfigs).unwrap_or_default(),
    )
    .env("IMAGE", images::PRODUCT)
    .env("HOME", directory);
    bash
}

async fn play_load_balancer(scene: &Scene, east: &KubeCluster) -> Result<!> {
    for condition in ["create", "jsonpath={.status.hostIP}"] {
        let server = format!("pod/clustermesh-server-0 --namespace={PRODUCT_NAMESPACE}");
        east.wait(&format!("wait --for={condition} {server}"))
            .await?;
    }
    nat::provide_load_balancer(scene, east, "tcp", 0).await?;
    std::future::pending().await
}
