//! A route that somebody has applied, and a request from the internet for it.

use clustermesh_api::manifest::{GatewayListener, GatewaySettings, Manifest};
use clustermesh_proxy_core::route::{Arrival, Decision, Item, Router};
use clustermesh_proxy_core::{head, keep_alive, proxy_protocol};

/// The input has a line for the host, one for the target, and then the manifest.
pub(crate) fn request(input: &[u8]) -> bool {
    for signature in [&b"PROXY "[..], b"\r\n\r\n\0\r\nQUIT\n"] {
        let bytes = [signature, input].concat();
        assert!(
            !matches!(proxy_protocol::parse(&bytes), proxy_protocol::Parsed::Header(end, _) if end > bytes.len())
        );
    }
    let mut parts = input.splitn(3, |byte| *byte == b'\n');
    let [host, target, manifest] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let request = http::Request::get(target).header("host", host);
    // The target doubles as the text of the headers that filters parse.
    let text = target
        .rsplit(|byte| *byte == b'?')
        .next()
        .unwrap_or_default();
    let request = request
        .header("cookie", text)
        .header("origin", text)
        .header("keep-alive", text)
        .body(());
    let (Ok(mut request), Ok(Manifest::ProxyRoute(route))) =
        (request, Manifest::from_json(manifest))
    else {
        return false;
    };
    let gateway = Item::Gateway {
        has_nginx_routing: true,
        namespace: "default".to_owned(),
        name: "edge".to_owned(),
        listeners: vec![GatewayListener::default()],
        settings: Box::new(GatewaySettings {
            trusted_proxies: vec![std::net::IpAddr::from([192, 0, 2, 1]).into()],
            client_header: Some("cookie".to_owned()),
            ..GatewaySettings::default()
        }),
    };
    let mut router = Router::default();
    router.set("gateway", Some(&gateway));
    router.set("route", Some(&Item::Route(Box::new(route))));
    let arrival = Arrival {
        port: 0,
        client: [192, 0, 2, 1].into(),
        server_name: None,
    };
    let _ = keep_alive::safe_for(request.headers());
    let escaped = clustermesh_proxy_core::query::Escaper::Path.read(text);
    assert!(escaped.is_none_or(|of| of.len() > text.len()));
    if head::canonicalise(&mut request).is_err() {
        return false;
    }
    let decision = router.decide(&arrival, &mut request, 0, 0);
    // No rewrite may turn the target into the URL of another host.
    assert!(!matches!(decision, Decision::Forward { .. }) || request.uri().authority().is_none());
    router.set("route", None);
    let after = router.decide(&arrival, &mut request, 0, 0);
    assert!(matches!(after, Decision::Answer(answer) if answer.status().is_client_error()));
    true
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let rules = [
        r#"{"hostnames":["*.example"],"matches":[{"path":{"prefix":"/a"},"query":{"q":"b c"}}],"rewrite":{"path":{"prefix":"/"}},
            "requestHeaders":{"set":{"a":"b"}},"backends":[{"service":{"name":"web"},"port":80,"weight":2}]}"#,
        r#"{"matches":[{"path":{"exact":"/a/b"},"method":"GET"}],"redirect":{"protocol":"HTTPS","path":{"exact":"/"}}}"#,
        r#"{"matches":[{"path":{"regex":"(?i)/a(/|$)(.*)"},"queryRegexes":{"q":"b.*"}}],"rewrite":{"path":{"regex":"/$2?r=$1"}},
            "cors":{"allowOrigins":["https://*.example"]},"session":{"name":"q"},"backends":[{"service":{"name":"web"},"port":80}]}"#,
    ];
    let seed = |rule| {
        format!(
            "a.example:80\n/a/./b?q=b%20c\n{{\"apiVersion\":\"clustermesh.io/v1\",\"kind\":\"ProxyRoute\",\"metadata\":{{\"name\":\"a\"}},\
             \"spec\":{{\"parents\":[{{\"gateway\":{{\"name\":\"edge\"}}}}],\"rules\":[{rule}]}}}}"
        )
    };
    rules.map(seed).map(String::into_bytes).into()
}
