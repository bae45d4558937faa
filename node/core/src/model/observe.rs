//! The model's boundary: observations go in, and snapshots come out.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;

use ipnetwork::IpNetwork;

use super::{Model, PolicyInputs, PolicyMark, WireguardState};
use crate::change::Change;
use crate::health::reachability::drill::Order;
use crate::health::reachability::gateways::AvoidedGateways;
use crate::health::reachability::{DeadNodes, NodeName};
use crate::lb::ejection::Ejected;
use crate::policy::{PolicyRecords, RemoteSet};
use crate::progress::Position;
use crate::records::ClusterName;
use crate::refused::Refusal;
use crate::settings::{UnderlayPath, VpnDevice};

/// The model at one moment. It never changes, and shares its memory with the model as far as that has not changed either.
#[derive(Clone)]
pub struct Snapshot(Arc<Model>);

impl Deref for Snapshot {
    type Target = Model;

    fn deref(&self) -> &Model {
        &self.0
    }
}

/// A fact that a task has learnt. Each kind has one sender, and a set replaces the earlier one of its kind.
pub enum Observation {
    /// The clusters that the server copies; `None` if it does not say.
    Peers(Option<BTreeSet<ClusterName>>),
    /// A full listing begins.
    ListingBegins,
    /// The pods of other clusters whose addresses the records have from now on.
    RemotePods(RemoteSet),
    /// That listing is from another store than the kernel's entries. It has the present time, milliseconds.
    NewStore(u64),
    /// The running listing continues the history that this node has followed last, so its records are newer than the kernel.
    SameHistory,
    /// Whether the records are [provisional](Model::is_provisional). A new listing is not.
    Provisional(bool),
    /// The new store has all records of this cluster, except perhaps those of these nodes.
    AwaitedNodes(BTreeSet<String>),
    /// The listing is complete.
    ListingEnds,
    /// A record has changed.
    Record(Change),
    /// Why the record at this key cannot be decoded; `None` if that has ended.
    Refused(Vec<u8>, Option<Refusal>),
    /// All records of a cluster have been sent, up to this position.
    Progress(ClusterName, Position),
    /// The present time, milliseconds.
    Time(u64),

    /// This node's addresses, and its IPv4 and IPv6 paths to other nodes.
    Underlay(Vec<IpAddr>, [Option<UnderlayPath>; 2]),
    /// The addresses of peers' nodes that the host routes through a VPN device.
    VpnRoutes(BTreeMap<IpAddr, VpnDevice>),
    /// A peer has answered in a network of this node.
    PeerAnswered(super::SharedNetwork),
    /// The addresses of peers' nodes that hosts of the local network have.
    ForeignHosts(BTreeSet<IpAddr>),

    /// The cluster's own ranges of VIPs.
    ServiceRanges(Vec<IpNetwork>),
    /// Keys and peers of the WireGuard devices.
    Wireguard(WireguardState),
    /// The MTU of the path to a node, bytes; `None` if the node is gone.
    PathMtu(NodeName, Option<u16>),
    /// The nodes that have just answered a natively routed probe.
    ProvenRoutes(BTreeSet<NodeName>),

    /// The nodes that no longer answer.
    DeadNodes(DeadNodes),
    /// The time of the probes, milliseconds. Unlike [`Self::Time`], it passes without a server.
    ProbeTime(u64),
    /// A drill has started.
    DrillStarted(Order),
    /// The nodes that it has found dead.
    DrilledNodes(DeadNodes),
    /// The clusters by their round trip, the nearest first.
    Nearest(Vec<Box<str>>),
    /// The egress gateways that new connections should avoid.
    AvoidedGateways(AvoidedGateways),
    /// The TCP backends that refuse connections.
    Refusing(BTreeSet<SocketAddr>),
    /// The backends that outlier detection has ejected.
    Ejected(Ejected),
    /// The addresses of this node's pods.
    Attached(HashSet<IpAddr>),
    /// The backends on other nodes that have no pod.
    Absent(HashSet<IpAddr>),
    /// The conntrack entries of these deleted pods are being flushed.
    Flushed(HashSet<IpAddr>),

    /// The inputs of the policy compiler that are no records.
    PolicyInputs(Box<PolicyInputs>),
    /// The policies and labels of the agent's last run, and the identities of its pods. It must precede the first listing.
    EarlierPolicies(Box<PolicyRecords>, BTreeSet<u32>),
    /// The compiler has finished a pass.
    PoliciesWritten(PolicyMark),
    /// The identities that running pods are about to get.
    NextIdentities(BTreeSet<u32>),
    /// No pod has these identities in their old meaning any more.
    Relabelled(BTreeSet<u32>),

    /// Whether the kernel has taken this round's update of the nodes' identities.
    NodeIdentitiesWritten(bool),
    /// The kernel has taken this round's NAT64 aliases.
    AliasesWritten,
    /// This round has deleted idle aliases from the kernel.
    AliasesSwept,
}

impl Model {
    /// Returns the present state. The cost does not depend on the size of the mesh.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        Snapshot(Arc::new(self.clone()))
    }

    /// Returns true if an observation would change nothing. Periodic ones then need no round.
    #[must_use]
    pub fn knows(&self, observation: &Observation) -> bool {
        match observation {
            Observation::ForeignHosts(addresses) => {
                self.local_facts().is_none_or(|of| of.foreign == *addresses)
            }
            Observation::ProvenRoutes(nodes) => *self.nodes.proven_routes == *nodes,
            Observation::Wireguard(state) => *self.wireguard == *state,
            Observation::DeadNodes(dead) => *self.dead_nodes == *dead,
            Observation::ProbeTime(now_ms) => self.ended_turns(*now_ms).is_empty(),
            Observation::DrilledNodes(dead) => *self.drills.dead == *dead,
            Observation::Nearest(order) => *self.nearest == *order,
            Observation::AvoidedGateways(doubts) => self.egress.doubts == *doubts,
            Observation::Refusing(backends) => *self.refusing == *backends,
            Observation::Ejected(ejected) => *self.ejected == *ejected,
            Observation::Attached(addresses) => self.own_pods.attached == *addresses,
            Observation::Absent(addresses) => self.own_pods.absent == *addresses,
            Observation::Flushed(addresses) => addresses.is_empty(),
            Observation::NextIdentities(identities) => self.enforcement.next == *identities,
            Observation::Relabelled(identities) => identities.is_empty(),
            _ => false,
        }
    }

    /// Takes an observation. The next plan has its consequences.
    pub fn observe(&mut self, observation: Observation) {
        match observation {
            Observation::Peers(peers) => self.set_configured_peers(peers),
            Observation::ListingBegins => self.begin_listing(),
            Observation::RemotePods(held) => self.set_remote_pods(held),
            Observation::SameHistory => self.addresses.are_newer = true,
            Observation::Provisional(is) => self.is_provisional = is,
            Observation::NewStore(now_ms) => self.distrust_absence(now_ms),
            Observation::AwaitedNodes(nodes) => self.absence.awaited = Some(nodes),
            Observation::ListingEnds => self.end_listing(),
            Observation::Record(change) => self.apply(change),
            Observation::Refused(key, refusal) => self.set_undecodable(&key, refusal),
            Observation::Progress(cluster, position) => self.progress(&cluster, position),
            Observation::Time(now_ms) => {
                self.pass_time(now_ms);
                if self.kept_entries() > 0
                    && let Some(peers) = &self.configured_peers
                {
                    self.peers_configured(&Vec::from_iter(peers.iter().cloned()));
                }
            }
            Observation::Underlay(addresses, [v4, v6]) => self.change_underlay(addresses, v4, v6),
            Observation::VpnRoutes(routes) => self.set_vpn_routes(routes),
            Observation::PeerAnswered(shared) => self.note_shared_network(shared),
            Observation::ForeignHosts(addresses) => self.set_foreign_hosts(addresses),

            Observation::ServiceRanges(ranges) => self.set_service_ranges(&ranges),
            Observation::Wireguard(state) => self.set_wireguard(state),
            Observation::PathMtu(to, Some(bytes)) => {
                self.set_path_mtu(&to.cluster, &to.node, bytes)
            }
            Observation::PathMtu(to, None) => self.forget_path_mtu(&to.cluster, &to.node),
            Observation::ProvenRoutes(nodes) => self.set_proven_routes(nodes),
            Observation::DeadNodes(dead) => _ = self.set_dead_nodes(&dead),
            Observation::ProbeTime(now_ms) => self.take_turns(now_ms),
            Observation::DrillStarted(order) => self.drills.is_new &= self.drill() != Some(&order),
            Observation::DrilledNodes(dead) => _ = self.set_drilled_nodes(dead),
            Observation::Nearest(order) => _ = self.set_nearest(order),
            Observation::AvoidedGateways(doubts) => _ = self.set_gateway_doubts(doubts),
            Observation::Refusing(backends) => _ = self.set_refusing(&backends),
            Observation::Ejected(ejected) => _ = self.set_ejected(ejected),
            Observation::Attached(addresses) => _ = self.set_attached(addresses),
            Observation::Absent(addresses) => _ = self.set_absent(addresses),
            Observation::Flushed(addresses) => {
                self.own_pods.deleted.retain(|ip| !addresses.contains(ip))
            }
            Observation::PolicyInputs(inputs) => self.set_policy_inputs(*inputs),
            Observation::EarlierPolicies(earlier, own) => self.retained.restore(*earlier, &own),
            Observation::PoliciesWritten(mark) => self.note_policies_written(mark),
            Observation::NextIdentities(identities) => self.enforcement.next = identities,
            Observation::Relabelled(identities) => self.retained.forget_reused(&identities),
            Observation::NodeIdentitiesWritten(is_written) => {
                self.node_identities.set_written(is_written)
            }
            Observation::AliasesWritten => {
                if let Some(translation) = &mut self.translation {
                    translation.unwritten.clear();
                }
            }
            Observation::AliasesSwept => self.forget_unused_aliases(),
        }
    }
}
