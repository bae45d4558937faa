//! The search for servers that have moved. Agents, a peer's link and a restored cluster each supply their own leads.
//!
//! The result only says where to try. The server there must still show its certificate.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use rand::seq::SliceRandom as _;
use tokio::task::JoinSet;

use crate::referral;

const NODES_PER_ROUND: usize = 64;

/// The caller's hints at the servers' new addresses.
#[derive(Debug, Default)]
pub struct Leads {
    /// URLs that a server has had, or has been said to have.
    pub urls: Vec<String>,
    /// Hosts from which a server has called.
    pub hosts: Vec<IpAddr>,
    /// Nodes that have had a server's data. Every round tries them.
    pub homes: Vec<IpAddr>,
    /// Other nodes, to which Kubernetes may have moved it. Every round tries the next ones.
    pub nodes: Vec<IpAddr>,
    /// A server has the same ports on every host.
    pub ports: BTreeSet<u16>,
    /// Whether those nodes are also asked for a [`referral`].
    pub asks_nodes: bool,
}

/// The progress of one search.
#[derive(Debug, Default)]
pub struct Locator {
    untried: Vec<IpAddr>,
}

impl Locator {
    /// Returns the URLs of the next round. `admit` chooses among those that a node has named.
    pub async fn candidates(
        &mut self,
        leads: Leads,
        admit: impl Fn(&[String]) -> Vec<String>,
    ) -> BTreeSet<String> {
        if self.untried.is_empty() {
            self.untried = leads.nodes;
            // All members search at the same time, and must not all probe the same nodes.
            self.untried.shuffle(&mut rand::rng());
        }
        let rest = self.untried.len().saturating_sub(NODES_PER_ROUND);
        let nodes = [leads.homes, self.untried.split_off(rest)].concat();
        let mut urls = BTreeSet::from_iter(leads.urls);
        for host in leads.hosts.iter().chain(&nodes) {
            let url = |port: &u16| format!("https://{}", SocketAddr::new(*host, *port));
            urls.extend(leads.ports.iter().map(url));
        }
        let asked = nodes.into_iter().filter(|_| leads.asks_nodes);
        let answers = JoinSet::from_iter(asked.map(referral::ask))
            .join_all()
            .await;
        urls.extend(answers.iter().flatten().flat_map(|named| admit(named)));
        urls
    }

    /// Whether the rounds so far have tried every node equally often.
    #[must_use]
    pub const fn has_tried_all(&self) -> bool {
        self.untried.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_round_tries_the_likely_hosts_and_all_nodes_get_their_turn() {
        let host = |number| IpAddr::from([192, 0, 2, number]);
        let (mut locator, mut tried) = (Locator::default(), BTreeSet::new());
        for (expected, is_last) in [(67, false), (67, false), (25, true)] {
            let leads = Leads {
                urls: vec!["https://west.example:443".to_owned()],
                hosts: vec![host(200)],
                homes: vec![host(201)],
                nodes: (0..150).map(host).collect(),
                ports: [2379].into(),
                asks_nodes: false,
            };
            let urls = locator.candidates(leads, <[String]>::to_vec).await;
            assert!(urls.contains("https://192.0.2.201:2379"));
            assert_eq!((urls.len(), locator.has_tried_all()), (expected, is_last));
            tried.extend(urls);
        }
        assert_eq!(tried.len(), 153);
    }
}
