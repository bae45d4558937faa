//! Creates the Secret of the cluster's CA at the first start, and restores it if it is deleted while a server runs.

use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::certificates::{Pair, create_ca};
use clustermesh_kubernetes_admin::cluster::{self, CA, LostSecret};
use clustermesh_process::LastFault;
use kube::Client;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::ServerArgs;

const LOOK_INTERVAL: Duration = Duration::from_secs(2);
const LOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the CA, and publishes its certificate. A cluster that has published one never gets a new one.
pub(super) async fn open(client: &Client, args: &ServerArgs) -> Result<Pair> {
    let namespace = &args.namespace;
    let mut stored = cluster::authority(client, namespace).await?;
    if stored.is_none() {
        cluster::store_authority(client, namespace, &create_ca(&args.cluster)?).await?;
        info!(secret = CA, "created a certificate authority");
        // Another pod may have been faster.
        stored = cluster::authority(client, namespace).await?;
    }
    let pair = stored.with_context(|| format!("Secret {namespace}/{CA} is gone again"))?;
    cluster::publish_ca(client, namespace, &pair.certificate).await?;
    Ok(pair)
}

/// Keeps a copy of the Secret in memory, and restores it from that. Does not end.
pub(super) async fn keep(client: &Client, namespace: &str) {
    let (mut held, mut last) = (None, LastFault::default());
    loop {
        let looked = timeout(LOOK_TIMEOUT, look(client, namespace, &mut held)).await;
        match looked.context("the API server does not answer").flatten() {
            Ok(()) => _ = last.clear(),
            Err(error) if last.raise(&error) => warn!(
                error = last.current(),
                "cannot read the cluster's CA; trying again"
            ),
            Err(_) => {}
        }
        sleep(LOOK_INTERVAL).await;
    }
}

async fn look(client: &Client, namespace: &str, held: &mut Option<Pair>) -> Result<()> {
    match cluster::authority(client, namespace).await {
        Ok(pair) => *held = pair,
        Err(error) => match (error.downcast_ref::<LostSecret>(), held) {
            // A pod that was cut off may hold a CA that has been replaced since.
            (Some(lost), Some(pair)) if lost.published == pair.certificate => {
                cluster::store_authority(client, namespace, pair).await?;
                warn!("Secret {namespace}/{CA} was deleted; restored it");
            }
            _ => return Err(error),
        },
    }
    Ok(())
}
