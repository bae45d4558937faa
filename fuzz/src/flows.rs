//! Requests of Hubble's clients to an agent, and the files of an agent's history.

use clustermesh_api::hubble::flow::layer4::Protocol;
use clustermesh_api::hubble::flow::{Endpoint, Flow, FlowFilter, Ip, Layer4, Tcp};
use clustermesh_api::hubble::observer::GetFlowsRequest;
use clustermesh_ebpf_abi::{FlowRecord, v4_mapped};
use clustermesh_observer::{End, History, Packed, Query, QueryError, Seen};
use prost::Message as _;

fn flow() -> Flow {
    let end = |name: &str| Endpoint {
        identity: 65_537,
        namespace: "shop".to_owned(),
        labels: vec![format!("k8s:app={name}")],
        pod_name: format!("{name}-1"),
        cluster_name: "east".to_owned(),
    };
    Flow {
        ip: Some(Ip {
            source: "10.1.0.4".to_owned(),
            destination: "fd00::4".to_owned(),
            ip_version: 1,
        }),
        l4: Some(Layer4 {
            protocol: Some(Protocol::Tcp(Tcp {
                source_port: 40_000,
                destination_port: 80,
                flags: None,
            })),
        }),
        source: Some(end("web")),
        destination: Some(end("db")),
        node_name: "east/e1".to_owned(),
        ..Flow::default()
    }
}

pub(crate) fn request(bytes: &[u8]) -> bool {
    let Ok(mut request) = GetFlowsRequest::decode(bytes) else {
        return false;
    };
    let Ok(query) = Query::parse(&request) else {
        return false;
    };
    let flow = flow();
    let is_wanted = query.admits(&flow);
    request.blacklist.clone_from(&request.whitelist);
    if let Ok(none) = Query::parse(&request)
        && !request.whitelist.is_empty()
    {
        assert!(!none.admits(&flow), "what is excluded is not wanted");
    }
    if is_wanted {
        request.whitelist.push(FlowFilter::default());
        request.blacklist.clear();
        match Query::parse(&request) {
            Ok(more) => assert!(more.admits(&flow), "what all may see is wanted"),
            Err(error) => assert_eq!(error, QueryError::TooMany),
        }
    }
    true
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
    let filter = FlowFilter {
        source_pod: texts(&["shop/web", "/db"]),
        source_label: texts(&["app=web,!tier", "k8s:app!=db"]),
        destination_ip: texts(&["fd00::/8"]),
        destination_port: texts(&["80"]),
        protocol: texts(&["tcp"]),
        node_name: texts(&["e*t/*1"]),
        ..FlowFilter::default()
    };
    let request = GetFlowsRequest {
        number: 20,
        whitelist: vec![filter],
        ..GetFlowsRequest::default()
    };
    vec![request.encode_to_vec()]
}

/// Bytes before the flows: the kind of file, and a checksum.
const HEAD_BYTES: usize = 8;

/// Reads a file of flows. Its checksum is corrected first, so that the rest is read.
pub(crate) fn history(bytes: &[u8]) -> bool {
    let Some((head, rest)) = bytes.split_at_checked(HEAD_BYTES) else {
        return Packed::read(bytes.to_vec()).is_ok();
    };
    let checksum = crc32c::crc32c(rest).to_le_bytes();
    let Ok(part) = Packed::read([&head[..HEAD_BYTES / 2], &checksum, rest].concat()) else {
        return false;
    };
    let flows = part.unpack();
    assert_eq!(flows.len(), part.flows());
    assert_eq!(Packed::new(part.first(), &flows).unpack(), flows);
    // Numbers near the end of their range would leave no room for new flows; no agent gets there.
    if part.end() < u64::MAX / 2 {
        let history = History::restored(10, vec![part]);
        assert!(history.kept() <= 10 && history.namespaces().len() <= 2 * flows.len());
        assert!(history.flows_per_second(1) >= 0.0);
    }
    true
}

pub(crate) fn history_seeds() -> Vec<Vec<u8>> {
    let seen = |number: u8| Seen {
        l7: None,
        time_unix_ns: 1_700_000_000_000_000_000 + u64::from(number),
        lost_before: number.into(),
        record: FlowRecord {
            time_ns: 0,
            source: v4_mapped([10, 1, 0, number]),
            destination: [0xfd; 16],
            source_identity: 65_537,
            path_or_reason: 1,
            flags_or_type: 2,
            lost_before: 0,
            length_bytes: 60,
            source_port_be: [number, 1],
            destination_port_be: [0, 80],
            protocol: 6,
            hook: 1,
            verdict: number % 2,
            policy_direction: 0,
            destination_identity: 2,
        },
        source: End::default(),
        destination: End {
            outside: Some("api.example.com".into()),
            ..End::default()
        },
        is_reply: Some(number > 1),
    };
    let flows: Vec<Seen> = (0..3).map(seen).collect();
    vec![Packed::new(7, &flows).bytes().to_vec()]
}
