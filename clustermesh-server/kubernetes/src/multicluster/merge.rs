//! Merges what several clusters export under one name into one service. The oldest export counts where they differ.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_api::limits::MAX_PORTS_PER_SERVICE;
use clustermesh_api::records::{ClusterService, PortMap};

use super::api::ImportPort;
use crate::translate::multicluster::EXPORTED_LABEL;

/// The export of one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exported {
    /// When its ServiceExport was made, seconds since 1970.
    pub created_unix_s: i64,
    /// It has no virtual address.
    pub is_headless: bool,
    /// Ports by name; those of the pods if it is headless.
    pub ports: Vec<ImportPort>,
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
        let is_headless = record.frontends.is_empty();
        let pod_ports = ports(&record.backends);
        Some(Self {
            created_unix_s,
            is_headless,
            ports: if is_headless {
                pod_ports.clone()
            } else {
                ports(&record.frontends)
            },
            pod_ports,
            pods: record
                .backends
                .keys()
                .filter_map(|text| pod(record, text))
                .collect(),
        })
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merged {
    /// It has no virtual address.
    pub is_headless: bool,
    /// Ports of all exports; the older one has the name or number that two want.
    pub ports: Vec<ImportPort>,
    /// Clusters that export it.
    pub clusters: Vec<String>,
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
    let mut ports: Vec<ImportPort> = Vec::new();
    for (_, export) in &by_age {
        if export.is_headless != first.is_headless {
            continue;
        }
        for port in &export.ports {
            if ports.len() < MAX_PORTS_PER_SERVICE && fits(&ports, port) {
                ports.push(port.clone());
            }
        }
    }
    let other_type = clusters_where(exports, |export| export.is_headless != first.is_headless);
    // The record of a headless service has the ports of its pods, which may differ.
    let other_ports = clusters_where(exports, |export| {
        !first.is_headless && !export.is_headless && export.ports != first.ports
    });
    Some(Merged {
        is_headless: first.is_headless,
        ports,
        clusters: exports.keys().cloned().collect(),
        conflict: conflict(oldest, &other_type, &other_ports),
    })
}

/// Whether a port may stand beside the others: names and numbers are unique, and only a single port has no name.
fn fits(ports: &[ImportPort], port: &ImportPort) -> bool {
    ports.iter().all(|other| {
        !other.name.is_empty()
            && !port.name.is_empty()
            && other.name != port.name
            && (other.port, &other.protocol) != (port.port, &port.protocol)
    })
}

fn clusters_where(
    exports: &BTreeMap<String, Exported>,
    differs: impl Fn(&Exported) -> bool,
) -> Vec<&str> {
    let found = exports.iter().filter(|(_, export)| differs(export));
    found.map(|(cluster, _)| cluster.as_str()).collect()
}

fn conflict(oldest: &str, other_type: &[&str], other_ports: &[&str]) -> Option<Conflict> {
    let (mut reasons, mut message) = (
        Vec::new(),
        format!("the oldest export counts, which is of cluster {oldest}"),
    );
    for (reason, what, clusters) in [
        ("TypeConflict", "type", other_type),
        ("PortConflict", "ports", other_ports),
    ] {
        if !clusters.is_empty() {
            reasons.push(reason);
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
    use clustermesh_api::records::ServicePortNumber;

    use super::*;

    fn port(name: &str, port: i32) -> ImportPort {
        ImportPort {
            name: name.to_owned(),
            protocol: "TCP".to_owned(),
            port,
        }
    }

    fn export(created_unix_s: i64, ports: &[(&str, i32)]) -> Exported {
        Exported {
            created_unix_s,
            is_headless: false,
            ports: ports
                .iter()
                .map(|(name, number)| port(name, *number))
                .collect(),
            ..Exported::default()
        }
    }

    fn merged<const N: usize>(exports: [(&str, Exported); N]) -> Merged {
        let exports = exports.map(|(cluster, export)| (cluster.to_owned(), export));
        merge(&exports.into()).unwrap()
    }

    #[test]
    fn equal_exports_are_one_service_without_conflict() {
        let http = || export(5, &[("http", 80)]);
        let merged = merged([("east", http()), ("west", http())]);
        assert_eq!(merged.clusters, ["east", "west"]);
        assert_eq!(merged.ports, [port("http", 80)]);
        assert_eq!(merged.conflict, None);
        assert_eq!(merge(&BTreeMap::new()), None);
    }

    #[test]
    fn the_oldest_export_has_the_names_and_numbers_that_others_want_too() {
        let merged = merged([
            (
                "a",
                export(9, &[("http", 8080), ("web", 80), ("metrics", 9090)]),
            ),
            ("b", export(3, &[("http", 80)])),
        ]);
        assert_eq!(merged.ports, [port("http", 80), port("metrics", 9090)]);
        let conflict = merged.conflict.unwrap();
        assert_eq!(conflict.reason, "PortConflict");
        assert!(
            conflict.message.contains("cluster b"),
            "{}",
            conflict.message
        );
        assert!(
            conflict.message.ends_with("other ports in a"),
            "{}",
            conflict.message
        );
    }

    #[test]
    fn of_two_equally_old_exports_the_first_in_the_alphabet_counts() {
        let merged = merged([("b", export(3, &[("", 81)])), ("a", export(3, &[("", 80)]))]);
        assert_eq!(merged.ports, [port("", 80)]);
    }

    #[test]
    fn exports_of_another_type_add_nothing() {
        let mut headless = export(9, &[("db", 5432)]);
        headless.is_headless = true;
        let both = merged([
            ("a", headless.clone()),
            ("b", export(3, &[("http", 80)])),
            ("c", export(4, &[("http", 81)])),
        ]);
        assert_eq!(
            (both.is_headless, both.ports),
            (false, vec![port("http", 80)])
        );
        assert_eq!(both.conflict.unwrap().reason, "TypeConflict,PortConflict");
        let pods = export(10, &[("db", 5433)]);
        let other = Exported {
            is_headless: true,
            ..pods
        };
        let equal = merged([("a", headless), ("b", other)]);
        assert_eq!((equal.is_headless, equal.conflict), (true, None));
    }

    #[test]
    fn a_record_says_whether_somebody_has_exported_the_service() {
        let ports = |port| {
            let number = ServicePortNumber {
                protocol: "TCP".to_owned(),
                port,
            };
            PortMap::from([("http".to_owned(), number)])
        };
        let mut record = ClusterService {
            frontends: [("10.96.0.7".to_owned(), ports(80))].into(),
            backends: [("10.1.0.3".to_owned(), ports(8080))].into(),
            ..ClusterService::default()
        };
        assert_eq!(Exported::of(&record), None, "it is global by annotation");
        let mut label = |value: &str| {
            let labels = &mut record.labels;
            labels.insert(EXPORTED_LABEL.to_owned(), value.to_owned());
            Exported::of(&record)
        };
        assert_eq!(label("soon"), None);
        let exported = label("7").unwrap();
        assert_eq!((exported.created_unix_s, exported.is_headless), (7, false));
        assert_eq!(exported.ports, [port("http", 80)]);
        assert_eq!(exported.pod_ports, [port("http", 8080)]);
        assert_eq!(exported.pods[0].address.to_string(), "10.1.0.3");
        record.frontends.clear();
        let headless = Exported::of(&record).unwrap();
        assert!(headless.is_headless);
        assert_eq!(headless.ports, [port("http", 8080)]);
    }
}
