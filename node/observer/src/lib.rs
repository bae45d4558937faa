//! Flow records as Hubble's clients see them: with names, chosen by the clients' filters, the latest ones kept.

mod by_labels;
mod connections;
mod denied;
mod dns;
mod filter;
mod history;
mod kafka;
mod l7;
mod members;
mod otlp;
mod outside;
mod packed;
mod services;
mod sides;
mod tally;
mod transport;

use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::hubble::Timestamp;
use clustermesh_api::hubble::flow::{
    CiliumEventType, DropReason as HubbleReason, Endpoint, Flow, FlowType, Ip, IpVersion, Policy,
    Service, TraceObservationPoint, TrafficDirection, Verdict,
};
use clustermesh_api::manifest::PolicyType;
use clustermesh_api::records::CLUSTER_LABEL;
use clustermesh_ebpf_abi::{
    DIRECTION_EGRESS, DIRECTION_INGRESS, DropReason, FLOW_MOVED, FlowRecord, HOOK_FROM_HOST,
    HOOK_FROM_NETWORK, HOOK_FROM_POD, HOOK_FROM_WIREGUARD, HOOK_PROXY, HOOK_TO_PODS,
    IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_INGRESS, IDENTITY_REMOTE_NODE, IDENTITY_WORLD,
    TrafficPath, VERDICT_AUDITED, VERDICT_DROPPED,
};
use clustermesh_node_core::shared::SharedMap;

use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::policy::{Attempt, Denial, Subject};
use clustermesh_node_core::records::{PodName, ServiceName};

pub use by_labels::{ByLabels, FastMap};
pub use connections::{CONNECTIONS_MAX, Connections};
pub use denied::denied_flow;
pub use dns::DnsQuery;
pub use filter::{FILTER_VALUES_MAX, Query, QueryError};
pub use history::{Answer, FLOWS_KEPT_MAX, History, LookBack, Part, Piece, Selection, Unsaved};
pub use kafka::{KafkaRequest, kafka_flows};
pub use l7::{HttpRequest, L7, L7Ends, L7Request, http_flows, mtls_flow, server_name_flow};
pub use members::Members;
pub use otlp::{event_log_record, log_record, log_resource, span};
pub use outside::{EXTERNAL_DNS_NAMES_MAX, ExternalDnsNames};
pub use packed::{FLOWS_PACKED_MAX, PACKED_BYTES_MAX, Packed, PackedError};
pub use services::ServicePorts;
pub use tally::{FlowAggregates, FlowNames};
pub use transport::{TcpFlag, protocol_name};

/// `CiliumEventType::type` of a dropped packet.
const EVENT_DROP: i32 = 1;
/// `CiliumEventType::type` of a packet on its way.
const EVENT_TRACE: i32 = 4;

/// Names of one end of a packet, as they were known when it came.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct End {
    /// The pod that has the address.
    pub pod: Option<Arc<PodName>>,
    /// The service that is reached at the address and port, or that has a backend there.
    pub service: Option<Arc<ServiceName>>,
    /// Of an address outside the mesh: the name for which DNS gave it.
    pub outside: Option<Arc<str>>,
}

/// A flow record, and what was known of it when it came.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// When the eBPF programs saw it, nanoseconds since 1970.
    pub time_unix_ns: u64,
    /// Records that were lost just before it.
    pub lost_before: u64,
    /// The record.
    pub record: FlowRecord,
    /// The end that it comes from.
    pub source: End,
    /// The end that it goes to.
    pub destination: End,
    /// Whether it goes to the side that began the connection; `None` = nobody knows.
    pub is_reply: Option<bool>,
    /// Set if it is no packet, but this request or its response.
    pub l7: Option<Arc<L7>>,
}

/// The verdict on a packet, in Hubble's terms and in ours.
struct Outcome {
    verdict: Verdict,
    event: CiliumEventType,
    reason: HubbleReason,
    point: TraceObservationPoint,
    /// Of a drop: the exact reason. Hubble knows fewer reasons. Also said where policies in audit mode would drop it.
    own_name: Option<&'static str>,
}

/// The flow as a message. `subjects` are the labels of identities; `node_name` is `CLUSTER/NODE`.
#[must_use]
pub fn flow(seen: &Seen, node_name: &str, subjects: Option<&SharedMap<u32, Subject>>) -> Flow {
    let record = &seen.record;
    let (source, destination) = (ip(&record.source), ip(&record.destination));
    let version = match source {
        IpAddr::V4(_) => IpVersion::IPv4,
        IpAddr::V6(_) => IpVersion::IPv6,
    };
    let outcome = outcome(record);
    // A sender that forges an address is not the pod that has it.
    let sender = seen.source.pod.as_deref().filter(|_| !is_forged(record));
    let service = |end: &End| {
        end.service.as_deref().map(|service| Service {
            name: service.name.to_string(),
            namespace: service.namespace.to_string(),
        })
    };
    let names = |end: &End| end.outside.iter().map(ToString::to_string).collect();
    let mut flow = Flow {
        time: Some(timestamp(seen.time_unix_ns)),
        verdict: outcome.verdict.into(),
        drop_reason: u32::try_from(i32::from(outcome.reason)).unwrap_or(0),
        ip: Some(Ip {
            source: source.to_string(),
            destination: destination.to_string(),
            ip_version: version.into(),
        }),
        l4: transport::layer4(record),
        l7: None,
        source: Some(endpoint(record.source_identity, sender, subjects)),
        destination: Some(endpoint(
            record.destination_identity,
            seen.destination.pod.as_deref(),
            subjects,
        )),
        source_names: names(&seen.source),
        destination_names: names(&seen.destination),
        source_service: service(&seen.source),
        destination_service: service(&seen.destination),
        r#type: FlowType::L3L4.into(),
        node_name: node_name.to_owned(),
        event_type: Some(outcome.event),
        traffic_direction: direction(record).into(),
        trace_observation_point: outcome.point.into(),
        drop_reason_desc: outcome.reason.into(),
        is_reply: seen.is_reply,
        trace_context: None,
        routing: None,
        client_process: None,
        egress_denied_by: Vec::new(),
        ingress_denied_by: Vec::new(),
        summary: match outcome.own_name {
            Some(name) => format!("{}; {name}", transport::summary(record)),
            None => transport::summary(record),
        },
    };
    if record.policy_direction == FLOW_MOVED {
        flow.summary += "; moved from a backend that refused or did not answer";
    }
    if let Some(l7) = &seen.l7 {
        l7.describe(&mut flow);
    }
    flow
}

/// Returns the connection that network policies evaluated, if they dropped the packet, or would drop it.
#[must_use]
pub fn policy_attempt(record: &FlowRecord) -> Option<Attempt> {
    let direction = match record.policy_direction {
        DIRECTION_INGRESS => PolicyType::Ingress,
        DIRECTION_EGRESS => PolicyType::Egress,
        _ => return None,
    };
    Some(Attempt::of_record(record, direction))
}

/// Adds to a dropped flow which policies select the pod, and what one of them would have to allow.
pub fn explain(flow: &mut Flow, direction: PolicyType, denial: &Denial) {
    let policies = denial.policies.iter().map(|policy| Policy {
        name: policy.name.name.to_string(),
        namespace: policy.name.namespace.to_string(),
        kind: policy.kind.to_owned(),
    });
    let names: Vec<String> = denial.policies.iter().map(ToString::to_string).collect();
    if !names.is_empty() {
        flow.summary += &format!(" by {}", names.join(", "));
    }
    flow.summary += &format!("; missing: {}", denial.missing);
    match direction {
        PolicyType::Ingress => flow.ingress_denied_by = policies.collect(),
        PolicyType::Egress => flow.egress_denied_by = policies.collect(),
    }
}

fn endpoint(
    identity: u32,
    pod: Option<&PodName>,
    subjects: Option<&SharedMap<u32, Subject>>,
) -> Endpoint {
    let subject = subjects.and_then(|subjects| subjects.get(&identity));
    let reserved = match identity {
        IDENTITY_HOST => Some("reserved:host"),
        IDENTITY_WORLD => Some("reserved:world"),
        IDENTITY_HEALTH => Some("reserved:health"),
        IDENTITY_INGRESS => Some("reserved:ingress"),
        IDENTITY_REMOTE_NODE => Some("reserved:remote-node"),
        clustermesh_node_core::policy::IDENTITY_CLAIMED => Some("reserved:claimed-by-node"),
        _ => None,
    };
    let own = subject.into_iter().flat_map(Subject::labels);
    let cluster = own.clone().find(|(key, _)| *key == CLUSTER_LABEL);
    let labels = own.map(|(key, value)| format!("k8s:{key}={value}"));
    let reserved = reserved.into_iter().map(str::to_owned);
    Endpoint {
        identity,
        labels: reserved.chain(labels).collect(),
        namespace: match (pod, subject) {
            (Some(pod), _) => pod.namespace.to_string(),
            (None, Some(subject)) => subject.namespace().to_owned(),
            (None, None) => String::new(),
        },
        pod_name: pod.map_or_else(String::new, |pod| pod.name.to_string()),
        cluster_name: match (pod, cluster) {
            (Some(pod), _) => pod.cluster.to_string(),
            (None, Some((_, cluster))) => cluster.to_owned(),
            (None, None) => String::new(),
        },
    }
}

fn outcome(record: &FlowRecord) -> Outcome {
    let number = usize::from(record.path_or_reason);
    if record.verdict != VERDICT_DROPPED {
        let is_audited = record.verdict == VERDICT_AUDITED;
        let path = TrafficPath::ALL.get(number).copied();
        let (point, sub_type) = match path {
            Some(TrafficPath::Local | TrafficPath::TunnelIn | TrafficPath::DirectIn) => {
                (TraceObservationPoint::ToEndpoint, 0)
            }
            Some(TrafficPath::TunnelOut) => (TraceObservationPoint::ToOverlay, 4),
            Some(TrafficPath::DirectOut | TrafficPath::NodeOut) => {
                (TraceObservationPoint::ToNetwork, 11)
            }
            Some(TrafficPath::ToHost) => (TraceObservationPoint::ToHost, 2),
            None => (TraceObservationPoint::UnknownPoint, 0),
        };
        return Outcome {
            verdict: if is_audited {
                Verdict::Audit
            } else {
                Verdict::Forwarded
            },
            event: CiliumEventType {
                r#type: EVENT_TRACE,
                sub_type,
            },
            reason: HubbleReason::Unknown,
            point,
            own_name: is_audited.then_some(match record.policy_direction {
                0 => DropReason::MtlsRequired.name(),
                _ => "policy-audited",
            }),
        };
    }
    let own = DropReason::ALL.get(number).copied();
    let reason = own.map_or(HubbleReason::Unknown, hubble_reason);
    Outcome {
        verdict: Verdict::Dropped,
        event: CiliumEventType {
            r#type: EVENT_DROP,
            sub_type: reason.into(),
        },
        reason,
        point: TraceObservationPoint::UnknownPoint,
        own_name: Some(own.map_or("unknown reason", DropReason::name)),
    }
}

/// A packet in the words of Hubble's metrics.
#[derive(Clone, Copy, Debug)]
pub struct MetricLabels {
    /// `Trace` or `Drop`.
    pub kind: &'static str,
    /// The place where the packet was seen on its way.
    pub subtype: &'static str,
    /// `FORWARDED` or `DROPPED`.
    pub verdict: &'static str,
    /// Of a drop.
    pub reason: Option<&'static str>,
}

/// Describes a packet in the words of Hubble's metrics.
#[must_use]
pub fn metric_labels(record: &FlowRecord) -> MetricLabels {
    let outcome = outcome(record);
    let is_drop = outcome.verdict == Verdict::Dropped;
    MetricLabels {
        kind: if is_drop { "Drop" } else { "Trace" },
        subtype: match outcome.point {
            TraceObservationPoint::ToEndpoint => "to-endpoint",
            TraceObservationPoint::ToOverlay => "to-overlay",
            TraceObservationPoint::ToNetwork => "to-network",
            TraceObservationPoint::ToHost => "to-host",
            TraceObservationPoint::UnknownPoint => "",
        },
        verdict: outcome.verdict.as_str_name(),
        reason: is_drop.then(|| outcome.reason.as_str_name()),
    }
}

/// The nearest of the reasons that Hubble's clients have a text for.
const fn hubble_reason(reason: DropReason) -> HubbleReason {
    match reason {
        DropReason::Malformed => HubbleReason::InvalidPacketDropped,
        DropReason::VlanTagged => HubbleReason::VlanFiltered,
        DropReason::UnknownEthertype => HubbleReason::UnsupportedL2Protocol,
        DropReason::SourceNotOwn
        | DropReason::TunnelForgedSource
        | DropReason::DirectForgedSource => HubbleReason::InvalidSourceIp,
        DropReason::TunnelFromUnknownNode => HubbleReason::UnknownSender,
        DropReason::TunnelForgedIdentity => HubbleReason::InvalidIdentity,
        DropReason::TunnelNotHere | DropReason::UnknownPod | DropReason::NotForHere => {
            HubbleReason::NoMatchingLocalContainerFound
        }
        DropReason::TunnelMalformed => HubbleReason::InvalidVni,
        DropReason::NodeWithdrawn | DropReason::NoUnderlayFamily => {
            HubbleReason::NoTunnelOrEncapsulationEndpoint
        }
        DropReason::EncapsulationFailed => HubbleReason::ErrorWritingToPacket,
        DropReason::NoRoute => HubbleReason::FibLookupFailed,
        DropReason::ExtensionHeaders => HubbleReason::InvalidIpv6ExtensionHeader,
        DropReason::NotConfigured | DropReason::NoProxy => {
            HubbleReason::NoConfigurationAvailableToPerformPolicyDecision
        }
        DropReason::TooBig => HubbleReason::IpFragmentationNotSupported,
        DropReason::AwaitingKey
        | DropReason::ClearReceived
        | DropReason::ClearWouldLeave
        | DropReason::MtlsRequired
        | DropReason::MtlsPort
        | DropReason::MeshUnknown => HubbleReason::UnencryptedTraffic,
        DropReason::PolicyDenied | DropReason::PolicyRevoked => HubbleReason::PolicyDenied,
        DropReason::PolicyFragment => HubbleReason::FirstLogicalDatagramFragmentNotFound,
        DropReason::NoEgressGateway => HubbleReason::NoEgressGateway,
        DropReason::NoBackend => HubbleReason::ServiceBackendNotFound,
        DropReason::SourceRange => HubbleReason::NotInSrcRange,
        DropReason::Untranslatable | DropReason::Nat64Refused => HubbleReason::InvalidPacketDropped,
        DropReason::AliasesFull => HubbleReason::CtMapInsertionFailed,
        DropReason::ConnectionsFull | DropReason::ConnectionQuota => {
            HubbleReason::CtMapInsertionFailed
        }
    }
}

/// The packet was dropped because its source address, or its identity, is not its sender's.
fn is_forged(record: &FlowRecord) -> bool {
    let reason = DropReason::ALL.get(usize::from(record.path_or_reason));
    record.verdict == VERDICT_DROPPED
        && matches!(
            reason,
            Some(
                DropReason::SourceNotOwn
                    | DropReason::TunnelFromUnknownNode
                    | DropReason::TunnelForgedIdentity
                    | DropReason::TunnelForgedSource
                    | DropReason::DirectForgedSource
            )
        )
}

/// Out of a pod or into one; for a policy's drop the side that it evaluated.
fn direction(record: &FlowRecord) -> TrafficDirection {
    match (record.policy_direction, record.hook) {
        (DIRECTION_INGRESS, _) | (_, HOOK_PROXY) => TrafficDirection::Ingress,
        (DIRECTION_EGRESS, _) | (_, HOOK_FROM_POD) => TrafficDirection::Egress,
        (_, HOOK_FROM_HOST | HOOK_FROM_NETWORK | HOOK_FROM_WIREGUARD | HOOK_TO_PODS) => {
            TrafficDirection::Ingress
        }
        _ => TrafficDirection::Unknown,
    }
}

/// A time as protobuf has it.
#[must_use]
pub fn timestamp(unix_ns: u64) -> Timestamp {
    const SECOND_NS: u64 = 1_000_000_000;
    Timestamp {
        seconds: i64::try_from(unix_ns / SECOND_NS).unwrap_or(i64::MAX),
        nanos: i32::try_from(unix_ns % SECOND_NS).unwrap_or(0),
    }
}

/// The inverse of [`timestamp`]. Times before 1970 are 1970.
fn unix_ns(time: &Timestamp) -> u64 {
    let seconds = u64::try_from(time.seconds).unwrap_or(0);
    let nanos = u64::try_from(time.nanos).unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}

#[cfg(test)]
mod tests;
