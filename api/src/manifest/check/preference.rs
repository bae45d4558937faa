//! The rules of a service's preference of clusters.

use std::collections::BTreeSet;

use super::{Checked, Fault, at, at_most};
use crate::limits::{CLUSTER_WEIGHT_MAX, MAX_PEERS};
use crate::manifest::{Affinity, ClusterPreference, Object, ServiceSpec};
use crate::names::check_cluster_name;

const ORDER: &str = "spec.clusters.order";
const WEIGHTS: &str = "spec.clusters.weights";
const MIN_READY: &str = "spec.clusters.minReadyPercent";
const PASSIVE: &str = "spec.clusters.passive";
const PASSIVE_MAX: usize = 15;
/// Tools that read JSON numbers as floats keep it exact.
const GENERATION_MAX: u64 = 1 << 53;
const NOTHING_PREFERRED: &str = "is for services that prefer clusters: set an order, weights, nearest, or the affinity local or remote";

pub(super) fn check(service: &Object<ServiceSpec>) -> Checked {
    let clusters = &service.spec.clusters;
    if clusters.is_empty() {
        return Ok(());
    }
    let refuse = |text| Err(("spec.clusters".to_owned(), Fault::Check(text)));
    let annotations = service.service_annotations();
    if !annotations.global {
        return refuse("is for global services: set the annotation service.cilium.io/global");
    }
    check_active(clusters)?;
    if clusters.min_ready_percent > 100 {
        return Err((MIN_READY.to_owned(), Fault::Check("must be 0 to 100")));
    }
    if !clusters.names_clusters() {
        let field = if clusters.min_ready > 0 {
            "spec.clusters.minReady"
        } else {
            MIN_READY
        };
        return match annotations.affinity {
            Affinity::None => Err((field.to_owned(), Fault::Check(NOTHING_PREFERRED))),
            Affinity::Local | Affinity::Remote => Ok(()),
        };
    }
    if annotations.affinity != Affinity::None {
        return refuse("takes the place of the affinity: remove that annotation");
    }
    if !clusters.order.is_empty() && !clusters.weights.is_empty() {
        return refuse("has an order or weights, not both");
    }
    if clusters.nearest && !(clusters.order.is_empty() && clusters.weights.is_empty()) {
        return refuse("has nearest, which takes the place of an order and of weights");
    }
    at_most(ORDER, clusters.order.len(), MAX_PEERS + 1)?;
    at_most(WEIGHTS, clusters.weights.len(), MAX_PEERS + 1)?;
    let mut names = BTreeSet::new();
    for name in &clusters.order {
        check_cluster_name(name).map_err(at(ORDER))?;
        if !names.insert(name) {
            return Err((ORDER.to_owned(), Fault::Duplicate(name.clone())));
        }
    }
    for name in clusters.weights.keys() {
        check_cluster_name(name).map_err(at(WEIGHTS))?;
    }
    let mut weights = clusters.weights.values();
    if weights.any(|weight| *weight > CLUSTER_WEIGHT_MAX) {
        return Err((WEIGHTS.to_owned(), Fault::Check("must be 0 to 1000")));
    }
    if !clusters.weights.is_empty() && clusters.weights.values().all(|weight| *weight == 0) {
        return Err((WEIGHTS.to_owned(), Fault::Check("must not all be 0")));
    }
    Ok(())
}

fn check_active(clusters: &ClusterPreference) -> Checked {
    let refuse = |field: &str, text| Err((format!("spec.clusters.{field}"), Fault::Check(text)));
    let Some(active) = &clusters.active else {
        if clusters.passive.is_empty() && clusters.generation == 0 {
            return Ok(());
        }
        return refuse("active", "is required with passive and generation");
    };
    check_cluster_name(active).map_err(at("spec.clusters.active"))?;
    if !clusters.order.is_empty()
        || !clusters.weights.is_empty()
        || clusters.nearest
        || clusters.spills_over()
    {
        return refuse(
            "active",
            "excludes an order, weights, nearest and spill-over",
        );
    }
    if clusters.passive.is_empty() {
        return refuse(
            "passive",
            "must name the other clusters that can become active",
        );
    }
    if clusters.generation > GENERATION_MAX {
        return refuse("generation", "must be at most 2^53");
    }
    at_most(PASSIVE, clusters.passive.len(), PASSIVE_MAX)?;
    let mut names = BTreeSet::from([active]);
    for name in &clusters.passive {
        check_cluster_name(name).map_err(at(PASSIVE))?;
        if !names.insert(name) {
            return Err((PASSIVE.to_owned(), Fault::Duplicate(name.clone())));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::manifest::{ClusterPreference, Manifest};

    fn read(clusters: &str, annotations: &str) -> Result<Manifest, String> {
        let json = format!(
            r#"{{"apiVersion":"clustermesh.io/v1","kind":"Service","metadata":{{"name":"cart","annotations":{annotations}}},
            "spec":{{"selector":{{"app":"cart"}},"ports":[{{"port":80}}],"clusters":{clusters}}}}}"#
        );
        Manifest::from_json(json.as_bytes()).map_err(|error| error.to_string())
    }

    const GLOBAL: &str = r#"{"service.cilium.io/global":"true"}"#;

    #[test]
    fn an_order_or_weights_are_read_and_mistakes_are_refused() {
        for clusters in [
            r#"{"order":["a","b"]}"#,
            r#"{"active":"a","passive":["b"],"generation":3}"#,
            r#"{"weights":{"a":9,"b":1,"c":0}}"#,
            r#"{"order":["a"],"minReadyPercent":100}"#,
            r#"{"nearest":true,"minReadyPercent":50}"#,
        ] {
            let manifest = read(clusters, GLOBAL).unwrap();
            assert_eq!(Manifest::from_json(&manifest.to_json()).unwrap(), manifest);
        }
        let local = r#"{"service.cilium.io/global":"true","service.cilium.io/affinity":"local"}"#;
        read(r#"{"minReadyPercent":50}"#, local).unwrap();
        for (clusters, annotations, expected) in [
            (r#"{"order":["a"]}"#, "{}", "is for global services"),
            (
                r#"{"order":["a"]}"#,
                local,
                "takes the place of the affinity",
            ),
            (r#"{"order":["a"],"weights":{"a":1}}"#, GLOBAL, "not both"),
            (r#"{"order":["a"],"nearest":true}"#, GLOBAL, "has nearest"),
            (r#"{"nearest":true}"#, local, "place of the affinity"),
            (r#"{"active":"a"}"#, GLOBAL, "passive: must name"),
            (r#"{"passive":["a"]}"#, GLOBAL, "active: is required"),
            (
                r#"{"active":"a","passive":["a"]}"#,
                GLOBAL,
                "a occurs twice",
            ),
            (
                r#"{"active":"a","order":["b"]}"#,
                GLOBAL,
                "excludes an order",
            ),
            (r#"{"order":["a","a"]}"#, GLOBAL, "a occurs twice"),
            (r#"{"order":["A b"]}"#, GLOBAL, "spec.clusters.order: "),
            (r#"{"weights":{"a":1001}}"#, GLOBAL, "must be 0 to 1000"),
            (r#"{"minReadyPercent":101}"#, local, "must be 0 to 100"),
            (
                r#"{"minReadyPercent":50}"#,
                GLOBAL,
                "for services that prefer clusters",
            ),
            (r#"{"weights":{"a":0}}"#, GLOBAL, "must not all be 0"),
            (
                r#"{"wights":{"a":1}}"#,
                GLOBAL,
                "unknown field spec.clusters.wights",
            ),
        ] {
            let error = read(clusters, annotations).unwrap_err();
            assert!(error.contains(expected), "{clusters}: {error}");
        }
    }

    #[test]
    fn an_annotation_says_the_same_and_no_more() {
        let read = ClusterPreference::from_annotation;
        let found = read(r#"{"order":["b"],"minReadyPercent":50}"#).unwrap();
        assert_eq!((found.order.len(), found.min_ready_percent), (1, 50));
        assert_eq!(
            read(r#"{"wights":{"a":1}}"#).unwrap_err(),
            "unknown field wights"
        );
        assert!(read("a,b").is_err());
    }

    #[test]
    fn clusters_that_are_not_named_come_last() {
        let order: ClusterPreference = serde_json::from_str(r#"{"order":["b","a"]}"#).unwrap();
        assert_eq!(["a", "b", "c"].map(|name| order.rank(name)), [1, 0, 2]);
        let weights: ClusterPreference =
            serde_json::from_str(r#"{"weights":{"a":9,"b":1,"c":0}}"#).unwrap();
        assert_eq!(
            ["a", "b", "c", "d"].map(|name| weights.rank(name)),
            [0, 0, 1, 1]
        );
        assert_eq!(ClusterPreference::default().rank("a"), 0);
    }
}
