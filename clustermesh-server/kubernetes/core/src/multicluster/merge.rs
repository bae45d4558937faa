//! Merges what several clusters export under one name into one service. The oldest export wins where they differ.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::limits::MAX_PORTS_PER_SERVICE;
use clustermesh_api::manifest::{EXPORT_ANNOTATION, IpFamily};
use clustermesh_api::records::{ClusterService, PortMap};

use super::api::{CLUSTER_SET_IP, HEADLESS, ImportPort, ImportSpec, Properties};
use crate::translate::multicluster::EXPORTED_LABEL;

/// Reason of a conflict, the property that differs, and whether two exports differ in it.
type Rule = (&'static str, &'static str, fn(&Exported, &Exported) -> bool);

/// Every record shows these properties.
const BASIC_RULES: [Rule; 2] = [
    ("TypeConflict", "type", |a, b| {
        a.spec().kind != b.spec().kind
    }),
    ("PortConflict", "ports", |a, b| a.ports(b) != b.ports(a)),
];
const FURTHER_RULES: [Rule; 7] = [
    ("SessionAffinityConflict", "sessionAffinity", |a, b| {
        a.spec().session_affinity != b.spec().session_affinity
    }),
    (
        "SessionAffinityConfigConflict",
        "sessionAffinityConfig",
        |a, b| a.spec().session_affinity_config != b.spec().session_affinity_config,
    ),
    (
        "InternalTrafficPolicyConflict",
        "internalTrafficPolicy",
        |a, b| a.spec().internal_traffic_policy != b.spec().internal_traffic_policy,
    ),
    (
        "TrafficDistributionConflict",
        "trafficDistribution",
        |a, b| a.spec().traffic_distribution != b.spec().traffic_distribution,
    ),
    ("IPFamilyConflict", "ipFamilies", |a, b| {
        a.families() != b.families()
    }),
    ("LabelsConflict", "exportedLabels", |a, b| {
        a.properties.export.exported_labels != b.properties.export.exported_labels
    }),
    ("AnnotationsConflict", "exportedAnnotations", |a, b| {
        a.properties.export.exported_annotations != b.properties.export.exported_annotations
    }),
];

/// The export of one cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Exported {
    /// When its ServiceExport was made, seconds since 1970.
    pub created_unix_s: i64,
    /// Its contribution to the import.
    pub properties: Properties,
    /// An earlier release has stored the record. Its properties are only those that the record itself shows.
    pub is_basic: bool,
    /// Ports of the pods.
    pub pod_ports: Vec<ImportPort>,
    /// Pods that are ready.
    pub pods: Vec<Pod>,
}

/// A pod of an exported service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// Its address.
    pub address: IpAddr,
    /// Its name below the service's, if it has one.
    pub hostname: Option<String>,
    /// Its zone.
    pub zone: Option<String>,
}

impl Exported {
    /// Reads the export from a service's record; `None` if nobody has exported it. Then it is global by annotation
    /// only.
    #[must_use]
    pub fn of(record: &ClusterService) -> Option<Self> {
        let created_unix_s = record.labels.get(EXPORTED_LABEL)?.parse().ok()?;
        let properties = record.labels.get(EXPORT_ANNOTATION);
        let properties = properties.and_then(|text| serde_json::from_str::<Properties>(text).ok());
        let pods = record.backends.keys().filter_map(|text| pod(record, text));
        Some(Self {
            created_unix_s,
            is_basic: properties.is_none(),
            properties: properties.unwrap_or_else(|| basic_properties(record)),
            pod_ports: ports(&record.backends),
            pods: pods.collect(),
        })
    }

    const fn spec(&self) -> &ImportSpec {
        &self.properties.spec
    }

    fn families(&self) -> BTreeSet<IpFamily> {
        self.spec().ip_families.iter().copied().collect()
    }

    /// Its ports, as far as they can be compared with those of `other`.
    fn ports(&self, other: &Self) -> BTreeSet<ImportPort> {
        let is_basic = self.is_basic || other.is_basic;
        let ports = self.spec().ports.iter().cloned();
        let ports = ports.map(|port| ImportPort {
            app_protocol: port.app_protocol.filter(|_| !is_basic),
            ..port
        });
        ports.collect()
    }
}

fn basic_properties(record: &ClusterService) -> Properties {
    let (kind, by_address) = if record.frontends.is_empty() {
        (HEADLESS, &record.backends)
    } else {
        (CLUSTER_SET_IP, &record.frontends)
    };
    let addresses = by_address.keys().filter_map(|text| text.parse().ok());
    let families: BTreeSet<IpFamily> = addresses.map(IpFamily::of).collect();
    let spec = ImportSpec {
        kind: kind.to_owned(),
        ports: ports(by_address),
        ip_families: families.into_iter().collect(),
        ..ImportSpec::default()
    };
    Properties {
        spec,
        ..Properties::default()
    }
}

/// The ports that any address has. A pod lacks those at which it does not answer.
fn ports(by_address: &BTreeMap<String, PortMap>) -> Vec<ImportPort> {
    let ports: BTreeMap<_, _> = by_address.values().flatten().collect();
    ports
        .into_iter()
        .map(|(name, port)| ImportPort {
            name: name.clone(),
            protocol: port.protocol.clone(),
            port: port.port.into(),
            app_protocol: None,
        })
        .collect()
}

fn pod(record: &ClusterService, address: &str) -> Option<Pod> {
    let zone = record.zones.get(address).map(|found| found.zone.clone());
    Some(Pod {
        address: address.parse().ok()?,
        hostname: record.hostnames.get(address).cloned(),
        zone: zone.filter(|zone| !zone.is_empty()),
    })
}

/// The service that all exports of a name make together.
#[derive(Clone, Debug, PartialEq)]
pub struct Merged {
    /// Those of the oldest export, with the ports and address families of all. The older one has the name or number that two want.
    pub properties: Properties,
    /// For each exporting cluster, the merged ports that it serves. Each is mapped to the name that the port has there.
    pub clusters: BTreeMap<String, BTreeMap<String, String>>,
    /// Differences between the exports, if there are any.
    pub conflict: Option<Conflict>,
}

/// Differences between exports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The API's words for it, with commas between.
    pub reason: String,
    /// Names the clusters that differ, and the one that they differ from.
    pub message: String,
}

/// Merges the exports of one name, by cluster; `None` if there are none.
#[must_use]
pub fn merge(exports: &BTreeMap<String, Exported>) -> Option<Merged> {
    let mut by_age: Vec<(&String, &Exported)> = exports.iter().collect();
    // The sort is stable: of two that are equally old, the first in the alphabet counts, in every cluster.
    by_age.sort_by_key(|(_, export)| export.created_unix_s);
    let (oldest, first) = by_age.first().copied()?;
    let (mut ports, mut families) = (Vec::new(), Vec::new());
    for (_, export) in &by_age {
        for port in &export.spec().ports {
            if ports.len() < MAX_PORTS_PER_SERVICE && fits(&ports, port) {
                ports.push(port.clone());
            }
        }
        for family in &export.spec().ip_families {
            if !families.contains(family) {
                families.push(*family);
            }
        }
    }
    let clusters = exports.iter();
    let clusters = clusters.map(|(cluster, export)| (cluster.clone(), served(&ports, export)));
    let clusters = clusters.collect();
    let mut properties = first.properties.clone();
    (properties.spec.ports, properties.spec.ip_families) = (ports, families);
    Some(Merged {
        properties,
        clusters,
        conflict: conflict(oldest, first, exports),
    })
}

/// Whether a port may stand beside the others: names and numbers are unique, and only a single port has no name.
fn fits(ports: &[ImportPort], port: &ImportPort) -> bool {
    ports.iter().all(|other| {
        !other.name.is_empty()
            && !port.name.is_empty()
            && other.name != port.name
            && !other.has_number_of(port)
    })
}

/// A cluster serves a merged port only if it exports that number and protocol. Clients see no names.
fn served(ports: &[ImportPort], export: &Exported) -> BTreeMap<String, String> {
    let served = ports.iter().filter_map(|port| {
        let mut own = export.spec().ports.iter();
        let own = own.find(|own| own.has_number_of(port))?;
        Some((port.name.clone(), own.name.clone()))
    });
    served.collect()
}

fn conflict(
    oldest: &str,
    first: &Exported,
    exports: &BTreeMap<String, Exported>,
) -> Option<Conflict> {
    let mut reasons = Vec::new();
    let mut message = format!("the oldest export wins, which is that of cluster {oldest}");
    let basic = BASIC_RULES.iter().map(|rule| (rule, true));
    let rules = basic.chain(FURTHER_RULES.iter().map(|rule| (rule, false)));
    for ((reason, what, differ), is_always_known) in rules {
        let others = exports.iter().filter(|(_, export)| {
            (is_always_known || !(first.is_basic || export.is_basic)) && differ(first, export)
        });
        let clusters: Vec<&str> = others.map(|(cluster, _)| cluster.as_str()).collect();
        if !clusters.is_empty() {
            reasons.push(*reason);
            message.push_str(&format!("; other {what} in {}", clusters.join(", ")));
        }
    }
    (!reasons.is_empty()).then(|| Conflict {
        reason: reasons.join(","),
        message,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn port(name: &str, port: i32) -> ImportPort {
        from_value(json!({"name": name, "protocol": "TCP", "port": port})).unwrap()
    }

    fn export(created_unix_s: i64, ports: &[(&str, i32)]) -> Exported {
        let mut export = Exported {
            created_unix_s,
            ..Exported::default()
        };
        let ports = ports.iter().map(|(name, number)| port(name, *number));
        export.properties.spec.ports = ports.collect();
        export
    }

    fn merged<const N: usize>(exports: [(&str, Exported); N]) -> Merged {
        let exports = exports.map(|(cluster, export)| (cluster.to_owned(), export));
        merge(&exports.into()).unwrap()
    }

    #[test]
    fn equal_exports_are_one_service_whatever_the_order_of_their_ports() {
        let merged = merged([
            ("east", export(5, &[("http", 80), ("admin", 81)])),
            ("west", export(5, &[("admin", 81), ("http", 80)])),
        ]);
        let ports = merged.properties.spec.ports;
        assert_eq!(ports, [port("http", 80), port("admin", 81)]);
        assert_eq!(merged.conflict, None);
        assert_eq!(merge(&BTreeMap::new()), None);
    }

    #[test]
    fn the_oldest_export_has_contested_names_and_a_cluster_serves_only_its_numbers() {
        let merged = merged([
            ("a", export(9, &[("http", 8080), ("metrics", 9090)])),
            ("b", export(3, &[("http", 80)])),
            ("c", export(4, &[("", 80)])),
        ]);
        let ports = merged.properties.spec.ports;
        assert_eq!(ports, [port("http", 80), port("metrics", 9090)]);
        assert_eq!(
            json!(merged.clusters),
            json!({"a": {"metrics": "metrics"}, "b": {"http": "http"}, "c": {"http": ""}})
        );
        let conflict = merged.conflict.unwrap();
        assert_eq!(conflict.reason, "PortConflict");
        assert!(conflict.message.ends_with("cluster b; other ports in a, c"));
    }

    #[test]
    fn of_two_equally_old_exports_the_first_in_the_alphabet_counts() {
        let merged = merged([("b", export(3, &[("", 81)])), ("a", export(3, &[("", 80)]))]);
        assert_eq!(merged.properties.spec.ports, [port("", 80)]);
    }

    #[test]
    fn each_property_has_its_conflict_and_the_oldest_value() {
        let timeout = json!({"clientIP": {"timeoutSeconds": 10}});
        let cases: [(&str, &str, Value, &str); 8] = [
            ("spec", "type", json!("Headless"), "Type"),
            (
                "spec",
                "sessionAffinity",
                json!("ClientIP"),
                "SessionAffinity",
            ),
            (
                "spec",
                "sessionAffinityConfig",
                timeout,
                "SessionAffinityConfig",
            ),
            (
                "spec",
                "internalTrafficPolicy",
                json!("Local"),
                "InternalTrafficPolicy",
            ),
            (
                "spec",
                "trafficDistribution",
                json!("PreferClose"),
                "TrafficDistribution",
            ),
            ("spec", "ipFamilies", json!(["IPv6"]), "IPFamily"),
            ("export", "exportedLabels", json!({"a": "b"}), "Labels"),
            (
                "export",
                "exportedAnnotations",
                json!({"a": "b"}),
                "Annotations",
            ),
        ];
        for (part, field, value, reason) in cases {
            let mut older = export(1, &[]);
            older.properties = from_value(json!({part: {field: value}})).unwrap();
            let mut newer = export(2, &[]);
            let both = merged([("a", newer.clone()), ("b", older.clone())]);
            assert_eq!(both.conflict.unwrap().reason, format!("{reason}Conflict"));
            assert_eq!(both.properties, older.properties);
            newer.is_basic = true;
            let conflict = merged([("a", newer), ("b", older)]).conflict;
            assert_eq!(conflict.is_some(), field == "type", "{field} is unknown");
        }
    }

    #[test]
    fn a_record_of_an_earlier_release_shows_type_ports_and_families() {
        let ports = |port: u16| json!({"http": {"Protocol": "TCP", "Port": port}});
        let record =
            json!({"frontends": {"10.96.0.7": ports(80)}, "backends": {"10.1.0.3": ports(8080)}});
        let mut record: ClusterService = from_value(record).unwrap();
        assert_eq!(Exported::of(&record), None, "it is global by annotation");
        let mut label = |value: &str| {
            let labels = &mut record.labels;
            labels.insert(EXPORTED_LABEL.to_owned(), value.to_owned());
            Exported::of(&record)
        };
        assert_eq!(label("soon"), None);
        let exported = label("7").unwrap();
        assert_eq!(exported.created_unix_s, 7);
        assert_eq!(
            json!(exported.spec()),
            json!({"type": "ClusterSetIP", "ports": [port("http", 80)], "ipFamilies": ["IPv4"]})
        );
        assert_eq!(exported.pod_ports, [port("http", 8080)]);
        assert_eq!(exported.pods[0].address.to_string(), "10.1.0.3");
        record.frontends.clear();
        let headless = Exported::of(&record).unwrap();
        assert_eq!(headless.spec().kind, HEADLESS);
        assert_eq!(headless.spec().ports, [port("http", 8080)]);
    }
}
