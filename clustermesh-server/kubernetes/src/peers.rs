//! Two clusters that are to know each other: what each says of itself, and what must not be the same. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// Data that a cluster keeps about another one, as JSON in its Secret of peers.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Peer {
    /// Number of the other cluster.
    pub id: u32,
    /// Ranges of its pods.
    pub pod_cidrs: Vec<IpNetwork>,
    /// `https://HOST:PORT` of its servers.
    pub endpoints: Vec<String>,
    /// Certificate of its CA.
    pub ca: String,
    /// Certificate that it gave to this cluster.
    pub certificate: String,
    /// Key of that certificate.
    pub key: String,
    /// A ClusterConnection declares it, so it goes when that object does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declared: bool,
    /// Its pods may have the same IPv4 range.
    #[serde(default)]
    pub allow_overlap: bool,
    /// The clusters meet at an entry point. `endpoints` has that of the other cluster, if it has one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub relay: bool,
}

/// A name in the certificates of all servers of `cluster`. Peers verify it, because the entry point's address can change.
#[must_use]
pub fn server_name(cluster: &str) -> String {
    format!("{cluster}.server.clustermesh.internal")
}

/// Name, number and addresses of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// Name in the mesh.
    pub name: String,
    /// Number in the mesh.
    pub id: u32,
    /// Ranges of its pods.
    pub pod_cidrs: Vec<IpNetwork>,
    /// Addresses of its nodes.
    pub nodes: Vec<IpAddr>,
    /// `https://HOST:PORT` of its servers.
    pub endpoints: Vec<String>,
}

/// Two things that must differ.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Clash {
    /// One name.
    #[error(
        "both clusters are called {0}; rename one of them (docs/install/kubernetes.md, \"Rename a cluster\")"
    )]
    Name(String),
    /// One number.
    #[error(
        "{a} and {b} both have the id {id}; give one of them another (docs/install/kubernetes.md, \"Rename a cluster\")"
    )]
    Id {
        /// One cluster.
        a: String,
        /// The other.
        b: String,
        /// The number.
        id: u32,
    },
    /// Pods could have one address.
    #[error(
        "pods of {a} ({a_cidr}) and of {b} ({b_cidr}) could have the same addresses; one of them needs another range, or use \
         --allow-overlap (docs/guides/cluster-mesh.md)"
    )]
    PodCidrs {
        /// One cluster.
        a: String,
        /// Its range.
        a_cidr: IpNetwork,
        /// The other.
        b: String,
        /// Its range.
        b_cidr: IpNetwork,
    },
    /// A node of one cluster has the address of a node or pod of the other.
    #[error(
        "node address {address} of {a} is also one of {b}; every node needs an address that the other cluster can reach"
    )]
    Node {
        /// One cluster.
        a: String,
        /// Address of its node.
        address: IpAddr,
        /// The other.
        b: String,
    },
}

impl Clash {
    /// Whether stand-in addresses for pods solve it.
    #[must_use]
    pub fn is_solved_by_stand_ins(&self) -> bool {
        matches!(self, Self::PodCidrs { a_cidr, .. } if a_cidr.is_ipv4())
    }
}

/// Everything that keeps two clusters from being connected.
#[must_use]
pub fn clashes(a: &Facts, b: &Facts) -> Vec<Clash> {
    if a.name == b.name {
        return vec![Clash::Name(a.name.clone())];
    }
    let mut clashes = clashes_with(a, &b.name, b.id, &b.pod_cidrs);
    for (one, other) in [(a, b), (b, a)] {
        let shared = one.nodes.iter().find(|address| {
            other.pod_cidrs.iter().any(|cidr| cidr.contains(**address))
                || other.nodes.contains(address)
        });
        if let Some(address) = shared {
            clashes.push(Clash::Node {
                a: one.name.clone(),
                address: *address,
                b: other.name.clone(),
            });
        }
    }
    clashes
}

/// The same for a cluster of which only name, number and ranges are known.
#[must_use]
pub fn clashes_with(a: &Facts, name: &str, id: u32, pod_cidrs: &[IpNetwork]) -> Vec<Clash> {
    let mut clashes = Vec::new();
    if a.id == id {
        clashes.push(Clash::Id {
            a: a.name.clone(),
            b: name.to_owned(),
            id,
        });
    }
    for a_cidr in &a.pod_cidrs {
        let overlaps =
            |b: &&IpNetwork| a_cidr.contains(b.network()) || b.contains(a_cidr.network());
        if let Some(b_cidr) = pod_cidrs.iter().find(overlaps) {
            clashes.push(Clash::PodCidrs {
                a: a.name.clone(),
                a_cidr: *a_cidr,
                b: name.to_owned(),
                b_cidr: *b_cidr,
            });
        }
    }
    clashes
}

/// Compares a new cluster with those that `own` knows already.
pub(crate) fn clashes_of_peers(
    own: &Facts,
    peers: &BTreeMap<String, Peer>,
    new: &Facts,
    allow_overlap: bool,
) -> Vec<Clash> {
    // Pods in this cluster's own range have stand-ins here, if that is allowed.
    let has_stand_ins = |name: &str, id, pod_cidrs: &[IpNetwork]| {
        let found = clashes_with(own, name, id, pod_cidrs);
        found.iter().any(Clash::is_solved_by_stand_ins)
    };
    let new_has = allow_overlap && has_stand_ins(&new.name, new.id, &new.pod_cidrs);
    let clashes = |(name, peer): (&String, &Peer)| {
        let is_solved =
            new_has || (peer.allow_overlap && has_stand_ins(name, peer.id, &peer.pod_cidrs));
        let mut clashes = clashes_with(new, name, peer.id, &peer.pod_cidrs);
        clashes.retain(|clash| !(is_solved && clash.is_solved_by_stand_ins()));
        clashes
    };
    peers.iter().flat_map(clashes).collect()
}

/// Other names under which a cluster is known: one that was renamed keeps its CA, and its number or the range of its pods.
/// Somebody may have given one CA to several clusters, which differ in both.
pub(crate) fn earlier_names<'a>(
    peers: &'a BTreeMap<String, Peer>,
    cluster: &Facts,
    ca: &str,
) -> Vec<&'a String> {
    let earlier = peers.iter().filter(|(known, peer)| {
        // One range is no sign of one cluster where ranges may overlap.
        let is_sign = |clash: &Clash| !(peer.allow_overlap && clash.is_solved_by_stand_ins());
        **known != cluster.name
            && peer.ca == ca
            && clashes_with(cluster, known, peer.id, &peer.pod_cidrs)
                .iter()
                .any(is_sign)
    });
    earlier.map(|(known, _)| known).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(name: &str, id: u32, cidr: &str, node: &str) -> Facts {
        Facts {
            name: name.to_owned(),
            id,
            pod_cidrs: vec![cidr.parse().unwrap()],
            nodes: vec![node.parse().unwrap()],
            endpoints: Vec::new(),
        }
    }

    #[test]
    fn clusters_must_differ_in_name_id_ranges_and_nodes() {
        let east = facts("east", 1, "10.1.0.0/16", "192.0.2.1");
        assert_eq!(
            clashes(&east, &facts("west", 2, "10.2.0.0/16", "192.0.2.2")),
            []
        );
        for (other, expected) in [
            (
                facts("east", 2, "10.2.0.0/16", "192.0.2.2"),
                "both clusters are called east",
            ),
            (
                facts("west", 1, "10.2.0.0/16", "192.0.2.2"),
                "both have the id 1",
            ),
            (
                facts("west", 2, "10.0.0.0/8", "192.0.2.2"),
                "could have the same addresses",
            ),
            (
                facts("west", 2, "10.1.2.0/24", "192.0.2.2"),
                "could have the same addresses",
            ),
            (
                facts("west", 2, "10.2.0.0/16", "192.0.2.1"),
                "node address 192.0.2.1",
            ),
            (
                facts("west", 2, "10.2.0.0/16", "10.1.0.9"),
                "node address 10.1.0.9",
            ),
        ] {
            let found = clashes(&east, &other);
            assert!(found[0].to_string().contains(expected), "{found:?}");
        }
    }
    #[test]
    fn stand_ins_solve_only_equal_ranges_of_ipv4() {
        let solved = |cidr: &str, other: Facts| -> Vec<bool> {
            let found = clashes(&facts("east", 1, cidr, "192.0.2.1"), &other);
            found.iter().map(Clash::is_solved_by_stand_ins).collect()
        };
        let west = |id, cidr: &str, node: &str| facts("west", id, cidr, node);
        let (range, own) = ("10.1.0.0/16", "192.0.2.2");
        assert_eq!(solved(range, west(2, range, own)), [true]);
        assert_eq!(solved(range, west(1, range, own)), [false, true]);
        assert_eq!(solved("fd01::/48", west(2, "fd01::/48", own)), [false]);
        let inside = solved(range, west(2, range, "10.1.0.9"));
        assert_eq!(inside, [true, false]);
    }

    #[test]
    fn a_renamed_cluster_is_known_by_its_ca() {
        let peer = |id: u32, ca: &str| Peer {
            id,
            ca: ca.to_owned(),
            ..Peer::default()
        };
        let cluster = |name: &str, id: u32| Facts {
            name: name.to_owned(),
            id,
            ..Facts::default()
        };
        // `north` was given the same CA.
        let peers = [
            ("old", 1, "1"),
            ("west", 2, "2"),
            ("east", 1, "1"),
            ("north", 3, "1"),
        ];
        let peers = peers
            .map(|(name, id, ca)| (name.to_owned(), peer(id, ca)))
            .into();
        assert_eq!(earlier_names(&peers, &cluster("east", 1), "1"), ["old"]);
        assert_eq!(earlier_names(&peers, &cluster("west", 2), "2"), [""; 0]);
    }
}
