//! Flows as rows of a table, and as a map of who speaks to whom.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::hubble::flow::layer4::Protocol;
use clustermesh_api::hubble::flow::{Endpoint, Flow, Verdict};
use clustermesh_api::hubble::observer::GetFlowsResponse;
use clustermesh_api::hubble::observer::get_flows_response::ResponseTypes;
use clustermesh_api::manifest::StoredService;
use clustermesh_rpc::v1::{FlowPair, Requests};
use serde_json::{Value, json};

use crate::flows::{described, ports, summary};

/// Flows that the table shows.
const ROWS_MAX: usize = 500;
/// Connections between services that the map gets.
const EDGES_MAX: usize = 300;
/// Ports that are named on one of them.
const PORTS_MAX: usize = 6;
/// The map shows flows of this last time.
const MAP_SECONDS: i64 = 60;
const PROTOCOL_ICMP: u32 = 1;

/// The latest flows, newest first, and the map of the last minute before `now_unix_s`.
pub fn to_json(flows: &[GetFlowsResponse], names: &Names, now_unix_s: i64) -> Value {
    let (mut rows, mut edges, mut lost) = (Vec::new(), BTreeMap::new(), 0_u64);
    for message in flows.iter().rev() {
        let flow = match &message.response_types {
            Some(ResponseTypes::Flow(flow)) => flow,
            Some(ResponseTypes::LostEvents(events)) => {
                lost = lost.saturating_add(events.num_events_lost);
                continue;
            }
            None => continue,
        };
        if rows.len() < ROWS_MAX {
            rows.push(row(message, flow));
        }
        let seconds = message.time.map_or(0, |time| time.seconds);
        if seconds >= now_unix_s.saturating_sub(MAP_SECONDS) {
            add(&mut edges, flow, names);
        }
    }
    json!({
        "flows": rows,
        "edges": to_list(edges),
        "lost": lost,
    })
}

/// The map as the servers know it, with the flows of every node.
pub fn summed(pairs: &[FlowPair]) -> Vec<Value> {
    let mut edges: BTreeMap<Ends, Edge> = BTreeMap::new();
    for pair in pairs.iter().filter(|pair| !is_probes(pair)) {
        let ends = (
            summary::place(&pair.source),
            summary::place(&pair.destination),
        );
        let edge = edges.entry(ends).or_default();
        edge.flows += summary::flows(pair);
        edge.dropped += pair.dropped;
        Requests::add(&mut edge.requests, pair.requests());
        if edge.reason.is_empty() {
            edge.reason.clone_from(&pair.reason);
        }
        if edge.ports.len() < PORTS_MAX {
            edge.ports.insert(summary::port(pair));
        }
    }
    to_list(edges)
}

/// ICMP between nodes, and forwarded ICMP from or to one. The table of flows hides the same.
fn is_probes(pair: &FlowPair) -> bool {
    let ends = pair.source.iter().chain(&pair.destination);
    let nodes = ends
        .filter(|end| end.namespace.is_empty() && matches!(end.name.as_str(), "nodes" | "health"));
    pair.protocol == PROTOCOL_ICMP && matches!((nodes.count(), pair.dropped), (2, _) | (1, 0))
}

/// Those with dropped flows first, then by the number of flows.
fn to_list(edges: BTreeMap<Ends, Edge>) -> Vec<Value> {
    let mut edges: Vec<(Ends, Edge)> = edges.into_iter().collect();
    edges.sort_by_key(|(_, edge)| std::cmp::Reverse((edge.dropped > 0, edge.flows)));
    edges.truncate(EDGES_MAX);
    edges
        .iter()
        .map(|(ends, edge)| edge.to_json(ends))
        .collect()
}

fn row(message: &GetFlowsResponse, flow: &Flow) -> Value {
    let ip = flow.ip.clone().unwrap_or_default();
    let end = |end: &Option<Endpoint>, names: &[String], address: &str, port: Option<u32>| {
        let end = end.as_ref().filter(|end| !end.pod_name.is_empty());
        json!({
            "outside": names.first(),
            "pod": end.map(|end| format!("{}/{}", end.namespace, end.pod_name)),
            "cluster": end.map(|end| end.cluster_name.as_str()),
            "address": address,
            "port": port,
        })
    };
    let ports = ports(flow);
    json!({
        "time": message.time.map(|time| time.to_string()),
        "node": message.node_name,
        "from": end(&flow.source, &flow.source_names, &ip.source, ports.map(|ports| ports.0)),
        "to": end(&flow.destination, &flow.destination_names, &ip.destination, ports.map(|ports| ports.1)),
        "dropped": flow.verdict() == Verdict::Dropped,
        "audited": flow.verdict() == Verdict::Audit,
        "summary": described(flow),
    })
}

/// A service, a group of pods or something outside: cluster and name.
type End = (String, String);
type Ends = (End, End);

#[derive(Debug, Default)]
struct Edge {
    flows: u64,
    dropped: u64,
    ports: BTreeSet<String>,
    /// Of the latest dropped packet.
    reason: String,
    /// Only the servers know these.
    requests: Option<Requests>,
}

impl Edge {
    fn to_json(&self, (from, to): &Ends) -> Value {
        let mut edge = json!({
            "from": { "cluster": from.0, "name": from.1 },
            "to": { "cluster": to.0, "name": to.1 },
            "flows": self.flows,
            "dropped": self.dropped,
            "ports": self.ports,
            "reason": self.reason,
        });
        if let Some(requests) = self.requests {
            edge["http"] = summary::requests_json(requests);
        }
        edge
    }
}

/// Counts a flow for its two ends, in the direction of the connection. Newer flows must come first.
fn add(edges: &mut BTreeMap<Ends, Edge>, flow: &Flow, names: &Names) {
    let ip = flow.ip.clone().unwrap_or_default();
    let source = names.end(flow.source.as_ref(), &flow.source_names, &ip.source);
    let destination = names.end(
        flow.destination.as_ref(),
        &flow.destination_names,
        &ip.destination,
    );
    let ports = ports(flow);
    let (ends, port) = match flow.is_reply {
        Some(true) => ((destination, source), ports.map(|ports| ports.0)),
        _ => ((source, destination), ports.map(|ports| ports.1)),
    };
    let edge = edges.entry(ends).or_default();
    edge.flows += 1;
    if flow.verdict() == Verdict::Dropped {
        edge.dropped += 1;
        if edge.reason.is_empty() {
            edge.reason.clone_from(&flow.summary);
        }
    }
    if edge.ports.len() < PORTS_MAX {
        edge.ports.insert(match port {
            Some(port) => format!("{port}/{}", protocol(flow)),
            None => protocol(flow).to_owned(),
        });
    }
}

fn protocol(flow: &Flow) -> &'static str {
    match flow.l4.as_ref().and_then(|l4| l4.protocol.as_ref()) {
        Some(Protocol::Tcp(_)) => "TCP",
        Some(Protocol::Udp(_)) => "UDP",
        Some(Protocol::Sctp(_)) => "SCTP",
        Some(Protocol::IcmPv4(_) | Protocol::IcmPv6(_)) => "ICMP",
        None => "other",
    }
}

/// Labels that all pods of a service have.
type Selector = BTreeMap<String, String>;

/// Services by namespace, to name pods after them.
#[derive(Debug, Default)]
pub struct Names(BTreeMap<String, Vec<(String, Selector)>>);

impl Names {
    pub fn of(services: &[StoredService]) -> Self {
        let mut names = Self::default();
        for service in services {
            let (metadata, selector) = (&service.object.metadata, &service.object.spec.selector);
            if !selector.is_empty() {
                let held = names.0.entry(metadata.namespace.clone()).or_default();
                held.push((metadata.name.clone(), selector.clone()));
            }
        }
        names
    }

    /// The service that a pod belongs to. Without one, the name in its labels, or the pod's own.
    fn end(&self, end: Option<&Endpoint>, outside: &[String], address: &str) -> End {
        let Some(end) = end else {
            return (String::new(), address.to_owned());
        };
        if end.namespace.is_empty() {
            let mut labels = end.labels.iter();
            let reserved = labels.find_map(|label| label.strip_prefix("reserved:"));
            let name = match reserved {
                Some("world") => outside.first().map_or("outside", String::as_str),
                Some("host" | "remote-node") => "nodes",
                Some(other) => other,
                None => address,
            };
            return (end.cluster_name.clone(), name.to_owned());
        }
        let label = |key: &str| {
            let mut labels = end.labels.iter();
            labels.find_map(|label| {
                let (held, value) = label.strip_prefix("k8s:")?.split_once('=')?;
                (held == key).then_some(value)
            })
        };
        let services = self.0.get(&end.namespace);
        let service = services.into_iter().flatten().find(|(_, selector)| {
            let mut terms = selector.iter();
            terms.all(|(key, value)| label(key) == Some(value.as_str()))
        });
        let name = service
            .map(|(name, _)| name.as_str())
            .or_else(|| label("app.kubernetes.io/name"))
            .or_else(|| label("app"))
            .unwrap_or(&end.pod_name);
        let name = format!("{}/{name}", end.namespace);
        (end.cluster_name.clone(), name)
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::hubble::Timestamp;
    use clustermesh_api::hubble::flow::{Ip, Layer4, Tcp};

    use super::*;

    const NOW_UNIX_S: i64 = 1_000;

    fn pod(cluster: &str, name: &str, labels: &[&str]) -> Endpoint {
        Endpoint {
            namespace: "shop".to_owned(),
            pod_name: name.to_owned(),
            cluster_name: cluster.to_owned(),
            labels: labels.iter().map(|label| (*label).to_owned()).collect(),
            ..Endpoint::default()
        }
    }

    fn message(seconds: i64, from: (Endpoint, u32), to: (Endpoint, u32)) -> GetFlowsResponse {
        let flow = Flow {
            verdict: Verdict::Forwarded.into(),
            ip: Some(Ip {
                source: "10.1.0.4".to_owned(),
                destination: "10.1.0.5".to_owned(),
                ip_version: 1,
            }),
            l4: Some(Layer4 {
                protocol: Some(Protocol::Tcp(Tcp {
                    source_port: from.1,
                    destination_port: to.1,
                    flags: None,
                })),
            }),
            source: Some(from.0),
            destination: Some(to.0),
            is_reply: Some(from.1 < to.1),
            summary: "TCP Flags: SYN".to_owned(),
            ..Flow::default()
        };
        GetFlowsResponse {
            node_name: "a/n1".to_owned(),
            time: Some(Timestamp { seconds, nanos: 0 }),
            response_types: Some(ResponseTypes::Flow(flow)),
        }
    }

    fn names() -> Names {
        let service = StoredService::decode(
            br#"{"apiVersion":"clustermesh.io/v1","kind":"Service","metadata":{"name":"cart","namespace":"shop"},
            "spec":{"selector":{"app":"cart-v2"},"ports":[{"port":80}]},"status":{}}"#,
        );
        Names::of(&[service.unwrap()])
    }

    #[test]
    fn a_request_and_its_answer_are_one_connection_between_services() {
        let web = || pod("a", "web-7", &["k8s:app=web"]);
        let cart = || pod("b", "cart-1", &["k8s:x=y", "k8s:app=cart-v2"]);
        let flows = [
            message(1, (web(), 40_000), (pod("a", "old", &[]), 80)),
            message(999, (web(), 40_000), (cart(), 80)),
            message(1_000, (cart(), 80), (web(), 40_000)),
        ];
        let json = to_json(&flows, &names(), NOW_UNIX_S);
        assert_eq!(json["flows"][0]["from"]["pod"], "shop/cart-1");
        assert_eq!(json["flows"][2]["to"]["pod"], "shop/old");
        assert_eq!(
            json["edges"],
            json!([{
                "from": {"cluster": "a", "name": "shop/web"},
                "to": {"cluster": "b", "name": "shop/cart"},
                "flows": 2, "dropped": 0, "ports": ["80/TCP"], "reason": "",
            }])
        );
    }

    #[test]
    fn ports_of_one_pair_are_one_line_of_the_servers_map() {
        use clustermesh_rpc::v1::FlowEnd;

        let end = |name: &str| {
            Some(FlowEnd {
                cluster: "a".to_owned(),
                namespace: "shop".to_owned(),
                name: name.to_owned(),
            })
        };
        let pair = |port, dropped| FlowPair {
            source: end("web"),
            destination: end("cart"),
            protocol: 6,
            port,
            flows: 4,
            dropped,
            ..FlowPair::default()
        };
        let probes = |dropped| FlowPair {
            source: Some(FlowEnd {
                name: "nodes".to_owned(),
                ..FlowEnd::default()
            }),
            protocol: PROTOCOL_ICMP,
            ..pair(0, dropped)
        };
        assert_eq!(summed(&[probes(1)]).len(), 1);
        let mut between_nodes = probes(1);
        between_nodes.destination.clone_from(&between_nodes.source);
        assert!(summed(&[between_nodes]).is_empty());
        let edges = summed(&[pair(80, 0), pair(443, 1), probes(0)]);
        assert_eq!(
            edges,
            [json!({
                "from": {"cluster": "a", "name": "shop/web"},
                "to": {"cluster": "a", "name": "shop/cart"},
                "flows": 8, "dropped": 1, "ports": ["443/TCP", "80/TCP"], "reason": "",
            })]
        );
    }

    #[test]
    fn what_is_dropped_comes_first_and_the_outside_has_a_name() {
        let world = || Endpoint {
            labels: vec!["reserved:world".to_owned()],
            ..Endpoint::default()
        };
        let (web, db) = (pod("a", "web", &[]), pod("a", "db", &[]));
        let mut dropped = message(999, (world(), 50_000), (db.clone(), 5_432));
        if let Some(ResponseTypes::Flow(flow)) = &mut dropped.response_types {
            flow.verdict = Verdict::Dropped.into();
            flow.summary = "TCP Flags: SYN; policy-denied".to_owned();
        }
        let often = message(999, (web, 50_000), (db, 5_432));
        let json = to_json(
            &[often.clone(), dropped, often],
            &Names::default(),
            NOW_UNIX_S,
        );
        let edge = &json["edges"][0];
        assert_eq!(edge["from"]["name"], "outside");
        assert_eq!(edge["reason"], "TCP Flags: SYN; policy-denied");
        assert_eq!(json["flows"][1]["dropped"], true);
        assert_eq!(json["flows"][1]["from"]["pod"], Value::Null);
        assert_eq!(json["edges"].as_array().unwrap().len(), 2);
    }
}
