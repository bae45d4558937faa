//! The kinds of events. Pure: `actions.rs` carries them out.

use clap::ValueEnum;

use super::facts::{CLUSTERS, Fact, Facts, MEMBERS, NODES, Name, VMS, cluster_of, members_of};

/// In seconds, as all times of a schedule.
pub const MINUTE: u32 = 60;
/// In seconds.
pub const HOUR: u32 = 60 * MINUTE;
/// In seconds.
pub const DAY: u32 = 24 * HOUR;

/// Only a check lies between beginning and end.
const BRIEF: &[u32] = &[0];
const UP_TO_DAYS: &[u32] = &[20 * MINUTE, 2 * DAY, 5 * DAY];
const UP_TO_WEEKS: &[u32] = &[20 * MINUTE, 9 * HOUR, 4 * DAY, 12 * DAY, 23 * DAY];
const WEEKS: &[u32] = &[15 * DAY, 60 * DAY];

/// Something that begins, lasts and ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// The server crashes, and starts again
    ServerDown,
    /// The server stops, and returns with its data at another address; its DNS name follows
    ServerMoved,
    /// The cluster's WAN link is cut
    Partition,
    /// All hosts of the cluster lose power
    ClusterOff,
    /// A node loses power
    NodeOff,
    /// A VM loses power
    VmOff,
    /// A firewall separates a node from its server
    NodeCut,
    /// A firewall separates a VM from its server
    VmCut,
    /// A node's agent crashes, and starts again
    AgentDown,
    /// A node is deleted, and one with another name and address joins
    NodeReplaced,
    /// A VM is revoked and keeps sending; later it joins anew
    VmRevoked,
    /// Cluster a removes a peer, which keeps sending, and adds it again
    PeerRemoved,
    /// An operator rotates the WireGuard keys
    KeysRotated,
    /// An operator replaces the cluster's CA
    CaRotated,
    /// The cluster encrypts all traffic
    EncryptAll,
    /// The cluster has strict encryption
    Strict,
    /// The cluster has direct routing
    DirectRouting,
    /// One of the routed clusters turns the relay on
    Relay,
    /// The server, and then each agent, changes from the last release to this build
    Upgrade,
    /// Control: the WAN link is cut, and the oracle is not told
    SecretPartition,
    /// Control: a VM loses its server, and the oracle is not told
    SecretCut,
    /// Control: an agent is killed, and the oracle is not told
    SecretCrash,
    /// Control: a workload restarts, and the oracle is not told
    SecretRestart,
    /// Control: the policy is deleted, and the oracle is not told
    SecretOpening,
    /// Control: the store gets more data at each check
    SecretGrowth,
    /// Control: the oracle is told of encryption that nobody turns on
    FakeEncryption,
    /// Control: the oracle is told of a revocation that nobody makes
    FakeRevocation,
    /// Control: the oracle is told of a partition that does not happen
    FakePartition,
}

/// A kind, as schedule and oracle see it.
pub struct Description {
    /// How many a year has.
    pub per_year: u32,
    /// It happens to one of these.
    pub targets: &'static [Name],
    /// It lasts for one of these times.
    pub lengths: &'static [u32],
    /// These hold for its target meanwhile.
    pub facts: &'static [Fact],
    /// Whether it can begin or end amid the facts of the other events.
    pub is_possible: fn(&Facts, Name) -> bool,
}

fn always(_: &Facts, _: Name) -> bool {
    true
}

fn has_power(facts: &Facts, target: Name) -> bool {
    facts.is_present(target)
}

fn has_server(facts: &Facts, target: Name) -> bool {
    facts.follows(target, target)
}

fn is_whole(facts: &Facts, target: Name) -> bool {
    members_of(cluster_of(target)).all(|member| has_server(facts, member))
}

fn is_calm(facts: &Facts, _: Name) -> bool {
    facts.is_calm()
}

impl Kind {
    /// Whether its beginning and its end restart the server, and with it the relay.
    #[must_use]
    pub const fn restarts_server(self) -> bool {
        matches!(self, Self::EncryptAll | Self::Strict | Self::DirectRouting)
    }

    /// The table of all kinds.
    #[must_use]
    #[rustfmt::skip]
    pub fn description(self) -> Description {
        let row = |per_year, targets: &'static [Name], lengths, facts: &'static [Fact], is_possible: fn(&Facts, Name) -> bool| {
            Description { per_year, targets, lengths, facts, is_possible }
        };
        match self {
            Self::ServerDown      => row(3, &CLUSTERS,   UP_TO_WEEKS, &[Fact::ServerDown], has_server),
            Self::ServerMoved     => row(1, &["a", "b"], BRIEF,       &[Fact::ServerDown], has_server),
            Self::Partition       => row(2, &CLUSTERS,   UP_TO_WEEKS, &[Fact::Partitioned], always),
            Self::ClusterOff      => row(1, &CLUSTERS,   UP_TO_WEEKS, &[Fact::ServerDown, Fact::Off], is_whole),
            Self::NodeOff         => row(1, &NODES,      UP_TO_WEEKS, &[Fact::Off], has_power),
            Self::VmOff           => row(1, &VMS,        UP_TO_WEEKS, &[Fact::Off], has_server),
            Self::NodeCut         => row(2, &NODES,      UP_TO_WEEKS, &[Fact::CutFromServer], has_power),
            Self::VmCut           => row(1, &VMS,        UP_TO_WEEKS, &[Fact::CutFromServer], has_server),
            Self::AgentDown       => row(1, &NODES,      UP_TO_DAYS,  &[Fact::AgentDown], has_power),
            Self::NodeReplaced    => row(1, &["a2"],     BRIEF,       &[Fact::Off, Fact::Removed], has_server),
            Self::VmRevoked       => row(1, &VMS,        &[2 * DAY],  &[Fact::Removed], has_server),
            Self::PeerRemoved     => row(1, &["b", "c"], &[2 * DAY],  &[Fact::Unlisted], always),
            Self::KeysRotated     => row(1, &NODES,      BRIEF,       &[], has_server),
            Self::CaRotated       => row(1, &CLUSTERS,   BRIEF,       &[], is_calm),
            Self::EncryptAll      => row(1, &["a"],      WEEKS,       &[Fact::EncryptsAll], is_whole),
            Self::Strict          => row(1, &CLUSTERS,   WEEKS,       &[Fact::Strict], is_whole),
            Self::DirectRouting   => row(1, &["a", "b"], WEEKS,       &[Fact::DirectRouting], is_whole),
            Self::Relay           => row(2, &["a", "b"], WEEKS,       &[Fact::OffersRelay], has_server),
            Self::Upgrade         => row(0, &CLUSTERS,   BRIEF,       &[Fact::ServerDown], is_whole),
            Self::SecretPartition | Self::SecretOpening | Self::SecretGrowth
                                  => row(0, &CLUSTERS,   BRIEF,       &[], always),
            Self::SecretRestart | Self::SecretCut | Self::SecretCrash
                                  => row(0, &MEMBERS,    BRIEF,       &[], always),
            Self::FakeEncryption  => row(0, &["a"],      BRIEF,       &[Fact::EncryptsAll], always),
            Self::FakeRevocation  => row(0, &VMS,        BRIEF,       &[Fact::Removed], always),
            Self::FakePartition   => row(0, &CLUSTERS,   BRIEF,       &[Fact::Partitioned], always),
        }
    }
}
