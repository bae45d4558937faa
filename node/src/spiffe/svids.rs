//! The tasks that keep the cache of SVIDs: they follow pods and bundles, request SVIDs, and store them.

use std::time::Duration;

use clustermesh_client::{Client, SvidKey};
use clustermesh_node_core::spiffe::{Cache, Der, Holder, Missing, Svid, by_domain};
use clustermesh_process::clock::unix_ms;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_rpc::v1::SignSvidRequest;
use tokio::sync::watch;
use tonic::Code;
use tracing::warn;

use super::attest::holder;
use super::metrics::SpiffeMetrics;
use crate::contract::inputs::Input;
use crate::contract::node::Node;

/// SVIDs with their keys, and the bundles. With them, the agent can restart while the server is down.
pub(super) const FILE: &str = "spiffe.json";
/// Timers do not notice a suspended VM or a clock that is set, so no wait is longer.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Follows the node's pods, and the bundles once the records are listed.
pub(super) async fn follow(node: Node, cache: watch::Sender<Cache>, mut input: Input) {
    let mut pods = node.pods.clone();
    loop {
        let pass = input.begin();
        let bundles = node.reconciler.read(|model| {
            let domains = model.trust_domains();
            let cutoffs = by_domain(model.expiry_cutoffs(), &domains);
            (
                by_domain(model.spiffe_bundles(), &domains),
                cutoffs,
                domains,
            )
        });
        let is_listed = bundles.is_some();
        let present = pods.borrow_and_update().clone();
        cache.send_if_modified(|cache| {
            let has_new_bundles = bundles.is_some_and(|(bundles, cutoffs, domains)| {
                cache.set_domains(domains) | cache.set_bundles(bundles) | cache.set_cutoffs(cutoffs)
            });
            cache.set_holders(present.iter().map(|pod| (holder(pod), pod.identity)))
                || has_new_bundles
        });
        if is_listed {
            input.finish(pass);
        }
        tokio::select! {
            () = input.changed() => {}
            Ok(()) = pods.changed() => {}
        }
    }
}

/// Requests the SVIDs that are due, one at a time, and withdraws expired ones.
pub(super) async fn renew(
    node: Node,
    cache: watch::Sender<Cache>,
    client: Client,
    metrics: SpiffeMetrics,
) {
    let (mut changes, mut connected) = (cache.subscribe(), node.signals.connected.subscribe());
    loop {
        if !changes.borrow().is_on() {
            drop(changes.wait_for(Cache::is_on).await);
        }
        let now_ms = unix_ms();
        cache.send_if_modified(|cache| cache.expire(now_ms));
        let (due, next_ms) = {
            let cache = changes.borrow_and_update();
            (cache.due(now_ms), cache.next_ms(now_ms))
        };
        // Without a session, requests would only delay the agent's attempts to connect.
        let is_connected = *connected.borrow_and_update();
        let Some(due) = due.filter(|_| is_connected) else {
            let wait = next_ms.map_or(WAIT_MAX, |next_ms| Duration::from_millis(next_ms - now_ms));
            tokio::select! {
                () = tokio::time::sleep(wait.min(WAIT_MAX)) => {}
                Ok(()) = changes.changed() => {}
                Ok(()) = connected.changed() => {}
            }
            continue;
        };
        let outcome = request(&client, &due.holder).await;
        if let Err(fault) = &outcome {
            metrics.request_failures.inc();
            if !changes.borrow().has_fault(&due.holder, fault) {
                let Holder {
                    namespace, name, ..
                } = &due.holder;
                warn!(workload = format!("{namespace}/{name}"), %fault, "cannot get an SVID; retrying");
            }
        }
        cache.send_modify(|cache| cache.answered(&due, outcome, unix_ms()));
    }
}

async fn request(client: &Client, holder: &Holder) -> Result<Svid, Missing> {
    let key = SvidKey::generate()
        .map_err(|error| Missing::Failed(format!("cannot generate a key: {error}")))?;
    // A certificate's times are whole seconds.
    let asked_ms = unix_ms().saturating_sub(1_000);
    let asked = SignSvidRequest {
        namespace: holder.namespace.clone(),
        name: holder.name.clone(),
        pod_uid: holder.pod_uid.clone(),
        signing_request: key.signing_request.into(),
    };
    let signed = client
        .sign_svid(asked)
        .await
        .map_err(|error| match error.code() {
            Some(Code::PermissionDenied) => Missing::Denied(error.to_string()),
            _ => Missing::Failed(error.to_string()),
        })?;
    Ok(Svid {
        id: signed.spiffe_id,
        certificate: Der(signed.certificate[..].into()),
        key: Der(key.key.into()),
        expires_ms: asked_ms + u64::from(signed.life_seconds) * 1_000,
    })
}

/// Stores each new version of the cache, and sets the gauges.
pub(super) async fn store(node: Node, mut cache: watch::Receiver<Cache>, metrics: SpiffeMetrics) {
    let mut stored = 0;
    let step = Step::new(
        Purpose::Store,
        "cannot store the SVIDs; after a restart the agent needs the server for them",
    );
    loop {
        let changed = {
            let cache = cache.borrow_and_update();
            let count = |has| cache.all().filter(|(_, svid)| svid.is_ok() == has).count();
            metrics
                .svids
                .set(count(true).try_into().unwrap_or(i64::MAX));
            metrics
                .svids_missing
                .set(count(false).try_into().unwrap_or(i64::MAX));
            (cache.version() != stored).then(|| cache.clone())
        };
        if let Some(changed) = changed {
            let written = tokio::task::block_in_place(|| node.files.write(FILE, &changed));
            step.note(&written);
            if written.is_ok() {
                stored = changed.version();
            }
        }
        if cache.changed().await.is_err() {
            return;
        }
    }
}
