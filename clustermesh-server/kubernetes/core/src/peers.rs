//! Two clusters that are to know each other: what each says of itself, and what must not be the same. Pure.

pub mod accepted;

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_api::Endpoint;
use clustermesh_api::peer_secret::Peer;
use ipnetwork::IpNetwork;

/// The address in a server's URL; `None` if it has a name.
#[must_use]
pub fn host(url: &str) -> Option<IpAddr> {
    Endpoint::of_url(url)?.address()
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
        "{a} and {b} both have the id {id}; allow overlap in both, or give one of them another (docs/install/kubernetes.md, \"Rename a cluster\")"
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
        "pods of {a} ({a_cidr}) and of {b} ({b_cidr}) could have the same addresses; one of them needs another range, or both need \
         allowOverlap, which maps IPv4 ranges (docs/guides/cluster-mesh.md)"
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
        "node address {address} of {a} is also one of {b}; connect such clusters through an entry point (docs/guides/entry-point.md)"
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
    /// Whether a mapped range or another id solves it.
    #[must_use]
    pub fn is_solved_by_stand_ins(&self) -> bool {
        match self {
            Self::Id { .. } => true,
            Self::PodCidrs { a_cidr, .. } => a_cidr.is_ipv4(),
            Self::Name(_) | Self::Node { .. } => false,
        }
    }
}

/// Everything that keeps `own`, which has `others` as peers, from connecting to `new` with these two settings.
#[must_use]
pub fn clashes(
    own: &Facts,
    others: &BTreeMap<String, Peer>,
    new: &Facts,
    allow_overlap: bool,
    relay: bool,
) -> Vec<Clash> {
    if own.name == new.name {
        return vec![Clash::Name(own.name.clone())];
    }
    let mut found = clashes_with(own, &new.name, new.id, &new.pod_cidrs);
    // A peer with `allow_overlap` has made way for a connection that existed before it.
    let is_known = others
        .get(&new.name)
        .is_some_and(|known| known.id == new.id && known.pod_cidrs == new.pod_cidrs);
    for (name, peer) in others {
        if *name == new.name || (is_known && peer.allow_overlap) {
            continue;
        }
        found.extend(clashes_with(new, name, peer.id, &peer.pod_cidrs));
    }
    found.retain(|clash| !(allow_overlap && clash.is_solved_by_stand_ins()));
    let has_pod = |of: &Facts, ip: IpAddr| of.pod_cidrs.iter().any(|cidr| cidr.contains(ip));
    let has_tunnel_addresses = relay && new.nodes.iter().any(IpAddr::is_ipv4);
    let ours = own
        .nodes
        .iter()
        .find(|ip| has_pod(new, **ip) && !(allow_overlap && ip.is_ipv4()));
    let theirs = new
        .nodes
        .iter()
        .find(|ip| !has_tunnel_addresses && (has_pod(own, **ip) || own.nodes.contains(ip)));
    for (address, one, other) in [(ours, own, new), (theirs, new, own)] {
        found.extend(address.map(|address| Clash::Node {
            a: one.name.clone(),
            address: *address,
            b: other.name.clone(),
        }));
    }
    found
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

/// Other names under which a cluster is known: one that was renamed keeps its CA, and its number or the range of its pods.
/// Somebody may have given one CA to several clusters, which differ in both.
pub fn earlier_names<'a>(
    peers: &'a BTreeMap<String, Peer>,
    cluster: &Facts,
    ca: &str,
) -> Vec<&'a String> {
    let earlier = peers.iter().filter(|(known, peer)| {
        // One range is no sign of one cluster where ranges may overlap.
        let is_sign = |clash: &Clash| {
            !(peer.allow_overlap
                && matches!(clash, Clash::PodCidrs { a_cidr, .. } if a_cidr.is_ipv4()))
        };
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
            clashes(
                &east,
                &BTreeMap::new(),
                &facts("west", 2, "10.2.0.0/16", "192.0.2.2"),
                false,
                false
            ),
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
            let found = clashes(&east, &BTreeMap::new(), &other, false, false);
            assert!(found[0].to_string().contains(expected), "{found:?}");
        }
    }

    #[test]
    fn overlap_solves_ids_and_ipv4_ranges_and_the_relay_solves_nodes() {
        let left = |range: &str, allow_overlap, relay| {
            let [east, west] = ["east", "west"].map(|name| facts(name, 1, range, "192.0.2.1"));
            let third = Peer {
                id: 1,
                pod_cidrs: east.pod_cidrs.clone(),
                ..Peer::default()
            };
            clashes(
                &east,
                &[("north".to_owned(), third)].into(),
                &west,
                allow_overlap,
                relay,
            )
            .len()
        };
        assert_eq!(left("10.0.0.0/8", false, false), 5);
        assert_eq!(left("10.0.0.0/8", false, true), 4);
        assert_eq!(left("10.0.0.0/8", true, false), 1);
        assert_eq!(left("10.0.0.0/8", true, true), 0);
        assert_eq!(left("fd01::/48", true, true), 2);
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
