//! Shows the effect of a change of policies: connections that were seen are judged by the present policies and by the
//! new ones.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use clustermesh_api::manifest::PolicyType;
use clustermesh_ebpf_abi::IDENTITY_HOST;

use super::{Attempt, Denial, PolicyRecords, PolicyTables, Room};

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
    states: [(&'a PolicyRecords, PolicyTables); 2],
    own: &'a BTreeSet<u32>,
}

impl<'a> Preview<'a> {
    /// `own` are identities of pods to which these policies can apply: those of their cluster.
    #[must_use]
    pub fn new(now: &'a PolicyRecords, then: &'a PolicyRecords, own: &'a BTreeSet<u32>) -> Self {
        let compiled = |records: &'a PolicyRecords| {
            let tables = records.compile(own, ROOM, &HashMap::new()).tables;
            (records, tables)
        };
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

    fn denial(
        &self,
        (records, tables): &(&PolicyRecords, PolicyTables),
        talk: &ObservedConnection,
    ) -> Option<Denial> {
        let (source, destination) = (talk.source, talk.destination);
        let mut sides = [
            (PolicyType::Egress, source, destination),
            (PolicyType::Ingress, destination, source),
        ]
        .into_iter()
        .filter(|(_, own, _)| self.own.contains(&own.identity));
        sides.find_map(|(direction, own, other)| {
            let attempt = Attempt {
                direction,
                own: own.identity,
                other: other.identity,
                protocol: talk.protocol,
                port: talk.port,
            };
            let passes = tables.passes(&attempt, other.address);
            (!passes).then(|| records.explain(&attempt))
        })
    }
}
