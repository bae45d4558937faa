//! Requests through a router to backends on loopback.

mod access;
mod connections;
mod settings;
mod silence;

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use clustermesh_process::tls::certified_key;
use clustermesh_process::{DrainTrigger, Tasks, drain};
use clustermesh_proxy_core::route::Item;
use http::{HeaderMap, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Frame;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{RootCertStore, ServerConfig};
use serde_json::{Value, from_value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::http::{Ending, serve};
use crate::limits::{Limits, Shares};

struct Gateway {
    connection: Arc<Connection>,
    ending: Ending,
    _running: DrainTrigger,
}

impl Gateway {
    fn new() -> Self {
        let (client, all) = (SocketAddr::from(([127, 0, 0, 1], 80)), usize::MAX);
        let shares = Shares {
            all,
            client: all,
            workload: all,
        };
        let (trigger, drain) = drain();
        let gateway = Self {
            connection: Arc::new(Connection {
                arrival: Arrival {
                    port: 80,
                    client: client.ip(),
                    server_name: None,
                },
                client,
                local: client,
                events: Events::new().0,
                forwarder: Forwarder {
                    state: Shared::default(),
                    limits: Limits::new(shares, all),
                    source: None,
                    mark: 0,
                    namespace: None,
                },
            }),
            ending: Ending {
                tasks: Tasks::clone(&drain),
                has_successor: Arc::default(),
            },
            _running: trigger,
        };
        let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80}]);
        gateway.set(
            "edge",
            json!({"Gateway": {"namespace": "shop", "name": "edge", "listeners": listeners}}),
        );
        gateway
    }

    fn state(&self) -> std::sync::RwLockWriteGuard<'_, crate::gateway::State> {
        self.connection.forwarder.state.0.write().unwrap()
    }

    fn set(&self, key: &str, item: Value) {
        self.state()
            .router
            .set(key, Some(&from_value::<Item>(item).unwrap()));
    }

    /// Without `backends`, the rule leads to the Service `web`.
    fn route(&self, mut rule: Value) {
        if rule["backends"].is_null() {
            rule["backends"] = json!([{"service": {"name": "web"}, "port": 1}]);
        }
        let parents = json!([{"gateway": {"name": "edge"}, "clientCertificate": {"name": "own"}}]);
        let (metadata, spec) = (
            json!({"name": "a", "namespace": "shop"}),
            json!({"parents": parents, "rules": [rule]}),
        );
        self.set(
            "route",
            json!({"Route": {"apiVersion": "", "kind": "", "metadata": metadata, "spec": spec}}),
        );
    }

    fn service(&self, name: &str, backends: &[SocketAddr]) {
        self.set(
            &format!("backends/shop/{name}:1"),
            json!({"Backends": [backends]}),
        );
    }

    async fn backend<F: Future<Output = Response<Body>> + Send + 'static>(
        &self,
        tls: Option<TlsAcceptor>,
        handle: impl Fn(Request<Body>) -> F + Clone + Send + 'static,
    ) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, ending) = (listener.local_addr().unwrap(), self.ending.clone());
        tokio::spawn(async move {
            while let Ok((io, _)) = listener.accept().await {
                io.set_nodelay(true).unwrap();
                let (tls, ending, handle) = (tls.clone(), ending.clone(), handle.clone());
                tokio::spawn(async move {
                    let Some(tls) = tls else {
                        return serve(io, &ending, handle).await;
                    };
                    if let Ok(io) = tls.accept(io).await {
                        serve(io, &ending, handle).await;
                    }
                });
            }
        });
        address
    }

    async fn answering(&self, status: u16, text: &'static str) -> SocketAddr {
        let status = StatusCode::from_u16(status).unwrap();
        self.backend(None, move |_| async move { answer(status, text) })
            .await
    }

    async fn send(&self, headers: &[(&str, &str)], body: Body) -> Response<Body> {
        let mut request = Request::post("/").header("host", "shop.example");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.connection
            .clone()
            .handle(request.body(body).unwrap())
            .await
    }

    /// The status and the text of the response.
    async fn ask(&self, body: Body) -> String {
        let response = self.send(&[], body).await;
        format!(
            "{} {}",
            response.status().as_u16(),
            text(response.into_body()).await.unwrap()
        )
    }
}

fn full(text: &str) -> Body {
    Full::new(Bytes::from(text.to_owned()))
        .map_err(io::Error::other)
        .boxed_unsync()
}

async fn text(body: Body) -> Option<String> {
    String::from_utf8(body.collect().await.ok()?.to_bytes().into()).ok()
}

async fn echo(request: Request<Body>) -> Response<Body> {
    Response::new(request.into_body())
}

/// A body of unknown length that the test writes.
struct Stream(mpsc::UnboundedReceiver<Frame<Bytes>>);

impl hyper::body::Body for Stream {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.0.poll_recv(context).map(|frame| frame.map(Ok))
    }
}

fn stream(first: &str) -> (mpsc::UnboundedSender<Frame<Bytes>>, Body) {
    let (sender, frames) = mpsc::unbounded_channel();
    sender.send(Frame::data(first.to_owned().into())).unwrap();
    (sender, Stream(frames).boxed_unsync())
}

#[tokio::test]
async fn a_retry_sends_the_whole_body_again_unless_it_is_too_large() {
    let (gateway, tries) = (Gateway::new(), Arc::new(AtomicUsize::new(0)));
    let count = tries.clone();
    let third_succeeds = move |request: Request<Body>| {
        let status = [503, 503, 200][count.fetch_add(1, Ordering::Relaxed) % 3];
        async move {
            answer(
                StatusCode::from_u16(status).unwrap(),
                text(request.into_body()).await.unwrap(),
            )
        }
    };
    gateway.service("web", &[gateway.backend(None, third_succeeds).await]);
    for (retry, bytes, expected) in [
        (
            json!({"codes": [503], "backoffMs": 0}),
            64 << 10,
            ("200", 3),
        ),
        (
            json!({"codes": [503], "backoffMs": 0}),
            (64 << 10) + 1,
            ("503", 1),
        ),
        (json!({"codes": [503], "attempts": 1}), 5, ("503", 2)),
        (json!({"codes": [500]}), 5, ("503", 1)),
        (Value::Null, 5, ("503", 1)),
    ] {
        gateway.route(json!({"retry": retry}));
        let body = "x".repeat(bytes);
        let found = gateway.ask(full(&body)).await;
        assert_eq!(
            (&found[..3], tries.swap(0, Ordering::Relaxed)),
            expected,
            "{retry}"
        );
        assert!(found[4..] == body, "{retry}");
    }
}

#[tokio::test]
async fn a_retry_takes_over_a_stream_with_its_trailers() {
    let (gateway, tries) = (Gateway::new(), Arc::new(AtomicUsize::new(0)));
    let fails_once = move |mut request: Request<Body>| {
        let is_first = tries.fetch_add(1, Ordering::Relaxed) == 0;
        async move {
            assert_eq!(request.version(), http::Version::HTTP_2);
            if !is_first {
                return echo(request).await;
            }
            request.body_mut().frame().await;
            answer(StatusCode::SERVICE_UNAVAILABLE, "")
        }
    };
    gateway.service("web", &[gateway.backend(None, fails_once).await]);
    let backends = json!([{"service": {"name": "web"}, "port": 1, "protocol": "HTTP2"}]);
    gateway.route(json!({"retry": {"codes": [503]}, "backends": backends}));
    let (rest, body) = stream("first ");
    let response = gateway
        .send(&[("content-type", "application/grpc")], body)
        .await;
    let trailers = HeaderMap::from_iter([(grpc::STATUS, http::HeaderValue::from_static("0"))]);
    rest.send(Frame::data("second".into())).unwrap();
    rest.send(Frame::trailers(trailers.clone())).unwrap();
    drop(rest);
    let echoed = response.into_body().collect().await.unwrap();
    assert_eq!(echoed.trailers(), Some(&trailers));
    assert_eq!(echoed.to_bytes(), "first second");
}

#[tokio::test]
async fn timeouts_end_a_try_or_the_request_and_grpc_clients_get_their_own_codes() {
    let gateway = Gateway::new();
    gateway.service(
        "web",
        &[gateway.backend(None, |_| std::future::pending()).await],
    );
    for rule in [
        json!({"timeoutMs": 20}),
        json!({"timeoutMs": 0, "idleTimeoutMs": 20}),
        json!({"timeoutMs": 0, "backendTimeoutMs": 20, "retry": {}}),
        json!({"timeoutMs": 20, "backendTimeoutMs": 1, "retry": {"backoffMs": 3_600_000}}),
    ] {
        gateway.route(rule);
        assert_eq!(
            gateway.ask(full("a")).await,
            "504 the backend has not answered in time\n"
        );
    }
    for (rule, code, message) in [
        (
            json!({"timeoutMs": 1}),
            "4",
            "504: the backend has not answered in time",
        ),
        (
            json!({"backends": [{"port": 1}]}),
            "14",
            "500: the route has no valid backend",
        ),
        (
            json!({"hostnames": ["other"]}),
            "12",
            "404: no route matches this request",
        ),
    ] {
        gateway.route(rule);
        let response = gateway
            .send(&[("content-type", "application/grpc+proto")], full(""))
            .await;
        assert!(response.status() == 200 && response.body().is_end_stream());
        assert_eq!(response.headers()["grpc-status"], code);
        assert_eq!(
            response.headers()["grpc-message"],
            format!("HTTP status {message}")
        );
    }
}

#[tokio::test]
async fn a_mirror_gets_a_copy_and_a_stuck_one_delays_nothing() {
    let gateway = Gateway::new();
    let (sender, mut copies) = mpsc::unbounded_channel();
    let record = move |request: Request<Body>| {
        let sender = sender.clone();
        async move {
            let (head, body) = request.into_parts();
            sender
                .send((head.headers["x"].clone(), text(body).await))
                .unwrap();
            answer(StatusCode::INTERNAL_SERVER_ERROR, "")
        }
    };
    // It never accepts, so it reads nothing.
    let stuck = TcpListener::bind("127.0.0.1:0").await.unwrap();
    gateway.service("stuck", &[stuck.local_addr().unwrap()]);
    gateway.service("copy", &[gateway.backend(None, record).await]);
    gateway.service("web", &[gateway.backend(None, echo).await]);
    let mirrors = ["stuck", "copy", "absent"]
        .map(|name| json!({"backend": {"service": {"name": name}, "port": 1}}));
    gateway.route(json!({"mirrors": mirrors, "requestHeaders": {"set": {"x": "changed"}}}));
    let (_, chunked) = stream("chunked");
    for (body, expected) in [
        (full(""), ""),
        (full("known"), "known"),
        (chunked, "chunked"),
    ] {
        assert_eq!(gateway.ask(body).await, format!("200 {expected}"));
        let (header, copy) = copies.recv().await.unwrap();
        assert_eq!(
            (header.to_str().unwrap(), copy.as_deref()),
            ("changed", Some(expected))
        );
    }
    // More than the sockets' buffers hold. The copy fails instead of ending early.
    let large = "x".repeat(16 << 20);
    assert_eq!(
        gateway.ask(full(&large)).await.len(),
        "200 ".len() + large.len()
    );
    let mut body = full(&large);
    let copy = mirror::tee(&mut body);
    assert!(text(body).await.is_some() && text(copy).await.is_none());
}

#[tokio::test]
async fn a_failing_backend_of_four_is_ejected() {
    let gateway = Gateway::new();
    let mut backends = Vec::new();
    for status in [200, 200, 200, 500] {
        backends.push(gateway.answering(status, "").await);
    }
    gateway.service("web", &backends);
    gateway.route(json!({}));
    let mut errors = 0;
    for _ in 0..1_000 {
        errors += usize::from(gateway.ask(full("")).await != "200 ");
    }
    // Round robin has 250.
    assert!(errors <= 12, "{errors}");
}

#[tokio::test]
async fn a_session_stays_with_its_backend_and_moves_when_that_has_left() {
    let gateway = Gateway::new();
    let backends = [
        gateway.answering(200, "0").await,
        gateway.answering(200, "1").await,
    ];
    gateway.service("web", &backends);
    gateway.route(json!({"session": {"name": "id"}}));
    let ask = async |cookie: &str| {
        let (head, body) = gateway
            .send(&[("cookie", cookie)], full(""))
            .await
            .into_parts();
        let given = head
            .headers
            .get("set-cookie")
            .map(|of| of.to_str().unwrap().to_owned());
        (text(body).await.unwrap().parse::<usize>().unwrap(), given)
    };
    let (first, cookie) = ask("id=invalid").await;
    let cookie = cookie.unwrap();
    for _ in 0..20 {
        assert_eq!(ask(&cookie).await, (first, None));
    }
    gateway.service("web", &[backends[1 - first]]);
    let (second, renewed) = ask(&cookie).await;
    assert!(second != first && renewed.is_some_and(|renewed| renewed != cookie));
}

fn authority(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap()
}

fn issue(by: &CertifiedIssuer<'static, KeyPair>) -> Arc<CertifiedKey> {
    let mut params = CertificateParams::new(["web.example".to_owned()]).unwrap();
    params
        .subject_alt_names
        .push(SanType::URI("spiffe://a/web".try_into().unwrap()));
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let chain = params.signed_by(&key, by).unwrap().pem();
    Arc::new(certified_key(&chain, &key.serialize_pem()).unwrap())
}

#[tokio::test]
async fn tls_to_a_backend_checks_what_the_route_says_even_with_a_pooled_connection() {
    let (gateway, ours, other) = (Gateway::new(), authority("ours"), authority("other"));
    let provider = clustermesh_process::tls::crypto_provider().clone();
    let mut roots = RootCertStore::empty();
    roots.add(ours.der().clone()).unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients.build().unwrap())
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(issue(&ours))));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let version = |request: Request<Body>| {
        std::future::ready(answer(StatusCode::OK, format!("{:?}", request.version())))
    };
    gateway.service(
        "web",
        &[gateway
            .backend(Some(Arc::new(config).into()), version)
            .await],
    );
    let ask = async |protocol: &str, tls: &Value| {
        gateway.route(json!({"backends": [{"service": {"name": "web"}, "port": 1, "protocol": protocol, "tls": tls}]}));
        gateway.ask(full("")).await
    };
    let show = |by| {
        gateway
            .state()
            .certificates
            .insert("certificate/shop/own".to_owned(), issue(by))
    };
    let (ca, good) = (
        ours.pem(),
        json!({"serverName": "web.example", "ca": ours.pem()}),
    );
    assert!(
        ask("HTTP1", &good)
            .await
            .starts_with("502 the gateway's client certificate")
    );
    show(&ours);
    assert_eq!(ask("HTTP2", &good).await, "200 HTTP/2.0");
    for (tls, is_accepted) in [
        (json!({"insecureSkipVerify": true}), true),
        (good.clone(), true),
        (
            json!({"serverName": "web.example", "ca": other.pem()}),
            false,
        ),
        (json!({"serverName": "web.example"}), false),
        (json!({"serverName": "x.example", "ca": ca}), false),
        (
            json!({"serverName": "x.example", "ca": ca, "subjectAltNames": ["y.example", "web.example"]}),
            true,
        ),
        (
            json!({"serverName": "x.example", "ca": ca, "subjectAltNames": ["spiffe://a/web"]}),
            true,
        ),
        (
            json!({"serverName": "web.example", "ca": ca, "subjectAltNames": ["spiffe://a/x", "*.example"]}),
            false,
        ),
    ] {
        let expected = if is_accepted {
            "200 HTTP/1.1"
        } else {
            "502 TLS with the backend"
        };
        let found = ask("HTTP1", &tls).await;
        assert!(found.starts_with(expected), "{found} for {tls}");
    }
    show(&other);
    assert!(ask("HTTP1", &good).await.starts_with("50"));
}

#[tokio::test]
async fn a_request_reaches_its_backend_although_the_route_has_just_left_that_service() {
    let gateway = Gateway::new();
    gateway.service("web", &[gateway.answering(200, "old").await]);
    gateway.route(json!({}));
    let connection = &gateway.connection;
    let mut request = Request::new(full(""));
    let state = connection.forwarder.state.clone();
    let decision = state
        .read()
        .router
        .decide(&connection.arrival, &mut request, 0, 0);
    let Decision::Forward { rule, plan } = decision else {
        panic!("{decision:?}");
    };
    gateway.state().router.set("backends/shop/web:1", None);
    let (client, mut chosen) = (connection.client.ip(), connection.local);
    let response = connection
        .forwarder
        .respond(client, &mut request, &rule, &plan, &mut chosen);
    assert_eq!(response.await.status(), 200);
}
