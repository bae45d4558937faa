//! Keeps the Secret of the cluster's CA equal to the server's files: an edit of the Secret reaches them, and the server's rotations and
//! revocations are saved. Also creates the Secret at the first start, and restores a deleted one.

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_ca::Authority;
use clustermesh_kubernetes_admin::certificates::{Pair, create_ca};
use clustermesh_kubernetes_admin::cluster::{self, CA, LostSecret, NEXT_CA, Said as _};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use tracing::{info, warn};

use super::{ServerArgs, copy, pod_certificates, replace, snapshots};
use crate::reconciler::{RESYNC_INTERVAL, Reconciler, of_files, of_objects};

/// The server's settings that name files of a CA, and those files in its folder.
pub(super) const FILES: [(&str, &str); 4] = [
    ("ca_cert", CERTIFICATE),
    ("ca_key", KEY),
    ("next_ca_cert", NEXT_CERTIFICATE),
    ("next_ca_key", NEXT_KEY),
];
const CERTIFICATE: &str = "ca.crt";
const KEY: &str = "ca.key";
const NEXT_CERTIFICATE: &str = "next-ca.crt";
const NEXT_KEY: &str = "next-ca.key";
/// The digest of the CA when files and Secret were last equal. The server confirms a change only once it stands here.
const STORED: &str = "ca.stored";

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
    write_files(args, &pair)?;
    confirm(client, args, &pair).await?;
    Ok(pair)
}

fn write_files(args: &ServerArgs, pair: &Pair) -> Result<()> {
    Authority::load(pair).with_context(|| format!("Secret {}/{CA}", args.namespace))?;
    replace(
        &args.out.join(CERTIFICATE),
        pair.certificate.as_bytes(),
        0o644,
    )?;
    replace(&args.out.join(KEY), pair.key.as_bytes(), 0o600)
}

async fn confirm(client: &Client, args: &ServerArgs, pair: &Pair) -> Result<()> {
    cluster::publish_ca(client, &args.namespace, &pair.certificate).await?;
    replace(&args.out.join(STORED), pair.digest().as_bytes(), 0o600)
}

/// Does not end.
pub(super) async fn keep(client: &Client, args: &ServerArgs) {
    let secrets = Api::<Secret>::namespaced(client.clone(), &args.namespace);
    let changes = [
        of_objects(secrets.clone(), Some(CA)),
        of_objects(secrets, Some(NEXT_CA)),
        of_files(args.out.clone(), |name| [CERTIFICATE, KEY].contains(&name)),
    ];
    let mut reconciler = Reconciler::new(
        "cannot read or save the cluster's CA",
        RESYNC_INTERVAL,
        changes,
    );
    let mut held = None;
    loop {
        let both = async {
            reconcile(client, args, &mut held).await?;
            fetch_next(client, args).await
        };
        reconciler.round(both).await;
    }
}

async fn reconcile(client: &Client, args: &ServerArgs, held: &mut Option<Pair>) -> Result<()> {
    let namespace = &args.namespace;
    match cluster::authority(client, namespace).await {
        // Once the ConfigMap is restored, a retry finds that the Secret is lost.
        Ok(None) => bail!("Secret {namespace}/{CA} was deleted, and so was its ConfigMap"),
        Ok(Some(stored)) => {
            let before = held.get_or_insert_with(|| stored.clone()).clone();
            let after = held.insert(synchronise(client, args, stored).await?);
            snapshots::follow_ca(args, [&before.certificate, &after.certificate])?;
        }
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

/// Returns what the Secret has afterwards. If both sides have changed, the Secret wins, and the server repeats its change.
async fn synchronise(client: &Client, args: &ServerArgs, stored: Pair) -> Result<Pair> {
    let read = |name| std::fs::read_to_string(args.out.join(name)).unwrap_or_default();
    let files = Pair {
        certificate: read(CERTIFICATE),
        key: read(KEY),
    };
    let agreed = if read(STORED) != stored.digest() {
        write_files(args, &stored)?;
        stored
    } else if files != stored
        && Authority::load(&files).is_ok()
        && cluster::swap_authority(client, &args.namespace, [&stored, &files]).await?
    {
        files
    } else {
        return Ok(stored);
    };
    pod_certificates::issue(client, args, &agreed, pod_certificates::Keys::Keep).await?;
    confirm(client, args, &agreed).await?;
    info!(secret = CA, "the cluster's CA has changed");
    Ok(agreed)
}

async fn fetch_next(client: &Client, args: &ServerArgs) -> Result<()> {
    let secrets = Api::<Secret>::namespaced(client.clone(), &args.namespace);
    let secret = secrets.get_opt(NEXT_CA).await.said();
    let secret =
        secret.with_context(|| format!("cannot read Secret {}/{NEXT_CA}", args.namespace))?;
    let Some(data) = secret.and_then(|secret| secret.data) else {
        // They are usually absent.
        _ = [NEXT_CERTIFICATE, NEXT_KEY].map(|file| std::fs::remove_file(args.out.join(file)));
        return Ok(());
    };
    for (entry, file) in [("tls.key", NEXT_KEY), ("tls.crt", NEXT_CERTIFICATE)] {
        // The server reports a missing entry as a condition.
        let bytes = data.get(entry).map_or(&[][..], |bytes| &bytes.0);
        replace(&args.out.join(file), bytes, 0o600)?;
    }
    Ok(())
}
