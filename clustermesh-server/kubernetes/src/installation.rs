//! Tells the writer whether the chart has just been installed behind another CNI plugin, and when that time is over.

use std::time::Duration;

use anyhow::Result;
use clustermesh_kubernetes_admin::cluster::{CONFIG, Said as _, pod_ranges};
use clustermesh_kubernetes_core::objects::{Change, Objects};
use clustermesh_process::TaskGroup;
use ipnetwork::IpNetwork;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::upkeep::until_done;

/// The time that agents get to start. The age of the chart's ConfigMap measures it, so no restart or upgrade begins it again.
const INSTALLATION_MAX: Duration = Duration::from_mins(15);

/// No installation ends sooner, because the writer compares the store only once a minute.
const INSTALLATION_MIN: Duration = Duration::from_mins(1);

/// Call it before the watches start, so that no policy is written earlier.
pub async fn follow(
    client: &Client,
    namespace: &str,
    changes: &mpsc::Sender<Change>,
    tasks: &mut TaskGroup,
) {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let read = || async {
        remaining(
            maps.get_opt(CONFIG).await.said()?.unwrap_or_default(),
            Timestamp::now(),
        )
    };
    let Some((time, ranges)) = until_done("cannot read the chart's ConfigMap", read).await else {
        return;
    };
    _ = changes
        .send(Box::new(move |objects| {
            objects.begin_installation(ranges, time + INSTALLATION_MIN < INSTALLATION_MAX)
        }))
        .await;
    let changes = changes.clone();
    tasks.spawn_finite("installation", async move {
        sleep(time).await;
        _ = changes.send(Box::new(Objects::end_installation)).await;
    });
}

/// The rest of the time, and the cluster's pod ranges.
fn remaining(config: ConfigMap, now: Timestamp) -> Result<Option<(Duration, Vec<IpNetwork>)>> {
    let data = config.data.unwrap_or_default();
    let created = config.metadata.creation_timestamp;
    let time = created.and_then(|created| {
        INSTALLATION_MAX.checked_sub(now.duration_since(created.0).unsigned_abs())
    });
    match time.filter(|_| data.get("chaining").is_some_and(|value| value == "true")) {
        Some(time) => Ok(Some((time, pod_ranges(&data)?))),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_new_chained_installation_admits_unknown_pods() {
        let minutes = |chaining: &str, now: &str| {
            let config = json!({
                "metadata": {"creationTimestamp": "2027-01-09T10:00:00Z"},
                "data": {"chaining": chaining, "podCIDRs": "10.1.0.0/16", "podNetworks": "172.31.0.0/16"},
            });
            let left = remaining(from_value(config).unwrap(), now.parse().unwrap()).unwrap();
            left.map(|(time, ranges)| (time.as_secs() / 60, ranges.len()))
        };
        assert_eq!(minutes("true", "2027-01-09T10:05:00Z"), Some((10, 2)));
        assert_eq!(minutes("true", "2027-01-09T10:16:00Z"), None);
        assert_eq!(minutes("false", "2027-01-09T10:05:00Z"), None);
    }
}
