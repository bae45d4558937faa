//! Metrics of the server process, in Prometheus' text format.

mod data;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clustermesh_conditions::{Gauges, ObjectGauges};
use clustermesh_process::metrics;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use self::data::{DataCollector, DiskCollector, ProcessCollector, ReplicaCollector};
use crate::store::Store;

/// Everything that the server counts; clones share the numbers.
#[derive(Debug, Clone, Default)]
pub struct Metrics {
    /// The client port.
    pub serve: ServeMetrics,
    /// The replicas' port.
    pub replica_port: ReplicaPortMetrics,
    /// Answers that clients have not taken yet.
    pub answers: ResponseMetrics,
    /// Watches and agents' streams.
    pub watch: WatchMetrics,
    /// Node sessions.
    pub sessions: SessionMetrics,
    /// Copies of peers.
    pub peering: PeeringMetrics,
    /// The relay between nodes and peers.
    pub relay: RelayMetrics,
    /// Identities and pod CIDRs.
    pub allocations: AllocationMetrics,
    /// Controllers.
    pub controllers: ControllerMetrics,
    /// Certificates for machines and nodes.
    pub enrolment: EnrolmentMetrics,
    /// The roster.
    pub roster: RosterMetrics,
    /// Certificates for workloads.
    pub spiffe: SpiffeMetrics,
    /// The change history.
    pub history: HistoryMetrics,
    /// The cluster's conditions.
    pub health: HealthMetrics,
    /// The disk of the change history is full or fails.
    pub history_failing: Flag,
    /// The files of the CA for SVIDs or of the JWT key are missing or refused.
    pub spiffe_files_refused: Flag,
}

/// A fault that a task has found; clones share it. The metrics show it as a condition.
#[derive(Debug, Clone, Default)]
pub struct Flag(Arc<AtomicBool>);

impl Flag {
    pub(crate) fn set(&self, holds: bool) {
        self.0.store(holds, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

metrics! {
    /// The cluster's conditions.
    pub struct HealthMetrics in "clustermesh_server" {
        /// Raised conditions of the whole cluster, by `code` and `severity`
        conditions: Gauges,
        /// Backends that can take calls to a global Service, by `service_namespace`, `service_name` and `backend_cluster`
        service_usable_backends: Family<[(&'static str, String); 3], Gauge>,
        /// Series of usable backends that are left out, because there are more than 20,000
        service_series_omitted: Gauge,
        /// 1 for each raised condition, by `code`, `object`, its first five `nodes`, and `remedy`. Beyond 32 of one code, the rest share a series
        condition_objects: ObjectGauges,
    }
}

metrics! {
    /// The change history.
    pub struct HistoryMetrics in "clustermesh_server_change_history" {
        /// Size of its files
        bytes: Gauge,
        /// Gaps that no other replica has filled, counted once for each category; `clustermesh history` says why
        gaps: Gauge,
    }
}

metrics! {
    /// SPIFFE certificates for workloads.
    pub struct SpiffeMetrics in "clustermesh_server_spiffe" {
        /// X.509 SVIDs signed
        signed: Counter,
        /// JWT SVIDs signed
        jwts_signed: Counter,
        /// When the CA that signs SVIDs or its chain expires, in seconds since 1970; 0 while none can sign
        ca_end_seconds: Gauge,
        /// 1 while a new root or JWT key waits until peers and nodes have it
        key_waiting: Gauge,
        /// Requests that were refused, by reason
        refused: Family<ReasonLabels, Counter>,
    }
}

metrics! {
    /// Certificates for machines and nodes, and the port where they ask.
    pub struct EnrolmentMetrics in "clustermesh_server_enrolment" {
        /// Certificates issued to VMs, nodes, peers and users
        issued as "clustermesh_server_enrolment_certificates_issued": Counter,
        /// Proofs that were refused, by gRPC status
        refused: Family<ReasonLabels, Counter>,
        /// Connections closed at once because of the limit
        connections_refused: Counter,
        /// TLS handshakes that failed or took too long
        handshakes_failed as "clustermesh_server_enrolment_tls_handshakes_failed": Counter,
    }
}

metrics! {
    /// The roster.
    pub struct RosterMetrics in "clustermesh_server_roster" {
        /// Members of the mesh, this cluster among them. Only the leader sets it
        members: Gauge,
        /// Other founders whose claims this replica receives now. Only the leader follows them
        founders_followed: Gauge,
        /// Invitations that were redeemed here
        admitted: Counter,
        /// Requests to redeem one that were refused, by gRPC status
        refused: Family<ReasonLabels, Counter>,
        /// Connections without a certificate that a founder closed because of the limit, or whose handshake failed
        connections_refused: Counter,
    }
}

metrics! {
    /// The client port.
    pub struct ServeMetrics in "clustermesh_server_client_port" {
        /// Open connections
        connections: Gauge,
        /// Connections closed at once because of the limit
        connections_refused: Counter,
        /// Connections that the entry port closed after their handshake: the client is neither a peer nor a VM, or has too many
        entry_refused: Counter,
        /// VMs of peers that read here, because their own servers send them no records
        peer_vms: Gauge,
        /// Connections of peers' VMs that were closed: the copy of that peer does not list the VM, or too many read here
        peer_vms_refused: Counter,
        /// TLS handshakes that failed or took too long, and connections that did not begin with HTTP
        handshakes_failed as "clustermesh_server_client_port_tls_handshakes_failed": Counter,
        /// Connections that were closed before their handshake ended, to admit others. Somebody may be flooding the port
        unfinished_evicted as "clustermesh_server_client_port_unfinished_connections_evicted": Counter,
        /// Connections that were closed because the client sent a byte now and then, or read nothing
        stuck_closed as "clustermesh_server_client_port_stuck_connections_closed": Counter,
        /// Requests given up because they did not arrive whole in time
        requests_late: Counter,
        /// gRPC calls by method and outcome
        handled as "grpc_server_handled": Family<HandledLabels, Counter>,
    }
}

metrics! {
    /// The replicas' port.
    pub struct ReplicaPortMetrics in "clustermesh_server_peer_port" {
        /// Connections that failed or took too long to prove whose they are
        handshakes_failed: Counter,
        /// Connections that were closed before their handshake ended, to admit others. Somebody may be flooding the port
        unfinished_evicted as "clustermesh_server_peer_port_unfinished_connections_evicted": Counter,
        /// Connections closed because of the limit
        connections_refused: Counter,
    }
}

metrics! {
    /// Answers that clients have not taken yet.
    pub struct ResponseMetrics in "clustermesh_server_answers" {
        /// Bytes of responses that clients have not read yet
        bytes as "clustermesh_server_answers_under_way_bytes": Gauge,
        /// Reads that were refused because clients have too many unread responses
        refused: Counter,
    }
}

metrics! {
    /// Watches and agents' streams.
    pub struct WatchMetrics in "clustermesh_server_watch" {
        /// Open etcd watches
        watches: Gauge,
        /// Open agents' streams
        agent_streams: Gauge,
        /// Agents that were told to ask for their listing again, because their turn had not come
        listings_deferred: Counter,
        /// Events sent to watchers and agents
        events_sent: Counter,
    }
}

metrics! {
    /// Node sessions.
    pub struct SessionMetrics in "clustermesh_server_node_sessions" {
        /// Open node sessions
        open: Gauge,
        /// Claims that were refused, by reason
        refused as "clustermesh_server_node_sessions_claims_refused": Family<ReasonLabels, Counter>,
        /// Sessions that were lost and left their node stale
        lost: Counter,
        /// Sessions that were sent to another replica, because this one had more than its share
        shed: Counter,
        /// Flows that exceeded the capacity of the service map
        flows_left_out: Counter,
    }
}

metrics! {
    /// Copies of peers.
    pub struct PeeringMetrics in "clustermesh_server_peer" {
        /// 1 while the copy of the peer is in step with it
        synced: Family<ClusterLabels, Gauge>,
        /// The peer's revision that our copy equals
        revision: Family<ClusterLabels, Gauge>,
        /// Reconnects to the peer
        reconnects: Family<ClusterLabels, Counter>,
        /// Records of the peer that were refused, by reason
        refused as "clustermesh_server_peer_records_refused": Family<ClusterReasonLabels, Counter>,
        /// Records whose values were read in listings
        values_read as "clustermesh_server_peer_listing_values_read": Family<ClusterLabels, Counter>,
        /// Records of the copy that were written or deleted
        changes as "clustermesh_server_peer_records_changed": Family<ClusterLabels, Counter>,
        /// Tunnels through meeting points that have a connection of their own, because they are under load
        loaded_tunnels: Gauge,
        /// Times that a tunnel under load has stayed on the shared connection: too many have their own, or none reached its replica
        tunnel_moves_refused: Counter,
    }
}

metrics! {
    /// The relay between nodes and peers.
    pub struct RelayMetrics in "clustermesh_server_relay" {
        /// Open relay streams of nodes
        node_streams: Gauge,
        /// Open relay streams to and from the peer's servers
        peer_streams: Family<ClusterLabels, Gauge>,
        /// Further connections that congested relay streams have, because an end cannot use BBR
        lanes: Gauge,
        /// Streams that were refused: the caller may not use the relay, or has too many
        refused: Counter,
        /// Bytes of the WireGuard datagrams that were forwarded to and from the peer
        forwarded_bytes: Family<ClusterLabels, Counter>,
        /// Batches of datagrams that were dropped: `malformed`, `no-route`, `full`, `delay`, `rate-limit` or `stranger`
        dropped: Family<ReasonLabels, Counter>,
    }
}

metrics! {
    /// Identities and pod CIDRs. Only the leader sets them.
    pub struct AllocationMetrics in "clustermesh_server" {
        /// Identities of this cluster; on the leader only
        identities_allocated: Gauge,
        /// Freed identity numbers that wait for their reuse; on the leader only
        identities_quarantined: Gauge,
        /// Identity numbers that this cluster has in all; on the leader only
        identities_limit: Gauge,
        /// Allocated and quarantined identities of the namespace that has the most; on the leader only
        identities_of_largest_namespace: Family<NamespaceLabels, Gauge>,
        /// Node-sized blocks that nodes and VMs use, in the family with the lower limit; on the leader only
        pod_cidrs_allocated: Gauge,
        /// Pod CIDRs that the ranges of that family hold; on the leader only
        pod_cidrs_limit: Gauge,
        /// Identities, addresses and pod CIDRs that the store had lost, and keeps for their owners; on the leader only
        reserved_numbers: Gauge,
    }
}

metrics! {
    /// Controllers.
    pub struct ControllerMetrics in "clustermesh_server_controllers" {
        /// Records written to merge the services of all clusters
        service_writes as "clustermesh_server_controllers_service_records_written": Counter,
        /// Size of the store's copy in Kubernetes, compressed. The limit is 6,000,000
        store_copy_bytes: Gauge,
        /// Calls to VMs at TCP port 4247, by `outcome`: `answered` or `silent`
        vm_calls: Family<[(&'static str, &'static str); 1], Counter>,
        /// Failed runs, by controller
        failures: Family<ControllerLabels, Counter>,
    }
}

/// `grpc_server_handled_total`; clones share the numbers.
pub type HandledCounters = Family<HandledLabels, Counter>;

/// Labels of a method's outcome, under the names that gRPC servers commonly use, etcd among them.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct HandledLabels {
    /// `unary`, `client_stream`, `server_stream` or `bidi_stream`.
    pub grpc_type: &'static str,
    /// `package.Service`.
    pub grpc_service: String,
    /// Name of the method.
    pub grpc_method: String,
    /// Name of the status.
    pub grpc_code: String,
}

/// Label `reason`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReasonLabels {
    /// Why.
    pub reason: String,
}

/// Label `workload_namespace`. Prometheus uses `namespace` for the server's own pod.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct NamespaceLabels {
    /// The namespace.
    pub workload_namespace: String,
}

/// Label `cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ClusterLabels {
    /// The peer.
    pub cluster: String,
}

/// Labels `cluster` and `reason`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ClusterReasonLabels {
    /// The peer.
    pub cluster: String,
    /// Why.
    pub reason: String,
}

/// Label `controller`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ControllerLabels {
    /// Name of the controller.
    pub controller: String,
}

impl Metrics {
    /// Fresh metrics and the registry that shows them.
    #[must_use]
    pub fn registered() -> (Self, Registry) {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(ProcessCollector));
        let metrics = Self {
            serve: ServeMetrics::register(&mut registry),
            replica_port: ReplicaPortMetrics::register(&mut registry),
            answers: ResponseMetrics::register(&mut registry),
            watch: WatchMetrics::register(&mut registry),
            sessions: SessionMetrics::register(&mut registry),
            peering: PeeringMetrics::register(&mut registry),
            relay: RelayMetrics::register(&mut registry),
            allocations: AllocationMetrics::register(&mut registry),
            controllers: ControllerMetrics::register(&mut registry),
            enrolment: EnrolmentMetrics::register(&mut registry),
            roster: RosterMetrics::register(&mut registry),
            spiffe: SpiffeMetrics::register(&mut registry),
            history: HistoryMetrics::register(&mut registry),
            health: HealthMetrics::register(&mut registry),
            history_failing: Flag::default(),
            spiffe_files_refused: Flag::default(),
        };
        (metrics, registry)
    }

    /// Also shows what the replica counts and holds.
    pub fn register_store(&self, registry: &mut Registry, store: Store) {
        registry.register_collector(Box::new(ReplicaCollector(store.clone())));
        registry.register_collector(Box::new(DiskCollector(store.clone())));
        registry.register_collector(Box::new(DataCollector(store)));
    }
}

impl ControllerMetrics {
    /// Counts a failed run.
    pub fn count_failure(&self, controller: &str) {
        let labels = ControllerLabels {
            controller: controller.to_owned(),
        };
        self.failures.get_or_create(&labels).inc();
    }
}
