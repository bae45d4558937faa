//! Flows of requests.

use clustermesh_proxy_core::feed::Exchange;

use super::*;

#[test]
fn a_request_and_its_response_are_kept_filtered_and_told_as_hubble_does() {
    let exchange = Exchange {
        time_ns: 1_000,
        latency_ns: 3_500_000,
        source: "10.1.0.4:40000".parse().unwrap(),
        source_identity: WEB,
        destination: "10.1.0.5:80".parse().unwrap(),
        method: "DELETE".to_owned(),
        url: "http://db/orders/7".to_owned(),
        protocol: "HTTP/1.1".to_owned(),
        status: 403,
        denied: true,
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
