//! Command lines of `hubble observe`, judged by the agent's own filters.

use std::time::UNIX_EPOCH;

use clustermesh_api::hubble::flow::layer4::Protocol;
use clustermesh_api::hubble::flow::{
    CiliumEventType, DropReason, Endpoint, Flow, Ip, IpVersion, Layer4, Tcp, TcpFlags,
    TrafficDirection, Verdict,
};
use clustermesh_api::identity_split::IDENTITY_WORLD;
use clustermesh_observer::Query;

use crate::flows::FlowsArgs;

fn parse(line: &str) -> Result<FlowsArgs, clap::Error> {
    crate::global::parse(&Vec::from_iter(line.split_whitespace())).map(|(_, args)| args)
}

fn end(name: &str) -> Option<Endpoint> {
    let Some((namespace, pod)) = name.split_once('/') else {
        return Some(Endpoint {
            identity: IDENTITY_WORLD,
            ..Endpoint::default()
        });
    };
    Some(Endpoint {
        namespace: namespace.to_owned(),
        pod_name: format!("{pod}-0"),
        labels: vec![format!("k8s:app={pod}")],
        cluster_name: if pod == "db" { "west" } else { "east" }.to_owned(),
        identity: 1_000,
    })
}

/// Each has a letter as its summary. Only `b` is dropped.
fn flows() -> [Flow; 4] {
    [
        ("a", "shop/web", "shop/db", "10.1.0.1", 5_432),
        ("b", "lab/web", "shop/db", "10.2.0.1", 5_432),
        ("c", "shop/web", "world", "10.1.0.1", 443),
        ("d", "world", "world", "fd00::1", 80),
    ]
    .map(|(letter, from, to, source, destination_port)| {
        let (verdict, reason, r#type, direction) = match letter {
            "b" => (
                Verdict::Dropped,
                DropReason::PolicyDenied,
                1,
                TrafficDirection::Ingress,
            ),
            _ => (
                Verdict::Forwarded,
                DropReason::default(),
                4,
                TrafficDirection::Egress,
            ),
        };
        let flags = TcpFlags {
            syn: true,
            ack: letter == "c",
            ..TcpFlags::default()
        };
        let tcp = Tcp {
            source_port: 40_000,
            destination_port,
            flags: Some(flags),
        };
        let version = if letter == "d" {
            IpVersion::IPv6
        } else {
            IpVersion::IPv4
        };
        Flow {
            summary: letter.to_owned(),
            node_name: format!("east/n-{letter}"),
            source: end(from),
            destination: end(to),
            ip: Some(Ip {
                source: source.to_owned(),
                destination: "192.0.2.1".to_owned(),
                ip_version: version.into(),
            }),
            l4: Some(Layer4 {
                protocol: Some(Protocol::Tcp(tcp)),
            }),
            verdict: verdict.into(),
            drop_reason_desc: reason.into(),
            traffic_direction: direction.into(),
            event_type: Some(CiliumEventType {
                r#type,
                sub_type: 0,
            }),
            ..Flow::default()
        }
    })
}

#[test]
fn hubbles_command_lines_choose_the_same_flows() {
    for (line, expected) in [
        ("", "abcd"),
        ("--verdict DROPPED", "b"),
        ("--verdict dropped --verdict AUDIT", "b"),
        ("--dropped", "b"),
        ("--drop-reason-desc POLICY_DENIED", "b"),
        ("-t drop", "b"),
        ("--type trace:to-endpoint", "acd"),
        ("--type trace:to-overlay", ""),
        ("--traffic-direction ingress", "b"),
        ("-A", "abc"),
        ("--to-all-namespaces", "ab"),
        ("-n lab", "b"),
        ("-n shop --pod web", "ac"),
        ("-A --pod web", "abc"),
        ("--from-namespace shop --to-namespace shop", "a"),
        ("--from-namespace lab --from-pod web --to-pod shop/db", "b"),
        ("--from shop/ --to shop/db --port 5432", "a"),
        ("--to-port 443 --to-port 80 --from-port 40000", "cd"),
        ("--ip 10.1.0.0/16", "ac"),
        ("--to-ip 10.1.0.0/16", ""),
        ("-l app=db", "ab"),
        ("--from-label app=db", ""),
        ("--to-identity world", "cd"),
        ("--cluster west", "ab"),
        ("--from-cluster west", ""),
        ("--tcp-flags SYN,ack", "c"),
        ("-6", "d"),
        ("--ip-version v4 --protocol tcp", "abc"),
        ("--node-name *-c", "c"),
        ("--not --verdict DROPPED", "acd"),
        ("--not --dropped -4", "ac"),
        ("-4 --not -A", ""),
        ("-n shop --not --to-pod shop/db", "c"),
        ("--not --port 80 --port 443 --port 80", "c"),
        ("--not --port 5432 --not --from-namespace lab", "acd"),
    ] {
        let query = Query::parse(&parse(line).unwrap().request(UNIX_EPOCH)).unwrap();
        let shown = flows().into_iter().filter(|flow| query.admits(flow));
        assert_eq!(
            String::from_iter(shown.map(|flow| flow.summary)),
            expected,
            "{line}"
        );
    }
}

#[test]
fn filters_that_would_show_other_flows_than_they_name_are_refused() {
    for (line, said) in [
        ("--verdict REDIRECTED", "only FORWARDED"),
        ("-t policy-verdict", "POLICY_DENIED"),
        ("--identity kube-apiserver", "remote-node"),
        ("--port 70000", "65535"),
        ("--dropped --not", "must follow"),
        ("--not --not --dropped", "must follow"),
        ("--not --node n1 --dropped", "--node-name"),
        ("--not -f4", "must follow"),
        ("-n shop --to shop/db", "--from-namespace"),
        ("--ip 10.0.0.1 --to-ip 10.0.0.2", "either end"),
        (
            "-n shop --pod lab/web",
            "lab/web is not in the namespace shop",
        ),
        ("--summary --ip 10.0.0.1", "--summary"),
    ] {
        let error = parse(line).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{line}");
        assert!(error.to_string().contains(said), "{line}: {error}");
    }
}
