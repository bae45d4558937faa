//! Finds what depends on a cluster, before it is evacuated or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_api::manifest::{BY_KUBE_PROXY_ANNOTATION, StoredService, TrafficPolicy};
use clustermesh_client::Client;
use clustermesh_conditions::mesh::some_of;
use clustermesh_rpc::v1::MeshStatusResponse;
use serde::Serialize;
use tokio::time::timeout;

use crate::get::{ServiceRow, services};
use crate::output::{self, printable};

/// A broken server must not delay a removal for longer.
pub const ASK_WITHIN: Duration = Duration::from_secs(10);

/// The Services with ready backends in one cluster, as `NAMESPACE/NAME`. They are seen from the cluster that the command talks to.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Dependents {
    /// Another cluster can serve them.
    pub served_elsewhere: BTreeSet<String>,
    /// No other cluster can.
    pub served_only_there: BTreeSet<String>,
    /// Their outside users stay with the cluster's own pods. Only the cluster itself knows these.
    pub outside_users_stay: BTreeSet<String>,
}

impl Dependents {
    /// After a removal, clients also go to an evacuated cluster. After an evacuation they do not.
    pub async fn of(
        client: &Client,
        status: &MeshStatusResponse,
        cluster: &str,
        is_removal: bool,
    ) -> Result<Self> {
        let (mut rows, applied) = services::list(client, status).await?;
        rows.retain(|row| {
            is_removal || row.cluster == cluster || row.evacuation != Some("evacuated")
        });
        Ok(Self::find(
            &rows,
            &applied,
            cluster,
            cluster == status.cluster,
        ))
    }

    fn find(rows: &[ServiceRow], applied: &[StoredService], cluster: &str, is_own: bool) -> Self {
        let name_of = |service: &StoredService| {
            let metadata = &service.object.metadata;
            format!("{}/{}", metadata.namespace, metadata.name)
        };
        let applied =
            BTreeMap::from_iter(applied.iter().map(|service| (name_of(service), service)));
        let mut serving = BTreeMap::<String, Vec<&ServiceRow>>::new();
        for row in rows {
            let name = format!("{}/{}", row.namespace, row.name);
            let is_passive = applied
                .get(&name)
                .is_some_and(|service| service.clusters_in_force().is_passive(&row.cluster));
            if (row.global || row.shared) && row.ready_backends > 0 && !row.excluded && !is_passive
            {
                serving.entry(name).or_default().push(row);
            }
        }
        serving.retain(|_, rows| rows.iter().any(|row| row.cluster == cluster));
        let mut found = Self::default();
        for (name, rows) in serving {
            if is_own
                && applied
                    .get(&name)
                    .is_some_and(|service| keeps_outside_users(service))
            {
                found.outside_users_stay.insert(name.clone());
            }
            match rows.iter().any(|row| row.cluster != cluster) {
                true => found.served_elsewhere.insert(name),
                false => found.served_only_there.insert(name),
            };
        }
        found
    }

    /// Keeps the Services of the namespaces that are wanted.
    pub fn retain(&mut self, is_wanted: impl Fn(&str) -> bool) {
        for names in [
            &mut self.served_elsewhere,
            &mut self.served_only_there,
            &mut self.outside_users_stay,
        ] {
            names.retain(|name| {
                name.split_once('/')
                    .is_some_and(|(namespace, _)| is_wanted(namespace))
            });
        }
    }
}

fn keeps_outside_users(service: &StoredService) -> bool {
    let object = &service.object;
    object
        .metadata
        .annotations
        .contains_key(BY_KUBE_PROXY_ANNOTATION)
        || object.spec.external_traffic_policy == TrafficPolicy::Local
}

/// Lists some names for a sentence.
pub fn listed(names: &BTreeSet<String>) -> String {
    printable(&some_of(names.iter().map(String::as_str)))
}

/// Says which Services lose their last backends without `cluster`, and returns them.
///
/// # Errors
/// The server does not answer, and `is_dry_run`. A real removal goes on, with a note.
pub async fn tell_lost(
    client: impl Future<Output = Result<Client>>,
    cluster: &str,
    is_dry_run: bool,
) -> Result<BTreeSet<String>> {
    let asked = async {
        let client = client.await?;
        let status = client.mesh_status().await?;
        // Without peers, nobody else uses this cluster's Services.
        if status.peers.is_empty() {
            return Ok(BTreeSet::new());
        }
        anyhow::Ok(
            Dependents::of(&client, &status, cluster, true)
                .await?
                .served_only_there,
        )
    };
    let lost = timeout(ASK_WITHIN, asked)
        .await
        .context("the server does not answer");
    let lost = lost
        .flatten()
        .with_context(|| format!("cannot find what depends on cluster {cluster}"));
    match lost {
        Ok(lost) => {
            if !lost.is_empty() {
                output::note(&format!(
                    "warning: only cluster {cluster} serves {}, so other clusters lose all backends of that",
                    listed(&lost)
                ));
            }
            Ok(lost)
        }
        Err(error) if is_dry_run => Err(error),
        Err(error) => {
            output::note(&format!("note: {error:#}"));
            Ok(BTreeSet::new())
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn row(cluster: &str, name: &str, ready_backends: usize) -> ServiceRow {
        ServiceRow {
            cluster: cluster.to_owned(),
            namespace: "shop".to_owned(),
            name: name.to_owned(),
            ready_backends,
            global: name != "local",
            excluded: cluster == "c",
            ..ServiceRow::default()
        }
    }

    #[test]
    fn unready_passive_and_excluded_backends_are_no_standby() {
        let mut rows =
            Vec::from(["web", "cart", "db", "mail", "local"].map(|name| row("a", name, 1)));
        rows.extend([
            row("b", "web", 1),
            row("b", "cart", 0),
            row("b", "db", 1),
            row("c", "mail", 1),
            row("b", "other", 1),
        ]);
        let stored = |name: &str, spec| {
            let object = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "shop", "name": name}, "spec": spec});
            StoredService {
                object: serde_json::from_value(object).unwrap(),
                status: Default::default(),
            }
        };
        let applied = [
            stored(
                "db",
                json!({"ports": [], "clusters": {"active": "a", "passive": ["b"]}}),
            ),
            stored(
                "web",
                json!({"ports": [], "externalTrafficPolicy": "Local"}),
            ),
        ];
        assert_eq!(
            json!(Dependents::find(&rows, &applied, "a", true)),
            json!({"servedElsewhere": ["shop/web"], "servedOnlyThere": ["shop/cart", "shop/db", "shop/mail"], "outsideUsersStay": ["shop/web"]})
        );
        let of_peer = Dependents::find(&rows, &applied, "b", false);
        assert_eq!(
            (
                listed(&of_peer.served_only_there),
                of_peer.outside_users_stay.len()
            ),
            ("shop/other".to_owned(), 0)
        );
    }
}
