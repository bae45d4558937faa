//! One decoded and checked record, as the model takes it.

use std::sync::Arc;

use clustermesh_api::manifest::{
    CidrGroupManifest, ManifestKind, NetworkPolicySpec, StoredCloudNode, StoredDrill,
    StoredEgressGatewayPolicy, StoredManifest, TracingPolicyManifest,
};
use clustermesh_api::records::EvacuationOrder;
use ipnetwork::IpNetwork;

use crate::announce::Announced;
use crate::policy::{CiliumRules, PolicyName, PolicyRecords, Rules, Subject, TierSpec};
use crate::records::{
    AddressOwner, ClusterConfig, ClusterName, EndpointGroup, NodeRecord, PodName,
    ServiceDeclaration, ServiceName, SliceRecord, WorkloadDeclaration, WorkloadName,
};
use crate::spiffe::Roots;

/// A record's new value; `None` in an inner option means that it was deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A node of own or a peer cluster.
    Node {
        /// Cluster that the node belongs to.
        cluster: ClusterName,
        /// Node name.
        name: Box<str>,
        /// The node.
        node: Option<Box<NodeRecord>>,
    },
    /// An address or prefix and who has it.
    Address {
        /// Cluster that wrote it.
        cluster: ClusterName,
        /// The address.
        prefix: IpNetwork,
        /// Identity and node of the owner.
        owner: Option<AddressOwner>,
        /// Its name, where names are kept.
        pod: Option<Arc<PodName>>,
    },
    /// Backends by endpoint slice.
    Slice {
        /// Cluster of the backends.
        cluster: ClusterName,
        /// Unique in the cluster.
        name: Box<str>,
        /// The slice.
        slice: Option<Box<SliceRecord>>,
    },
    /// Backends as the older schema has them: one record for a service.
    LegacyBackends {
        /// Cluster of the backends.
        cluster: ClusterName,
        /// Service.
        service: ServiceName,
        /// Backends.
        groups: Option<Vec<EndpointGroup>>,
    },
    /// Settings and orders of a cluster.
    Cluster {
        /// Cluster.
        name: ClusterName,
        /// Its settings.
        config: Option<ClusterConfig>,
        /// The orders of its operator.
        evacuates: Box<[EvacuationOrder]>,
        /// Roots of its SPIFFE trust domain, if it issues SVIDs.
        spiffe_roots: Option<Roots>,
        /// The spare tunnel addresses that it has given to nodes of this cluster.
        spares: clustermesh_api::stand_in::Spares,
        /// The ranges of its nodes' pod CIDRs, as this cluster knows them.
        pod_ranges: Box<[IpNetwork]>,
    },
    /// The addresses that a cloud delivers to a node of this cluster.
    CloudNode {
        /// The node.
        name: Box<str>,
        /// Its record.
        record: Option<Box<StoredCloudNode>>,
    },
    /// A failover drill.
    Drill {
        /// The cluster that counts as dead.
        cluster: ClusterName,
        /// The drill.
        record: Option<Box<StoredDrill>>,
    },
    /// A service declared in this cluster.
    Service {
        /// Service.
        service: ServiceName,
        /// Its declaration.
        declaration: Option<Box<ServiceDeclaration>>,
    },
    /// A workload declared in this cluster.
    Workload {
        /// Workload.
        workload: WorkloadName,
        /// Its declaration.
        declaration: Option<Box<WorkloadDeclaration>>,
    },
    /// The labels of an identity, of any cluster.
    Identity {
        /// Its number.
        identity: u32,
        /// Its labels.
        subject: Option<Box<Subject>>,
    },
    /// A network policy of this cluster.
    Policy {
        /// Policy.
        policy: PolicyName,
        /// Its specification.
        spec: Option<Arc<NetworkPolicySpec>>,
    },
    /// A network policy of this cluster, of Cilium's kinds.
    CiliumPolicy {
        /// Policy; without a namespace if it is for all.
        policy: PolicyName,
        /// Its rules.
        rules: Option<CiliumRules>,
    },
    /// A network policy of this cluster, in a tier.
    ClusterPolicy {
        /// Policy, without a namespace.
        policy: PolicyName,
        /// Its specification.
        spec: Option<TierSpec>,
    },
    /// Ranges of addresses that Cilium's policies name together.
    CidrGroup {
        /// Group.
        name: Box<str>,
        /// Its contents.
        group: Option<Box<CidrGroupManifest>>,
    },
    /// A network policy of this cluster, of any kind, that is only on trial. Its deletion comes as that of one in
    /// force.
    AuditedPolicy {
        /// Policy.
        policy: PolicyName,
        /// The rules that it would have.
        rules: Rules,
    },
    /// A TracingPolicy of this cluster.
    TracingPolicy {
        /// Policy; without a namespace if it is for all.
        policy: PolicyName,
        /// Its manifest.
        manifest: Option<Box<TracingPolicyManifest>>,
    },
    /// A policy of this cluster for egress gateways.
    EgressPolicy {
        /// Policy.
        policy: PolicyName,
        /// The policy, with the gateways that the server has chosen.
        record: Option<Arc<StoredEgressGatewayPolicy>>,
    },
    /// A gateway, a route or a certificate of this cluster.
    Routing {
        /// Its kind.
        kind: ManifestKind,
        /// Its name.
        name: ServiceName,
        /// Its contents.
        record: Option<Arc<StoredManifest>>,
    },
    /// An address pool, a claim on it, or a BGP neighbor.
    Announced(Announced),
    /// A record that says nothing to the kernel (canary, heartbeat, session …).
    Nothing,
}

impl Change {
    /// Adds this record of a listing to the policies, if it is of a kind that a node retains.
    pub fn add_to(self, records: &mut PolicyRecords) {
        match self {
            Self::Policy { policy, spec } => records.policies.extend(spec.map(|of| (policy, of))),
            Self::CiliumPolicy { policy, rules } => {
                records.cilium.extend(rules.map(|of| (policy, of)));
            }
            Self::ClusterPolicy { policy, spec } => {
                records.tiers.extend(spec.map(|of| (policy, of)));
            }
            Self::CidrGroup { name, group } => {
                Arc::make_mut(&mut records.groups).extend(group.map(|of| (name, *of)));
            }
            Self::Identity { identity, subject } => {
                records.subjects.extend(subject.map(|of| (identity, *of)));
            }
            _ => {}
        }
    }
}
