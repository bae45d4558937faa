//! Writes the allocated addresses into the status of Services.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use clustermesh_process::LastFault;
use k8s_openapi::api::core::v1::Service;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Error};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::cluster::{CONFLICT, reason};

/// Time limit of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const NOT_FOUND: u16 = 404;

/// The addresses that a Service's status must have.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Status {
    /// Namespace of the Service.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its `resourceVersion`. A Service that has changed since then is decided anew.
    pub version: Option<String>,
    /// The addresses.
    pub addresses: BTreeSet<IpAddr>,
}

/// Writes each of the `wanted` statuses once, until nobody sends any more.
pub async fn write_statuses(client: Client, mut wanted: watch::Receiver<BTreeSet<Status>>) {
    let mut written = BTreeSet::new();
    let (mut backoff, mut last) = (crate::BACKOFF, LastFault::default());
    loop {
        let statuses = wanted.borrow_and_update().clone();
        written.retain(|status| statuses.contains(status));
        let mut fault = None;
        for status in &statuses - &written {
            match write(&client, &status).await {
                Ok(()) => drop(written.insert(status)),
                Err(error) => {
                    fault = Some(format!(
                        "{}/{}: {}",
                        status.namespace,
                        status.name,
                        reason(&error)
                    ))
                }
            }
        }
        if let Some(error) = fault {
            if last.raise(&error) {
                warn!(
                    error,
                    "cannot write the address into the status of a Service; retrying"
                );
            }
            sleep(backoff.pause()).await;
            continue;
        }
        backoff.reset();
        last.clear();
        if wanted.changed().await.is_err() {
            return;
        }
    }
}

async fn write(client: &Client, status: &Status) -> Result<(), Error> {
    let ingress: Value = status
        .addresses
        .iter()
        .map(|ip| json!({"ip": ip}))
        .collect();
    let patch = Patch::Merge(json!({
        "metadata": {"resourceVersion": status.version},
        "status": {"loadBalancer": {"ingress": ingress}},
    }));
    let services = Api::<Service>::namespaced(client.clone(), &status.namespace);
    match timeout(
        CALL_TIMEOUT,
        services.patch_status(&status.name, &PatchParams::default(), &patch),
    )
    .await
    {
        // The watch brings the newer version.
        Ok(Err(Error::Api(answer))) if [CONFLICT, NOT_FOUND].contains(&answer.code) => Ok(()),
        Ok(patched) => patched.map(drop),
        Err(_) => Err(Error::Service("no answer".into())),
    }
}
