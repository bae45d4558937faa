mod filters;
mod http;
mod traces;

use clustermesh_api::hubble::flow::{FlowFilter, LostEventSource};
use clustermesh_api::hubble::observer::GetFlowsRequest;
use clustermesh_api::hubble::observer::get_flows_response::ResponseTypes;
use clustermesh_ebpf_abi::{HOOK_TO_NETWORK, VERDICT_FORWARDED};
use clustermesh_node_core::shared::SharedMap;

use crate::*;
use clustermesh_node_core::kernel::tables::address;
use clustermesh_node_core::policy::{PolicyName, PolicyRef};

const WEB: u32 = 65_538;
const DB: u32 = 65_537;
const NODE: &str = "east/e1";

fn pod(name: &str) -> End {
    let pod = PodName {
        cluster: "east".into(),
        namespace: "shop".into(),
        name: name.into(),
    };
    End {
        pod: Some(Arc::new(pod)),
        ..End::default()
    }
}

/// From `web-1` to port 5432 of `db-1`, with every kind of name.
fn seen(time_unix_ns: u64) -> Seen {
    let ip = |text: &str| address(text.parse().unwrap());
    Seen {
        l7: None,
        time_unix_ns,
        lost_before: 0,
        record: FlowRecord {
            time_ns: 5,
            source: ip("10.1.0.4"),
            destination: ip("10.1.0.5"),
            source_identity: WEB,
            path_or_reason: TrafficPath::Local as u16,
            flags_or_type: TcpFlag::Syn as u8,
            lost_before: 0,
            length_bytes: 60,
            source_port_be: 40_000_u16.to_be_bytes(),
            destination_port_be: 5_432_u16.to_be_bytes(),
            protocol: 6,
            hook: HOOK_FROM_POD,
            verdict: VERDICT_FORWARDED,
            policy_direction: 0,
            destination_identity: DB,
        },
        source: End {
            outside: Some("api.example.com".into()),
            ..pod("web-1")
        },
        destination: End {
            service: Some(Arc::new(ServiceName {
                namespace: "shop".into(),
                name: "db".into(),
            })),
            ..pod("db-1")
        },
        is_reply: Some(false),
    }
}

fn dropped(reason: DropReason) -> Seen {
    let mut seen = seen(1);
    seen.record.verdict = VERDICT_DROPPED;
    seen.record.path_or_reason = reason as u16;
    seen
}

fn subjects() -> SharedMap<u32, Subject> {
    let subject = |app: &str| {
        let cluster = (CLUSTER_LABEL.to_owned(), "east".to_owned());
        Subject::new("shop", [("app".to_owned(), app.to_owned()), cluster])
    };
    SharedMap::from([(WEB, subject("web")), (DB, subject("db"))])
}

fn told(seen: &Seen) -> Flow {
    flow(seen, NODE, Some(&subjects()))
}

#[test]
fn a_forwarded_packet_has_the_names_of_both_ends() {
    let flow = told(&seen(1_500_000_000));
    assert_eq!(flow.verdict(), Verdict::Forwarded);
    let time = flow.time.unwrap();
    assert_eq!((time.seconds, time.nanos), (1, 500_000_000));
    let (source, destination) = (flow.source.unwrap(), flow.destination.unwrap());
    assert_eq!(source.pod_name, "web-1");
    assert_eq!(source.identity, WEB);
    assert!(source.labels.contains(&"k8s:app=web".to_owned()));
    assert_eq!(
        (&*destination.namespace, &*destination.pod_name),
        ("shop", "db-1")
    );
    assert_eq!(flow.summary, "TCP Flags: SYN");
    let event = flow.event_type.unwrap();
    assert_eq!((event.r#type, event.sub_type), (EVENT_TRACE, 0));
}

#[test]
fn a_drop_has_its_reason_in_both_languages() {
    let mut seen = dropped(DropReason::PolicyDenied);
    seen.record.policy_direction = DIRECTION_INGRESS;
    let flow = told(&seen);
    assert_eq!(flow.verdict(), Verdict::Dropped);
    assert_eq!(flow.drop_reason_desc(), HubbleReason::PolicyDenied);
    assert_eq!(flow.drop_reason, 133);
    let event = flow.event_type.unwrap();
    assert_eq!((event.r#type, event.sub_type), (EVENT_DROP, 133));
    assert_eq!(flow.traffic_direction(), TrafficDirection::Ingress);
    assert_eq!(flow.summary, "TCP Flags: SYN; policy-denied");
}

#[test]
fn a_drop_by_policies_names_them_and_what_is_missing() {
    let mut seen = dropped(DropReason::PolicyDenied);
    assert_eq!(policy_attempt(&seen.record), None);
    seen.record.policy_direction = DIRECTION_INGRESS;
    let attempt = policy_attempt(&seen.record).unwrap();
    assert_eq!((attempt.own, attempt.other, attempt.port), (DB, WEB, 5_432));
    let denial = Denial {
        policies: vec![PolicyRef::of_kubernetes(&PolicyName {
            namespace: "shop".into(),
            name: "db".into(),
        })],
        missing: "ingress from web".to_owned(),
    };
    let mut flow = told(&seen);
    explain(&mut flow, attempt.direction, &denial);
    assert_eq!(
        flow.summary,
        "TCP Flags: SYN; policy-denied by shop/db; missing: ingress from web"
    );
    assert_eq!(flow.ingress_denied_by[0].name, "db");
    assert!(flow.egress_denied_by.is_empty());
}

#[test]
fn every_drop_reason_has_one_that_clients_know() {
    for reason in DropReason::ALL {
        assert_ne!(hubble_reason(reason), HubbleReason::Unknown, "{reason:?}");
    }
}

#[test]
fn a_forged_address_does_not_put_the_blame_on_the_pod_that_has_it() {
    let flow = told(&dropped(DropReason::SourceNotOwn));
    let source = flow.source.unwrap();
    assert_eq!(source.pod_name, "");
    assert_eq!(source.identity, WEB, "who sent it is known");
    assert_eq!(flow.destination.unwrap().pod_name, "db-1");
}

#[test]
fn what_no_record_names_is_told_by_number() {
    let mut seen = seen(1);
    (seen.source, seen.destination) = (End::default(), End::default());
    seen.record.destination_identity = IDENTITY_WORLD;
    seen.record.hook = HOOK_TO_NETWORK;
    seen.record.protocol = 47;
    let flow = flow(&seen, NODE, None);
    let (source, destination) = (flow.source.unwrap(), flow.destination.unwrap());
    assert_eq!((source.identity, source.labels.len()), (WEB, 0));
    assert_eq!(destination.labels, ["reserved:world"]);
    assert_eq!(flow.l4, None);
    assert_eq!(flow.summary, "IP protocol 47");
}

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn query(whitelist: Vec<FlowFilter>, blacklist: Vec<FlowFilter>) -> Result<Query, QueryError> {
    Query::parse(&GetFlowsRequest {
        whitelist,
        blacklist,
        ..GetFlowsRequest::default()
    })
}

/// Times of the flows that a request gets of a history with the times 0 to 9.
fn chosen(request: GetFlowsRequest) -> Vec<u64> {
    let mut history = History::new(100);
    for time in 0..10 {
        history.push(seen(time));
    }
    let query = Query::parse(&request).unwrap();
    let mut back = LookBack::new(&query, history.next());
    let mut begin = history.oldest();
    if query.wants_last() {
        let part = history.piece_before(history.next()).unwrap().unpack();
        for (index, seen) in part.flows.iter().enumerate().rev() {
            if back.goes_on(seen.time_unix_ns) {
                back.look(part.first + index as u64, seen, || told(seen));
            }
        }
        begin = back.begin();
    }
    let mut selection = Selection::new(query);
    let mut times = Vec::new();
    for seen in &history.piece(begin).unpack().flows {
        if selection.ends_before(seen.time_unix_ns) {
            break;
        }
        let answer = selection.judge(seen, || told(seen));
        times.extend(answer.map(|_| seen.time_unix_ns));
    }
    times
}

#[test]
fn the_last_the_first_or_those_of_a_time() {
    let request = GetFlowsRequest::default();
    assert_eq!(chosen(request.clone()), Vec::from_iter(0..10));
    let last = GetFlowsRequest {
        number: 3,
        ..request.clone()
    };
    assert_eq!(chosen(last.clone()), [7, 8, 9]);
    let first = GetFlowsRequest {
        first: true,
        ..last.clone()
    };
    assert_eq!(chosen(first), [0, 1, 2]);
    let between = GetFlowsRequest {
        since: Some(timestamp(4)),
        until: Some(timestamp(6)),
        ..request
    };
    assert_eq!(chosen(between.clone()), [4, 5, 6]);
    assert_eq!(
        chosen(GetFlowsRequest {
            number: 2,
            ..between
        }),
        [5, 6]
    );
    let both = GetFlowsRequest {
        first: true,
        follow: true,
        ..last
    };
    let error = Query::parse(&both).unwrap_err();
    assert_eq!(error, QueryError::FirstAndFollow);
}

#[test]
fn a_slow_reader_learns_how_many_flows_it_missed() {
    let mut history = History::new(100);
    for time in 0..105 {
        history.push(seen(time));
    }
    assert_eq!(history.kept(), 100);
    let part = history.piece(2).unpack();
    assert_eq!((part.missed, part.first, part.next), (3, 5, 105));
    assert_eq!((part.flows.len(), part.flows[0].time_unix_ns), (100, 5));
    let part = history.piece(history.next()).unpack();
    assert_eq!((part.missed, part.flows.len()), (0, 0));
    assert_eq!(part.next, history.next());
    assert_eq!(history.namespaces().len(), 1);
    // 105 flows, 1 ns apart.
    assert!((history.flows_per_second(105) - 1e9).abs() < 1.0);
}

/// Numbers of all flows that are kept, read forwards and backwards.
fn numbers(history: &History) -> [Vec<u64>; 2] {
    let (mut forwards, mut backwards) = (Vec::new(), Vec::new());
    let mut from = history.oldest();
    while from < history.next() {
        let part = history.piece(from).unpack();
        assert!(part.next > from, "{part:?}");
        forwards.extend(part.flows.iter().map(|seen| seen.time_unix_ns));
        from = part.next;
    }
    let mut end = history.next();
    while let Some(piece) = history.piece_before(end) {
        let part = piece.unpack();
        assert_eq!(part.next, end);
        backwards.extend(part.flows.iter().rev().map(|seen| seen.time_unix_ns));
        end = part.first;
    }
    backwards.reverse();
    [forwards, backwards]
}

#[test]
fn a_history_goes_on_where_an_earlier_run_ended() {
    for kept_max in [1, 700, 5_000] {
        let mut history = History::new(kept_max);
        let mut parts = Vec::new();
        for time in 0..3_000 {
            history.push(seen(time));
        }
        let unsaved = history.unsaved(0);
        let oldest = 3_000_u64.saturating_sub(kept_max as u64);
        assert!(unsaved.oldest <= oldest);
        let packed = unsaved.packed.iter().map(|part| part.bytes().to_vec());
        let (first, open) = unsaved.open;
        let open = Packed::new(first, &open).bytes().to_vec();
        for bytes in packed.chain([open]) {
            parts.push(Packed::read(bytes).unwrap());
        }
        let mut next = History::restored(kept_max, parts);
        assert_eq!(next.next(), 3_000);
        assert_eq!(next.kept(), kept_max.min(3_000));
        let expected = Vec::from_iter(oldest..3_000);
        assert_eq!(numbers(&history), [expected.clone(), expected.clone()]);
        assert_eq!(numbers(&next), [expected.clone(), expected]);
        for time in 3_000..3_010 {
            next.push(seen(time));
        }
        let oldest = 3_010_u64.saturating_sub(kept_max as u64);
        assert_eq!(numbers(&next)[0], Vec::from_iter(oldest..3_010));
    }
}

#[test]
fn a_kept_flow_takes_less_than_64_bytes() {
    // 200 pods and as many addresses outside, each connection from a port of its own.
    let flows = (0..FLOWS_PACKED_MAX as u64).map(|number| {
        let mut seen = seen(1_700_000_000_000_000_000 + number * 1_234_567);
        let index = u8::try_from(number * 7 % 200).unwrap();
        seen.source = pod(&format!("frontend-6d4cf56db6-{index:05}"));
        seen.record.source = address([10, 1, 0, index].into());
        seen.record.source_port_be = u16::try_from(32_768 + number).unwrap().to_be_bytes();
        seen.record.length_bytes = 60 + u32::from(index) * 7;
        if number % 2 == 0 {
            seen.record.destination = address([203, 0, 113, index].into());
            seen.destination = End {
                outside: Some(format!("host-{index}.example.com").into()),
                ..End::default()
            };
        }
        seen
    });
    let packed = Packed::new(0, &Vec::from_iter(flows));
    let each = packed.bytes().len() / packed.flows();
    assert!(each < 40, "{each} bytes");
}

#[test]
fn losses_are_told_also_where_the_flows_around_them_are_not_wanted() {
    let only_udp = FlowFilter {
        protocol: texts(&["udp"]),
        ..FlowFilter::default()
    };
    let mut selection = Selection::new(query(vec![only_udp], vec![]).unwrap());
    let mut tcp = seen(1);
    tcp.lost_before = 4;
    assert_eq!(selection.judge(&tcp, || told(&tcp)), None);
    let mut udp = seen(2);
    udp.record.protocol = 17;
    udp.lost_before = 1;
    selection.miss(2);
    let answer = selection.judge(&udp, || told(&udp)).unwrap();
    assert_eq!((answer.lost, answer.missed), (5, 2));
    let messages: Vec<_> = answer.messages(NODE, 9).collect();
    assert_eq!(messages.len(), 3);
    let Some(ResponseTypes::LostEvents(lost)) = &messages[0].response_types else {
        panic!("{messages:?}");
    };
    assert_eq!(lost.source(), LostEventSource::ObserverEventsQueue);
    assert_eq!(lost.num_events_lost, 5);
    assert_eq!(selection.rest(), None);
    assert_eq!(selection.judge(&tcp, || told(&tcp)), None);
    assert_eq!(selection.rest().unwrap().lost, 4);
}

/// A packet of the connection that [`seen`] begins, forwards or backwards.
fn packet(time_ns: u64, protocol: u8, flags_or_type: u8, is_back: bool) -> FlowRecord {
    let mut record = seen(0).record;
    (record.time_ns, record.protocol) = (time_ns, protocol);
    record.flags_or_type = flags_or_type;
    if is_back {
        std::mem::swap(&mut record.source, &mut record.destination);
        std::mem::swap(&mut record.source_port_be, &mut record.destination_port_be);
    }
    record
}

#[test]
fn answers_are_told_from_questions_where_somebody_saw_the_beginning() {
    const SYN: u8 = TcpFlag::Syn as u8;
    const ACK: u8 = TcpFlag::Ack as u8;
    const LATER: u64 = 3_000_000_000;
    let mut connections = Connections::default();
    let mut is_reply = |time, protocol, flags, is_back| {
        connections.is_reply(&packet(time, protocol, flags, is_back))
    };
    assert_eq!(is_reply(1, 6, ACK, false), None, "it was there before");
    assert_eq!(is_reply(2, 6, ACK, true), None);
    assert_eq!(is_reply(3, 6, SYN, true), Some(false), "a new one");
    assert_eq!(is_reply(4, 6, SYN | ACK, false), Some(true));
    assert_eq!(is_reply(5, 6, ACK, true), Some(false));
    assert_eq!(is_reply(6, 6, ACK, false), Some(true));
    assert_eq!(is_reply(7, 17, 0, false), None, "it may have begun before");
    assert_eq!(is_reply(LATER, 17, 0, true), None);
    assert_eq!(is_reply(LATER, 132, 0, true), Some(false));
    assert_eq!(is_reply(LATER, 132, 0, false), Some(true));
    assert_eq!(is_reply(1, 1, 8, false), Some(false));
    assert_eq!(is_reply(1, 58, 129, false), Some(true));
    assert_eq!(is_reply(1, 47, 0, false), None);
}

#[test]
fn connections_differ_by_each_address_each_port_and_the_protocol() {
    let changes: [fn(&mut FlowRecord); 8] = [
        |_| {},
        |record| record.source[15] ^= 0x80,
        |record| record.destination[0] ^= 0x80,
        |record| record.source_port_be[1] ^= 1,
        |record| record.destination_port_be[0] ^= 1,
        |record| record.protocol = 132,
        |record| std::mem::swap(&mut record.source, &mut record.destination),
        |record| record.destination = record.source,
    ];
    let mut connections = Connections::default();
    for is_new in [true, false] {
        for (place, change) in changes.iter().enumerate() {
            for is_back in [false, true] {
                let mut record = packet(1, 17, 0, false);
                change(&mut record);
                if is_back {
                    std::mem::swap(&mut record.source, &mut record.destination);
                    std::mem::swap(&mut record.source_port_be, &mut record.destination_port_be);
                }
                assert_eq!(connections.is_news(&record, 5), is_new, "{place} {is_back}");
            }
        }
    }
}

#[test]
fn a_connection_is_shown_when_it_begins_and_ends_and_now_and_then() {
    const QUIET_NS: u64 = 5;
    let flags = [TcpFlag::Syn, TcpFlag::Ack, TcpFlag::Ack, TcpFlag::Fin];
    let mut connections = Connections::default();
    let mut is_news = |record: &FlowRecord| connections.is_news(record, QUIET_NS);
    let news = flags.map(|flag| is_news(&packet(10, 6, flag as u8, false)));
    assert_eq!(news, [true, true, false, true]);
    assert!(is_news(&packet(10, 6, TcpFlag::Ack as u8, true)), "back");
    assert!(!is_news(&packet(14, 6, TcpFlag::Ack as u8, false)));
    assert!(is_news(&packet(15, 6, TcpFlag::Ack as u8, false)));
    let drop = dropped(DropReason::NoRoute).record;
    assert!(is_news(&drop) && is_news(&drop), "drops are always shown");
    let mut all = Connections::default();
    let packet = packet(1, 17, 0, false);
    assert!(all.is_news(&packet, 0) && all.is_news(&packet, 0));
}

#[test]
fn a_relay_hears_of_all_nodes_and_then_of_changes() {
    let nodes = |nodes: &[(&str, &str)]| {
        let node = |(name, address): &(&str, &str)| ((*name).into(), address.parse().unwrap());
        nodes.iter().map(node).collect()
    };
    let mut members = Members::new("east", 4_244);
    let mut told = |now| -> Vec<(String, String, i32)> {
        let changes = members.changes(now).into_iter();
        changes
            .map(|change| (change.name, change.address, change.r#type))
            .collect()
    };
    let entry = |name: &str, address: &str, kind: i32| (name.to_owned(), address.to_owned(), kind);
    assert_eq!(
        told(nodes(&[("e1", "192.0.2.1"), ("e2", "fd00::2")])),
        [
            entry("east/e1", "192.0.2.1:4244", 1),
            entry("east/e2", "[fd00::2]:4244", 1)
        ]
    );
    assert!(told(nodes(&[("e1", "192.0.2.1"), ("e2", "fd00::2")])).is_empty());
    assert_eq!(
        told(nodes(&[("e2", "fd00::3"), ("e3", "192.0.2.3")])),
        [
            entry("east/e1", "192.0.2.1:4244", 2),
            entry("east/e2", "[fd00::3]:4244", 3),
            entry("east/e3", "192.0.2.3:4244", 1)
        ]
    );
    let mut members = Members::new("east", 4_244);
    let change = members.changes(nodes(&[("e1.x", "192.0.2.1")])).remove(0);
    let name = change.tls.unwrap().server_name;
    assert_eq!(name, "e1-x.east.hubble-grpc.cilium.io");
}
