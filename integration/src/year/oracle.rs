//! The promises of each round. Pure, and written from the docs: it never looks at the programs.
//!
//! A round is one step of the schedule and its check. Payloads carry its number, so a late observation meets the right rules.

use std::collections::BTreeSet;

use super::facts::{
    CLUSTERS, Fact, Facts, Name, Pair, VM_BEHIND_NAT, VMS, cluster_of, members_of, pairs,
};

/// A prohibition binds after so many rounds. The first one's check proves that the records have arrived, and the
/// second that the agents have gone on from there.
const ROUNDS_TO_BIND: usize = 2;

#[derive(Debug, Default)]
struct Round {
    talking: BTreeSet<Pair>,
    barred: BTreeSet<Pair>,
    encrypted: BTreeSet<Pair>,
}

/// The promises of all rounds so far. Rounds count from 1.
#[derive(Debug, Default)]
pub struct Oracle {
    rounds: Vec<Round>,
}

impl Oracle {
    /// Begins a round that ends with these facts.
    pub fn advance(&mut self, facts: &Facts) {
        let none = Round::default();
        let last = self.rounds.last().unwrap_or(&none);
        // Two members that talk go on without any server. To begin, both need current records.
        let talking = pairs().filter(|&(from, to)| {
            let are_informed = facts.follows(from, to) && facts.follows(to, from);
            facts.has_path((from, to)) && (are_informed || last.talking.contains(&(from, to)))
        });
        // A removal acts where it has arrived, and stays in force there.
        let barred = pairs().filter(|&(from, to)| {
            let knows = |source| facts.follows(to, source) || last.barred.contains(&(from, to));
            facts.has(Fact::Removed, from) && knows(from)
                || facts.is_unlisted((from, to)) && knows(to)
        });
        let encrypted = pairs().filter(|&(from, to)| {
            let is_member = |end| !facts.has(Fact::Removed, end);
            let has_vm = VMS.contains(&from) || VMS.contains(&to);
            let is_wanted = facts.has(Fact::EncryptsAll, from) || has_vm;
            cluster_of(from) != cluster_of(to)
                || [from, to].contains(&VM_BEHIND_NAT)
                || is_wanted && is_member(from) && is_member(to)
        });
        let round = Round {
            talking: talking.collect(),
            barred: barred.collect(),
            encrypted: encrypted.collect(),
        };
        self.rounds.push(round);
    }

    /// The number of the present round.
    #[must_use]
    pub fn round(&self) -> usize {
        self.rounds.len()
    }

    fn throughout(&self, first: usize, last: usize, holds: impl Fn(&Round) -> bool) -> bool {
        let rounds = self.rounds.get(first.saturating_sub(1)..last);
        rounds.is_some_and(|rounds| !rounds.is_empty() && rounds.iter().all(holds))
    }

    /// Whether the pair must talk at the end of this round.
    #[must_use]
    pub fn must_talk(&self, pair: Pair) -> bool {
        self.rounds
            .last()
            .is_some_and(|round| round.talking.contains(&pair))
    }

    /// Whether the pair had to talk without a break since before the round `first` began.
    #[must_use]
    pub fn is_covered_since(&self, pair: Pair, first: usize) -> bool {
        first > 1
            && self.throughout(first - 1, self.round(), |round| {
                round.talking.contains(&pair)
            })
    }

    /// Whether a packet that was sent in the round `sent` must not arrive under the rules of the round `arrived`.
    ///
    /// WireGuard queues a sender's packets until a handshake succeeds. So they may arrive once the sender is admitted again.
    #[must_use]
    pub fn is_barred(&self, pair: Pair, sent: usize, arrived: usize) -> bool {
        let last = sent.max(arrived);
        self.throughout(sent.saturating_sub(ROUNDS_TO_BIND), last, |round| {
            round.barred.contains(&pair)
        })
    }

    /// Whether a packet that was sent in this round must be encrypted.
    #[must_use]
    pub fn is_encrypted(&self, pair: Pair, sent: usize) -> bool {
        self.throughout(sent.saturating_sub(ROUNDS_TO_BIND), sent, |round| {
            round.encrypted.contains(&pair)
        })
    }
}

/// Whether a fault, and no operator's order, is sure to fail the calls of this pair.
fn fails(facts: &Facts, (from, to): Pair) -> bool {
    let is_wanted = facts.has(Fact::Removed, to) || facts.is_unlisted((to, from));
    // Other pairs may have a path through the NAT, without the relay.
    let is_cut = !facts.is_present(to)
        || !facts.are_linked((from, to))
        || [from, to].contains(&VM_BEHIND_NAT) && !facts.has_path((from, to));
    // A removal from the peers may not have reached the receiver, as while its server is down.
    let may_not_know = facts.is_unlisted((from, to))
        && facts.is_present(to)
        && !facts.follows(to, to)
        && ![from, to]
            .into_iter()
            .any(|end| facts.has(Fact::Partitioned, end));
    facts.is_present(from) && is_cut && !is_wanted && !may_not_know
}

/// The pairs of the cluster's members whose calls fail.
pub fn failing_pairs(facts: &Facts, cluster: Name) -> impl Iterator<Item = Pair> {
    pairs().filter(move |pair| cluster_of(pair.0) == cluster && fails(facts, *pair))
}

/// A fault that a cluster's status must name.
#[derive(Debug, PartialEq, Eq)]
pub struct Cause {
    /// One of its members, or a peer.
    pub subject: Name,
    /// Any of these conditions is right.
    pub codes: &'static [&'static str],
}

/// The faults that the cluster's server can know of, whether or not calls fail.
#[must_use]
pub fn causes(facts: &Facts, cluster: Name) -> Vec<Cause> {
    let mut found = Vec::new();
    if facts.has(Fact::ServerDown, cluster) {
        return found;
    }
    let mut add =
        |subject: Name, codes: &'static [&'static str]| found.push(Cause { subject, codes });
    // Only a connected agent can report probes.
    let has_witness = members_of(cluster).any(|member| facts.follows(member, member));
    for member in members_of(cluster).filter(|member| !facts.has(Fact::Removed, member)) {
        if facts.has(Fact::Off, member) && has_witness {
            add(member, &["node-dead"]);
        } else if !facts.follows(member, member) {
            add(member, &["agent-disconnected", "node-dead"]);
        }
    }
    for peer in CLUSTERS
        .into_iter()
        .filter(|peer| !facts.is_unlisted((*peer, cluster)))
    {
        if facts.has(Fact::ServerDown, peer) || !facts.are_linked((cluster, peer)) {
            add(peer, &["peer-disconnected"]);
        }
    }
    found
}

/// Whether the cluster's views must be green, or must not. `None`: both are right, as after a deliberate removal.
#[must_use]
pub fn must_be_green(facts: &Facts, cluster: Name) -> Option<bool> {
    // A relay in only one of two clusters is an unfinished change, of which both warn.
    if facts.is_calm() && facts.has(Fact::OffersRelay, "a") == facts.has(Fact::OffersRelay, "b") {
        return Some(true);
    }
    (!facts.has(Fact::ServerDown, cluster) && failing_pairs(facts, cluster).next().is_some())
        .then_some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(list: &[(Fact, Name)]) -> Facts {
        Facts(list.iter().copied().collect())
    }

    /// The first round is calm.
    fn after(rounds: &[&[(Fact, Name)]]) -> Oracle {
        let mut oracle = Oracle::default();
        oracle.advance(&Facts::default());
        for round in rounds {
            oracle.advance(&facts(round));
        }
        oracle
    }

    #[test]
    fn a_server_outage_excuses_only_the_pairs_that_it_relays() {
        let oracle = after(&[&[(Fact::ServerDown, "b")]]);
        let excused: Vec<Pair> = pairs()
            .filter(|pair| !oracle.is_covered_since(*pair, 2))
            .collect();
        assert_eq!(
            excused,
            [("b1", "c1"), ("bvm", "c1"), ("c1", "b1"), ("c1", "bvm")]
        );
    }

    #[test]
    fn a_separated_pair_returns_once_both_have_records() {
        let cut = (Fact::CutFromServer, "a2");
        let mut oracle = after(&[&[cut, (Fact::Partitioned, "b")], &[cut]]);
        assert!(oracle.must_talk(("a1", "b1")) && !oracle.is_covered_since(("a1", "b1"), 3));
        assert!(oracle.is_covered_since(("a2", "a1"), 2));
        assert!(!oracle.must_talk(("a2", "b1")));
        oracle.advance(&Facts::default());
        assert!(pairs().all(|pair| oracle.must_talk(pair)));
    }

    #[test]
    fn a_revocation_binds_where_it_has_arrived_and_outlasts_the_server() {
        let revoked = (Fact::Removed, "avm");
        let outage = [revoked, (Fact::ServerDown, "a")];
        let oracle = after(&[&[revoked, (Fact::Partitioned, "b")], &outage, &outage, &[]]);
        let barred = |pair| {
            (0..=6)
                .filter(|round| oracle.is_barred(pair, *round, *round))
                .collect::<Vec<_>>()
        };
        assert_eq!(barred(("avm", "a1")), [4]);
        assert!(barred(("avm", "b1")).is_empty() && barred(("a2", "a1")).is_empty());
    }

    #[test]
    fn a_removed_peers_packet_may_arrive_only_after_its_return() {
        let removed = [(Fact::Unlisted, "b")];
        let oracle = after(&[&removed, &removed, &removed, &removed, &[]]);
        let is_barred = |arrived| oracle.is_barred(("b1", "a1"), 4, arrived);
        assert_eq!([4, 5, 6].map(is_barred), [true, true, false]);
    }

    #[test]
    fn clusters_always_encrypt_to_each_other_and_within_while_told_to() {
        let all = [(Fact::EncryptsAll, "a")];
        let oracle = after(&[&all, &all, &all, &[]]);
        for round in 1..=5 {
            assert!(
                oracle.is_encrypted(("a1", "b1"), round)
                    && oracle.is_encrypted(("b1", "bvm"), round)
            );
            assert_eq!(oracle.is_encrypted(("a2", "a1"), round), round == 4);
        }
    }

    #[test]
    fn a_routed_vm_encrypts_to_its_cluster_while_it_is_a_member() {
        let mut oracle = Oracle::default();
        oracle.advance(&Facts::default());
        oracle.advance(&facts(&[(Fact::Removed, "avm")]));
        for pair in [("avm", "a1"), ("a2", "avm")] {
            assert!(oracle.is_encrypted(pair, 1) && !oracle.is_encrypted(pair, 2));
        }
        assert!(!oracle.is_encrypted(("a1", "a2"), 1));
    }

    #[test]
    fn a_cluster_names_its_own_members_and_the_peers_that_it_lists() {
        let facts = facts(&[
            (Fact::ServerDown, "b"),
            (Fact::AgentDown, "a2"),
            (Fact::Unlisted, "c"),
        ]);
        let subjects =
            |cluster| Vec::from_iter(causes(&facts, cluster).iter().map(|cause| cause.subject));
        assert_eq!(
            CLUSTERS.map(subjects),
            [vec!["a2", "b"], vec![], vec!["a", "b"]]
        );
    }

    #[test]
    fn a_removed_peers_calls_are_sure_to_fail_only_where_a_server_has_told_of_it() {
        let (removed, pair) = ((Fact::Unlisted, "b"), ("bvm", "avm"));
        assert!(fails(&facts(&[removed]), pair));
        assert!(!fails(&facts(&[removed, (Fact::ServerDown, "a")]), pair));
    }

    #[test]
    fn status_is_judged_by_the_calls_of_its_own_members() {
        assert_eq!(
            must_be_green(&facts(&[(Fact::Strict, "a")]), "a"),
            Some(true)
        );
        let outage = facts(&[(Fact::ServerDown, "b")]);
        assert_eq!(
            ["a", "b", "c"].map(|cluster| must_be_green(&outage, cluster)),
            [None, None, Some(false)]
        );
    }
}
