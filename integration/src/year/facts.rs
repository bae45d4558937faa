//! The members of the mesh, and the circumstances that events put them in. Pure.

use std::collections::BTreeSet;

/// A cluster, or a node or VM. A member's name begins with that of its cluster.
pub type Name = &'static str;
/// Sender and receiver.
pub type Pair = (Name, Name);

/// `a` and `b` are routed to each other.
pub const CLUSTERS: [Name; 3] = ["a", "b", "c"];
/// This cluster only dials out, so its node needs the relay at least for the VM behind NAT.
pub const CLUSTER_BEHIND_NAT: Name = "c";
/// Each node has one pod.
pub const NODES: [Name; 4] = ["a1", "a2", "b1", "c1"];
/// No event replaces these nodes, so their certificates and state grow old.
pub const FIRST_NODES: [Name; 3] = ["a1", "b1", "c1"];
/// The VMs.
pub const VMS: [Name; 2] = ["avm", "bvm"];
/// All traffic of this VM is encrypted.
pub const VM_BEHIND_NAT: Name = "bvm";
/// Nodes and VMs.
pub const MEMBERS: [Name; 6] = ["a1", "a2", "avm", "b1", "bvm", "c1"];
/// The only sender that the policy admits to the guarded port.
pub const ADMITTED: Name = "b1";

/// The cluster of a member, or the cluster itself.
#[must_use]
pub fn cluster_of(name: Name) -> Name {
    &name[..1]
}

/// The nodes and VMs of a cluster.
pub fn members_of(cluster: Name) -> impl Iterator<Item = Name> {
    MEMBERS
        .into_iter()
        .filter(move |member| cluster_of(member) == cluster)
}

/// All pairs of different members, in both directions.
pub fn pairs() -> impl Iterator<Item = Pair> {
    let all = MEMBERS
        .into_iter()
        .flat_map(|from| MEMBERS.map(|to| (from, to)));
    all.filter(|(from, to)| from != to)
}

/// A circumstance of a cluster or a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fact {
    /// The cluster's server does not run.
    ServerDown,
    /// The cluster's WAN link is cut.
    Partitioned,
    /// The member, or every member of the cluster, has no power.
    Off,
    /// The member cannot connect to its server.
    CutFromServer,
    /// The member's agent does not run.
    AgentDown,
    /// The operator has revoked or deleted the member.
    Removed,
    /// Cluster `a` does not list this cluster as a peer.
    Unlisted,
    /// The cluster has `encryption.mode = "all"`.
    EncryptsAll,
    /// The cluster has `encryption.strict`.
    Strict,
    /// The cluster has `routing = "direct"`.
    DirectRouting,
    /// The cluster has `relay = true` for its routed peer.
    OffersRelay,
}

impl Fact {
    const fn is_setting(self) -> bool {
        matches!(
            self,
            Self::EncryptsAll | Self::Strict | Self::DirectRouting | Self::OffersRelay
        )
    }
}

/// All circumstances at one moment.
#[derive(Clone, Debug, Default)]
pub struct Facts(pub BTreeSet<(Fact, Name)>);

impl Facts {
    /// Whether the fact holds for `name`, or for its whole cluster.
    #[must_use]
    pub fn has(&self, fact: Fact, name: Name) -> bool {
        self.0.contains(&(fact, name)) || self.0.contains(&(fact, cluster_of(name)))
    }

    /// Whether nothing is broken or missing.
    #[must_use]
    pub fn is_calm(&self) -> bool {
        self.0.iter().all(|(fact, _)| fact.is_setting())
    }

    /// Whether the member runs, and belongs to its cluster.
    #[must_use]
    pub fn is_present(&self, member: Name) -> bool {
        !self.has(Fact::Off, member) && !self.has(Fact::Removed, member)
    }

    /// Whether the member can connect to its server.
    #[must_use]
    pub fn reaches_server(&self, member: Name) -> bool {
        self.is_present(member)
            && !self.has(Fact::ServerDown, member)
            && !self.has(Fact::CutFromServer, member)
    }

    /// Whether the member's agent can exchange records with the cluster of `other`.
    #[must_use]
    pub fn follows(&self, member: Name, other: Name) -> bool {
        self.reaches_server(member)
            && !self.has(Fact::AgentDown, member)
            && !self.has(Fact::ServerDown, other)
            && self.are_linked((member, other))
    }

    /// Whether the receiver's cluster has removed the sender's from its peers.
    #[must_use]
    pub fn is_unlisted(&self, (from, to): Pair) -> bool {
        cluster_of(to) == "a" && self.has(Fact::Unlisted, from)
    }

    /// Whether the clusters of the two are connected peers, or the same.
    #[must_use]
    pub fn are_linked(&self, (from, to): Pair) -> bool {
        let is_apart = |pair: Pair| self.has(Fact::Partitioned, pair.0) || self.is_unlisted(pair);
        cluster_of(from) == cluster_of(to) || !(is_apart((from, to)) || is_apart((to, from)))
    }

    /// Whether packets are sure to have a way between two members. Behind NAT, only the relay is sure.
    #[must_use]
    pub fn has_path(&self, (from, to): Pair) -> bool {
        let is_relayed =
            (cluster_of(from) == CLUSTER_BEHIND_NAT) != (cluster_of(to) == CLUSTER_BEHIND_NAT);
        let is_ready = |end| self.is_present(end) && (!is_relayed || self.reaches_server(end));
        self.are_linked((from, to)) && is_ready(from) && is_ready(to)
    }
}
