//! The peers of the Helm value `peers`, as the chart's ConfigMap has them. Pure.
//!
//! They are no `ClusterConnection`s, because a tool that does not prune would leave the object of a removed peer behind.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use clustermesh_api::peer_secret::Peer;
use clustermesh_api::reach::{Access, Via};
use clustermesh_kubernetes_core::peers::Facts;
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
    via: Via,
    allow_overlap: Option<bool>,
    #[serde(rename = "acceptedPodCIDRs")]
    accepted_pod_cidrs: Option<Vec<String>>,
}

impl Entry {
    fn access(&self) -> Access {
        Access::of(&self.endpoints, self.relay, &self.via)
    }
}

fn entries(json: Option<&str>) -> Result<BTreeMap<String, Result<Entry, Fault>>> {
    let all: BTreeMap<String, Value> =
        serde_json::from_str(json.unwrap_or("{}")).context("the Helm value peers")?;
    let parse = |entry: Value| -> Result<Entry, Fault> {
        serde_path_to_error::deserialize(entry).map_err(|error| Fault::Invalid(error.to_string()))
    };
    // Helm keeps the null by which a later file removes an entry.
    let listed = all.into_iter().filter(|(_, entry)| !entry.is_null());
    Ok(listed.map(|(name, entry)| (name, parse(entry))).collect())
}

/// Returns the peers of the cluster `own`, without certificates. It may be listed itself, so that all clusters can share one file.
/// Its entry then says how the others dial it.
///
/// # Errors
/// The value cannot be read.
pub fn declared(own: &str, json: Option<&str>) -> Result<Vec<Declared>> {
    let mut others = entries(json)?;
    let own_entry = others.remove(own).and_then(Result::ok);
    let own_access = own_entry.map(|entry| entry.access());
    let mut all = Vec::from_iter(others.into_iter().map(|(name, entry)| Declared {
        peer: entry.and_then(|entry| read(own, own_access.as_ref(), &name, entry)),
        name,
    }));
    // A peer that can be mapped makes way for one that cannot, whatever their names are.
    all.sort_by_key(|one| one.peer.as_ref().is_ok_and(|peer| peer.allow_overlap));
    Ok(all)
}

fn read(own: &str, own_access: Option<&Access>, name: &str, entry: Entry) -> Result<Peer, Fault> {
    let relay = entry.relay || !entry.via.is_empty();
    let spec = ConnectionSpec {
        cluster_id: entry.cluster_id,
        pod_cidrs: entry.pod_cidrs,
        accepted_pod_cidrs: entry.accepted_pod_cidrs,
        allow_overlap: entry.allow_overlap.unwrap_or(relay),
        relay,
        via: entry.via.to_string(),
        endpoints: entry.endpoints,
        ..ConnectionSpec::default()
    };
    Ok(Peer {
        shared_ca: true,
        ..read_facts(own, own_access, name, &spec)?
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
    check_via(&own.name, &entries(json)?)?;
    let planned = plan(own, &BTreeMap::new(), &declared(&own.name, json)?);
    let mut verdicts = planned.verdicts.into_iter();
    verdicts.try_for_each(|(name, verdict)| verdict.with_context(|| format!("{KEY}.{name}")))
}

fn check_via(own: &str, entries: &BTreeMap<String, Result<Entry, Fault>>) -> Result<()> {
    let is_entry_point = |entry: &Result<Entry, Fault>| {
        let access = entry.as_ref().map(Entry::access);
        access == Ok(Access::EntryPoint)
    };
    // If the value lists no entry point at all, `connect` or an object may have added the meeting point. The controller checks that.
    let may_be_unlisted = !entries.values().any(is_entry_point);
    let has_entry_point = |name: &str| match entries.get(name) {
        Some(entry) => is_entry_point(entry),
        None => name == own || may_be_unlisted,
    };
    for (name, entry) in entries {
        if let Ok(entry) = entry {
            let checked = entry.via.check(has_entry_point);
            checked.with_context(|| format!("{KEY}.{name}"))?;
        }
    }
    Ok(())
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

    fn shared(east: Value, west: Value) -> Value {
        let hub = |id| json!({"clusterID": id, "podCIDRs": ["10.9.0.0/16"], "relay": true, "endpoints": ["https://hub.example:443"]});
        let spoke = |via| json!({"clusterID": 1, "podCIDRs": ["10.1.0.0/16"], "via": via});
        json!({"hub": hub(8), "spare": hub(9), "east": spoke(east), "west": spoke(west)})
    }

    #[test]
    fn spokes_and_hubs_share_one_value() {
        let via = |peers: &Value, own: &str, peer: &str| {
            let all = declared(own, Some(&peers.to_string())).unwrap();
            let one = all.into_iter().find(|one| one.name == peer).unwrap();
            let peer = one.peer.unwrap();
            assert!(peer.relay);
            peer.via.unwrap_or_default()
        };
        let both = json!(["hub", "spare"]);
        let peers = shared(both.clone(), both.clone());
        checked(&peers).unwrap();
        assert_eq!(via(&peers, "east", "west"), "hub,spare");
        let peers = shared(json!("hub"), both);
        assert_eq!(via(&peers, "east", "west"), "hub");
        assert_eq!(via(&peers, "west", "east"), "hub");
        for hub in ["hub", "spare"] {
            assert_eq!(via(&peers, hub, "east"), "");
            assert_eq!(via(&peers, "east", hub), "");
        }
    }

    #[test]
    fn a_via_that_leads_nowhere_is_refused() {
        for (east, west, expected) in [
            ("hub", "hub,hbu", "peers.west: via names \"hbu\""),
            ("hbu", "hub", "peers.east: via names \"hbu\""),
            ("hub", "east", "peers.west: via names \"east\""),
            ("hub", "spare", "a common meeting point"),
        ] {
            let error = checked(&shared(json!(east), json!(west))).unwrap_err();
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
    }

    #[test]
    fn the_limit_of_peers_is_the_servers() {
        let with = |count: usize| {
            let spoke = json!({"clusterID": 2, "podCIDRs": ["10.2.0.0/16"], "relay": true});
            let all = (0..count).map(|number| (format!("c{number}"), spoke.clone()));
            checked(&Value::Object(all.collect()))
        };
        with(510).unwrap();
        let error = format!("{:#}", with(511).unwrap_err());
        assert!(error.contains("510 other peers"), "{error}");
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
