//! Decides where a peer's servers are dialled after its replicas have been replaced.
//!
//! The configured endpoints are *seeds*. A peer's list of replicas counts only if we dial one of their hosts. Otherwise a load
//! balancer, a NAT or a name is between us, and those addresses may mean other hosts in our network. The same holds for the
//! URLs that a peer *advertises*, such as its node ports. Those are also tried when no endpoint answers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_api::Endpoint;
use clustermesh_api::keys::ALLOC_PREFIX;
use clustermesh_keyspace::reader::Reader;
use clustermesh_rpc::v1::ServerAddresses;
use serde::{Deserialize, Serialize};

/// A client takes no more.
const ENDPOINTS_MAX: usize = 16;
const NODES_MAX: usize = 64;

/// The stored addresses of one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerAddresses {
    seeds: Vec<String>,
    /// The seeds that have never been a replica's address. They stay in use.
    custom_seeds: Vec<String>,
    replicas: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    advertised: BTreeSet<String>,
    /// Some of the peer's nodes. Unlike the copy of its records, these outlast the loss of our store.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    nodes: BTreeSet<IpAddr>,
}

/// The key of a peer's addresses.
#[must_use]
pub fn key(peer: &str) -> String {
    format!("{ALLOC_PREFIX}peer-addresses/{peer}")
}

impl PeerAddresses {
    /// Reads them. An edit of the seeds discards all that was learnt.
    #[must_use]
    pub fn read(reader: &dyn Reader, peer: &str, seeds: &[String]) -> Self {
        let stored = reader
            .get(key(peer).as_bytes())
            .and_then(|kv| serde_json::from_slice::<Self>(&kv.value).ok());
        stored
            .filter(|stored| stored.seeds == seeds)
            .unwrap_or_else(|| Self {
                seeds: seeds.to_vec(),
                custom_seeds: seeds.to_vec(),
                replicas: BTreeSet::new(),
                advertised: BTreeSet::new(),
                nodes: BTreeSet::new(),
            })
    }

    /// The value to store.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// The URLs to dial.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.custom_seeds
            .iter()
            .chain(&self.replicas)
            .take(ENDPOINTS_MAX)
            .cloned()
            .collect()
    }

    /// Whether the peer is dialled at its replicas' own addresses.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        !self.replicas.is_empty() && self.replicas.is_disjoint(&self.advertised)
    }

    /// The URLs to try when no endpoint answers.
    #[must_use]
    pub fn fallbacks(&self) -> Vec<String> {
        self.advertised.iter().chain(&self.seeds).cloned().collect()
    }

    /// The port of the peer's servers.
    #[must_use]
    pub fn port(&self) -> Option<u16> {
        self.endpoints()
            .iter()
            .find_map(|url| Some(Endpoint::parse(url)?.port))
    }

    /// Those of `urls` that may be dialled, if somebody names them for this peer.
    #[must_use]
    pub fn usable(&self, urls: &[String]) -> Vec<String> {
        usable(self.endpoints().first().map_or("", String::as_str), urls)
    }

    /// The remembered nodes.
    pub fn nodes(&self) -> impl Iterator<Item = IpAddr> {
        self.nodes.iter().copied()
    }

    /// Remembers some of the `present` nodes. Those that are remembered stay, so autoscaling causes few writes.
    pub fn learn_nodes(&mut self, present: &BTreeSet<IpAddr>) {
        // A new store has not copied them yet.
        if present.is_empty() {
            return;
        }
        self.nodes.retain(|node| present.contains(node));
        let room = NODES_MAX.saturating_sub(self.nodes.len());
        let added = Vec::from_iter(present.difference(&self.nodes).take(room).copied());
        self.nodes.extend(added);
    }

    /// Whether the peer is known only by addresses that end with its nodes. With `moves`, its replicas' own addresses do.
    #[must_use]
    pub fn is_ephemeral(&self, dialled: &str, told: &ServerAddresses, moves: bool) -> bool {
        let is_name =
            |url: &String| split(url).is_some_and(|endpoint| endpoint.address().is_none());
        !self.endpoints().iter().any(is_name)
            && self.replicas.contains(dialled)
            && (told.ephemeral || (moves && !self.advertised.contains(dialled)))
    }

    /// Takes the addresses that the server at `dialled` has named.
    pub fn learn(&mut self, dialled: &str, told: &ServerAddresses) {
        if split(dialled).is_none() {
            return;
        }
        let endpoints = self.endpoints();
        let is_dialled = |urls: &BTreeSet<String>| {
            urls.contains(dialled) || endpoints.iter().any(|url| urls.contains(url))
        };
        let was_dialled = is_dialled(&self.advertised);
        let advertised = usable(dialled, &told.advertised);
        // A server that has just started may not know them yet.
        if !advertised.is_empty() {
            self.advertised = advertised.into_iter().collect();
        }
        let replicas = usable(dialled, &told.replicas);
        let is_routed = is_dialled(&replicas.iter().cloned().collect());
        let follows_advertised = !is_routed && (was_dialled || is_dialled(&self.advertised));
        if follows_advertised {
            self.replicas = self
                .advertised
                .iter()
                .take(ENDPOINTS_MAX - 1)
                .cloned()
                .collect();
        } else {
            self.learn_replicas(dialled, &replicas);
        }
        // Only this one is known to work, and relay links do not search.
        if self.advertised.contains(dialled)
            || (follows_advertised && !self.custom_seeds.iter().any(|seed| seed == dialled))
        {
            self.replicas.insert(dialled.to_owned());
        }
        self.custom_seeds
            .retain(|seed| !self.replicas.contains(seed));
    }

    fn learn_replicas(&mut self, dialled: &str, announced: &[String]) {
        let announced = Vec::from_iter(announced.iter().filter_map(|url| split(url)));
        let endpoints = self.endpoints();
        let known: Vec<Endpoint<'_>> = endpoints
            .iter()
            .map(String::as_str)
            .chain([dialled])
            .filter_map(split)
            .collect();
        let is_replica =
            |known: &&Endpoint<'_>| announced.iter().any(|other| other.host == known.host);
        if known.iter().any(|endpoint| announced.contains(endpoint)) {
            self.replicas = announced.iter().map(|endpoint| endpoint.url()).collect();
        } else if let Some(&Endpoint { port, .. }) = known.iter().rfind(is_replica) {
            self.replicas = announced
                .iter()
                .map(|endpoint| Endpoint { port, ..*endpoint }.url())
                .collect();
        } else if !endpoints.iter().any(|endpoint| endpoint == dialled) {
            // A search has found it at an address that it does not announce.
            self.replicas = [dialled.to_owned()].into();
        }
    }
}

/// Returns those of a peer's `urls` that may be dialled, if the peer is known by the URL `known`.
fn usable(known: &str, urls: &[String]) -> Vec<String> {
    let Some(known) = split(known) else {
        return Vec::new();
    };
    urls.iter()
        .filter_map(|url| split(url))
        .filter(|endpoint| is_local(known) || !is_local(*endpoint))
        // A name could resolve to anything.
        .filter(|endpoint| known.address().is_none() || endpoint.address().is_some())
        .take(ENDPOINTS_MAX)
        .map(Endpoint::url)
        .collect()
}

/// Returns host and port of a well-formed URL.
fn split(url: &str) -> Option<Endpoint<'_>> {
    let endpoint = Endpoint::of_url(url)?;
    // Resolvers read a host such as 2130706433 or 0x7f.1 as an address.
    let is_name = endpoint
        .host
        .rsplit('.')
        .next()?
        .starts_with(char::is_alphabetic)
        && !endpoint.host.contains('_');
    (is_name || endpoint.address().is_some()).then_some(endpoint)
}

/// Whether the host would mean our own machine or link.
fn is_local(endpoint: Endpoint<'_>) -> bool {
    match endpoint.address().map(|address| address.to_canonical()) {
        Some(address) if address.is_loopback() || address.is_unspecified() => true,
        Some(IpAddr::V4(address)) => address.is_link_local(),
        Some(IpAddr::V6(address)) => address.is_unicast_link_local(),
        None => endpoint.host.eq_ignore_ascii_case("localhost"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use clustermesh_keyspace::MapReader;

    fn urls(hosts: impl IntoIterator<Item = u8>, port: u16) -> Vec<String> {
        hosts
            .into_iter()
            .map(|host| format!("https://192.0.2.{host}:{port}"))
            .collect()
    }

    fn seeded(seeds: &[String]) -> PeerAddresses {
        PeerAddresses::read(&MapReader::default(), "west", seeds)
    }

    #[test]
    fn replicas_are_followed_at_the_dialled_port_until_the_seeds_are_edited() {
        for port in [2379, 443] {
            let (mut reader, seeds) = (MapReader::default(), urls([1], port));
            for first in 1..6 {
                let mut known = PeerAddresses::read(&reader, "west", &seeds);
                known.learn(
                    &known.endpoints()[0],
                    &told(urls(first..first + 3, 2379), []),
                );
                assert_eq!(known.endpoints(), urls(first..first + 3, port));
                reader.put(key("west"), known.encode());
            }
            let edited = urls([9], port);
            assert_eq!(
                PeerAddresses::read(&reader, "west", &edited).endpoints(),
                edited
            );
        }
    }

    fn told(
        replicas: impl Into<Vec<String>>,
        advertised: impl Into<Vec<String>>,
    ) -> ServerAddresses {
        ServerAddresses {
            replicas: replicas.into(),
            advertised: advertised.into(),
            ..ServerAddresses::default()
        }
    }

    #[test]
    fn node_ports_are_followed_and_only_another_address_is_stable() {
        let ports = |first: u8| ServerAddresses {
            ephemeral: true,
            ..told(urls([50], 2379), urls(first..first + 2, 30443))
        };
        let (seeds, balancer) = (urls(1..3, 30443), urls([100], 443));
        let (mut known, mut balanced) = (seeded(&seeds), seeded(&balancer));
        for first in [1, 2, 7] {
            known.learn(&seeds[0], &ports(first));
            assert!(known.endpoints().contains(&seeds[0]) && !known.is_direct());
            known.learn(&ports(first).advertised[0], &ports(first));
            assert_eq!(known.endpoints(), ports(first).advertised);
            assert!(known.is_ephemeral(&known.endpoints()[0], &ports(first), false));
            balanced.learn(&balancer[0], &ports(first));
            assert_eq!(balanced.endpoints(), balancer);
            assert!(balanced.fallbacks().starts_with(&ports(first).advertised));
            assert!(!balanced.is_ephemeral(&balancer[0], &ports(first), true));
        }
        let stable = told([], balancer.clone());
        known.learn(&balancer[0], &stable);
        assert_eq!(known.endpoints(), balancer);
        assert!(!known.is_ephemeral(&balancer[0], &stable, true));
    }

    #[test]
    fn a_routed_pair_returns_from_a_public_address() {
        let (private, public) = (urls([1], 2379), urls([9], 443));
        let (mut known, both) = (seeded(&private), told(private.clone(), public.clone()));
        known.learn(&public[0], &both);
        assert_eq!(known.endpoints(), [private.clone(), public].concat());
        known.learn(&private[0], &both);
        assert_eq!(known.endpoints(), private);
    }

    #[test]
    fn remembered_nodes_stay_while_they_exist() {
        let nodes = |hosts: std::ops::Range<u8>| {
            BTreeSet::from_iter(hosts.map(|host| IpAddr::from([192, 0, 2, host])))
        };
        let mut known = seeded(&urls([1], 2379));
        for (present, expected) in [
            (100..200, 100..164),
            (1..200, 100..164),
            (0..0, 100..164),
            (1..3, 1..3),
        ] {
            known.learn_nodes(&nodes(present));
            assert_eq!(known.nodes, nodes(expected));
        }
    }

    #[test]
    fn a_load_balancer_is_not_bypassed() {
        let seeds = urls([100], 2379);
        let mut known = seeded(&seeds);
        known.learn(&seeds[0], &told(urls(1..4, 2379), []));
        assert_eq!(known, seeded(&seeds));
    }

    #[test]
    fn local_and_malformed_addresses_are_ignored() {
        let seeds = urls([1], 2379);
        let hosts = [
            "localhost",
            "127.0.0.1",
            "[::ffff:127.0.0.1]",
            "[fe80::1]",
            "2130706433",
            "a/b",
            "other.example",
            "",
            "192.0.2.1",
        ];
        let mut known = seeded(&seeds);
        let named = hosts.map(|host| format!("https://{host}:2379"));
        known.learn(&seeds[0], &told(named.clone(), []));
        assert_eq!(known.endpoints(), seeds);
        known.learn(&seeds[0], &told([], named));
        assert_eq!(known.endpoints(), seeds);
    }

    proptest! {
        #[test]
        fn any_announcement_leaves_a_bounded_list(
            announced in prop::collection::vec("https://(192\\.0\\.2\\.[0-9]|.{0,9}):[0-9]{0,5}", 0..60),
            advertised in 0..60_usize,
        ) {
            let seeds = urls([1], 2379);
            let mut known = seeded(&seeds);
            known.learn(&seeds[0], &told(announced.clone(), &announced[advertised.min(announced.len())..]));
            prop_assert!((1..=ENDPOINTS_MAX).contains(&known.endpoints().len()));
        }
    }
}
