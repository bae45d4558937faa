//! Evacuation: an operator orders that a cluster gets no new connections.
//!
//! The cluster that takes an order publishes it to all peers in its own configuration record. Each cluster follows the
//! orders that it reads there. No order removes a service's last backends.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::keys::{
    CLUSTER_CONFIG_PREFIX, EVACUATIONS_PREFIX, LOCAL_SLICES_PREFIX, RecordKey,
    STORED_SERVICES_PREFIX, Tree,
};
use clustermesh_api::manifest::{
    EvacuationManifest, EvacuationStatus, Import, KIND_EVACUATION, ManifestKind, StoredEvacuation,
    StoredService,
};
use clustermesh_api::records::{ClusterConfig, ClusterService, EndpointSlice};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::mesh::DRAIN_IGNORED;
use clustermesh_conditions::mesh::some_of;
use clustermesh_rpc::v1::ObjectOutcome;
use clustermesh_rpc::v1::object_outcome::Action;

use crate::draft::Draft;
use crate::keys;
use crate::reader::{Kv, Reader};
use crate::settings::ClusterSettings;

/// A cluster that gets no new connections from this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evacuation {
    /// The cluster.
    pub cluster: String,
    /// The order was given in this cluster.
    pub is_ordered_here: bool,
    /// Other clusters in which it was given, except the evacuated cluster itself.
    pub ordered_by: Vec<String>,
    /// Time of the first order, ms since 1970.
    pub since_unix_ms: i64,
    /// Global services, `NAMESPACE/NAME`, whose only ready backends are in evacuated clusters. They keep using them.
    pub kept: Vec<String>,
}

/// Stores the order; `None` if the cluster is not known here.
pub(crate) fn apply(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    manifest: EvacuationManifest,
    now_unix_ms: i64,
) -> Option<ObjectOutcome> {
    let name = manifest.metadata.name.clone();
    let config = config_key(&name);
    draft.get(&config)?;
    let key = keys::evacuation(&name);
    draft.guard(key.clone());
    let held = draft
        .get(&key)
        .and_then(|kv| StoredEvacuation::decode(&kv.value).ok());
    let since_unix_ms = held
        .as_ref()
        .map_or(now_unix_ms, |held| held.status.since_unix_ms);
    let stored = StoredEvacuation {
        object: manifest,
        status: EvacuationStatus { since_unix_ms },
    };
    let action = match (held.is_some(), draft.put(key, stored.encode())) {
        (false, _) => Action::Created,
        (true, true) => Action::Configured,
        (true, false) => Action::Unchanged,
    };
    tell_peers(draft, settings);
    Some(ObjectOutcome {
        kind: KIND_EVACUATION.to_owned(),
        name,
        action: action.into(),
        ..ObjectOutcome::default()
    })
}

/// Cancels the order. Returns false if there was none.
pub(crate) fn delete(draft: &mut Draft<'_>, settings: &ClusterSettings, name: &str) -> bool {
    let key = keys::evacuation(name);
    draft.guard(key.clone());
    let existed = draft.delete(key);
    tell_peers(draft, settings);
    existed
}

/// Puts all orders that were given here into the cluster's own configuration.
pub fn announce(reader: &dyn Reader, settings: &ClusterSettings, config: &mut ClusterConfig) {
    let mut orders = orders(reader);
    config.set_evacuated(orders.remove(&settings.name));
    config.set_evacuates(orders);
    let stored = reader.list(EVACUATIONS_PREFIX.as_bytes());
    let drains = stored.iter().filter_map(|kv| {
        let order = StoredEvacuation::decode(&kv.value).ok()?.object;
        Some((order.metadata.name, order.spec.drain_seconds?))
    });
    config.set_drain_seconds(drains.collect());
}

/// Orders that were given here: each cluster, and the time of the order.
fn orders(reader: &dyn Reader) -> BTreeMap<String, i64> {
    let stored = reader.list(EVACUATIONS_PREFIX.as_bytes());
    let order = |kv: &Kv| {
        let order = StoredEvacuation::decode(&kv.value).ok()?;
        Some((cluster_of(&kv.key)?, order.status.since_unix_ms))
    };
    stored.iter().filter_map(order).collect()
}

fn tell_peers(draft: &mut Draft<'_>, settings: &ClusterSettings) {
    let key = config_key(&settings.name);
    draft.guard(key.clone());
    let held = draft
        .get(&key)
        .and_then(|kv| ClusterConfig::decode(&kv.value).ok());
    if let Some(mut config) = held {
        announce(draft, settings, &mut config);
        draft.put(key, config.encode());
    }
}

/// All clusters that get no new connections from this one, by name.
#[must_use]
pub fn evacuations(reader: &dyn Reader, settings: &ClusterSettings) -> Vec<Evacuation> {
    let configs: BTreeMap<String, ClusterConfig> = reader
        .list(CLUSTER_CONFIG_PREFIX.as_bytes())
        .iter()
        .filter_map(|kv| Some((cluster_of(&kv.key)?, ClusterConfig::decode(&kv.value).ok()?)))
        .collect();
    let mut found: BTreeMap<String, Found> = BTreeMap::new();
    for (cluster, since) in orders(reader) {
        found
            .entry(cluster)
            .or_default()
            .note(since)
            .is_ordered_here = true;
    }
    for (teller, config) in &configs {
        if let Some(since) = config.evacuated_since_unix_ms() {
            found.entry(teller.clone()).or_default().note(since);
        }
        let others = config.evacuates().filter(|_| *teller != settings.name);
        for (cluster, since) in others.filter(|(cluster, _)| configs.contains_key(*cluster)) {
            let found = found.entry(cluster.to_owned()).or_default().note(since);
            found.ordered_by.push(teller.clone());
        }
    }
    if found.is_empty() {
        return Vec::new();
    }
    let evacuated: BTreeSet<String> = found.keys().cloned().collect();
    let mut kept = kept_services(reader, settings, &evacuated);
    found
        .into_iter()
        .map(|(cluster, found)| Evacuation {
            kept: kept.remove(&cluster).unwrap_or_default(),
            cluster,
            is_ordered_here: found.is_ordered_here,
            ordered_by: found.ordered_by,
            since_unix_ms: found.since_unix_ms.unwrap_or_default(),
        })
        .collect()
}

/// Names the peers that reset no connections, for each order of this cluster that asks for resets.
pub fn ignored_drains<'a>(
    reader: &dyn Reader,
    own: &str,
    peers: impl Iterator<Item = &'a str>,
) -> Vec<Condition> {
    let config =
        |cluster: &str| ClusterConfig::decode(&reader.get(&config_key(cluster))?.value).ok();
    let drains = config(own)
        .and_then(|own| own.extension)
        .unwrap_or_default()
        .drain_seconds;
    if drains.is_empty() {
        return Vec::new();
    }
    // Every cluster of ours that has a peer publishes its addressing.
    let is_foreign = |theirs: ClusterConfig| theirs.addressing().is_none();
    let foreign = Vec::from_iter(peers.filter(|peer| config(peer).is_some_and(is_foreign)));
    if foreign.is_empty() {
        return Vec::new();
    }
    let cause = format!(
        "connections to it are not reset for the clients in {}, where another product runs",
        some_of(foreign.into_iter())
    );
    let found = drains
        .keys()
        .map(|cluster| DRAIN_IGNORED.raise(format!("cluster {cluster}"), &cause));
    found.collect()
}

/// The orders to evacuate one cluster.
#[derive(Default)]
struct Found {
    is_ordered_here: bool,
    ordered_by: Vec<String>,
    since_unix_ms: Option<i64>,
}

impl Found {
    /// Keeps the time of the first order.
    fn note(&mut self, since_unix_ms: i64) -> &mut Self {
        let first = self.since_unix_ms.unwrap_or(since_unix_ms);
        self.since_unix_ms = Some(first.min(since_unix_ms));
        self
    }
}

/// Global services with ready backends in these clusters only, by cluster.
fn kept_services(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    evacuated: &BTreeSet<String>,
) -> BTreeMap<String, Vec<String>> {
    let clusters: Vec<String> = reader
        .list(CLUSTER_CONFIG_PREFIX.as_bytes())
        .iter()
        .filter_map(|kv| cluster_of(&kv.key))
        .collect();
    let mut kept: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for kv in reader.list(STORED_SERVICES_PREFIX.as_bytes()) {
        let Ok(service) = StoredService::decode(&kv.value) else {
            continue;
        };
        if !service.object.service_annotations().global {
            continue;
        }
        let metadata = &service.object.metadata;
        let import = Import::read(&metadata.annotations);
        let name = import.as_ref().map_or(&metadata.name, |of| &of.service);
        let preference = service.clusters_in_force();
        let serving: Vec<&String> = clusters
            .iter()
            .filter(|cluster| !preference.is_passive(cluster))
            .filter(|cluster| {
                import
                    .as_ref()
                    .is_none_or(|of| of.clusters.contains_key(*cluster))
            })
            .filter(|cluster| {
                has_ready_backend(reader, settings, cluster, &metadata.namespace, name)
            })
            .collect();
        if serving.iter().all(|cluster| evacuated.contains(*cluster)) {
            for cluster in serving {
                let name = format!("{}/{name}", metadata.namespace);
                kept.entry(cluster.clone()).or_default().push(name);
            }
        }
    }
    // An import has the name of its exports, which may be global too.
    for names in kept.values_mut() {
        names.sort_unstable();
        names.dedup();
    }
    kept
}

fn has_ready_backend(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    cluster: &str,
    namespace: &str,
    name: &str,
) -> bool {
    let is_own = cluster == settings.name;
    let tree = if is_own { Tree::State } else { Tree::Cache };
    let key = keys::bytes(&RecordKey::Service {
        tree,
        cluster: cluster.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    });
    if let Some(kv) = reader.get(&key) {
        // Only ready backends are in it.
        return ClusterService::decode(&kv.value).is_ok_and(|service| !service.backends.is_empty());
    }
    // A service that is not shared has its endpoints elsewhere.
    let slices = format!("{LOCAL_SLICES_PREFIX}{namespace}/{name}.local");
    is_own
        && reader.list(slices.as_bytes()).iter().any(|kv| {
            EndpointSlice::decode(&kv.value)
                .is_ok_and(|slice| slice.endpoints.iter().any(|endpoint| endpoint.is_ready()))
        })
}

fn config_key(cluster: &str) -> bytes::Bytes {
    keys::bytes(&RecordKey::ClusterConfig {
        cluster: cluster.to_owned(),
    })
}

fn cluster_of(key: &[u8]) -> Option<String> {
    match RecordKey::parse(key) {
        Ok(
            RecordKey::ClusterConfig { cluster }
            | RecordKey::Manifest {
                kind: ManifestKind::Evacuation,
                name: cluster,
                ..
            },
        ) => Some(cluster),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clustermesh_api::manifest::GLOBAL_ANNOTATION;
    use clustermesh_api::records::ServicePortNumber;
    use clustermesh_rpc::v1::ObjectRef;

    use super::*;
    use crate::manifests::{ApplyError, plan_apply, plan_delete};
    use crate::test_support::{Lab, commit, service, with};

    fn order(cluster: &str) -> bytes::Bytes {
        serde_json::json!({
            "apiVersion": "clustermesh.io/v1", "kind": "Evacuation", "metadata": {"name": cluster}
        })
        .to_string()
        .into()
    }

    fn put(lab: &mut Lab, key: &RecordKey, value: bytes::Bytes) {
        lab.reader
            .apply(BTreeMap::from([(keys::bytes(key), Some(value))]));
    }

    /// Clusters `c1` (own) and `c2`, with the global services `both` and `there`.
    fn lab() -> Lab {
        let mut lab = Lab::new();
        for (cluster, id) in [("c1", 1), ("c2", 2)] {
            let config = ClusterConfig {
                id,
                ..ClusterConfig::default()
            };
            let cluster = cluster.to_owned();
            put(
                &mut lab,
                &RecordKey::ClusterConfig { cluster },
                config.encode(),
            );
        }
        let global = [(GLOBAL_ANNOTATION, "true")];
        lab.apply(&[
            service("both", &[("app", "x")], &global),
            service("there", &[("app", "x")], &global),
        ]);
        for (cluster, tree, name) in [
            ("c1", Tree::State, "both"),
            ("c2", Tree::Cache, "both"),
            ("c2", Tree::Cache, "there"),
        ] {
            let port = ServicePortNumber {
                protocol: "TCP".to_owned(),
                port: 80,
            };
            let ports = BTreeMap::from([("http".to_owned(), port)]);
            let record = ClusterService {
                backends: BTreeMap::from([("10.0.0.9".to_owned(), ports)]),
                ..ClusterService::default()
            };
            let key = RecordKey::Service {
                tree,
                cluster: cluster.to_owned(),
                namespace: "shop".to_owned(),
                name: name.to_owned(),
            };
            put(&mut lab, &key, record.encode());
        }
        lab
    }

    fn config(lab: &Lab, cluster: &str) -> ClusterConfig {
        let stored = lab.reader.get(&config_key(cluster)).unwrap();
        ClusterConfig::decode(&stored.value).unwrap()
    }

    fn told(lab: &Lab) -> Option<i64> {
        config(lab, "c1").evacuated_since_unix_ms()
    }

    fn take_back(lab: &mut Lab, cluster: &str) {
        let reference = ObjectRef {
            kind: KIND_EVACUATION.to_owned(),
            namespace: String::new(),
            name: cluster.to_owned(),
        };
        let plan = plan_delete(&lab.reader, &lab.settings, &[reference], lab.now_unix_ms).unwrap();
        let outcomes = commit(&mut lab.reader, plan);
        assert_eq!(outcomes[0].action(), Action::Deleted);
    }

    #[test]
    fn an_order_about_another_cluster_is_told_and_names_what_keeps_its_backends() {
        let mut lab = lab();
        assert_eq!(evacuations(&lab.reader, &lab.settings), []);
        lab.apply(&[order("c2")]);
        let since = lab.now_unix_ms;
        assert_eq!(told(&lab), None);
        let orders = |lab: &Lab| -> Vec<(String, i64)> {
            let config = config(lab, "c1");
            let orders = config.evacuates();
            orders
                .map(|(name, since)| (name.to_owned(), since))
                .collect()
        };
        assert_eq!(orders(&lab), [("c2".to_owned(), since)]);
        let expected = Evacuation {
            cluster: "c2".to_owned(),
            is_ordered_here: true,
            ordered_by: Vec::new(),
            since_unix_ms: since,
            kept: vec!["shop/there".to_owned()],
        };
        assert_eq!(evacuations(&lab.reader, &lab.settings), [expected]);
        take_back(&mut lab, "c2");
        assert_eq!(orders(&lab), []);
        assert_eq!(evacuations(&lab.reader, &lab.settings), []);
    }

    #[test]
    fn an_import_keeps_its_last_backends_under_the_exported_name() {
        let mut lab = lab();
        let import = |name: &str, of: &str| {
            let text = format!(r#"{{"service": "{of}", "clusters": {{"c2": {{}}}}}}"#);
            let annotations = [
                (GLOBAL_ANNOTATION, "true"),
                ("clustermesh.io/import", text.as_str()),
            ];
            service(name, &[("app", "x")], &annotations)
        };
        // This cluster has a backend of `both`, but does not export it.
        lab.apply(&[import("a", "both"), import("b", "there"), order("c2")]);
        let found = evacuations(&lab.reader, &lab.settings);
        assert_eq!(found[0].kept, ["shop/both", "shop/there"]);
    }

    #[test]
    fn an_order_that_another_cluster_took_counts_here_too() {
        let mut lab = lab();
        let mut theirs = config(&lab, "c2");
        // This cluster does not know `c9`.
        theirs.set_evacuates([("c1".to_owned(), 7), ("c9".to_owned(), 8)].into());
        lab.reader
            .apply([(config_key("c2"), Some(theirs.encode()))]);
        let found = evacuations(&lab.reader, &lab.settings);
        let [found] = &found[..] else {
            panic!("{found:?}");
        };
        assert_eq!((found.cluster.as_str(), found.since_unix_ms), ("c1", 7));
        assert_eq!(found.ordered_by, ["c2"]);
        assert!(!found.is_ordered_here);
        // This cluster does not publish it as its own order.
        assert_eq!(config(&lab, "c1").evacuates().count(), 0);
    }

    #[test]
    fn an_order_about_the_own_cluster_is_told_to_peers_until_it_is_taken_back() {
        let mut lab = lab();
        lab.apply(&[order("c1")]);
        let since = lab.now_unix_ms;
        assert_eq!(told(&lab), Some(since));
        lab.now_unix_ms += 5;
        let again = lab.apply(&[order("c1")]);
        assert_eq!(again[0].action(), Action::Unchanged);
        assert_eq!(told(&lab), Some(since));
        // The server does the same when it starts.
        let mut anew = ClusterConfig::default();
        announce(&lab.reader, &lab.settings, &mut anew);
        assert_eq!(anew.evacuated_since_unix_ms(), Some(since));
        take_back(&mut lab, "c1");
        assert_eq!(told(&lab), None);
    }

    #[test]
    fn a_peer_that_resets_nothing_is_named_while_an_order_asks_for_resets() {
        let mut lab = lab();
        let found = |lab: &Lab| ignored_drains(&lab.reader, "c1", ["c2"].into_iter());
        lab.apply(&[order("c1")]);
        assert_eq!(found(&lab), []);
        lab.apply(&[with(
            &order("c1"),
            "/spec",
            serde_json::json!({"drainSeconds": 5}),
        )]);
        let mut settings = lab.settings.clone();
        settings
            .peer_ranges
            .insert("c1".to_owned(), Default::default());
        let current = crate::peering::aliases::published(&lab.reader, &settings);
        for (addressing, count) in [(None, 1), (current, 0)] {
            let mut theirs = config(&lab, "c2");
            theirs.set_addressing(addressing);
            lab.reader.put(config_key("c2"), theirs.encode());
            let entries = found(&lab);
            assert_eq!(entries.len(), count, "{entries:?}");
            for entry in entries {
                assert!(
                    entry.object == "cluster c1" && entry.cause.contains("in c2,"),
                    "{entry:?}"
                );
            }
        }
    }

    #[test]
    fn a_cluster_that_nobody_knows_cannot_be_evacuated() {
        let lab = lab();
        let refused = plan_apply(&lab.reader, &lab.settings, &[order("c3")], 0);
        let errors = refused.err().unwrap();
        assert!(matches!(&errors[..], [ApplyError::UnknownCluster(name)] if name == "c3"));
    }
}
