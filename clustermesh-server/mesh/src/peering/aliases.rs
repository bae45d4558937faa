//! Chooses the id and the pod ranges under which this cluster knows a peer with `allow_overlap`.
//!
//! The choices are stored in this cluster's own configuration record. So they survive a change of leader, and the peer reads them there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use clustermesh_api::keys::Kind;
use clustermesh_api::records::{AddressType, Addressing, ClusterConfig, Node, Relayed};
use clustermesh_api::stand_in::{Aliases, POOL_DEFAULT, StandIns};
use ipnetwork::{IpNetwork, Ipv4Network};

use super::config::ConfigRefused;
use super::relay::{self, config_key, config_of, local_networks};
use crate::address::{bounds, canonical, covers, overlaps};
use crate::settings::{ClusterSettings, MAX_CIDRS_PER_CLUSTER};
use crate::{Draft, Reader};

/// One peer gets at most a /8 of mapped addresses, which is a quarter of the default pool.
const MAPPED_ADDRESSES_MAX: u64 = 1 << 24;

/// This cluster's facts for its configuration record, with the stored choices for the peers that it still has.
#[must_use]
pub fn published(reader: &dyn Reader, settings: &ClusterSettings) -> Option<Addressing> {
    // Any peer may give our nodes tunnel addresses. It then tells them from pods by our ranges.
    if settings.overlapping_peers.is_empty() && settings.peer_ranges.is_empty() {
        return None;
    }
    let stored = config_of(reader, &settings.name).and_then(|own| own.extension?.addressing);
    let mut aliases = stored.unwrap_or_default().aliases;
    aliases.retain(|peer, _| settings.overlapping_peers.contains(peer));
    let entry = |peer: &String| Some((peer.clone(), relay::entry(reader, settings, peer)?));
    Some(Addressing {
        pod_cidrs: settings.pod_cidrs.clone(),
        pod_networks: settings.pod_networks.clone(),
        aliases,
        relays: Some(settings.relayed_peers.iter().filter_map(entry).collect()),
    })
}

/// The stored choice for a peer.
#[must_use]
pub fn stored(reader: &dyn Reader, settings: &ClusterSettings, peer: &str) -> Option<Aliases> {
    published(reader, settings)?.aliases.remove(peer)
}

/// Stores a choice for the peer whose configuration is `theirs`. An earlier one stays as far as it can.
/// `ids` are those that peers have here. Returns `None` unless both clusters allow it and can map.
///
/// # Errors
/// The pool has no room.
pub fn choose(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    peer: &str,
    theirs: &ClusterConfig,
    ids: &BTreeMap<u32, String>,
) -> Result<Option<Aliases>, ConfigRefused> {
    let is_allowed =
        settings.overlapping_peers.contains(peer) && theirs.allows_overlap(&settings.name);
    let (true, Some(facts), Some(mut own), Some(mut ours)) = (
        is_allowed,
        theirs.addressing(),
        config_of(draft, &settings.name),
        published(draft, settings),
    ) else {
        return Ok(None);
    };
    let before = ours.aliases.remove(peer);
    let mut taken_ids = BTreeSet::from([settings.id]);
    taken_ids.extend(
        ids.iter()
            .filter(|(_, holder)| *holder != peer)
            .map(|(id, _)| *id),
    );
    taken_ids.extend(ours.aliases.values().map(|other| other.id));
    let kept = before
        .iter()
        .filter(|of| of.real_id == theirs.id)
        .map(|of| of.id);
    // From the top, because operators number their clusters from 1.
    let mut candidates = kept
        .chain([theirs.id])
        .chain((1..=settings.split.max_cluster_id()).rev());
    let id = candidates
        .find(|id| !taken_ids.contains(id))
        .unwrap_or(theirs.id);

    let relayed = relay::entry(draft, settings, peer);
    // Agents of earlier releases translate only to the fixed range. They know no relay.
    let both = settings.pod_cidrs.iter().chain(&facts.pod_cidrs).copied();
    let fixed = StandIns::fixed(both, settings.id, theirs.id).ok();
    let fixed =
        fixed.filter(|_| id == theirs.id && settings.mapped_pool.is_none() && relayed.is_none());
    let reserved = [
        &settings.pod_cidrs[..],
        &settings.service_cidrs,
        &settings.pod_networks,
    ]
    .concat();
    let space = Space {
        pool: settings.mapped_pool,
        maps_all: relayed == Some(Relayed::Separate),
        used: used(draft, settings, peer, &ours.aliases),
        local: local_networks(draft, settings),
        reserved,
        before: before.map(|of| of.ranges).unwrap_or_default(),
        fixed: fixed.unwrap_or_default(),
    };
    let claimed = [&facts.pod_cidrs[..], &facts.pod_networks].concat();
    let ranges = space
        .place(&agreed(settings, peer, &claimed))
        .map_err(|range| ConfigRefused::PoolFull {
            peer: peer.to_owned(),
            range,
        })?;
    let chosen = Aliases {
        real_id: theirs.id,
        id,
        ranges,
    };
    ours.aliases.insert(peer.to_owned(), chosen.clone());
    own.set_addressing(Some(ours));
    draft.guard(config_key(&settings.name));
    draft.put(config_key(&settings.name), own.encode());
    Ok(Some(chosen))
}

/// The parts of the peer's IPv4 ranges that our operator has agreed to. Its word alone reserves nothing beyond them.
fn agreed(settings: &ClusterSettings, peer: &str, claimed: &[IpNetwork]) -> Vec<Ipv4Network> {
    let limits = settings
        .peer_ranges
        .get(peer)
        .map_or(&[][..], |of| &of.pod_cidrs);
    let mut ranges: Vec<Ipv4Network> = Vec::new();
    for &claim in claimed.iter().take(MAX_CIDRS_PER_CLUSTER) {
        let is_whole = limits.is_empty() || limits.iter().any(|limit| covers(*limit, claim));
        let parts = limits.iter().copied().filter(|limit| covers(claim, *limit));
        for part in is_whole.then_some(claim).into_iter().chain(parts) {
            if let IpNetwork::V4(part) = canonical(part)
                && !ranges.iter().any(|other| other.overlaps(part))
            {
                ranges.push(part);
            }
        }
    }
    ranges
}

/// The addresses of our nodes and of other peers.
fn used(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    peer: &str,
    others: &BTreeMap<String, Aliases>,
) -> Vec<IpNetwork> {
    let mut used = settings.machine_networks.clone();
    used.extend(
        others
            .values()
            .flat_map(|of| of.ranges.0.values())
            .map(|range| IpNetwork::V4(*range)),
    );
    let mut prefixes = vec![Kind::Nodes.state_prefix(&settings.name)];
    for (other, agreed) in settings
        .peer_ranges
        .iter()
        .filter(|(other, _)| *other != peer)
    {
        prefixes.push(Kind::Nodes.cache_prefix(other));
        if !others.contains_key(other) {
            used.extend(&agreed.pod_cidrs);
        }
    }
    for kv in prefixes
        .iter()
        .flat_map(|prefix| reader.list(prefix.as_bytes()))
    {
        let node = Node::decode(&kv.value).unwrap_or_default();
        used.extend(
            node.addresses_of(&AddressType::InternalIP)
                .map(IpNetwork::from),
        );
        used.extend(
            node.pod_cidrs()
                .chain(node.pod_networks())
                .map(|cidr| cidr.0),
        );
    }
    used
}

struct Space {
    pool: Option<Ipv4Network>,
    /// The peer is in another network, so any host of ours may have an address of its pods.
    maps_all: bool,
    /// Our own ranges. They displace an earlier choice.
    reserved: Vec<IpNetwork>,
    /// Only new choices avoid these, so that no node's claim can move a peer.
    used: Vec<IpNetwork>,
    /// A new range there is mapped. The operator's pool may lie within them.
    local: Vec<IpNetwork>,
    before: StandIns,
    fixed: StandIns,
}

fn is_free(range: Ipv4Network, taken: &[IpNetwork]) -> bool {
    !taken.iter().any(|other| overlaps(*other, range.into()))
}

impl Space {
    /// Fails with the range for which there is no room.
    fn place(mut self, ranges: &[Ipv4Network]) -> Result<StandIns, Ipv4Network> {
        // Copies are rewritten again when the peer is listed, so no mapped address may also be a real one.
        let real: Vec<IpNetwork> = ranges.iter().map(|range| (*range).into()).collect();
        let mut chosen = self.before.0;
        chosen.retain(|range, mapped| {
            let is_in_pool = self.pool.is_none_or(|pool| pool.is_supernet_of(*mapped));
            ranges.contains(range)
                && is_free(*mapped, &self.reserved)
                && (range == mapped || (is_in_pool && is_free(*mapped, &real)))
        });
        self.used.extend(self.reserved);
        let mut addresses = 0;
        for &range in ranges {
            let mut taken = self.used.clone();
            taken.extend(chosen.values().map(|mapped| IpNetwork::V4(*mapped)));
            let pool = self.pool.unwrap_or(POOL_DEFAULT);
            // Tunnel addresses lie in 240.0.0.0/4.
            let may_stay = |of: Ipv4Network| {
                !self.maps_all
                    && is_free(of, &self.local)
                    && !pool.overlaps(of)
                    && of.broadcast().octets()[0] < 240
            };
            let mapped = match (chosen.get(&range), self.fixed.network(range.into())) {
                (Some(kept), _) => *kept,
                (None, IpNetwork::V4(first)) if may_stay(first) && is_free(first, &taken) => first,
                (None, _) => {
                    taken.extend(&real);
                    first_free(pool, range.prefix(), &taken).ok_or(range)?
                }
            };
            addresses += u64::from(mapped != range) << (32 - range.prefix());
            if addresses > MAPPED_ADDRESSES_MAX {
                return Err(range);
            }
            chosen.insert(range, mapped);
        }
        Ok(StandIns(chosen))
    }
}

fn first_free(pool: Ipv4Network, bits: u8, taken: &[IpNetwork]) -> Option<Ipv4Network> {
    let size = 1_u128 << (32 - bits);
    let (start, end) = bounds(pool.into());
    let taken: BTreeSet<_> = taken
        .iter()
        .filter(|of| of.is_ipv4())
        .map(|of| bounds(*of))
        .collect();
    let mut next = start.next_multiple_of(size);
    for (first, last) in taken {
        if first < next + size && last >= next {
            next = (last + 1).next_multiple_of(size);
        }
    }
    let address = u32::try_from(next)
        .ok()
        .filter(|_| next + size - 1 <= end)?;
    Ipv4Network::new_checked(Ipv4Addr::from_bits(address), bits)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::reader::MapReader;
    use crate::settings::example;

    struct Hub(MapReader, ClusterSettings);

    impl Hub {
        fn new() -> Self {
            let mut store = MapReader::new();
            store.put(config_key("c1"), ClusterConfig::default().encode());
            let node = r#"{"IPAddresses":[{"Type":"InternalIP","IP":"172.30.1.11"}]}"#;
            let mut node = Node::decode(node.as_bytes()).unwrap();
            node.extension.get_or_insert_default().node_networks =
                vec![clustermesh_api::address::Cidr(
                    "172.30.1.0/24".parse().unwrap(),
                )];
            store.put("cilium/state/nodes/v1/c1/n1", node.encode());
            Self(store, example())
        }

        fn connect(&mut self, peer: &str, id: u32, range: &str) -> Result<Aliases, ConfigRefused> {
            self.1.overlapping_peers.insert(peer.to_owned());
            let mut theirs = ClusterConfig {
                id,
                ..ClusterConfig::default()
            };
            theirs.set_overlaps(["c1".to_owned()].into());
            // Ranges after the first are pod networks.
            let mut ranges = range.split(' ').map(|range| range.parse().unwrap());
            theirs.set_addressing(Some(Addressing {
                pod_cidrs: Vec::from_iter(ranges.next()),
                pod_networks: ranges.collect(),
                ..Addressing::default()
            }));
            let mut draft = Draft::new(&self.0);
            let chosen = choose(&mut draft, &self.1, peer, &theirs, &BTreeMap::new())?;
            let written = draft.get(&config_key("c1")).unwrap().value;
            self.0.put(config_key("c1"), written);
            Ok(chosen.unwrap())
        }

        fn shown(&mut self, peer: &str, id: u32, range: &str) -> String {
            let chosen = self.connect(peer, id, range).unwrap();
            format!("{} {}", chosen.id, chosen.ranges.0.values().next().unwrap())
        }
    }

    #[test]
    fn a_peer_keeps_what_is_free_and_gets_aliases_for_the_rest() {
        let mut hub = Hub::new();
        hub.1.relayed_peers.insert("far".to_owned());
        for (peer, id, range, expected) in [
            ("fixed", 2, "10.1.0.0/16", "2 100.66.0.0/16"),
            ("high", 116, "10.1.0.0/16", "116 244.0.0.0/16"),
            ("twin", 1, "10.1.0.0/16", "255 244.1.0.0/16"),
            ("free", 3, "10.3.0.0/16", "3 10.3.0.0/16"),
            ("third", 3, "10.3.0.0/20", "254 244.2.0.0/20"),
            ("large", 4, "10.0.0.0/8", "4 245.0.0.0/8"),
            ("our-nodes", 5, "172.30.0.0/16", "5 244.3.0.0/16"),
            ("far", 6, "10.6.0.0/16", "6 244.4.0.0/16"),
            ("tunnels", 7, "249.0.0.0/16", "7 244.5.0.0/16"),
            ("our-network", 8, "172.30.1.128/25", "8 244.2.16.0/25"),
        ] {
            assert_eq!(hub.shown(peer, id, range), expected, "{peer}");
        }
        hub.1.overlapping_peers.remove("high");
        assert_eq!(hub.shown("twin", 1, "10.1.0.0/16"), "255 244.1.0.0/16");
        hub.1.pod_cidrs.push("10.3.0.0/16".parse().unwrap());
        assert_eq!(hub.shown("free", 3, "10.3.0.0/16"), "3 244.0.0.0/16");
    }

    #[test]
    fn the_copy_of_the_store_has_the_choices() {
        let mut hub = Hub::new();
        hub.shown("first", 1, "10.1.0.0/16");
        let before = hub.shown("second", 1, "10.1.0.0/16");
        let mut selection = crate::store_copy::Selection::new("c1");
        for kv in hub.0.list(b"c") {
            selection.apply(&kv.key, Some(kv.value));
        }
        let records: crate::store_copy::Records =
            serde_json::from_slice(&selection.encode()).unwrap();
        hub.0 = MapReader::new();
        for (key, value) in records {
            hub.0.put(key, value);
        }
        assert_eq!(hub.shown("second", 1, "10.1.0.0/16"), before);
    }

    #[test]
    fn pod_networks_are_mapped_like_pod_cidrs_within_what_the_operator_agreed() {
        let mut hub = Hub::new();
        hub.1.pod_networks = vec!["192.168.0.0/16".parse().unwrap()];
        let mut changed = |peer: &str, id, ranges: &str, agreed: &[&str]| {
            let limits = hub.1.peer_ranges.entry(peer.to_owned()).or_default();
            limits.pod_cidrs = agreed.iter().map(|of| of.parse().unwrap()).collect();
            let chosen = hub.connect(peer, id, ranges).unwrap().ranges.changed();
            let pairs = chosen.0.iter().map(|(real, to)| format!("{real}={to}"));
            Vec::from_iter(pairs).join(" ")
        };
        assert_eq!(
            changed("calico", 2, "10.2.0.0/16 192.168.0.0/16 10.9.0.0/16", &[]),
            "192.168.0.0/16=244.0.0.0/16"
        );
        assert_eq!(
            changed("azure", 3, "10.3.0.0/16 10.1.0.0/16 10.9.0.0/16", &[]),
            "10.1.0.0/16=244.1.0.0/16 10.9.0.0/16=244.2.0.0/16"
        );
        assert_eq!(
            changed(
                "confined",
                4,
                "10.4.0.0/16 192.168.0.0/16",
                &["10.4.0.0/16"]
            ),
            ""
        );
    }

    #[test]
    fn the_operator_limits_the_pool_and_the_claims() {
        let mut hub = Hub::new();
        assert!(hub.connect("greedy", 2, "10.0.0.0/7").is_err());
        hub.1.mapped_pool = "198.18.0.0/16".parse().ok();
        hub.1
            .peer_ranges
            .entry("greedy".to_owned())
            .or_default()
            .pod_cidrs = vec!["10.1.0.0/16".parse().unwrap()];
        assert_eq!(hub.shown("greedy", 2, "0.0.0.0/0"), "2 198.18.0.0/16");
        let refusal = hub.connect("late", 3, "10.1.0.0/24").unwrap_err();
        assert!(refusal.to_string().contains("cluster.mapped_pool"));
    }

    proptest! {
        #[test]
        fn choices_never_collide_and_never_move(peers in prop::collection::vec((1..4_u32, 0..4_u8, 12..24_u8), 1..12)) {
            let mut hub = Hub::new();
            let mut round = || Vec::from_iter(peers.iter().enumerate().map(|(n, (id, second, bits))| {
                hub.connect(&format!("p{n}"), *id, &format!("10.{second}.0.0/{bits}")).unwrap()
            }));
            let chosen = round();
            prop_assert_eq!(&round(), &chosen);
            let (mut ids, mut taken) = (BTreeSet::from([1]), example().pod_cidrs);
            for one in chosen {
                prop_assert!(ids.insert(one.id));
                for (real, mapped) in one.ranges.0 {
                    prop_assert!(real.prefix() == mapped.prefix() && is_free(mapped, &taken));
                    taken.push(mapped.into());
                }
            }
        }
    }
}
