//! Flows of requests.

use clustermesh_proxy_core::feed::{Details, Exchange, RefusedName};

use super::*;

#[test]
fn a_request_and_its_response_are_kept_filtered_and_told_as_hubble_does() {
    let exchange = Exchange {
        time_ns: 1_000,
        latency_ns: 3_500_000,
        source: "10.1.0.4:40000".parse().unwrap(),
        source_identity: WEB,
        destination: "10.1.0.5:80".parse().unwrap(),
        method: "DELETE".into(),
        url: "http://db/orders/7".to_owned(),
        protocol: "HTTP/1.1".into(),
        status: 403,
        denied: true,
        audited: false,
        is_egress: false,
        details: Details::default(),
    };
    let flows = http_flows(exchange, DB);
    assert_eq!(Packed::new(0, &flows).unpack(), flows);
    let [request, response] = flows.each_ref().map(told);
    assert_eq!(
        (request.verdict(), &*request.summary),
        (Verdict::Dropped, "HTTP/1.1 DELETE http://db/orders/7")
    );
    assert_eq!(
        response.summary,
        "HTTP/1.1 403 3ms (DELETE http://db/orders/7)"
    );
    assert_eq!(response.source.as_ref().unwrap().identity, DB);
    let http = FlowFilter {
        protocol: vec!["http".to_owned()],
        ..FlowFilter::default()
    };
    let http = query(vec![http], Vec::new()).unwrap();
    assert!(http.admits(&request) && http.admits(&response) && !http.admits(&told(&seen(1))));
}

#[test]
fn a_refused_server_name_is_kept_and_names_the_destination() {
    for (audited, verdict) in [(false, Verdict::Dropped), (true, Verdict::Audit)] {
        let refused = RefusedName {
            source: "10.1.0.4:40000".parse().unwrap(),
            destination: "10.1.0.5:443".parse().unwrap(),
            is_egress: true,
            identity: DB,
            name: "db.example".to_owned(),
            audited,
        };
        let flows = [server_name_flow(refused, WEB, 1_000)];
        assert_eq!(Packed::new(0, &flows).unpack(), flows);
        let flow = told(&flows[0]);
        assert_eq!(flow.verdict(), verdict);
        assert_eq!(flow.destination_names, ["db.example"]);
        assert_eq!(flow.source.unwrap().identity, WEB);
    }
}

#[test]
fn requests_and_queries_are_chosen_by_hubbles_filters() {
    let ends = L7Ends {
        time_unix_ns: 1,
        client: ("10.1.0.4:40000".parse().unwrap(), WEB),
        server: ("10.1.0.5:80".parse().unwrap(), DB),
        protocol: 6,
        is_denied: false,
    };
    let http = L7Request::Http(HttpRequest {
        method: "GET".into(),
        url: "http://db/orders/7?page=*".into(),
        protocol: "HTTP/2".into(),
        status: 503,
        details: Details::default(),
    });
    let dns = L7Request::Dns(DnsQuery {
        name: "db.example.org.".into(),
        asked: 1,
        code: 0,
        ttl_seconds: 5,
        types: vec![5, 1],
        addresses: vec![[192, 0, 2, 1].into()],
        aliases: vec!["edge.example.net.".into()],
    });
    let flows = |request| {
        let l7 = L7 {
            is_egress: true,
            latency_ns: 9,
            request,
        };
        l7.flows(ends)
    };
    let all = [flows(http), flows(dns)].concat();
    assert_eq!(Packed::new(0, &all).unpack(), all);
    let parse = |field: &str, value: &str| {
        let mut filter = FlowFilter::default();
        let values = match field {
            "method" => &mut filter.http_method,
            "status" => &mut filter.http_status_code,
            "path" => &mut filter.http_path,
            "url" => &mut filter.http_url,
            "query" => &mut filter.dns_query,
            _ => &mut filter.protocol,
        };
        values.extend(value.split(' ').map(str::to_owned));
        query(vec![filter], Vec::new())
    };
    for (field, value, expected) in [
        ("method", "get", &[0, 1][..]),
        ("method", "PUT", &[]),
        ("status", "503", &[1]),
        ("status", "404 5+", &[1]),
        ("status", "51+", &[]),
        ("path", "^/orders/7$", &[0, 1]),
        ("path", "db page", &[]),
        ("url", "//db/.*page", &[0, 1]),
        ("query", "example", &[2, 3]),
        ("protocol", "dns", &[2, 3]),
        ("protocol", "http", &[0, 1]),
    ] {
        let query = parse(field, value).unwrap();
        let places = 0..all.len();
        let found: Vec<usize> = places.filter(|at| query.admits(&told(&all[*at]))).collect();
        assert_eq!(found, expected, "{field} {value}");
    }
    let many = ["a"; 40].join(" ");
    for (field, value) in [
        ("status", "6+"),
        ("status", "50"),
        ("path", "("),
        ("url", &many),
    ] {
        assert!(parse(field, value).is_err(), "{field} {value}");
    }
}

#[test]
fn a_kafka_request_has_a_flow_for_each_topic() {
    let mut exchange = clustermesh_proxy_core::feed::KafkaExchange {
        time_ns: 1_000,
        source: "10.1.0.4:40000".parse().unwrap(),
        source_identity: WEB,
        destination: "10.1.0.5:9092".parse().unwrap(),
        api_key: "produce".to_owned(),
        api_version: 12,
        correlation_id: -7,
        topics: vec!["a".to_owned(), "b".to_owned()],
        denied: true,
        audited: false,
        is_egress: false,
    };
    let flows: Vec<Seen> = kafka_flows(&exchange, DB).collect();
    assert_eq!(Packed::new(0, &flows).unpack(), flows);
    assert_eq!(
        told(&flows[1]).summary,
        "Kafka request produce correlation id -7 topic 'b'"
    );
    exchange.topics.clear();
    assert_eq!(kafka_flows(&exchange, DB).count(), 1);
}
