//! Traces, headers and routes of requests.

use clustermesh_api::hubble::flow::HttpHeader;
use clustermesh_api::otlp::any_value::Value;
use clustermesh_api::otlp::{KeyValue, SpanKind};
use clustermesh_proxy_core::feed::{Details, Exchange, Routing};
use clustermesh_proxy_core::trace::{Span, Trace};

use super::*;

const ID: &str = "00000000000000000000000000000abc";

fn exchange(span: Option<Span>) -> Exchange {
    Exchange {
        time_ns: 1_000,
        latency_ns: 500,
        source: "192.0.2.9:40000".parse().unwrap(),
        source_identity: IDENTITY_WORLD,
        destination: "10.1.0.5:80".parse().unwrap(),
        method: "GET".into(),
        url: "https://shop.example/cart".to_owned(),
        protocol: "HTTP/2".into(),
        status: 404,
        denied: false,
        audited: false,
        is_egress: false,
        details: Details {
            trace: Some(Trace { id: 0xabc, span }),
            headers: vec![("x-tenant".to_owned(), "blue".to_owned())],
            routing: Some(Routing {
                gateway: "shop/edge".to_owned(),
                listener: "https".to_owned(),
                route: "shop/site".to_owned(),
                rule: "2".to_owned(),
            }),
        },
    }
}

fn attribute<'a>(all: &'a [KeyValue], key: &str) -> Option<&'a str> {
    let found = all.iter().find(|of| of.key == key)?;
    match found.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text),
        _ => None,
    }
}

#[test]
fn trace_headers_and_route_are_kept_shown_and_filtered() {
    let flows = http_flows(exchange(None), DB);
    assert_eq!(Packed::new(0, &flows).unpack(), flows);
    let flow = told(&flows[0]);
    assert_eq!(
        flow.summary,
        "HTTP/2 GET https://shop.example/cart; gateway shop/edge, route shop/site, rule 2"
    );
    let json = clustermesh_api::hubble_json::flow(&flow);
    assert_eq!(json["trace_context"]["parent"]["trace_id"], ID);
    assert_eq!(json["l7"]["http"]["headers"][0]["value"], "blue");
    assert_eq!(json["routing"]["listener"], "https");
    let by_header = |key: &str, value: &str| FlowFilter {
        http_header: vec![HttpHeader {
            key: key.to_owned(),
            value: value.to_owned(),
        }],
        ..FlowFilter::default()
    };
    let by_trace = |id: &str| FlowFilter {
        trace_id: vec![id.to_owned()],
        ..FlowFilter::default()
    };
    for (filter, expected) in [
        (by_header("X-Tenant", " blue"), true),
        (by_header("x-tenant", "Blue"), false),
        (by_header("x-other", "blue"), false),
        (by_trace(&ID.to_uppercase()), true),
        (by_trace(&ID.replace('a', "d")), false),
    ] {
        let query = query(vec![filter], Vec::new()).unwrap();
        assert_eq!(query.admits(&flow), expected, "{query:?}");
        assert!(!query.admits(&told(&seen(1))));
    }
    assert!(query(vec![by_trace("abc")], Vec::new()).is_err());
}

#[test]
fn a_sampled_request_is_one_span_of_the_side_that_has_seen_it() {
    let names = FlowNames {
        services: &ServicePorts::default(),
        subjects: None,
    };
    let spans = |exchange| {
        let mut flows = http_flows(exchange, DB);
        flows[1].destination.pod = Some(Arc::new(PodName {
            cluster: "east".into(),
            namespace: "shop".into(),
            name: "web-1".into(),
        }));
        Vec::from_iter(flows.iter().filter_map(|of| span(of, &names, "east/n1")))
    };
    assert!(spans(exchange(None)).is_empty());
    let mut sampled = exchange(Some(Span {
        id: 7,
        parent: Some(5),
        state: "a=1".to_owned(),
    }));
    let [(resource, span)] = &spans(sampled.clone())[..] else {
        panic!("not one span");
    };
    assert_eq!(
        attribute(&resource.attributes, "service.name"),
        Some("edge")
    );
    assert_eq!(span.trace_id[..], 0xabc_u128.to_be_bytes());
    assert_eq!((span.span_id[7], span.parent_span_id[7]), (7, 5));
    assert_eq!(
        (span.start_time_unix_nano, span.end_time_unix_nano),
        (1_000, 1_500)
    );
    let client = attribute(&span.attributes, "client.address");
    assert_eq!(client, Some("192.0.2.9"));
    // Status 404 is an error only for the client.
    assert_eq!((span.kind(), span.status), (SpanKind::Server, None));
    (sampled.is_egress, sampled.details.routing) = (true, None);
    let (resource, span) = spans(sampled).remove(0);
    assert_eq!(
        attribute(&resource.attributes, "service.name"),
        Some("web-1")
    );
    assert!(span.kind() == SpanKind::Client && span.status.is_some());
}
