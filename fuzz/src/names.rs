//! DNS messages: queries of pods to a node's resolver, and answers of upstream resolvers.

use clustermesh_node_core::dns::dns64::Dns64;
use clustermesh_node_core::dns::stub::{self, ResolvConf};
use clustermesh_node_core::dns::{
    ClusterNames, MoreNames, NamedPort, NamedService, Names, Reply, UDP_ANSWER_BYTES_MAX, answer,
    answer_with, failure, is_response_to,
};
use clustermesh_node_core::nat64::Prefix;

use clustermesh_observer::ExternalDnsNames;

const AAAA: u16 = 28;

/// A query for `LABELS`, of this type, with options behind it.
fn query(labels: &[&str], kind: u16, more: &[u8]) -> Vec<u8> {
    let additional = u8::from(!more.is_empty());
    let mut bytes = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, additional];
    for label in labels {
        bytes.push(u8::try_from(label.len()).unwrap_or(0));
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.push(0);
    bytes.extend_from_slice(&kind.to_be_bytes());
    bytes.extend_from_slice(&[0, 1]);
    bytes.extend_from_slice(more);
    bytes
}

fn names() -> Names {
    Names::new([NamedService {
        namespace: "shop".to_owned(),
        name: "orders".to_owned(),
        addresses: vec![[10, 96, 0, 7].into(), std::net::Ipv6Addr::LOCALHOST.into()],
        ports: vec![NamedPort {
            name: "http".to_owned(),
            is_udp: false,
            port: 80,
        }],
        backends: Vec::new(),
    }])
}

pub(crate) fn message(bytes: &[u8]) -> bool {
    // The same bytes as an answer that passes the resolver.
    ExternalDnsNames::default().learn(bytes);
    // DNS64 reads them as a query, and as both responses.
    for query in [bytes, &query(&["example", "com"], AAAA, &[])] {
        if let Some(mut dns64) = Dns64::of(Prefix::default(), query, true) {
            drop((dns64.begin(), dns64.after(Some(bytes))));
            let answer = dns64.conclude(bytes).unwrap_or_default();
            assert!(answer.len() <= usize::from(UDP_ANSWER_BYTES_MAX));
        }
    }
    // A lookup for `troubleshoot` reads them as a pod's files, and as a response.
    let text = String::from_utf8_lossy(bytes);
    let _address = stub::in_hosts(&text, "db");
    for name in ResolvConf::parse(&text).candidates("db") {
        drop(stub::query(7, &name, false));
    }
    drop(stub::reply(bytes, bytes));
    let names = names();
    let vm = ("db-1.eu".to_owned(), vec![[10, 1, 255, 1].into()]);
    let cluster = ClusterNames::of_declared("cluster.local", [], |_, _| Vec::new());
    let _servers = cluster.servers_for(bytes);
    let more = MoreNames {
        vms: [("east".to_owned(), [vm].into())].into(),
        cluster: Some(cluster),
        is_domain_of_host: false,
    };
    let mut is_read = false;
    for (names, by_udp) in [(Some(&names), true), (Some(&names), false), (None, true)] {
        let reply = answer_with(names, &more, bytes, by_udp);
        if let Reply::Answer {
            bytes: answered, ..
        } = &reply
        {
            assert!(!by_udp || answered.len() <= usize::from(UDP_ANSWER_BYTES_MAX));
            assert_eq!(
                answered.get(..2),
                bytes.get(..2),
                "the answer has the query's number"
            );
            // The resolver must ignore its own answers.
            assert_eq!(answer(names, answered, by_udp), Reply::Ignore);
        }
        is_read |= reply != Reply::Ignore;
    }
    if let Some(failed) = failure(bytes) {
        assert!(is_response_to(&failed, bytes));
    }
    is_read
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    const A: u16 = 1;
    const SRV: u16 = 33;
    const ANY: u16 = 255;
    let options = [0, 0, 41, 16, 0, 0, 0, 128, 0, 0, 0];
    let service = ["orders", "shop", "svc", "clusterset", "local"];
    let port = [
        "_http",
        "_tcp",
        "orders",
        "shop",
        "svc",
        "clusterset",
        "local",
    ];
    vec![
        query(&service, A, &options),
        query(&service, ANY, &[]),
        query(&port, SRV, &options),
        query(&["clusterset", "local"], 6, &[]),
        query(&["example", "com"], A, &options),
        query(&["ipv4only", "arpa"], AAAA, &options),
    ]
}
