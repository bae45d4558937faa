//! Shows the effect of a change of policies: connections that were seen are judged by the present policies and by the
//! new ones.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use clustermesh_api::manifest::PolicyType;
use clustermesh_ebpf_abi::IDENTITY_HOST;

use super::{Attempt, Compiled, Denial, L7Rules, PolicyRecords, Room};

/// Whether a pod's node has room is not asked here.
const ROOM: Room = Room {
    entries_max: usize::MAX,
    blocks_max: usize::MAX,
};

/// A connection that was seen, or tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ObservedConnection {
    /// The side that began it.
    pub source: ConnectionSide,
    /// The side that it was made to.
    pub destination: ConnectionSide,
    /// IP protocol number.
    pub protocol: u8,
    /// Port to which it was made; 0 where there are none.
    pub port: u16,
}

impl ObservedConnection {
    /// The node's address, if the connection is between a pod and its own node.
    #[must_use]
    pub fn own_node(&self) -> Option<IpAddr> {
        let mut sides = [self.source, self.destination].into_iter();
        Some(sides.find(|side| side.identity == IDENTITY_HOST)?.address)
    }
}

/// One side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnectionSide {
    /// Security identity.
    pub identity: u32,
    /// Address.
    pub address: IpAddr,
}

/// The verdicts on a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// It passes by the policies of now.
    pub passes_now: bool,
    /// It would pass.
    pub passes_then: bool,
    /// Of those policies that drop it; `None` if neither do.
    pub denial: Option<Denial>,
}

/// Both states of the policies, compiled.
pub struct Preview<'a> {
    states: [(&'a PolicyRecords, Compiled); 2],
    own: &'a BTreeSet<u32>,
}

impl<'a> Preview<'a> {
    /// `own` are identities of pods to which these policies can apply: those of their cluster.
    #[must_use]
    pub fn new(now: &'a PolicyRecords, then: &'a PolicyRecords, own: &'a BTreeSet<u32>) -> Self {
        let compiled =
            |records: &'a PolicyRecords| (records, records.compile(own, ROOM, &HashMap::new()));
        Self {
            states: [compiled(now), compiled(then)],
            own,
        }
    }

    /// Judges one connection.
    #[must_use]
    pub fn outcome(&self, talk: &ObservedConnection) -> Outcome {
        let [now, then] = &self.states;
        let (now, then) = (self.denial(now, talk), self.denial(then, talk));
        Outcome {
            passes_now: now.is_none(),
            passes_then: then.is_none(),
            denial: then.or(now),
        }
    }

    /// The L7 rules of a connection, now and then; `None` unless it passes at both times.
    #[must_use]
    pub fn l7_rules(&self, talk: &ObservedConnection) -> Option<[L7Rules; 2]> {
        let [now, then] = self.states.each_ref().map(|(_, compiled)| {
            let sides = self.sides(talk).map(|(attempt, address)| {
                let passes = compiled.tables.passes(&attempt, address);
                passes.then(|| compiled.l7_rules(&attempt, address, true))
            });
            sides.collect::<Option<_>>().map(L7Rules)
        });
        Some([now?, then?])
    }

    fn denial(
        &self,
        (records, compiled): &(&PolicyRecords, Compiled),
        talk: &ObservedConnection,
    ) -> Option<Denial> {
        self.sides(talk).find_map(|(attempt, address)| {
            let other = records.nodes.in_entries(attempt.other, address);
            let passes = compiled
                .tables
                .passes(&Attempt { other, ..attempt }, address);
            (!passes).then(|| records.explain(&attempt))
        })
    }

    /// The connection as each side in this cluster sees it, with the other side's address.
    fn sides(&self, talk: &ObservedConnection) -> impl Iterator<Item = (Attempt, IpAddr)> {
        let (source, destination) = (talk.source, talk.destination);
        let sides = [
            (PolicyType::Egress, source, destination),
            (PolicyType::Ingress, destination, source),
        ]
        .into_iter()
        .filter(|(_, own, _)| self.own.contains(&own.identity));
        sides.map(|(direction, own, other)| {
            let attempt = Attempt {
                direction,
                own: own.identity,
                other: other.identity,
                protocol: talk.protocol,
                port: talk.port,
            };
            (attempt.seen_at(own.address), other.address)
        })
    }
}
