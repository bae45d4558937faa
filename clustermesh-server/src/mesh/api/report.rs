//! The parts of `Status` about peers and nodes.

use clustermesh_api::changes::Change;
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_api::keys::{Kind, RecordKey};
use clustermesh_api::records::{AddressType, Node, Session, SessionState};
use clustermesh_core::State;
use clustermesh_decisions::evacuation::evacuations;
use clustermesh_decisions::{Reader, drill, prefix_end};
use clustermesh_rpc::v1::{
    DrillStatus, EvacuationStatus, MeshStatusResponse, NodeStatus, PeerStatus, node_status,
};

use super::Shared;
use crate::mesh::reader::{LiveReader, StateReader};
use crate::version::VERSION;

/// Services that keep an evacuated cluster's backends are named up to this number.
const KEPT_SERVICES_NAMED_MAX: usize = 1_000;

/// A node that this cluster has on record.
struct RecordedNode {
    record: Node,
    /// `None`: it never had a session.
    session: Option<Session>,
}

/// All nodes on record, by name.
fn recorded_nodes(shared: &Shared) -> Vec<RecordedNode> {
    let reader = LiveReader(&shared.store);
    reader
        .list(Kind::Nodes.state_prefix(&shared.settings.name).as_bytes())
        .into_iter()
        .filter_map(|kv| {
            let record = Node::decode(&kv.value).ok()?;
            let key = RecordKey::Session {
                node: record.name.clone(),
            };
            let session = reader
                .get(&key.to_bytes())
                .and_then(|kv| Session::decode(&kv.value).ok());
            Some(RecordedNode { record, session })
        })
        .collect()
}

pub(super) fn status(shared: &Shared) -> MeshStatusResponse {
    let mut peers: Vec<PeerStatus> = shared
        .peers
        .all(&shared.store)
        .into_iter()
        .map(|status| peer(shared, status))
        .collect();
    let mut nodes: Vec<NodeStatus> = recorded_nodes(shared)
        .into_iter()
        .map(|recorded| node(shared, recorded))
        .collect();
    shared
        .monitor
        .failed_handshakes
        .explain(&mut nodes, &mut peers, |peer| shared.peers.caller(peer));
    let replicas = shared.store.members().into_iter();
    let clocks = replicas.filter_map(|replica| {
        Some((
            replica.name,
            shared.registry.clock_ahead_seconds(replica.id)?,
        ))
    });
    MeshStatusResponse {
        cluster: shared.settings.name.clone(),
        cluster_id: shared.settings.id,
        store_id: shared.store.cluster_id(),
        revision: shared.store.revision(),
        server_version: VERSION.to_owned(),
        changes: Change::ALL.iter().map(|of| of.name().to_owned()).collect(),
        peers,
        nodes,
        evacuations: evacuated(shared),
        drill: running_drill(shared),
        replica_clocks_ahead_seconds: clocks.collect(),
        ..MeshStatusResponse::default()
    }
}

fn running_drill(shared: &Shared) -> Option<DrillStatus> {
    let stored = shared
        .store
        .read(|state| drill::running(&StateReader(state)))?;
    Some(DrillStatus {
        cluster: stored.object.metadata.name,
        nodes: stored.object.spec.nodes.into_iter().collect(),
        duration_seconds: stored.object.spec.duration_seconds,
        since_unix_ms: stored.status.since_unix_ms,
    })
}

/// Clusters that get no new connections.
fn evacuated(shared: &Shared) -> Vec<EvacuationStatus> {
    let found = shared
        .store
        .read(|state| evacuations(&StateReader(state), &shared.settings));
    found
        .into_iter()
        .map(|mut found| {
            let total = found.kept.len() as u64;
            found.kept.truncate(KEPT_SERVICES_NAMED_MAX);
            EvacuationStatus {
                cluster: found.cluster,
                ordered_here: found.is_ordered_here,
                ordered_by: found.ordered_by,
                since_unix_ms: found.since_unix_ms,
                kept_services: found.kept,
                kept_services_total: total,
                staying_percent: 100_u8.saturating_sub(found.extent.percent).into(),
                namespaces: found.extent.namespaces.into_iter().collect(),
            }
        })
        .collect()
}

/// Adds what stands in the store.
fn peer(shared: &Shared, status: PeerStatus) -> PeerStatus {
    let name = &status.cluster;
    shared.store.read(|state| {
        // While a listing is under way, the copy equals no revision of the peer.
        let cursor = state.peer_cursor(name).filter(|cursor| cursor.synced);
        let count = |kind: Kind| count(state, &kind.cache_prefix(name));
        PeerStatus {
            revision: cursor.map_or(0, |cursor| cursor.revision),
            store_id: cursor.map_or(0, |cursor| cursor.store_id),
            nodes: count(Kind::Nodes),
            endpoints: count(Kind::Ip),
            identities: count(Kind::Identities),
            services: count(Kind::Services),
            ..status.clone()
        }
    })
}

fn count(state: &State, prefix: &str) -> u64 {
    let request = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()),
        count_only: true,
        ..RangeRequest::default()
    };
    state
        .range(&request)
        .ok()
        .and_then(|response| u64::try_from(response.count).ok())
        .unwrap_or(0)
}

fn node(shared: &Shared, recorded: RecordedNode) -> NodeStatus {
    let RecordedNode { record, session } = recorded;
    let report = shared.registry.report(&record.name);
    let connected =
        report.is_some() || session.is_some_and(|session| session.state == SessionState::Connected);
    let state = if connected {
        node_status::State::Connected
    } else {
        node_status::State::Stale
    };
    let report = report.unwrap_or_default();
    let age = report
        .age()
        .and_then(|age| i64::try_from(age.as_millis()).ok());
    NodeStatus {
        state: state.into(),
        applied: report.applied,
        // Negative: it has not reported in this session.
        last_report_age_ms: age.unwrap_or(-1),
        agent_version: record
            .extension
            .as_ref()
            .map(|extension| extension.agent_version.clone())
            .unwrap_or_default(),
        map_layout_version: report.map_layout_version,
        pod_cidrs: record.pod_cidrs().map(|cidr| cidr.to_string()).collect(),
        underlay_addresses: record
            .addresses_of(&AddressType::InternalIP)
            .map(|address| address.to_string())
            .collect(),
        refused_records: report.refused_records.into_iter().collect(),
        encryption: report.encryption,
        reachability: report.reachability,
        sending: report.sending,
        policies: report.policies,
        lagging_features: report.lagging_features,
        conditions: report.conditions,
        handshake_failure: 0,
        is_overdue: report.is_overdue,
        bgp_sessions: report.bgp_sessions,
        won_addresses: report.won_addresses,
        cloud_addresses: record
            .extension
            .as_ref()
            .is_some_and(|own| own.cloud_addresses),
        node: record.name,
    }
}
