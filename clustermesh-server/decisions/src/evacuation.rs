//! Evacuation: an operator orders that a cluster gets no new connections.
//!
//! The cluster that takes an order publishes it to all peers in its own configuration record. Each cluster follows the
//! orders that it reads there. No order removes a service's last backends.

use std::collections::BTreeMap;

use clustermesh_api::keys::{
    CLUSTER_CONFIG_PREFIX, EVACUATIONS_PREFIX, LOCAL_SLICES_PREFIX, RecordKey,
    STORED_SERVICES_PREFIX, Tree,
};
use clustermesh_api::manifest::{
    EvacuationManifest, EvacuationStatus, Import, KIND_EVACUATION, StoredEvacuation, StoredService,
};
use clustermesh_api::records::{
    ClusterConfig, ClusterService, EndpointSlice, EvacuationOrder, Extent,
};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::mesh::DRAIN_IGNORED;
use clustermesh_conditions::mesh::some_of;
use clustermesh_rpc::v1::ObjectOutcome;
use clustermesh_rpc::v1::object_outcome::Action;

use crate::draft::Draft;
use crate::keys;
use crate::reader::{Kv, Reader};
use crate::settings::ClusterSettings;

/// The orders that move the same part of this cluster's new connections away from one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evacuation {
    /// The cluster.
    pub cluster: String,
    /// That part.
    pub extent: Extent,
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
    let stored = reader.list(EVACUATIONS_PREFIX.as_bytes());
    let order = |kv: &Kv| {
        let StoredEvacuation { object, status } = StoredEvacuation::decode(&kv.value).ok()?;
        Some(EvacuationOrder {
            cluster: object.metadata.name,
            since_unix_ms: status.since_unix_ms,
            extent: object.spec.extent(),
            drain_seconds: object.spec.drain_seconds,
        })
    };
    config.set_orders(&settings.name, stored.iter().filter_map(order).collect());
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

/// All evacuations that this cluster follows, by the evacuated cluster's name.
#[must_use]
pub fn evacuations(reader: &dyn Reader, settings: &ClusterSettings) -> Vec<Evacuation> {
    let configs: BTreeMap<String, ClusterConfig> = reader
        .list(CLUSTER_CONFIG_PREFIX.as_bytes())
        .iter()
        .filter_map(|kv| Some((cluster_of(&kv.key)?, ClusterConfig::decode(&kv.value).ok()?)))
        .collect();
    let mut found = BTreeMap::new();
    for (teller, config) in &configs {
        let is_here = *teller == settings.name;
        let orders = config.orders(teller);
        for order in orders.filter(|order| is_here || configs.contains_key(&order.cluster)) {
            let key = (order.cluster.clone(), order.extent.clone());
            let held = found.entry(key).or_insert_with(|| Evacuation {
                cluster: order.cluster,
                extent: order.extent,
                is_ordered_here: false,
                ordered_by: Vec::new(),
                since_unix_ms: order.since_unix_ms,
                kept: Vec::new(),
            });
            held.since_unix_ms = held.since_unix_ms.min(order.since_unix_ms);
            held.is_ordered_here |= is_here;
            if !is_here && *teller != held.cluster {
                held.ordered_by.push(teller.clone());
            }
        }
    }
    let mut found = Vec::from_iter(found.into_values());
    if !found.is_empty() {
        add_kept(
            reader,
            settings,
            &Vec::from_iter(configs.into_keys()),
            &mut found,
        );
    }
    found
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

/// Finds the global services that have ready backends in evacuated clusters only.
fn add_kept(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    clusters: &[String],
    found: &mut [Evacuation],
) {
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
        let percent_of = |cluster: &&String| {
            let orders = found.iter().filter(|order| order.cluster == **cluster);
            orders
                .map(|order| order.extent.percent_in(&metadata.namespace))
                .max()
                .unwrap_or(0)
        };
        let least = serving.iter().map(percent_of).min().unwrap_or(0);
        for order in found
            .iter_mut()
            .filter(|order| serving.contains(&&order.cluster))
        {
            // Connections leave for a cluster without an order. After a whole evacuation, they also go to one with a partial order.
            let is_kept = match order.extent.percent_in(&metadata.namespace) {
                0 => false,
                100 => least == 100,
                _ => least > 0,
            };
            if is_kept {
                order.kept.push(format!("{}/{name}", metadata.namespace));
            }
        }
    }
    // An import has the name of its exports, which may be global too.
    for order in found {
        order.kept.sort_unstable();
        order.kept.dedup();
    }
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
        Ok(RecordKey::ClusterConfig { cluster }) => Some(cluster),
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
        config(lab, "c1").extension?.evacuated_since_unix_ms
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
    fn a_partial_order_is_hidden_from_earlier_releases_and_keeps_only_its_namespaces() {
        for (namespace, kept) in [("shop", &["shop/there"][..]), ("mail", &[])] {
            let mut lab = lab();
            let order = serde_json::json!({"apiVersion": "clustermesh.io/v1", "kind": "Evacuation", "metadata": {"name": "c2"},
                "spec": {"percent": 10, "namespaces": [namespace]}});
            lab.apply(&[order.to_string().into()]);
            assert!(config(&lab, "c1").extension.unwrap().evacuates.is_empty());
            let [found] = &evacuations(&lab.reader, &lab.settings)[..] else {
                panic!("there is one order");
            };
            assert_eq!(found.extent.percent_in(namespace), 10);
            assert_eq!(found.kept, kept);
            take_back(&mut lab, "c2");
            assert_eq!(evacuations(&lab.reader, &lab.settings), []);
        }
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
            Vec::from_iter(config.extension.unwrap_or_default().evacuates)
        };
        assert_eq!(orders(&lab), [("c2".to_owned(), since)]);
        let expected = Evacuation {
            cluster: "c2".to_owned(),
            extent: Extent::WHOLE,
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
        theirs.set_orders(
            "c2",
            vec![
                EvacuationOrder::whole("c1", 7),
                EvacuationOrder::whole("c9", 8),
            ],
        );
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
        assert_eq!(config(&lab, "c1").orders("c1").count(), 0);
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
        assert_eq!(anew.extension.unwrap().evacuated_since_unix_ms, Some(since));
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
