//! Connections and datagrams through listeners to backends on loopback.

use clustermesh_process::tls::certified_key;
use clustermesh_process::{DrainTrigger, Tasks, drain};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde_json::{Value, from_value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::limits::{Limits, Shares};
use crate::workers::Workers;

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "ca");
        Self(
            CertifiedIssuer::self_signed(
                params,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            )
            .unwrap(),
        )
    }

    fn issue(&self) -> Arc<CertifiedKey> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let params = CertificateParams::new(["*.shop.example".to_owned()]).unwrap();
        let chain = params.signed_by(&key, &self.0).unwrap().pem();
        Arc::new(certified_key(&chain, &key.serialize_pem()).unwrap())
    }
}

/// The gateway `edge`, with one TCP port.
struct Edge {
    state: Shared,
    port: u16,
    authority: Authority,
    _running: DrainTrigger,
}

impl Edge {
    async fn start() -> Self {
        let (state, authority, all) = (Shared::default(), Authority::new(), usize::MAX);
        let key = "certificate/shop/tls".to_owned();
        state
            .0
            .write()
            .unwrap()
            .certificates
            .insert(key, authority.issue());
        let (trigger, drain) = drain();
        let context = Context {
            workers: Workers::start(std::num::NonZeroUsize::MIN, Permits::new(all, all)).unwrap(),
            events: Events::new().0,
            limits: Limits::new(
                Shares {
                    all,
                    client: all,
                    workload: all,
                },
                all,
            ),
            sockets: Sockets::default(),
            ending: http::Ending {
                tasks: Tasks::clone(&drain),
                has_successor: Arc::default(),
            },
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(accept(listener, port, state.clone(), context));
        Self {
            state,
            port,
            authority,
            _running: trigger,
        }
    }

    fn set(&self, key: &str, item: Value) {
        self.state
            .0
            .write()
            .unwrap()
            .router
            .set(key, Some(&from_value(item).unwrap()));
    }

    fn listen(&self, listeners: Value) {
        self.set(
            "edge",
            json!({"Gateway": {"namespace": "shop", "name": "edge", "listeners": listeners}}),
        );
    }

    /// Routes all of a listener to a Service of its name.
    fn route(&self, listener: &str, tls: Value, backends: &[SocketAddr]) {
        let spec = json!({"parents": [{"gateway": {"name": "edge"}, "listeners": [listener]}],
            "rules": [{"backends": [{"service": {"name": listener}, "port": 1, "tls": tls}]}]});
        let metadata = json!({"namespace": "shop", "name": listener});
        self.set(
            listener,
            json!({"Route": {"apiVersion": "", "kind": "", "metadata": metadata, "spec": spec}}),
        );
        let key = format!("backends/shop/{listener}:1");
        for key in [route::udp_key(&key), key] {
            self.set(&key, json!({"Backends": [backends]}));
        }
    }

    /// A backend that sends its name, and then the head of a request. With `has_tls`, it has a certificate of the same authority.
    async fn backend(&self, name: &'static str, has_tls: bool) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let own = Arc::new(SingleCertAndKey::from(self.authority.issue()));
        let acceptor = TlsAcceptor::from(Arc::new(
            ServerConfig::builder_with_provider(
                clustermesh_process::tls::crypto_provider().clone(),
            )
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(own),
        ));
        tokio::spawn(async move {
            while let Ok((io, _)) = listener.accept().await {
                match has_tls {
                    true => echo(acceptor.accept(io).await.unwrap(), name).await,
                    false => echo(io, name).await,
                }
            }
        });
        address
    }

    async fn ask(&self, host: &str, own: Option<Arc<CertifiedKey>>) -> io::Result<String> {
        let mut roots = RootCertStore::empty();
        roots.add(self.authority.0.der().clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(
            clustermesh_process::tls::crypto_provider().clone(),
        )
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
        let config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        let (io, host) = (
            TcpStream::connect(("127.0.0.1", self.port)).await?,
            format!("{host}.shop.example"),
        );
        let connector = TlsConnector::from(Arc::new(config));
        exchange(
            connector
                .connect(host.clone().try_into().unwrap(), io)
                .await?,
            &host,
        )
        .await
    }
}

async fn echo(mut io: impl AsyncRead + AsyncWrite + Unpin, name: &str) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(io.read_u8().await.unwrap());
    }
    let body = format!("backend={name} {}", String::from_utf8(head).unwrap());
    let response = format!(
        "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    io.write_all(response.as_bytes()).await.unwrap();
    io.shutdown().await.unwrap();
}

async fn exchange(mut io: impl AsyncRead + AsyncWrite + Unpin, host: &str) -> io::Result<String> {
    let request = format!(
        "GET / HTTP/1.1\r\nhost: {host}\r\nclient-cert: forged\r\nconnection: close\r\n\r\n"
    );
    io.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    io.read_to_string(&mut response).await.map(|_| response)
}

#[tokio::test]
async fn one_port_passes_tls_through_or_ends_it_by_the_server_name() {
    let edge = Edge::start().await;
    let names = ["through", "ended", "again", "web", "empty"];
    edge.listen(Value::from_iter(names.map(|name| {
        let certificates = if ["through", "empty"].contains(&name) { json!([]) } else { json!([{"name": "tls"}]) };
        json!({"name": name, "protocol": if name == "web" { "HTTPS" } else { "TLS" }, "port": edge.port,
            "hostname": format!("{name}.shop.example"), "certificates": certificates})
    })));
    let again = json!({"serverName": "a.shop.example", "ca": edge.authority.0.pem()});
    // Only an HTTPS listener reads requests, and removes the header.
    for (name, has_tls, tls, is_raw) in [
        ("through", true, again.clone(), true),
        ("ended", false, Value::Null, true),
        ("again", true, again, true),
        ("web", false, Value::Null, false),
    ] {
        edge.route(name, tls, &[edge.backend(name, has_tls).await]);
        let response = edge.ask(name, None).await.unwrap();
        assert!(response.contains(&format!("backend={name} ")), "{response}");
        assert_eq!(response.contains("forged"), is_raw, "{response}");
    }
    for name in ["empty", "unknown"] {
        let error = edge.ask(name, None).await.unwrap_err();
        assert_eq!(
            error.kind(),
            io::ErrorKind::UnexpectedEof,
            "{name}: {error}"
        );
    }
}

#[tokio::test]
async fn a_tcp_connection_goes_to_the_backend_that_takes_it() {
    let edge = Edge::start().await;
    edge.listen(json!([{"name": "tcp", "protocol": "TCP", "port": edge.port}]));
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    edge.route(
        "tcp",
        Value::Null,
        &[
            closed.local_addr().unwrap(),
            edge.backend("open", false).await,
        ],
    );
    for _ in 0..20 {
        let io = TcpStream::connect(("127.0.0.1", edge.port)).await.unwrap();
        assert!(exchange(io, "any").await.unwrap().contains("backend=open "));
    }
}

#[tokio::test]
async fn only_a_valid_client_certificate_reaches_the_backend() {
    let (edge, clients) = (Edge::start().await, Authority::new());
    edge.route("web", Value::Null, &[edge.backend("web", false).await]);
    for optional in [false, true] {
        edge.listen(json!([{"name": "web", "protocol": "HTTPS", "port": edge.port, "certificates": [{"name": "tls"}],
            "clientValidation": {"ca": clients.0.pem(), "optional": optional}}]));
        let response = edge.ask("web", Some(clients.issue())).await.unwrap();
        assert!(response.contains("client-cert: :MII"), "{response}");
        for other in [None, Some(Authority::new().issue())] {
            match edge.ask("web", other).await {
                Ok(response) => assert!(
                    optional && response.contains("backend=") && !response.contains("client-cert"),
                    "{response}"
                ),
                Err(error) => assert!(!optional, "{error}"),
            }
        }
    }
}

#[tokio::test]
async fn a_udp_flow_gets_replies_from_the_address_that_it_has_used_and_leaves_a_removed_backend() {
    let edge = Edge::start().await;
    let socket = udp::listen(0).unwrap();
    let port = socket2::SockRef::from(&socket)
        .local_addr()
        .unwrap()
        .as_socket()
        .unwrap()
        .port();
    edge.listen(json!([{"name": "udp", "protocol": "UDP", "port": port}]));
    tokio::spawn(udp::serve(
        socket,
        0,
        edge.state.clone(),
        Permits::new(1, 1),
        Events::new().0,
    ));
    // A connected socket takes only replies from this address, which is not the default source on loopback.
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.connect(("127.0.0.2", port)).await.unwrap();
    let mut buffer = [0; 8];
    for name in ["first", "second"] {
        let backend = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        edge.route("udp", Value::Null, &[backend.local_addr().unwrap()]);
        let (length, flow) = loop {
            client.send(b"query").await.unwrap();
            if let Ok(got) =
                tokio::time::timeout(Duration::from_millis(100), backend.recv_from(&mut buffer))
                    .await
            {
                break got.unwrap();
            }
        };
        assert_eq!(&buffer[..length], b"query");
        backend.send_to(name.as_bytes(), flow).await.unwrap();
        let length = client.recv(&mut buffer).await.unwrap();
        assert_eq!(&buffer[..length], name.as_bytes());
    }
}

#[tokio::test]
async fn a_tcp_connection_needs_an_admitted_client_and_gets_only_an_allowed_backend() {
    let edge = Edge::start().await;
    edge.listen(json!([{"name": "tcp", "protocol": "TCP", "port": edge.port}]));
    let (good, bad) = (
        edge.backend("good", false).await,
        edge.backend("bad", false).await,
    );
    edge.route("tcp", Value::Null, &[bad, good]);
    for (edges, backends, is_served) in [
        (
            ["::ffff:127.0.0.1", "::ffff:127.0.0.2"],
            json!([[good, "TCP"]]),
            true,
        ),
        (["::ffff:127.0.0.0", "::ffff:127.0.0.1"], Value::Null, false),
        (
            ["::ffff:127.0.0.1", "::ffff:127.0.0.2"],
            json!([[good, "UDP"]]),
            false,
        ),
    ] {
        let policy = json!({"clients": [[[edge.port, "TCP"], edges]], "backends": backends});
        edge.set("policy/shop/edge", json!({"Policy": policy}));
        for _ in 0..10 {
            let before = Fault::PolicyDenied.counted();
            let io = TcpStream::connect(("127.0.0.1", edge.port)).await.unwrap();
            let response = exchange(io, "any").await.unwrap_or_default();
            assert_eq!(
                response.contains("backend=good"),
                is_served,
                "{policy}: {response}"
            );
            assert_eq!(response.is_empty(), !is_served, "{policy}: {response}");
            // The count may follow the close.
            while !is_served && Fault::PolicyDenied.counted() == before {
                tokio::task::yield_now().await;
            }
        }
    }
}

#[tokio::test]
async fn a_denied_datagram_is_reported() {
    let edge = Edge::start().await;
    let socket = udp::listen(0).unwrap();
    let local = socket2::SockRef::from(&socket).local_addr().unwrap();
    let local = SocketAddr::from(([127, 0, 0, 1], local.as_socket().unwrap().port()));
    edge.listen(json!([{"name": "udp", "protocol": "UDP", "port": local.port()}]));
    let (events, mut reported) = Events::new();
    let permits = Permits::new(1, 1);
    tokio::spawn(udp::serve(socket, 0, edge.state.clone(), permits, events));
    let backend = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let backend = backend.local_addr().unwrap();
    edge.route("udp", Value::Null, &[backend]);
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for (policy, expected) in [
        (json!({"clients": []}), local),
        (json!({"backends": []}), backend),
    ] {
        edge.set("policy/shop/edge", json!({"Policy": policy}));
        client.send_to(b"query", local).await.unwrap();
        let event = tokio::time::timeout(Duration::from_secs(60), reported.recv()).await;
        let Ok(Some(Event::Denied(denied))) = event else {
            panic!("{event:?}");
        };
        let ends = (denied.source, denied.destination);
        assert_eq!(ends, (client.local_addr().unwrap(), expected));
    }
}

#[tokio::test]
async fn only_a_trusted_proxy_names_the_client_by_the_proxy_protocol() {
    let edge = Edge::start().await;
    edge.route("web", Value::Null, &[edge.backend("web", false).await]);
    let header = "PROXY TCP4 192.0.2.7 10.0.0.1 1 80\r\n";
    for (trusted, header, client) in [
        ("127.0.0.0/8", header, Some("192.0.2.7")),
        ("127.0.0.0/8", "", None),
        ("10.0.0.0/8", header, None),
        ("10.0.0.0/8", "", Some("127.0.0.1")),
    ] {
        edge.set("edge", json!({"Gateway": {"namespace": "shop", "name": "edge", "listeners": [{"name": "web", "protocol": "HTTP", "port": edge.port}],
                "settings": {"trustedProxies": [trusted], "proxyProtocol": true}}}));
        let mut io = TcpStream::connect(("127.0.0.1", edge.port)).await.unwrap();
        io.write_all(header.as_bytes()).await.unwrap();
        let response = exchange(io, "a").await.unwrap_or_default();
        assert_eq!(
            response
                .lines()
                .find_map(|line| line.strip_prefix("x-real-ip: ")),
            client,
            "{response}"
        );
    }
}

#[tokio::test]
async fn single_hosts_of_a_listener_ask_for_certificates_or_pass_tls_through() {
    let (edge, clients) = (Edge::start().await, Authority::new());
    edge.set("edge", json!({"Gateway": {"namespace": "shop", "name": "edge", "listeners": [{"name": "web", "protocol": "HTTPS", "port": edge.port}],
            "settings": {"defaultCertificate": {"name": "tls"}, "tlsVersion": "TLSv1.3"}}}));
    edge.route("web", Value::Null, &[edge.backend("web", false).await]);
    edge.route("raw", Value::Null, &[edge.backend("raw", true).await]);
    let to = |name: &str| json!({"service": {"name": name}, "port": 1});
    let spec = json!({"parents": [{"gateway": {"name": "edge"}}],
        "hosts": [{"hostname": "staff.shop.example", "clientAuth": {"ca": clients.0.pem()}}, {"hostname": "raw.shop.example", "passthrough": to("raw")}],
        "rules": [{"hostnames": ["staff.shop.example"], "status": 503, "requires": ["HostTLS"], "backends": [to("web")]}]});
    edge.set("hosts", json!({"Route": {"apiVersion": "", "kind": "", "metadata": {"namespace": "shop", "name": "hosts"}, "spec": spec}}));
    for (host, own, expected) in [
        (
            "staff",
            Some(clients.issue()),
            "ssl-client-issuer-dn: CN=ca\r",
        ),
        ("staff", Some(Authority::new().issue()), "400 Bad Request"),
        ("staff", None, "400 Bad Request"),
        ("raw", None, "backend=raw "),
        ("other", None, "backend=web "),
    ] {
        let response = edge.ask(host, own).await.unwrap();
        assert!(response.contains(expected), "{response}");
    }
}
