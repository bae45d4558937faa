//! Access control, with real backends and authentication services on loopback.

use super::*;

/// `ann:secret` and `ann:wrong`.
const RIGHT: (&str, &str) = ("authorization", "Basic YW5uOnNlY3JldA==");
const WRONG: (&str, &str) = ("authorization", "Basic YW5uOndyb25n");

/// A gateway whose backend answers with the headers `Authorization` and `X-User`, and the body.
async fn guarded(access: Value) -> Gateway {
    let gateway = Gateway::new();
    let describe = |request: Request<Body>| async move {
        let (head, body) = request.into_parts();
        let seen = ["authorization", "x-user"].map(|name| head.headers.get(name).cloned());
        let body = text(body).await.unwrap_or_default();
        answer(StatusCode::OK, format!("{seen:?} {body}"))
    };
    gateway.service("web", &[gateway.backend(None, describe).await]);
    gateway.route(json!({"access": access, "rewrite": {"path": {"exact": "/rewritten"}}}));
    gateway
}

/// The status, and the header `name` of the response or else its text.
async fn outcome(gateway: &Gateway, headers: &[(&str, &str)], name: &str) -> String {
    let (head, body) = gateway.send(headers, full("body")).await.into_parts();
    let shown = match head.headers.get(name).cloned() {
        Some(value) => value.to_str().unwrap().to_owned(),
        None => text(body).await.unwrap(),
    };
    format!("{} {shown}", head.status.as_u16())
}

#[tokio::test]
async fn basic_authentication_follows_its_file_and_denies_without_one() {
    let gateway =
        guarded(json!({"basic": {"passwords": {"name": "staff"}, "realm": "\"A\""}})).await;
    let set = |hash: Option<&str>| {
        let item = hash.map(|hash| {
            from_value::<Item>(json!({"Passwords": {"users": {"ann": hash}}})).unwrap()
        });
        gateway
            .state()
            .guards
            .set("passwords/shop/staff", item.as_ref());
    };
    let ask = async |headers: &[(&str, &str)]| outcome(&gateway, headers, "www-authenticate").await;
    let challenge = r#"401 Basic realm="\"A\"""#;
    set(Some("$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/"));
    for _ in 0..2 {
        assert_eq!(ask(&[]).await, challenge);
        assert_eq!(ask(&[WRONG]).await, challenge);
        assert_eq!(ask(&[RIGHT]).await, "200 [None, None] body");
    }
    set(Some("{PLAIN}wrong"));
    assert_eq!(ask(&[RIGHT]).await, challenge);
    set(None);
    assert!(ask(&[WRONG]).await.starts_with("503"));
}

/// Answers as oauth2-proxy does, with the status that the cookie names.
async fn authenticate(request: Request<Body>) -> Response<Body> {
    let (head, body) = request.into_parts();
    let header = |name: &str| {
        head.headers
            .get(name)
            .map(|of| of.to_str().unwrap().to_owned())
    };
    let (status, url) = (header("cookie"), header("x-original-url"));
    let body = text(body).await.unwrap();
    let seen = format!("{} {} {} <{body}>", head.method, head.uri, url.unwrap());
    let mut response = answer(
        status.map_or(StatusCode::UNAUTHORIZED, |code| code.parse().unwrap()),
        "own text",
    );
    response
        .headers_mut()
        .insert("x-user", seen.parse().unwrap());
    response
        .headers_mut()
        .insert("set-cookie", "session=new".parse().unwrap());
    response
}

fn external() -> Value {
    json!({"backend": {"service": {"name": "auth"}, "port": 1}, "target": "/oauth2/auth", "method": "GET",
        "requestHeaders": ["*"], "setHeaders": {"x-original-url": "$scheme://$http_host$request_uri"},
        "responseHeaders": ["X-User"], "signIn": "https://$host/oauth2/start?rd=$escaped_request_uri"})
}

#[tokio::test]
async fn only_the_consent_of_the_authentication_service_lets_a_request_pass() {
    let gateway = guarded(json!({"external": external()})).await;
    let (session, forged) = (("cookie", "202"), ("x-user", "root"));
    assert!(
        outcome(&gateway, &[session], "-").await.starts_with("500"),
        "the Service has no backend"
    );
    gateway.service("auth", &[gateway.backend(None, authenticate).await]);
    for (headers, name, expected) in [
        (
            &[session, forged][..],
            "-",
            r#"200 [None, Some("GET /oauth2/auth http://shop.example/ <>")] body"#,
        ),
        (&[session], "set-cookie", "200 session=new"),
        (
            &[forged],
            "location",
            "302 https://shop.example/oauth2/start?rd=%2F",
        ),
        (&[("cookie", "403")], "-", "403 access is denied\n"),
        (
            &[("cookie", "302")],
            "-",
            "500 the authentication service has failed\n",
        ),
        (
            &[("cookie", "503")],
            "-",
            "500 the authentication service has failed\n",
        ),
    ] {
        assert_eq!(outcome(&gateway, headers, name).await, expected);
    }

    let mut relaying = external();
    relaying["relayDenials"] = json!(true);
    gateway.route(json!({"access": {"external": relaying}}));
    assert_eq!(
        outcome(&gateway, &[("cookie", "418")], "-").await,
        "418 own text"
    );
    assert!(
        outcome(&gateway, &[("cookie", "200")], "set-cookie")
            .await
            .ends_with("] body")
    );

    gateway.route(json!({"access": {"external": external(), "trusted": ["127.0.0.0/8"]}}));
    assert_eq!(
        outcome(&gateway, &[forged], "-").await,
        "200 [None, None] body"
    );
    gateway.route(json!({"access": {"external": external(), "allow": ["192.0.2.0/24"]}}));
    assert!(outcome(&gateway, &[session], "-").await.starts_with("403"));
}

#[tokio::test]
async fn a_body_beyond_the_limit_is_refused_whether_or_not_its_length_is_known() {
    let gateway = guarded(json!({"bodyBytesMax": 4})).await;
    for (body, status) in [("1234", "200"), ("12345", "413")] {
        assert_eq!(&gateway.ask(full(body)).await[..3], status);
        let (_, streamed) = stream(body);
        assert_eq!(&gateway.ask(streamed).await[..3], status);
    }
}

#[tokio::test]
async fn limits_outlive_a_change_of_the_route_and_count_until_the_response_has_ended() {
    let limits = json!({"zone": "a", "concurrent": 1, "rates": [{"requests": 1, "seconds": 86_400, "burst": 1}]});
    let gateway = guarded(json!({"limits": limits})).await;
    let open = gateway.send(&[], full("")).await;
    assert_eq!(open.status(), 200);
    gateway.route(json!({"access": {"limits": limits}}));
    assert_eq!(outcome(&gateway, &[], "retry-after").await, "429 1");
    drop(open);
    assert!(gateway.ask(full("")).await.starts_with("200"));
    assert!(gateway.ask(full("")).await.starts_with("429"));
}

#[tokio::test]
async fn the_service_must_admit_each_reading_of_slashes() {
    let gateway = Gateway::new();
    let judge = |request: Request<Body>| async move {
        let url = request.headers()["x-original-url"].to_str().unwrap();
        let is_closed = url.starts_with("http://a/admin/") || url == "http://a/own%2Fapp";
        answer(
            if is_closed {
                StatusCode::FORBIDDEN
            } else {
                StatusCode::OK
            },
            "",
        )
    };
    let echo =
        |request: Request<Body>| async move { answer(StatusCode::OK, request.uri().to_string()) };
    gateway.service("auth", &[gateway.backend(None, judge).await]);
    gateway.service("web", &[gateway.backend(None, echo).await]);
    gateway.route(json!({"access": {"external": external()}}));
    for (path, status) in [
        ("/group%2fapp//key?q", 200),
        ("/admin%2Fx", 403),
        ("//%61dmin/x", 403),
        ("/%6fwn%2fapp", 403),
        ("/x//../admin/x", 403),
        ("/x/..%2Fadmin/x", 400),
        ("/admin%5Cx%2F", 400),
    ] {
        let request = Request::get(path)
            .header("host", "a")
            .body(Body::default())
            .unwrap();
        let response = gateway.connection.clone().handle(request).await;
        assert_eq!(response.status().as_u16(), status, "{path}");
        assert!(status != 200 || text(response.into_body()).await.unwrap() == path);
    }
}
