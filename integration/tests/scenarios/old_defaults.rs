//! Makes a cluster behave as an upgraded one.

use anyhow::{Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;

/// Turns a changed default off, and waits until the nodes have followed.
pub async fn keep_old_default(cluster: &mut Cluster, name: &str) -> Result<()> {
    let declined = format!("[cluster]\ndefaults.{name} = false\n");
    cluster.edit_server_config(|text| text.replace("[cluster]\n", &declined))?;
    cluster.stop_server(Signal::SIGTERM).await?;
    cluster.restart_server().await?;
    until("the store has the choice", || async {
        let status = cluster.run_cli(&["status"]).await?;
        ensure!(status.contains(&format!("{name} is off")), "{status}");
        Ok(Some(()))
    })
    .await?;
    cluster.wait_converged().await
}
