use std::collections::BTreeSet;
use std::sync::Arc;

use clustermesh_ebpf::abi::{
    DropReason, HOOK_FROM_POD, TrafficPath, VERDICT_AUDITED, VERDICT_DROPPED, VERDICT_FORWARDED,
    v4_mapped,
};
use clustermesh_observer::{DnsQuery, End, FlowNames, HttpRequest, L7, L7Request, ServicePorts};
use prometheus_client::encoding::text::encode;

use super::*;

fn seen(namespace: &str, flags: u8) -> Seen {
    let pod = |name: &str| End {
        pod: Some(Arc::new(PodName {
            cluster: "east".into(),
            namespace: namespace.into(),
            name: name.into(),
        })),
        ..End::default()
    };
    Seen {
        l7: None,
        time_unix_ns: 1,
        lost_before: 0,
        record: FlowRecord {
            time_ns: 1,
            source: v4_mapped([10, 1, 0, 4]),
            destination: v4_mapped([10, 1, 0, 5]),
            source_identity: 65_538,
            path_or_reason: TrafficPath::Local as u16,
            flags_or_type: flags,
            lost_before: 0,
            length_bytes: 60,
            source_port_be: 40_000_u16.to_be_bytes(),
            destination_port_be: 5_432_u16.to_be_bytes(),
            protocol: 6,
            hook: HOOK_FROM_POD,
            verdict: VERDICT_FORWARDED,
            policy_direction: 0,
            destination_identity: 65_539,
        },
        source: pod("web-1"),
        destination: pod("db-1"),
        is_reply: Some(false),
    }
}

fn text(registry: &Registry) -> String {
    let mut text = String::new();
    encode(&mut text, registry).unwrap();
    text
}

#[test]
fn flows_have_the_names_that_dashboards_ask_for() {
    let mut registry = Registry::default();
    let metrics = HubbleMetrics::new(&mut registry, "east", &Hubble::default());
    metrics.count(&seen("shop", TcpFlag::Syn as u8));
    let page = text(&registry);
    let line = |name: &str| {
        let mut lines = page.lines();
        lines.find(|line| line.starts_with(name)).unwrap_or(&page)
    };
    let flows = line("hubble_flows_processed_total");
    for part in [
        "type=\"Trace\"",
        "subtype=\"to-endpoint\"",
        "verdict=\"FORWARDED\"",
        "cluster=\"east\"",
        "source_namespace=\"shop\"",
    ] {
        assert!(flows.contains(part), "{part}: {flows}");
    }
    assert!(line("hubble_tcp_flags_total").contains("flag=\"SYN\""));
    assert!(line("hubble_port_distribution_total").contains("port=\"5432\""));
}

#[test]
fn requests_and_queries_have_the_labels_that_dashboards_ask_for_within_a_limit() {
    let mut registry = Registry::default();
    let settings = Hubble {
        metric_pairs: 1,
        ..Hubble::default()
    };
    let metrics = HubbleMetrics::new(&mut registry, "east", &settings);
    let names = FlowNames {
        services: &ServicePorts::default(),
        subjects: None,
    };
    let count = |request: L7Request| {
        let l7 = L7 {
            is_egress: false,
            latency_ns: 20_000_000,
            request,
        };
        for is_reply in [Some(false), Some(true)] {
            let seen = Seen {
                is_reply,
                ..seen("shop", 0)
            };
            metrics.count_l7(&seen, &l7, &names);
        }
    };
    for (method, status) in [("GET", 200), ("INVENTED", 404), ("GET", 503)] {
        count(L7Request::Http(HttpRequest {
            method: method.into(),
            url: "http://db/".into(),
            protocol: "HTTP/1.1".into(),
            status,
            details: Default::default(),
        }));
    }
    for name in ["db.example.", "a\"b.example.", "third.example."] {
        count(L7Request::Dns(DnsQuery {
            name: name.into(),
            asked: 1,
            code: 0,
            ttl_seconds: 5,
            types: vec![1],
            addresses: vec![[192, 0, 2, 1].into()],
            aliases: Vec::new(),
        }));
    }
    let page = text(&registry);
    for part in [
        r#"hubble_dns_queries_total{rcode="",qtypes="A",ips_returned="0",query="db.example.""#,
        r#"hubble_dns_responses_total{rcode="No Error",qtypes="A",ips_returned="1",query="other""#,
        r#"hubble_dns_response_types_total{type="A""#,
        r#"hubble_http_requests_total{protocol="HTTP/1.1",status="200",cluster="east",source_namespace="shop",source_workload="db-1""#,
        r#"destination_workload="web-1",destination="shop",method="other",reporter="server"} 1"#,
        r#"status="5xx",cluster="east",source_namespace="other""#,
        r#"hubble_http_request_duration_seconds_bucket{le="0.025""#,
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
    assert!(!page.contains("a\"b") && !page.contains("third"), "{page}");
}

/// Flows that differ from their base in one thing that a label shows.
fn variants() -> Vec<Seen> {
    fn http(
        method: &'static str,
        protocol: &'static str,
        status: u16,
        is_egress: bool,
    ) -> Option<Arc<L7>> {
        let request = L7Request::Http(HttpRequest {
            method: method.into(),
            url: "http://db/".into(),
            protocol: protocol.into(),
            status,
            details: Default::default(),
        });
        Some(Arc::new(L7 {
            is_egress,
            latency_ns: 1,
            request,
        }))
    }
    fn text(request: L7Request) -> Option<Arc<L7>> {
        Some(Arc::new(L7 {
            is_egress: false,
            latency_ns: 0,
            request,
        }))
    }
    let changes: &[fn(&mut Seen)] = &[
        |_| {},
        |of| of.is_reply = None,
        |of| of.is_reply = Some(false),
        |of| (of.is_reply, of.record.destination_port_be) = (Some(false), [0; 2]),
        |of| of.source = seen("world", 0).source,
        |of| of.destination = seen("world", 0).destination,
        |of| of.source = of.destination.clone(),
        |of| of.destination = of.source.clone(),
        |of| (of.source.pod, of.record.source_identity) = (None, IDENTITY_WORLD),
        |of| (of.destination.pod, of.record.destination_identity) = (None, IDENTITY_WORLD),
        |of| of.record.source = [1; 16],
        |of| of.record.protocol = 1,
        |of| of.record.flags_or_type = TcpFlag::Fin as u8,
        |of| of.record.path_or_reason = TrafficPath::ToHost as u16,
        |of| of.record.verdict = VERDICT_AUDITED,
        |of| {
            (of.record.verdict, of.record.path_or_reason) =
                (VERDICT_DROPPED, DropReason::NoRoute as u16)
        },
        |of| {
            (of.record.verdict, of.record.path_or_reason) =
                (VERDICT_DROPPED, DropReason::TooBig as u16)
        },
        |of| of.l7 = http("PUT", "HTTP/2", 200, false),
        |of| of.l7 = http("GET", "HTTP/1.1", 200, false),
        |of| of.l7 = http("GET", "HTTP/2", 204, false),
        |of| of.l7 = http("GET", "HTTP/2", 200, true),
        |of| of.l7 = text(L7Request::ServerName("a".into())),
        |of| of.l7 = text(L7Request::Mtls("a".into())),
    ];
    let mut flows = Vec::new();
    for l7 in [None, http("GET", "HTTP/2", 200, false)] {
        for change in changes {
            let mut flow = seen("shop", TcpFlag::Syn as u8);
            (flow.l7, flow.is_reply) = (l7.clone(), Some(true));
            change(&mut flow);
            flows.push(flow);
        }
    }
    flows
}

#[test]
fn remembered_series_count_like_those_that_are_looked_up() {
    let names = FlowNames {
        services: &ServicePorts::default(),
        subjects: None,
    };
    let flows = variants();
    let page = |metric_pairs: usize, forgets: bool| {
        let mut registry = Registry::default();
        let settings = Hubble {
            metric_pairs,
            ..Hubble::default()
        };
        let metrics = HubbleMetrics::new(&mut registry, "east", &settings);
        for seen in flows.iter().chain(&flows) {
            match &seen.l7 {
                Some(l7) => metrics.count_l7(seen, l7, &names),
                None => metrics.count(seen),
            }
            if forgets {
                metrics.found.lock().unwrap().take();
            }
        }
        let remembered = metrics.found.lock().unwrap().count();
        assert!(forgets || (1..flows.len()).contains(&remembered));
        BTreeSet::from_iter(text(&registry).lines().map(str::to_owned))
    };
    for metric_pairs in [2, 100] {
        assert_eq!(page(metric_pairs, false), page(metric_pairs, true));
    }
}

#[test]
fn the_configuration_bounds_the_number_of_series() {
    let mut registry = Registry::default();
    let settings = Hubble {
        metric_pairs: 7,
        metric_ports: 3,
        ..Hubble::default()
    };
    let metrics = HubbleMetrics::new(&mut registry, "east", &settings);
    for number in 0..20_u16 {
        let mut seen = seen(&format!("n{number}"), 0);
        seen.record.destination_port_be = number.to_be_bytes();
        metrics.count(&seen);
    }
    let page = text(&registry);
    let series = |name: &str| page.lines().filter(|line| line.starts_with(name)).count();
    assert_eq!(series("hubble_flows_processed_total"), 7 + 1, "{page}");
    assert!(page.contains("source_namespace=\"other\""));
    // The first three ports, and all others: of the known pairs, and of the rest.
    assert_eq!(page.matches("port=\"2\"").count(), 1, "{page}");
    assert_eq!(page.matches("port=\"3\"").count(), 0, "{page}");
    assert!(page.contains("port=\"other\""));
}
