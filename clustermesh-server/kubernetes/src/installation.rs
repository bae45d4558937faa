//! The installation of the chart behind another CNI plugin, during which a policy admits the pods that no agent has adopted yet.
//!
//! An annotation of the chart's ConfigMap has the stage, so each installation begins without one. New agents wait for it, because a
//! store that an earlier installation has left has policies, but not yet the one that admits unadopted pods.

use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::cluster::{CONFIG, Said as _, pod_ranges};
use clustermesh_kubernetes_core::objects::{Change, Objects};
use clustermesh_process::TaskGroup;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::upkeep::until_done;

/// The time that agents get to start. The age of the chart's ConfigMap measures it, so no restart or upgrade begins it again.
const INSTALLATION_MAX: Duration = Duration::from_mins(15);
const READ_TIMEOUT: Duration = Duration::from_mins(1);

const STAGE: &str = "clustermesh.io/installation";
const RUNNING: &str = "running";
const ENDED: &str = "ended";

async fn read(maps: &Api<ConfigMap>) -> Result<ConfigMap> {
    let found = maps.get_opt(CONFIG).await.said();
    let found = found.with_context(|| format!("cannot read ConfigMap {CONFIG}"))?;
    Ok(found.unwrap_or_default())
}

/// Begins a running installation in the writer, and records its stages. Call it before the watches start, so that no policy is written
/// earlier. `written` says after each write whether the store has the policy of the installation.
///
/// # Errors
/// The ConfigMap cannot be read for a minute, or its pod ranges are invalid.
pub async fn follow(
    client: &Client,
    namespace: &str,
    changes: &mpsc::Sender<Change>,
    mut written: watch::Receiver<Option<bool>>,
    tasks: &mut TaskGroup,
) -> Result<()> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let config = until_done("the controller cannot start", || read(&maps));
    let config = timeout(READ_TIMEOUT, config)
        .await
        .with_context(|| format!("cannot read ConfigMap {namespace}/{CONFIG}"))?;
    let Some(time) = remaining(&config, Timestamp::now()) else {
        return Ok(());
    };
    let ranges = pod_ranges(&config.data.unwrap_or_default())?;
    let begin: Change = Box::new(move |objects| objects.begin_installation(ranges));
    _ = changes.send(begin).await;
    let changes = changes.clone();
    tasks.spawn_finite("installation", async move {
        let record = async |stage| {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {STAGE: stage}}}));
            let write = || async {
                let written = maps.patch(CONFIG, &PatchParams::default(), &patch).await;
                written.said()
            };
            until_done("cannot annotate the chart's ConfigMap", write).await;
        };
        let stages = async {
            _ = written.wait_for(Option::is_some).await;
            record(RUNNING).await;
            _ = written
                .wait_for(|is_running| *is_running == Some(false))
                .await;
            record(ENDED).await;
        };
        tokio::select! {
            () = stages => {}
            () = sleep(time) => drop(changes.send(Box::new(Objects::end_installation)).await),
        }
    });
    Ok(())
}

/// Whether an agent may start on a node that has had none in this installation.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn admits_agents(client: &Client, namespace: &str) -> Result<bool> {
    let config = read(&Api::namespaced(client.clone(), namespace)).await?;
    Ok(config.annotations().contains_key(STAGE) || remaining(&config, Timestamp::now()).is_none())
}

/// The longest time that the installation may still take. `None`: it has ended, or the cluster is not chained.
fn remaining(config: &ConfigMap, now: Timestamp) -> Option<Duration> {
    let is_chained = config.data.as_ref()?.get("chaining")? == "true";
    let has_ended = config
        .annotations()
        .get(STAGE)
        .is_some_and(|stage| stage == ENDED);
    let age = now.duration_since(config.metadata.creation_timestamp.as_ref()?.0);
    let time = INSTALLATION_MAX.checked_sub(age.unsigned_abs());
    time.filter(|_| is_chained && !has_ended)
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn only_a_new_chained_installation_admits_unknown_pods() {
        let minutes = |chaining: &str, stage: &str, now: &str| {
            let config = json!({
                "metadata": {"creationTimestamp": "2027-01-09T10:00:00Z", "annotations": {STAGE: stage}},
                "data": {"chaining": chaining},
            });
            let left = remaining(&from_value(config).unwrap(), now.parse().unwrap());
            left.map(|time| time.as_secs() / 60)
        };
        assert_eq!(minutes("true", RUNNING, "2027-01-09T10:05:00Z"), Some(10));
        assert_eq!(minutes("true", ENDED, "2027-01-09T10:05:00Z"), None);
        assert_eq!(minutes("true", RUNNING, "2027-01-09T10:16:00Z"), None);
        assert_eq!(minutes("false", RUNNING, "2027-01-09T10:05:00Z"), None);
    }
}
