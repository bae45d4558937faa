//! The peers of the Helm value `peers`, as the chart's ConfigMap has them. Pure.
//!
//! They are no `ClusterConnection`s, because a tool that does not prune would leave the object of a removed peer behind.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_core::peers::{Facts, Peer};
use serde::Deserialize;
use serde_json::Value;

use super::ConnectionSpec;
use super::plan::{Declared, Fault, plan, read_facts};

/// Key of the ConfigMap, and name of the value.
pub const KEY: &str = "peers";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Entry {
    #[serde(rename = "clusterID")]
    cluster_id: u32,
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Vec<String>,
    #[serde(default)]
    endpoints: Vec<String>,
    #[serde(default)]
    relay: bool,
    #[serde(default)]
    via: String,
    allow_overlap: Option<bool>,
    #[serde(rename = "acceptedPodCIDRs")]
    accepted_pod_cidrs: Option<Vec<String>>,
}

/// Returns the peers of the cluster `own`, without certificates. It may be listed itself, so that all clusters can share one file.
///
/// # Errors
/// The value cannot be read.
pub fn declared(own: &str, json: Option<&str>) -> Result<Vec<Declared>> {
    let entries: BTreeMap<String, Value> =
        serde_json::from_str(json.unwrap_or("{}")).context("the Helm value peers")?;
    let entries = entries.into_iter();
    // Helm keeps the null by which a later file removes an entry.
    let others = entries.filter(|(name, entry)| name != own && !entry.is_null());
    let mut all = Vec::from_iter(others.map(|(name, entry)| Declared {
        peer: read(&name, entry),
        name,
    }));
    // A peer that can be mapped makes way for one that cannot, whatever their names are.
    all.sort_by_key(|one| one.peer.as_ref().is_ok_and(|peer| peer.allow_overlap));
    Ok(all)
}

fn read(name: &str, entry: Value) -> Result<Peer, Fault> {
    let entry: Entry = serde_path_to_error::deserialize(entry)
        .map_err(|error| Fault::Invalid(error.to_string()))?;
    let relay = entry.relay || !entry.via.is_empty();
    let spec = ConnectionSpec {
        cluster_id: entry.cluster_id,
        pod_cidrs: entry.pod_cidrs,
        accepted_pod_cidrs: entry.accepted_pod_cidrs,
        allow_overlap: entry.allow_overlap.unwrap_or(relay),
        relay,
        via: entry.via,
        endpoints: entry.endpoints,
        ..ConnectionSpec::default()
    };
    Ok(Peer {
        shared_ca: true,
        ..read_facts(name, &spec)?
    })
}

/// Whether the value lists `peer`.
pub(crate) fn lists(json: Option<&str>, peer: &str) -> bool {
    declared("", json).is_ok_and(|all| all.iter().any(|one| one.name == peer))
}

/// Finds the mistakes that show without a cluster.
///
/// # Errors
/// The first such mistake.
pub fn check(own: &Facts, json: Option<&str>) -> Result<()> {
    let planned = plan(own, &BTreeMap::new(), &declared(&own.name, json)?);
    let mut verdicts = planned.verdicts.into_iter();
    verdicts.try_for_each(|(name, verdict)| verdict.with_context(|| format!("{KEY}.{name}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn entry(id: u32, cidr: &str) -> Value {
        json!({"clusterID": id, "podCIDRs": [cidr], "endpoints": [format!("https://192.0.2.{id}:12379")]})
    }

    fn checked(peers: &Value) -> Result<()> {
        let own = Facts {
            name: "east".to_owned(),
            id: 1,
            pod_cidrs: vec!["10.1.0.0/16".parse().unwrap()],
            ..Facts::default()
        };
        check(&own, Some(&peers.to_string()))
    }

    #[test]
    fn the_own_entry_and_removed_ones_are_no_peers() {
        let peers =
            json!({"east": entry(1, "10.1.0.0/16"), "gone": null, "west": entry(2, "10.2.0.0/16")});
        checked(&peers).unwrap();
        let text = peers.to_string();
        let all = declared("east", Some(&text)).unwrap();
        assert_eq!(Vec::from_iter(all.iter().map(|one| &one.name)), ["west"]);
        assert!(lists(Some(&text), "west") && !lists(Some(&text), "gone") && !lists(None, "west"));
    }

    #[test]
    fn a_relayed_peer_is_mapped_and_makes_way() {
        let peers = json!({
            "alpha": {"clusterID": 2, "podCIDRs": ["10.2.0.0/16"], "via": "hub"},
            "west": entry(2, "10.2.0.0/16"),
        });
        checked(&peers).unwrap();
        let all = declared("east", Some(&peers.to_string())).unwrap();
        let alpha = all[1].peer.as_ref().unwrap();
        assert!(alpha.relay && alpha.allow_overlap && alpha.declared && alpha.shared_ca);
    }

    #[test]
    fn mistakes_name_their_peer() {
        for (key, value, expected) in [
            ("clusterID", json!(1), "both have the id 1"),
            ("clusterID", json!("two"), "clusterID: invalid type"),
            ("podCIDRs", json!(["10.1.2.0/24"]), "the same addresses"),
            ("endpoints", json!([]), "1 to 16 addresses"),
            ("acceptedPodCIDRs", json!(["all"]), "is no range"),
            ("acceptedPodCIDRs", json!([]), "needs allowOverlap"),
            ("acceptedPodCIDRs", json!(["10.3.0.0/16"]), "lies outside"),
            ("rely", json!(true), "unknown field `rely`"),
        ] {
            let mut west = entry(2, "10.2.0.0/16");
            west[key] = value;
            let error = format!("{:#}", checked(&json!({"west": west})).unwrap_err());
            assert!(
                error.starts_with("peers.west: ") && error.contains(expected),
                "{error}"
            );
        }
    }
}
