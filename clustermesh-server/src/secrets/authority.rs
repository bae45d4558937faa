//! Keeps the Secret of the cluster's CA equal to this replica's CA. An edit of the Secret takes effect, rotations and revocations are
//! saved, and a deleted Secret is restored.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use clustermesh_ca::{Authority, Pair};
use clustermesh_client::trust::read;
use clustermesh_kubernetes_secrets::calls::Said as _;
use clustermesh_kubernetes_secrets::reconciler::{
    RESYNC_INTERVAL, Reconciler, of_objects, of_value,
};
use clustermesh_kubernetes_secrets::stored::{self, CA, LostSecret, NEXT_CA};
use clustermesh_process::files::{PRIVATE, install};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use tracing::{info, warn};

use crate::config::EnrolmentSection;
use crate::trust::Files;

struct Keeper {
    client: Client,
    section: EnrolmentSection,
    files: Arc<Files>,
    /// The CA when files and Secret were last equal.
    agreed: Option<Pair>,
}

/// Never returns.
pub(super) async fn follow(client: Client, section: EnrolmentSection, files: Arc<Files>) {
    let secrets = Api::<Secret>::default_namespaced(client.clone());
    let changes = [
        of_objects(secrets.clone(), Some(CA)),
        of_objects(secrets, Some(NEXT_CA)),
        of_value(files.changes()),
    ];
    let mut reconciler = Reconciler::new(
        "cannot read or save the cluster's CA",
        RESYNC_INTERVAL,
        changes,
    );
    let mut keeper = Keeper {
        client,
        section,
        files,
        agreed: None,
    };
    loop {
        let both = async {
            keeper.reconcile().await?;
            keeper.fetch_next().await
        };
        reconciler.round(both).await;
    }
}

impl Keeper {
    async fn reconcile(&mut self) -> Result<()> {
        let (client, namespace) = (&self.client, self.client.default_namespace());
        let error = match stored::authority(client, namespace).await {
            Ok(Some(stored)) => return self.synchronise(stored).await,
            // Once the ConfigMap is restored, a retry finds that the Secret is lost.
            Ok(None) => bail!("Secret {namespace}/{CA} was deleted, and so was its ConfigMap"),
            Err(error) => error,
        };
        let held = self.agreed.clone().map_or_else(|| self.in_files(), Ok)?;
        // A replica that was cut off may hold a CA that has been replaced since.
        if error
            .downcast_ref::<LostSecret>()
            .is_none_or(|lost| lost.published != held.certificate)
        {
            return Err(error);
        }
        stored::store_authority(client, namespace, &held).await?;
        warn!("Secret {namespace}/{CA} was deleted; restored it");
        Ok(())
    }

    fn in_files(&self) -> Result<Pair> {
        Ok(Pair {
            certificate: read(&self.section.ca_cert)?,
            key: read(&self.section.ca_key)?,
        })
    }

    /// If both sides have changed, the Secret wins. The order stays pending then, so this replica repeats its change.
    async fn synchronise(&mut self, stored: Pair) -> Result<()> {
        let (client, namespace) = (&self.client, self.client.default_namespace());
        let own = self.in_files()?;
        let agreed = if self.agreed.as_ref() != Some(&stored) {
            Authority::load(&stored).with_context(|| format!("Secret {namespace}/{CA}"))?;
            if own != stored {
                info!(secret = CA, "the cluster's CA has changed");
                install(&self.section.ca_cert, stored.certificate.as_bytes(), 0o644)?;
                install(&self.section.ca_key, stored.key.as_bytes(), PRIVATE)?;
            }
            stored
        } else if own != stored
            && Authority::load(&own).is_ok()
            && stored::swap_authority(client, namespace, [&stored, &own]).await?
        {
            own
        } else {
            return Ok(());
        };
        stored::publish_ca(client, namespace, &agreed.certificate).await?;
        self.files.note_stored(&agreed);
        self.agreed = Some(agreed);
        Ok(())
    }

    async fn fetch_next(&self) -> Result<()> {
        let secrets = Api::<Secret>::default_namespaced(self.client.clone());
        let secret = secrets.get_opt(NEXT_CA).await.said();
        let secret = secret.with_context(|| format!("cannot read Secret {NEXT_CA}"))?;
        let data = secret.and_then(|secret| secret.data);
        let section = &self.section;
        for (entry, path) in [
            ("tls.key", &section.next_ca_key),
            ("tls.crt", &section.next_ca_cert),
        ] {
            match (path, &data) {
                // The attempt to rotate reports a missing entry.
                (Some(path), Some(data)) => {
                    install(path, data.get(entry).map_or(&[], |bytes| &bytes.0), PRIVATE)?
                }
                // It is usually absent.
                (Some(path), None) => _ = std::fs::remove_file(path),
                (None, _) => {}
            }
        }
        Ok(())
    }
}
