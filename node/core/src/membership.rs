//! A member's knowledge of its cluster's servers, and its choice among their addresses.
//!
//! The addresses in the configuration file are *seeds*. The servers announce their present ones in each session. A member
//! switches only to a list in which a server has answered, so neither an outage nor an unreachable announcement costs it anything.

use std::collections::BTreeSet;

use clustermesh_api::Endpoint;
use clustermesh_api::facts::Membership;
use serde::{Deserialize, Serialize};

/// A client takes no more.
pub const ENDPOINTS_MAX: usize = 16;

/// The state that a member keeps on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Learnt {
    cluster: String,
    seeds: Vec<String>,
    /// The seeds that no server has ever announced, such as a load balancer. The others are mere copies of an announcement.
    custom_seeds: Vec<String>,
    /// The last announcement.
    replicas: Vec<String>,
    /// Empty if it is unknown.
    enrolment_url: String,
    endpoints: Vec<String>,
    calls_vms: bool,
}

impl Learnt {
    /// Takes the configuration file's values. Edited seeds are used at once, and another cluster starts afresh.
    pub fn seed(&mut self, cluster: &str, seeds: &[String]) {
        if self.cluster != cluster {
            *self = Self {
                cluster: cluster.to_owned(),
                ..Self::default()
            };
        }
        if self.seeds != seeds || self.endpoints.is_empty() {
            self.seeds = seeds.to_vec();
            self.endpoints = seeds.to_vec();
            self.custom_seeds = seeds.to_vec();
            self.custom_seeds.retain(|url| !self.replicas.contains(url));
        }
    }

    /// Takes a server's record. An empty field says nothing.
    pub fn learn(&mut self, record: &Membership) {
        if !record.servers.is_empty() {
            self.calls_vms = record.calls_vms;
            self.replicas = record.servers.iter().take(ENDPOINTS_MAX).cloned().collect();
            self.custom_seeds.retain(|url| !self.replicas.contains(url));
        }
        if !record.enrolment_url.is_empty() {
            self.enrolment_url.clone_from(&record.enrolment_url);
        }
    }

    /// Whether the servers call their VMs after a move.
    #[must_use]
    pub const fn calls_vms(&self) -> bool {
        self.calls_vms
    }

    /// The URLs that the member uses.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// All URLs at which a server is expected.
    #[must_use]
    pub fn candidates(&self) -> Vec<String> {
        let known = [&self.seeds, &self.replicas, &self.endpoints];
        let mut all: BTreeSet<String> = known.into_iter().flatten().cloned().collect();
        // The name by which VMs join outlives the replicas' addresses.
        if let Some(enrolment) = Endpoint::of_url(&self.enrolment_url) {
            // The enrolment port shows the server's certificate too, but takes no session.
            let ports = self
                .ports()
                .into_iter()
                .filter(|port| *port != enrolment.port);
            all.extend(ports.map(|port| Endpoint { port, ..enrolment }.url()));
        }
        all.into_iter().collect()
    }

    /// The ports that a server would have on any node.
    #[must_use]
    pub fn ports(&self) -> BTreeSet<u16> {
        let urls = self.seeds.iter().chain(&self.replicas);
        urls.filter_map(|url| Some(Endpoint::of_url(url)?.port))
            .collect()
    }

    /// Whether an answer at `url` decides the choice, so that nothing needs a probe.
    #[must_use]
    pub fn is_decided_by(&self, url: &str) -> bool {
        let preferred = if self.custom_seeds.is_empty() {
            &self.replicas
        } else {
            &self.custom_seeds
        };
        preferred.iter().any(|known| known == url)
    }

    /// Chooses the endpoints, given the URLs at which a server answers.
    ///
    /// The operator's own addresses win. The replicas come before a name that leads to them: the forwarder needs a stream to each,
    /// and a load balancer hides a VM's address. A list is taken whole, because its silent servers may only be restarting.
    pub fn choose(&mut self, answering: &[String]) {
        let answers = |urls: &[String]| urls.iter().any(|url| answering.contains(url));
        if answers(&self.custom_seeds) {
            self.endpoints.clone_from(&self.seeds);
        } else if answers(&self.replicas) {
            self.endpoints.clone_from(&self.replicas);
        } else if !answering.is_empty() {
            self.endpoints = answering.iter().take(ENDPOINTS_MAX).cloned().collect();
        }
    }

    /// The URLs at which a VM with an expired certificate asks for a new one: the announced one, then its port on the servers
    /// that answer.
    #[must_use]
    pub fn enrolment_urls(&self, answering: &[String]) -> Vec<String> {
        let Some(Endpoint { port, .. }) = Endpoint::of_url(&self.enrolment_url) else {
            return Vec::new();
        };
        let mut urls = vec![self.enrolment_url.clone()];
        for server in answering.iter().filter_map(|url| Endpoint::of_url(url)) {
            let url = Endpoint { port, ..server }.url();
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        urls
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn urls(hosts: &str) -> Vec<String> {
        let url = |host| format!("https://{host}:2379");
        hosts.split_whitespace().map(url).collect()
    }

    fn record(replicas: &str) -> Membership {
        Membership {
            servers: urls(replicas),
            enrolment_url: "https://name:2381".to_owned(),
            ..Membership::default()
        }
    }

    fn member(seeds: &str, replicas: &str) -> Learnt {
        let mut learnt = Learnt::default();
        learnt.seed("a", &urls(seeds));
        learnt.learn(&record(replicas));
        learnt
    }

    #[test]
    fn copied_seeds_follow_the_replicas_and_custom_ones_win() {
        // r3 has replaced r1, which may still be running.
        for (seeds, answering, expected) in [
            ("r1 r2", "r1 r2 name", "r2 r3"),
            ("r1 r2", "name", "name"),
            ("r1 r2", "", "r1 r2"),
            ("lb1 lb2", "lb1 r2", "lb1 lb2"),
            ("lb1 lb2", "r2", "r2 r3"),
        ] {
            let mut learnt = member(seeds, "r1 r2");
            learnt.learn(&record("r2 r3"));
            learnt.choose(&urls(answering));
            assert_eq!(learnt.endpoints(), urls(expected), "{seeds}: {answering}");
        }
    }

    #[test]
    fn a_choice_lasts_until_the_file_changes() {
        let mut learnt = member("r1", "r2");
        learnt.choose(&urls("r2"));
        learnt.seed("a", &urls("r1"));
        assert_eq!(learnt.endpoints(), urls("r2"));
        learnt.seed("a", &urls("r3"));
        assert_eq!(learnt.endpoints(), urls("r3"));
        assert_eq!(learnt.candidates(), urls("name r2 r3"));
        learnt.seed("b", &urls("r3"));
        assert_eq!(learnt.candidates(), urls("r3"));
    }

    #[test]
    fn a_server_on_another_node_keeps_its_ports() {
        let learnt = member("r1", "r1");
        assert_eq!(learnt.ports(), [2379].into());
        let found = urls("[2001:db8::1]");
        let expected = ["https://name:2381", "https://[2001:db8::1]:2381"];
        assert_eq!(learnt.enrolment_urls(&found), expected);
    }

    proptest! {
        #[test]
        fn a_member_uses_a_server_that_answers_and_forgets_no_seed(
            seeds in "([a-f] ){1,3}",
            steps in prop::collection::vec(("([a-f] ){0,20}", "([a-h] ){0,4}"), 1..8),
        ) {
            let mut learnt = member(&seeds, "");
            for (replicas, answering) in steps {
                learnt.learn(&record(&replicas));
                let (before, answering) = (learnt.clone(), urls(&answering));
                learnt.choose(&answering);
                let chosen = learnt.endpoints();
                prop_assert!((1..=ENDPOINTS_MAX).contains(&chosen.len()));
                if answering.is_empty() {
                    prop_assert_eq!(&learnt, &before);
                } else {
                    prop_assert!(chosen.iter().any(|url| answering.contains(url)));
                }
                prop_assert!(urls(&seeds).iter().all(|url| learnt.candidates().contains(url)));
                for url in answering.iter().filter(|url| before.is_decided_by(url)) {
                    let mut unprobed = before.clone();
                    unprobed.choose(std::slice::from_ref(url));
                    prop_assert_eq!(&unprobed, &learnt);
                }
            }
        }
    }
}
