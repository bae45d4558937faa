//! Creates the Secret of the cluster's CA at the first start, and gives the server its first copy. From then on, the server keeps both equal.

use anyhow::{Context as _, Result, ensure};
use clustermesh_ca::Authority;
use clustermesh_client::trust::read;
use clustermesh_kubernetes_admin::certificates::{Pair, create_ca};
use clustermesh_kubernetes_admin::cluster::{self, CA};
use clustermesh_kubernetes_secrets::reconciler::{RESYNC_INTERVAL, Reconciler, of_files};
use kube::Client;
use tracing::info;

use super::{ServerArgs, copy, pod_certificates, replace, snapshots};

/// The server's settings that name files of a CA, and those files in its folder.
pub(super) const FILES: [(&str, &str); 4] = [
    ("ca_cert", CERTIFICATE),
    ("ca_key", KEY),
    ("next_ca_cert", "next-ca.crt"),
    ("next_ca_key", "next-ca.key"),
];
const CERTIFICATE: &str = "ca.crt";
const KEY: &str = "ca.key";

/// Fails if only the store's copy shows that this cluster had a CA. Call it before any step creates the ConfigMap anew.
pub(super) async fn check_not_pruned(client: &Client, args: &ServerArgs) -> Result<()> {
    let namespace = &args.namespace;
    // In this order, because another pod of a new cluster writes the ConfigMap before the copy.
    let is_pruned = cluster::authority(client, namespace).await?.is_none()
        && copy::exists(client, args).await?
        && cluster::published(client, namespace).await?.is_empty();
    ensure!(
        !is_pruned,
        "Secret {namespace}/{CA} was deleted, and so was its ConfigMap. Restore them from a backup. A new CA cuts off all agents, VMs \
         and peers; to create one, run `kubectl -n {namespace} create configmap {CA} --from-literal={CERTIFICATE}=`"
    );
    Ok(())
}

/// Returns the CA, writes its files, and publishes its certificate. A cluster that has published one never gets a new one.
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
    Authority::load(&pair).with_context(|| format!("Secret {namespace}/{CA}"))?;
    replace(
        &args.out.join(CERTIFICATE),
        pair.certificate.as_bytes(),
        0o644,
    )?;
    replace(&args.out.join(KEY), pair.key.as_bytes(), 0o600)?;
    cluster::publish_ca(client, namespace, &pair.certificate).await?;
    Ok(pair)
}

/// Issues the pod's certificates anew whenever the server has another CA, and keeps the snapshots under its name. Does not end.
pub(super) async fn follow(client: &Client, args: &ServerArgs) {
    let mut reconciler = Reconciler::new(
        "cannot give this pod certificates of the present CA",
        RESYNC_INTERVAL,
        [of_files(args.out.clone(), |name| {
            [CERTIFICATE, KEY].contains(&name)
        })],
    );
    let mut held = None;
    loop {
        reconciler.round(reconcile(client, args, &mut held)).await;
    }
}

async fn reconcile(client: &Client, args: &ServerArgs, held: &mut Option<Pair>) -> Result<()> {
    let present = Pair {
        certificate: read(args.out.join(CERTIFICATE))?,
        key: read(args.out.join(KEY))?,
    };
    if held.as_ref() != Some(&present) {
        pod_certificates::issue(client, args, &present, pod_certificates::Keys::Keep).await?;
        let before = held.as_ref().unwrap_or(&present);
        snapshots::follow_ca(args, [&before.certificate, &present.certificate])?;
        *held = Some(present);
    }
    Ok(())
}
