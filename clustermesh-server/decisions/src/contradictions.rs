//! Refuses settings that contradict the stored records.
//!
//! The store remembers the ranges that it last accepted, and only changes are judged. So a state that an earlier release or
//! setting allowed never keeps a server from starting as before.

use clustermesh_api::keys::{EGRESS_POOLS_PREFIX, Kind, RecordKey, STORED_SERVICES_PREFIX};
use clustermesh_api::manifest::{
    AddressRange, EgressIpPoolManifest, LoadBalancerPoolManifest, ManifestKind, StoredService,
};
use clustermesh_api::records::{AddressType, ClusterConfig, Node};
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::address::covers;
use crate::draft::Draft;
use crate::keys;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

const ACCEPTED: &str = "clustermesh.io/alloc/ranges";

#[derive(Debug, Serialize, Deserialize)]
struct Ranges {
    pods: Vec<IpNetwork>,
    services: Vec<IpNetwork>,
}

/// A setting that would harm what the store has.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Contradiction {
    /// Identities contain the cluster's id.
    #[error(
        "the stored identities are numbered for cluster.id = {id} and cluster.max_connected_clusters = {clusters}. Set both back, or \
         start with an empty data directory and apply the manifests again"
    )]
    Numbering {
        /// The stored id.
        id: u32,
        /// The stored limit.
        clusters: u32,
    },
    /// A range has gained addresses that are in use.
    #[error("the new range {range} overlaps {addresses} of {object}. Choose another range")]
    Overlap {
        /// The configured range.
        range: IpNetwork,
        /// The addresses in use.
        addresses: String,
        /// Their owner.
        object: String,
    },
    /// A range has lost an address that is in use.
    #[error(
        "Service {service} has the VIP {address}, outside the new service range. Set cluster.service_cidr_v4 or service_cidr_v6 \
         back, or delete the Service first"
    )]
    VipOutside {
        /// Namespace and name.
        service: String,
        /// Its address.
        address: std::net::IpAddr,
    },
}

/// Remembers the ranges of a server that has started.
pub fn accept(draft: &mut Draft<'_>, settings: &ClusterSettings) {
    let ranges = Ranges {
        pods: settings.pod_cidrs.clone(),
        services: settings.service_cidrs.clone(),
    };
    draft.put(ACCEPTED, serde_json::to_vec(&ranges).unwrap_or_default());
}

/// The readable records below a prefix, each after the rest of its key.
fn stored<T, E>(
    reader: &dyn Reader,
    prefix: &str,
    decode: fn(&[u8]) -> Result<T, E>,
) -> Vec<(String, T)> {
    let all = reader.list(prefix.as_bytes()).into_iter();
    all.filter_map(|kv| {
        let name = String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned();
        Some((name, decode(&kv.value).ok()?))
    })
    .collect()
}

pub(crate) fn check(reader: &dyn Reader, settings: &ClusterSettings) -> Result<(), Contradiction> {
    check_numbering(reader, settings)?;
    let before = reader.get(ACCEPTED.as_bytes());
    let before = before.and_then(|kv| serde_json::from_slice::<Ranges>(&kv.value).ok());
    let is_changed =
        |of: &Ranges| of.pods != settings.pod_cidrs || of.services != settings.service_cidrs;
    let Some(before) = before.filter(is_changed) else {
        return Ok(());
    };
    let mut used = foreign_addresses(reader, settings);
    check_growth(&before.services, &settings.service_cidrs, &used)?;
    for (service, record) in stored(reader, STORED_SERVICES_PREFIX, StoredService::decode) {
        for address in record.status.cluster_ips {
            let is_in = |ranges: &[IpNetwork]| ranges.iter().any(|range| range.contains(address));
            if record.object.spec.cluster_ips.is_empty()
                && is_in(&before.services)
                && !is_in(&settings.service_cidrs)
            {
                return Err(Contradiction::VipOutside { service, address });
            }
            used.push((
                format!("Service {service}"),
                AddressRange::whole(address.into()),
            ));
        }
    }
    check_growth(&before.pods, &settings.pod_cidrs, &used)
}

fn check_numbering(reader: &dyn Reader, settings: &ClusterSettings) -> Result<(), Contradiction> {
    let cluster = settings.name.clone();
    let config = reader.get(&keys::bytes(&RecordKey::ClusterConfig { cluster }));
    let Some(config) = config.and_then(|kv| ClusterConfig::decode(&kv.value).ok()) else {
        return Ok(());
    };
    let (id, clusters) = (config.id, config.capabilities.max_connected_clusters);
    if (id, clusters) == (settings.id, settings.split.max_cluster_id())
        || reader.identity_usage().allocated() == 0
    {
        return Ok(());
    }
    Err(Contradiction::Numbering { id, clusters })
}

/// Addresses that belong neither to this cluster's pods nor to its VIPs, each after its owner.
fn foreign_addresses(
    reader: &dyn Reader,
    settings: &ClusterSettings,
) -> Vec<(String, AddressRange)> {
    let mut used = Vec::new();
    for prefix in keys::ALL_NODES_PREFIXES {
        for (name, node) in stored(reader, prefix, Node::decode) {
            let is_own =
                format!("{prefix}{name}").starts_with(&Kind::Nodes.state_prefix(&settings.name));
            let pods = node.pod_cidrs().map(|cidr| cidr.0).filter(|_| !is_own);
            for cidr in node
                .addresses_of(&AddressType::InternalIP)
                .map(IpNetwork::from)
                .chain(pods)
            {
                used.push((format!("node {name}"), AddressRange::whole(cidr)));
            }
        }
    }
    let pools = ManifestKind::LoadBalancerPool.prefix();
    for (name, pool) in stored(reader, pools, LoadBalancerPoolManifest::decode) {
        used.extend(
            pool.spec
                .ranges()
                .map(|range| (format!("LoadBalancerIPPool {name}"), range)),
        );
    }
    for (name, pool) in stored(reader, EGRESS_POOLS_PREFIX, EgressIpPoolManifest::decode) {
        let ranges = pool.spec.cidrs.into_iter().map(AddressRange::hosts);
        used.extend(ranges.map(|range| (format!("EgressIPPool {name}"), range)));
    }
    used
}

fn check_growth(
    before: &[IpNetwork],
    now: &[IpNetwork],
    used: &[(String, AddressRange)],
) -> Result<(), Contradiction> {
    for range in now
        .iter()
        .filter(|range| !before.iter().any(|old| covers(*old, **range)))
    {
        for (object, addresses) in used {
            let overlaps = |cidr: &IpNetwork| AddressRange::whole(*cidr).overlaps(addresses);
            if overlaps(range) && !before.iter().any(overlaps) {
                return Err(Contradiction::Overlap {
                    range: *range,
                    addresses: addresses.to_string(),
                    object: object.clone(),
                });
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clustermesh_api::IdentitySplit;

    use super::*;
    use crate::test_support::{Lab, service, workload};

    #[test]
    fn a_changed_setting_is_refused_with_the_object_that_it_would_harm() {
        let mut lab = Lab::new();
        let pool = r#"{"apiVersion":"clustermesh.io/v1","kind":"EgressIPPool","metadata":{"name":"out"},"spec":{"cidrs":["10.7.0.0/28"]}}"#;
        lab.apply(&[
            workload("a", &[]),
            service("a", &[("app", "a")], &[]),
            pool.into(),
        ]);
        lab.node("n1", "10.3.0.1");
        let of_peer =
            r#"{"Name":"w1","Cluster":"c2","IPv4AllocCIDR":{"IP":"10.2.4.0","Mask":"////AA=="}}"#;
        lab.reader.put("cilium/cache/nodes/v1/c2/w1", of_peer);
        let mut config = ClusterConfig {
            id: 1,
            ..ClusterConfig::default()
        };
        config.capabilities.max_connected_clusters = 255;
        lab.reader.put("cilium/cluster-config/c1", config.encode());
        let mut draft = Draft::new(&lab.reader);
        accept(&mut draft, &lab.settings);
        let writes = draft.into_txn().writes().clone();
        lab.reader.apply(writes);

        let judged = |change: &dyn Fn(&mut ClusterSettings), expected: &str| {
            let mut settings = lab.settings.clone();
            change(&mut settings);
            let found = check(&lab.reader, &settings)
                .map_or_else(|error| error.to_string(), |()| "accepted".to_owned());
            assert!(found.contains(expected), "{found}, not {expected}");
        };
        judged(&|of| of.id = 2, "cluster.id = 1");
        judged(
            &|of| of.split = IdentitySplit::Clusters511,
            "clusters = 255",
        );
        for (range, expected) in [
            ("10.2.0.0/16", "node c2/w1"),
            ("10.3.0.0/16", "node c1/n1"),
            ("10.7.0.0/16", "EgressIPPool out"),
            ("10.96.0.0/16", "Service shop/a"),
            ("10.4.0.0/16", "accepted"),
        ] {
            judged(&|of| of.pod_cidrs.push(range.parse().unwrap()), expected);
        }
        for (range, expected) in [
            ("10.97.0.0/24", "Service shop/a"),
            ("10.3.0.0/24", "node c1/n1"),
            ("10.96.0.0/16", "accepted"),
        ] {
            judged(&|of| of.service_cidrs[0] = range.parse().unwrap(), expected);
        }
    }
}
