//! Aggregates flows by source and destination, for the server.

use clustermesh_api::limits::MAX_FLOW_PAIRS_PER_REPORT;
use clustermesh_ebpf_abi::{
    Address, DropReason, HOOK_FROM_HOST, HOOK_FROM_POD, IDENTITY_HEALTH, IDENTITY_HOST,
    IDENTITY_INGRESS, IDENTITY_REMOTE_NODE, VERDICT_AUDITED, VERDICT_DROPPED,
};
use clustermesh_node_core::shared::SharedMap;
use clustermesh_rpc::v1::{FlowEnd, FlowPair, ReportFlows, Requests};

use crate::{ByLabels, End, FastMap, L7, L7Request, Seen, ServicePorts, is_forged};
use clustermesh_api::names::NAME_LABELS;
use clustermesh_node_core::policy::Subject;

const ICMP_V4: u8 = 1;
const ICMP_V6: u8 = 58;
/// Linux gives ports from here on to clients.
const CLIENT_PORTS_BEGIN: u16 = 32_768;
/// Ports between two ends that a report names. Otherwise one pod that scans ports would hide what all others do.
const PORTS_PER_ENDS_MAX: usize = 16;

/// Cluster, namespace and name of an end.
type Name<'a> = [&'a str; 3];

/// Protocol of IP, and port. ICMPv6 counts as ICMP.
type Port = (u8, u16);

/// Flows since the last report, by their ends.
#[derive(Debug, Default)]
pub struct FlowAggregates {
    /// The node's own cluster.
    cluster: Box<str>,
    pairs: Pairs,
    /// Flows that found no place.
    others: u64,
}

#[derive(Debug, Default)]
struct Pairs {
    /// Source and destination, and their ports. Each pair has only its counts until it is reported.
    ends: ByLabels<([FlowEnd; 2], FastMap<Port, FlowPair>)>,
    /// Number of all ports of all ends.
    count: usize,
}

/// Records that name the ends of flows.
#[derive(Clone, Copy, Debug)]
pub struct FlowNames<'a> {
    /// Services by address.
    pub services: &'a ServicePorts,
    /// Labels of identities.
    pub subjects: Option<&'a SharedMap<u32, Subject>>,
}

impl FlowAggregates {
    /// Begins with nothing, on a node of that cluster.
    #[must_use]
    pub fn new(cluster: &str) -> Self {
        Self {
            cluster: cluster.into(),
            ..Self::default()
        }
    }

    /// Counts a flow.
    pub fn add(&mut self, seen: &Seen, names: &FlowNames<'_>) {
        if let Some(l7) = &seen.l7 {
            return self.add_request(seen, l7, names);
        }
        let record = &seen.record;
        let is_dropped = record.verdict == VERDICT_DROPPED;
        let is_audited = record.verdict == VERDICT_AUDITED;
        let sender = seen.source.pod.as_deref();
        let is_own = sender.is_some_and(|pod| *pod.cluster == *self.cluster);
        // The sender's node has counted packets that come from another node of this cluster.
        let is_counted = !is_own || matches!(record.hook, HOOK_FROM_POD | HOOK_FROM_HOST);
        if !is_counted && !is_dropped && !is_audited {
            return;
        }
        let source = if is_forged(record) {
            outside("outside")
        } else {
            names.end(
                &self.cluster,
                &seen.source,
                &record.source,
                record.source_identity,
            )
        };
        let identity = record.destination_identity;
        let destination = names.end(
            &self.cluster,
            &seen.destination,
            &record.destination,
            identity,
        );
        let is_of_mesh = [source, destination]
            .iter()
            .any(|[cluster, ..]| !cluster.is_empty());
        if !is_of_mesh && !is_dropped && !is_audited {
            // Nodes check each other all the time.
            return;
        }
        let protocol = match record.protocol {
            ICMP_V6 => ICMP_V4,
            other => other,
        };
        let (ends, port) = if seen.is_reply == Some(true) {
            (
                [destination, source],
                u16::from_be_bytes(record.source_port_be),
            )
        } else {
            let port = u16::from_be_bytes(record.destination_port_be);
            // This may be a reply to a client, whose port is another one each time.
            let is_unclear = seen.is_reply.is_none() && port >= CLIENT_PORTS_BEGIN;
            ([source, destination], if is_unclear { 0 } else { port })
        };
        let Some(counts) = self.pairs.counts(ends, (protocol, port)) else {
            self.others += 1;
            return;
        };
        counts.flows += u64::from(is_counted);
        counts.dropped += u64::from(is_dropped);
        counts.audited += u64::from(is_audited);
        if is_dropped {
            let reason = DropReason::ALL.get(usize::from(record.path_or_reason));
            let reason = reason.copied().map_or("unknown reason", DropReason::name);
            reason.clone_into(&mut counts.reason);
        }
    }

    /// Counts an HTTP request by its response. Its packets are flows of their own.
    fn add_request(&mut self, seen: &Seen, l7: &L7, names: &FlowNames<'_>) {
        let (L7Request::Http(http), Some(true)) = (&l7.request, seen.is_reply) else {
            return;
        };
        let record = &seen.record;
        let identity = record.destination_identity;
        let client = names.end(
            &self.cluster,
            &seen.destination,
            &record.destination,
            identity,
        );
        let server = names.end(
            &self.cluster,
            &seen.source,
            &record.source,
            record.source_identity,
        );
        let port = (record.protocol, u16::from_be_bytes(record.source_port_be));
        let Some(counts) = self.pairs.counts([client, server], port) else {
            self.others += 1;
            return;
        };
        let latency_us = l7.latency_ns / 1_000;
        let one = Requests {
            count: 1,
            errors: (http.status >= 500).into(),
            latency_sum_us: latency_us,
            latency_max_us: latency_us,
            seconds: 0,
        };
        let side = if l7.is_egress {
            &mut counts.client_requests
        } else {
            &mut counts.server_requests
        };
        Requests::add(side, Some(one));
    }

    /// Returns the report and begins anew. `None`: there were no flows.
    pub fn take(&mut self) -> Option<ReportFlows> {
        let others = std::mem::take(&mut self.others);
        self.pairs.count = 0;
        let ends = self.pairs.ends.take();
        if ends.is_empty() && others == 0 {
            return None;
        }
        let mut pairs = Vec::new();
        for ([source, destination], ports) in ends {
            pairs.extend(
                ports
                    .into_iter()
                    .map(|((protocol, port), counts)| FlowPair {
                        source: Some(source.clone()),
                        destination: Some(destination.clone()),
                        protocol: protocol.into(),
                        port: port.into(),
                        ..counts
                    }),
            );
        }
        Some(ReportFlows { pairs, others })
    }
}

impl Pairs {
    /// Counts of a pair. `None`: the report is full.
    fn counts(&mut self, ends: [Name<'_>; 2], port: Port) -> Option<&mut FlowPair> {
        let is_full = self.count >= MAX_FLOW_PAIRS_PER_REPORT;
        let owned = |[cluster, namespace, name]: Name<'_>| FlowEnd {
            cluster: cluster.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        let (_, ports) = if is_full {
            self.ends.get_mut(ends.as_flattened(), [0; 4])?
        } else {
            let new = || (ends.map(owned), FastMap::default());
            self.ends
                .get_or_insert_with(ends.as_flattened(), [0; 4], new)
        };
        let is_many = ports.len() >= PORTS_PER_ENDS_MAX;
        let port = if is_many && !ports.contains_key(&port) {
            (port.0, 0)
        } else {
            port
        };
        if !ports.contains_key(&port) {
            if is_full {
                return None;
            }
            self.count += 1;
        }
        Some(ports.entry(port).or_default())
    }
}

impl<'a> FlowNames<'a> {
    /// Names an end by its service, else by the workload in the pod's labels, else by the pod. `cluster` is the node's.
    fn end(self, cluster: &'a str, end: &'a End, address: &Address, identity: u32) -> Name<'a> {
        let service = end.service.as_deref();
        let Some(pod) = end.pod.as_deref() else {
            return match (service, &end.outside, identity) {
                // The VIP of a service without a backend.
                (Some(service), ..) => [cluster, &service.namespace, &service.name],
                (None, Some(name), _) => outside(name),
                (None, None, IDENTITY_HOST | IDENTITY_REMOTE_NODE) => outside("nodes"),
                (None, None, IDENTITY_HEALTH) => outside("health"),
                (None, None, IDENTITY_INGRESS) => outside("gateways"),
                (None, None, _) => outside("outside"),
            };
        };
        let service = service.or_else(|| self.services.behind(address));
        // An endpoint that somebody wrote by hand may be a pod of another namespace.
        let service = service.filter(|service| service.namespace == pod.namespace);
        let name = match service {
            Some(service) => &*service.name,
            None => self.workload(identity).unwrap_or(&pod.name),
        };
        [&pod.cluster, &pod.namespace, name]
    }

    /// The name of a workload, by the labels of its identity.
    #[must_use]
    pub fn workload(&self, identity: u32) -> Option<&'a str> {
        let labels = self.subjects?.get(&identity)?.labels();
        let names = labels.filter_map(|(key, value)| {
            let rank = NAME_LABELS.iter().position(|wanted| *wanted == key)?;
            (!value.is_empty()).then_some((rank, value))
        });
        names.min_by_key(|(rank, _)| *rank).map(|(_, name)| name)
    }
}

/// An end without a cluster.
const fn outside(name: &str) -> Name<'_> {
    ["", "", name]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use clustermesh_ebpf_abi::{
        FlowRecord, HOOK_FROM_NETWORK, IDENTITY_WORLD, VERDICT_FORWARDED, v4_mapped,
    };

    use super::*;
    use clustermesh_node_core::records::{PodName, ServiceName};

    const WEB: u32 = 65_538;
    const DB: u32 = 65_537;

    fn pod(cluster: &str, name: &str) -> End {
        End {
            pod: Some(Arc::new(PodName {
                cluster: cluster.into(),
                namespace: "shop".into(),
                name: name.into(),
            })),
            ..End::default()
        }
    }

    /// From `web-1` to port 5432 of `db-1`.
    fn seen(hook: u8, verdict: u8) -> Seen {
        Seen {
            l7: None,
            time_unix_ns: 1,
            lost_before: 0,
            record: FlowRecord {
                time_ns: 1,
                source: v4_mapped([10, 1, 0, 4]),
                destination: v4_mapped([10, 1, 0, 5]),
                source_identity: WEB,
                path_or_reason: DropReason::PolicyDenied as u16,
                flags_or_type: 2,
                lost_before: 0,
                length_bytes: 60,
                source_port_be: 40_000_u16.to_be_bytes(),
                destination_port_be: 5_432_u16.to_be_bytes(),
                protocol: 6,
                hook,
                verdict,
                policy_direction: 0,
                destination_identity: DB,
            },
            source: pod("east", "web-1"),
            destination: End {
                service: Some(Arc::new(ServiceName {
                    namespace: "shop".into(),
                    name: "database".into(),
                })),
                ..pod("east", "db-1")
            },
            is_reply: Some(false),
        }
    }

    /// The same packet's answer.
    fn reply(seen: &Seen) -> Seen {
        let mut reply = seen.clone();
        let record = &mut reply.record;
        std::mem::swap(&mut record.source, &mut record.destination);
        std::mem::swap(
            &mut record.source_identity,
            &mut record.destination_identity,
        );
        std::mem::swap(&mut record.source_port_be, &mut record.destination_port_be);
        std::mem::swap(&mut reply.source, &mut reply.destination);
        reply.is_reply = Some(true);
        reply
    }

    fn told(flows: &[Seen]) -> ReportFlows {
        let label = ("app".to_owned(), "web".to_owned());
        let subjects = SharedMap::from([(WEB, Subject::new("shop", [label]))]);
        let services = ServicePorts::default();
        let names = FlowNames {
            services: &services,
            subjects: Some(&subjects),
        };
        let mut tally = FlowAggregates::new("east");
        for seen in flows {
            tally.add(seen, &names);
        }
        let report = tally.take().unwrap_or_default();
        assert!(tally.take().is_none());
        report
    }

    fn ends(pair: &FlowPair) -> [String; 2] {
        [&pair.source, &pair.destination].map(|end| {
            let end = end.clone().unwrap_or_default();
            format!("{}:{}/{}", end.cluster, end.namespace, end.name)
        })
    }

    #[test]
    fn a_request_and_its_answer_are_one_pair_of_workload_and_service() {
        let request = seen(HOOK_FROM_POD, VERDICT_FORWARDED);
        let report = told(&[request.clone(), reply(&request)]);
        let [pair] = &report.pairs[..] else {
            panic!("{report:?}");
        };
        assert_eq!(ends(pair), ["east:shop/web", "east:shop/database"]);
        assert_eq!((pair.port, pair.protocol, pair.flows), (5_432, 6, 2));
        assert_eq!((pair.dropped, pair.reason.as_str()), (0, ""));
    }

    #[test]
    fn one_node_counts_a_flow_and_the_node_that_drops_it_counts_the_drop() {
        let forwarded = seen(HOOK_FROM_NETWORK, VERDICT_FORWARDED);
        assert!(told(std::slice::from_ref(&forwarded)).pairs.is_empty());
        let report = told(&[seen(HOOK_FROM_NETWORK, VERDICT_DROPPED)]);
        let pair = &report.pairs[0];
        assert_eq!((pair.flows, pair.dropped), (0, 1));
        assert_eq!(pair.reason, "policy-denied");
        // Nodes of another cluster do not report here.
        let foreign = Seen {
            source: pod("west", "web-1"),
            ..forwarded
        };
        let report = told(&[foreign]);
        assert_eq!(report.pairs[0].flows, 1);
        assert_eq!(ends(&report.pairs[0])[0], "west:shop/web");
    }

    #[test]
    fn what_nodes_say_to_each_other_counts_only_if_it_is_dropped() {
        let between = |verdict: u8| {
            let mut seen = seen(HOOK_FROM_HOST, verdict);
            (seen.source, seen.destination) = (End::default(), End::default());
            seen.record.source_identity = IDENTITY_HOST;
            seen.record.destination_identity = IDENTITY_REMOTE_NODE;
            seen.record.protocol = ICMP_V6;
            seen
        };
        let report = told(&[between(VERDICT_FORWARDED), between(VERDICT_DROPPED)]);
        assert_eq!(ends(&report.pairs[0]), [":/nodes", ":/nodes"]);
        let pair = &report.pairs[0];
        assert_eq!((pair.flows, pair.dropped, pair.protocol), (1, 1, 1));
    }

    #[test]
    fn the_outside_has_a_name_and_ports_of_clients_make_no_pairs() {
        let mut flows = Vec::new();
        for port in 40_000_u16..41_000 {
            let mut seen = seen(HOOK_FROM_POD, VERDICT_FORWARDED);
            seen.record.destination_port_be = port.to_be_bytes();
            seen.record.destination_identity = IDENTITY_WORLD;
            seen.destination = End {
                outside: Some("api.example.com".into()),
                ..End::default()
            };
            seen.is_reply = None;
            flows.push(seen);
        }
        let report = told(&flows);
        assert_eq!(report.pairs.len(), 1);
        assert_eq!((report.pairs[0].port, report.pairs[0].flows), (0, 1_000));
        assert_eq!(ends(&report.pairs[0])[1], ":/api.example.com");
        // A scan of ports, which hides nobody else.
        for seen in &mut flows {
            seen.is_reply = Some(false);
        }
        flows.push(seen(HOOK_FROM_POD, VERDICT_FORWARDED));
        let report = told(&flows);
        assert_eq!(report.pairs.len(), PORTS_PER_ENDS_MAX + 2);
        assert_eq!(report.others, 0);
        let unnamed = report.pairs.iter().find(|pair| pair.port == 0);
        assert_eq!(unnamed.unwrap().flows, 1_000 - PORTS_PER_ENDS_MAX as u64);
    }

    #[test]
    fn a_report_has_no_more_pairs_than_the_server_takes() {
        let outside = |number: usize| Seen {
            destination: End {
                outside: Some(format!("h{number}.example.com").into()),
                ..End::default()
            },
            ..seen(HOOK_FROM_POD, VERDICT_FORWARDED)
        };
        let flows: Vec<Seen> = (0..MAX_FLOW_PAIRS_PER_REPORT + 7).map(outside).collect();
        let report = told(&flows);
        assert_eq!(report.pairs.len(), MAX_FLOW_PAIRS_PER_REPORT);
        assert_eq!(report.others, 7);
    }
}
