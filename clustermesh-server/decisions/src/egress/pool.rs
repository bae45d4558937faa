//! Addresses of pools: each gateway has one of its own, and keeps it as long as a policy names it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::keys::{CACHE_PREFIX, Kind};
use clustermesh_api::ledger::Owner;
use clustermesh_api::manifest::{AddressRange, EgressIpPoolSpec, PlannedGateway};
use clustermesh_api::records::Node;
use ipnetwork::IpNetwork;

use super::{EgressError, Name, stored_policies};
use crate::address::{FAMILIES, Family, first_free, overlaps};
use crate::allocate::reserved;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// The gateway that has each address, by the stored policies.
pub(crate) struct GatewayAddresses {
    holders: BTreeMap<IpAddr, Name>,
    /// Addresses of nodes, and those that gateways share.
    others: BTreeSet<IpAddr>,
    /// A gateway has got an address that it did not have.
    pub(super) has_allocated: bool,
}

impl GatewayAddresses {
    pub(crate) fn read(reader: &dyn Reader, settings: &ClusterSettings) -> Self {
        let nodes = nodes(reader, settings);
        let others = nodes.iter().flat_map(|node| &node.ip_addresses);
        let mut read = Self {
            holders: BTreeMap::new(),
            has_allocated: false,
            others: others.map(|address| address.ip).collect(),
        };
        for (_, stored) in stored_policies(reader) {
            let shared = stored.object.spec.addresses;
            if shared.is_empty() {
                read.note(&stored.status.gateways);
            }
            // They go from one gateway to another: no gateway keeps one as its own.
            read.others.extend(shared);
        }
        read
    }

    /// Whether a node or a gateway has the address.
    pub(crate) fn has(&self, ip: IpAddr) -> bool {
        self.holders.contains_key(&ip) || self.others.contains(&ip)
    }

    /// These gateways have their addresses from now on.
    pub(super) fn note(&mut self, gateways: &[PlannedGateway]) {
        for gateway in gateways {
            for address in &gateway.addresses {
                let name = (gateway.cluster.clone(), gateway.node.clone());
                self.holders.insert(*address, name);
            }
        }
    }

    /// Gives a gateway one address of each family that the pool has. It keeps those that it has already.
    ///
    /// # Errors
    /// All are taken.
    pub(super) fn give(
        &mut self,
        reader: &dyn Reader,
        name: &str,
        pool: &EgressIpPoolSpec,
        cluster: &str,
        node: &str,
    ) -> Result<Vec<IpAddr>, EgressError> {
        let gateway = (cluster.to_owned(), node.to_owned());
        let mut given = Vec::new();
        for family in FAMILIES {
            let ranges = || {
                let ranges = pool.cidrs.iter().copied();
                ranges.filter(move |range| Family::of(range.ip()) == family)
            };
            if ranges().next().is_none() {
                continue;
            }
            let mut own = self.holders.iter().filter(|(_, held)| **held == gateway);
            let held = own
                .find(|(ip, _)| ranges().any(|range| range.contains(**ip)))
                .map(|(ip, _)| *ip);
            let hosts = || ranges().map(AddressRange::hosts);
            let free = || {
                reserved::choose::<IpAddr>(
                    reader,
                    Owner::Gateway(cluster, node),
                    |ip| hosts().any(|range| range.contains(ip)) && !self.has(ip),
                    |is_reserved| {
                        hosts().find_map(|range| {
                            first_free(range, |ip| self.has(ip) || is_reserved(ip))
                        })
                    },
                )
            };
            let address = held.or_else(free).ok_or_else(|| EgressError::PoolIsEmpty {
                pool: name.to_owned(),
                gateway: format!("{cluster}/{node}"),
                family: family.name(),
            })?;
            self.holders.insert(address, gateway.clone());
            self.has_allocated |= held.is_none();
            given.push(address);
        }
        Ok(given)
    }
}

/// Refuses a pool that overlaps addresses of the mesh. Answers to such an address would go to a pod or a service.
pub(super) fn check(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    pool: &EgressIpPoolSpec,
) -> Result<(), EgressError> {
    let inside = mesh_ranges(reader, settings);
    for range in &pool.cidrs {
        if let Some(inside) = inside.iter().find(|inside| overlaps(*range, **inside)) {
            return Err(EgressError::PoolInside {
                range: *range,
                inside: *inside,
            });
        }
    }
    Ok(())
}

/// The addresses of pods and services.
pub(crate) fn mesh_ranges(reader: &dyn Reader, settings: &ClusterSettings) -> Vec<IpNetwork> {
    let own = settings.pod_cidrs.iter().chain(&settings.service_cidrs);
    let mut inside: Vec<IpNetwork> = own.copied().collect();
    for node in nodes(reader, settings) {
        inside.extend(node.pod_cidrs().map(|cidr| cidr.0));
    }
    inside
}

/// The nodes of the mesh.
fn nodes(reader: &dyn Reader, settings: &ClusterSettings) -> Vec<Node> {
    let copies = format!("{CACHE_PREFIX}{}/v1/", Kind::Nodes);
    let own = Kind::Nodes.state_prefix(&settings.name);
    let prefixes = [own, copies];
    let records = prefixes
        .iter()
        .flat_map(|prefix| reader.list(prefix.as_bytes()));
    records
        .filter_map(|kv| Node::decode(&kv.value).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn pool(ranges: &[&str]) -> EgressIpPoolSpec {
        EgressIpPoolSpec {
            cidrs: ranges.iter().map(|range| range.parse().unwrap()).collect(),
        }
    }

    #[test]
    fn each_gateway_has_its_own_addresses_until_none_is_left() {
        let mut holders = GatewayAddresses {
            holders: BTreeMap::new(),
            has_allocated: false,
            others: [ip("198.51.100.1")].into(),
        };
        let pool = pool(&["198.51.100.0/30", "2001:db8::/126", "192.0.2.7/32"]);
        let mut give =
            |node: &str| holders.give(&crate::reader::MapReader::new(), "bank", &pool, "a", node);
        let first = vec![ip("198.51.100.2"), ip("2001:db8::1")];
        assert_eq!(give("n1").unwrap(), first);
        assert_eq!(give("n2").unwrap(), [ip("192.0.2.7"), ip("2001:db8::2")]);
        assert_eq!(give("n1").unwrap(), first);
        let error = give("n3").unwrap_err().to_string();
        assert!(error.contains("a/n3") && error.contains("IPv4"), "{error}");
    }
}
