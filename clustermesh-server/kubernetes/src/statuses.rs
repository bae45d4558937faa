//! Writes the statuses of objects that others own.

use std::collections::BTreeSet;
use std::time::Duration;

use clustermesh_kubernetes_admin::cluster::{BACKOFF, CONFLICT, reason};
use clustermesh_kubernetes_core::readable::Readable;
use clustermesh_kubernetes_core::status::Written;
use clustermesh_process::step::{Purpose, Step};
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::{Api, Client, Error};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Time limit of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const NOT_FOUND: u16 = 404;

/// Writes each of the `wanted` statuses once, until nobody sends any more.
pub async fn write_statuses<S: Written>(client: Client, wanted: watch::Receiver<BTreeSet<S>>) {
    let write = |status: S| {
        let client = client.clone();
        async move {
            write(&client, &status).await.map_err(|error| {
                let (kind, namespace, name) = status.object();
                format!("{} {namespace}/{name}: {}", kind.kind, reason(&error))
            })
        }
    };
    write_each("cannot write a status", wanted, write).await;
}

/// The same for anything that `write` writes. Its error names the object.
pub(crate) async fn write_each<S: Clone + Ord, F: Future<Output = Result<(), String>>>(
    failure: &'static str,
    mut wanted: watch::Receiver<BTreeSet<S>>,
    write: impl Fn(S) -> F,
) {
    let mut written = BTreeSet::new();
    let (mut backoff, step) = (BACKOFF, Step::new(Purpose::Task, failure));
    loop {
        let statuses = wanted.borrow_and_update().clone();
        written.retain(|status| statuses.contains(status));
        let mut fault = None;
        for status in &statuses - &written {
            match write(status.clone()).await {
                Ok(()) => drop(written.insert(status)),
                Err(error) => fault = Some(error),
            }
        }
        step.set(fault.as_ref());
        if fault.is_some() {
            sleep(backoff.pause()).await;
            continue;
        }
        backoff.reset();
        if wanted.changed().await.is_err() {
            return;
        }
    }
}

async fn write(client: &Client, status: &impl Written) -> Result<(), Error> {
    let patch = Patch::Merge(
        json!({"metadata": {"resourceVersion": status.version()}, "status": status.status()}),
    );
    let (kind, namespace, name) = status.object();
    let api = match namespace {
        "" => Api::<Readable<DynamicObject>>::all_with(client.clone(), &kind),
        _ => Api::namespaced_with(client.clone(), namespace, &kind),
    };
    let params = PatchParams::default();
    match timeout(CALL_TIMEOUT, api.patch_status(name, &params, &patch)).await {
        // The watch brings the newer version. A CRD without a status has none to find.
        Ok(Err(Error::Api(answer))) if [CONFLICT, NOT_FOUND].contains(&answer.code) => Ok(()),
        Ok(patched) => patched.map(drop),
        Err(_) => Err(Error::Service("no answer".into())),
    }
}
