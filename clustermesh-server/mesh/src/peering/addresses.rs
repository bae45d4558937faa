//! Decides where a peer's servers are dialled after its replicas have been replaced.
//!
//! The configured endpoints are *seeds*. A peer's list of replicas counts only if we dial one of their hosts. Otherwise a load
//! balancer, a NAT or a name is between us, and those addresses may mean other hosts in our network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_api::keys::ALLOC_PREFIX;
use serde::{Deserialize, Serialize};

use crate::reader::Reader;

/// A client takes no more.
const ENDPOINTS_MAX: usize = 16;
const HOST_BYTES_MAX: usize = 253;

/// The stored addresses of one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerAddresses {
    seeds: Vec<String>,
    /// The seeds that have never been a replica's address. They stay in use.
    custom_seeds: Vec<String>,
    replicas: BTreeSet<String>,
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
        !self.replicas.is_empty()
    }

    /// Takes the client URLs that the server at `dialled` has announced.
    pub fn learn(&mut self, dialled: &str, announced: &[String]) {
        let Some((dialled_host, _)) = split(dialled) else {
            return;
        };
        let usable = announced.iter().filter_map(|url| split(url));
        let usable = usable.filter(|(host, _)| is_local(dialled_host) || !is_local(host));
        // A name could resolve to anything.
        let usable = usable
            .filter(|(host, _)| address_of(dialled_host).is_none() || address_of(host).is_some());
        let announced: Vec<(&str, u16)> = usable.take(ENDPOINTS_MAX).collect();
        let endpoints = self.endpoints();
        let known: Vec<(&str, u16)> = endpoints
            .iter()
            .map(String::as_str)
            .chain([dialled])
            .filter_map(split)
            .collect();
        let url = |host: &str, port: u16| format!("https://{host}:{port}");
        let is_replica = |host: &str| announced.iter().any(|(other, _)| *other == host);
        if known.iter().any(|endpoint| announced.contains(endpoint)) {
            self.replicas = announced
                .iter()
                .map(|(host, port)| url(host, *port))
                .collect();
        } else if let Some((_, entry_port)) = known.iter().rfind(|(host, _)| is_replica(host)) {
            self.replicas = announced
                .iter()
                .map(|(host, _)| url(host, *entry_port))
                .collect();
        } else if !endpoints.iter().any(|endpoint| endpoint == dialled) {
            // A search has found it at an address that it does not announce.
            self.replicas = [dialled.to_owned()].into();
        }
        self.custom_seeds
            .retain(|seed| !self.replicas.contains(seed));
    }
}

/// Returns host and port of a well-formed URL.
fn split(url: &str) -> Option<(&str, u16)> {
    let (host, port) = url
        .strip_prefix("https://")?
        .trim_end_matches('/')
        .rsplit_once(':')?;
    // Resolvers read a host such as 2130706433 or 0x7f.1 as an address.
    let is_name = host.len() <= HOST_BYTES_MAX
        && host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
        && host.rsplit('.').next()?.starts_with(char::is_alphabetic);
    (is_name || address_of(host).is_some()).then_some((host, port.parse().ok()?))
}

fn address_of(host: &str) -> Option<IpAddr> {
    match host.strip_prefix('[') {
        Some(rest) => Some(IpAddr::V6(rest.strip_suffix(']')?.parse().ok()?).to_canonical()),
        None => host.parse().ok().map(IpAddr::V4),
    }
}

/// Whether the host would mean our own machine or link.
fn is_local(host: &str) -> bool {
    match address_of(host) {
        Some(address) if address.is_loopback() || address.is_unspecified() => true,
        Some(IpAddr::V4(address)) => address.is_link_local(),
        Some(IpAddr::V6(address)) => address.is_unicast_link_local(),
        None => host.eq_ignore_ascii_case("localhost"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::MapReader;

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
                known.learn(&known.endpoints()[0], &urls(first..first + 3, 2379));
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

    #[test]
    fn a_load_balancer_is_not_bypassed() {
        let seeds = urls([100], 2379);
        let mut known = seeded(&seeds);
        known.learn(&seeds[0], &urls(1..4, 2379));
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
        known.learn(&seeds[0], &hosts.map(|host| format!("https://{host}:2379")));
        assert_eq!(known.endpoints(), seeds);
    }

    proptest! {
        #[test]
        fn any_announcement_leaves_a_bounded_list(
            announced in prop::collection::vec("https://(192\\.0\\.2\\.[0-9]|.{0,9}):[0-9]{0,5}", 0..60),
        ) {
            let seeds = urls([1], 2379);
            let mut known = seeded(&seeds);
            known.learn(&seeds[0], &announced);
            prop_assert!((1..=ENDPOINTS_MAX).contains(&known.endpoints().len()));
        }
    }
}
