//! A certificate authority, clusters with running servers, clients of each role.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clustermesh_api::etcd::rpc::PutRequest;
use clustermesh_client::{Client, ClientConfig};
use clustermesh_process::TlsPaths;
use clustermesh_server::config::Config;
use clustermesh_server::server::Server;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair,
};
use tempfile::TempDir;

use crate::group::{Group, free_port};

/// Longest wait for anything that a test expects.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// `make test` may run on a busy machine. It leaves measured times to `make test-store`.
pub fn is_untimed() -> bool {
    std::env::var_os("CLUSTERMESH_UNTIMED").is_some()
}

/// Waits for `future`, with a name for the failure.
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future)
        .await
        .unwrap_or_else(|_| panic!("{what}: not within {PATIENCE:?}"))
}

/// One CA with the certificates of all parties, in a folder.
pub struct Pki {
    pub dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Pki {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        std::fs::write(
            dir.path().join("ca.crt"),
            params.self_signed(&key).unwrap().pem(),
        )
        .unwrap();
        let key_path = dir.path().join("ca.key");
        std::fs::write(&key_path, key.serialize_pem()).unwrap();
        let owner_only = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        std::fs::set_permissions(&key_path, owner_only).unwrap();
        Self {
            dir,
            issuer: Issuer::new(params, key),
        }
    }

    pub fn issue(&self, organisation: &str, cluster: &str, name: &str) -> TlsPaths {
        self.issue_with(organisation, cluster, name, |_| {})
    }

    /// Issues a certificate with changed parameters, such as other dates.
    pub fn issue_with(
        &self,
        organisation: &str,
        cluster: &str,
        name: &str,
        adjust: impl FnOnce(&mut CertificateParams),
    ) -> TlsPaths {
        let stem = format!("{organisation}-{cluster}-{name}");
        let path = |end: &str| self.dir.path().join(format!("{stem}.{end}"));
        let paths = TlsPaths {
            ca: self.dir.path().join("ca.crt"),
            cert: path("crt"),
            key: path("key"),
        };
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(
            DnType::OrganizationName,
            format!("clustermesh:{organisation}"),
        );
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, cluster);
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        adjust(&mut params);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::write(&paths.cert, cert.pem()).unwrap();
        std::fs::write(&paths.key, key.serialize_pem()).unwrap();
        paths
    }

    /// Appends a CRL with this serial number to a CA file.
    pub fn revoke(&self, serial: u64, ca: &Path) {
        let since = rcgen::date_time_ymd(2020, 1, 1);
        let list = rcgen::CertificateRevocationListParams {
            this_update: since,
            next_update: rcgen::date_time_ymd(2100, 1, 1),
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![rcgen::RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: since,
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.issuer).unwrap().pem().unwrap();
        std::fs::write(ca, std::fs::read_to_string(ca).unwrap() + &list).unwrap();
    }
}

/// One cluster whose server can be started again with its data and its port.
pub struct Cluster {
    pub name: String,
    id: u32,
    pub dir: TempDir,
    port: u16,
    /// Names of peers, and the ports of their replicas.
    peers: Vec<(String, Vec<u16>)>,
    /// Second part of pods' IPv4 addresses.
    pub pods: u32,
    /// `allow_overlap` for all peers.
    pub allow_overlap: bool,
    /// `settle_seconds` of the configuration.
    pub settle_seconds: u32,
    pub agent_port: u16,
    /// Further top-level keys of the configuration.
    pub extra: &'static str,
    /// Further keys of each `[[peers]]`.
    pub extra_of_peers: &'static str,
    server: Option<Server>,
}

impl Cluster {
    /// Starts `c<id>`.
    pub async fn start(pki: &Pki, id: u32, peers: &[&Cluster]) -> Self {
        Self::start_with(pki, id, peers, "").await
    }

    /// Starts `c<id>` with further top-level keys in the configuration.
    pub async fn start_with(pki: &Pki, id: u32, peers: &[&Cluster], extra: &'static str) -> Self {
        let mut cluster = Self {
            name: format!("c{id}"),
            id,
            dir: tempfile::tempdir().unwrap(),
            port: free_port(),
            peers: peers
                .iter()
                .map(|peer| (peer.name.clone(), vec![peer.port]))
                .collect(),
            pods: id,
            allow_overlap: false,
            settle_seconds: 0,
            agent_port: 0,
            extra,
            extra_of_peers: "",
            server: None,
        };
        cluster.restart(pki).await;
        cluster
    }

    /// Writes the configuration file and returns its path.
    pub fn configure(&self, pki: &Pki) -> PathBuf {
        let Self {
            name,
            id,
            port,
            pods,
            allow_overlap,
            settle_seconds,
            agent_port,
            extra,
            ..
        } = self;
        let server = pki.issue("server", name, "server");
        let paths = |paths: &TlsPaths| {
            format!(
                "ca = {:?}\ncert = {:?}\nkey = {:?}\n",
                paths.ca, paths.cert, paths.key
            )
        };
        // Most tests connect two clusters in one direction only.
        let readers = if extra.contains("only_listed_peers") {
            ""
        } else {
            "only_listed_peers = false\n"
        };
        let mut text = format!(
            "data_dir = \"data\"\nlisten_client = \"127.0.0.1:{port}\"\nlisten_admin = \"127.0.0.1:0\"\ndrain_seconds = 5\n{readers}{extra}\n\
             [cluster]\nname = \"{name}\"\nid = {id}\nsettle_seconds = {settle_seconds}\npod_cidr_v4 = \"10.{pods}.0.0/16\"\npod_cidr_v6 = \"fd00:{id}::/48\"\n\
             agent_port = {agent_port}\nservice_cidr_v4 = \"10.10{id}.0.0/16\"\n[tls]\n{}",
            paths(&server)
        );
        for (peer, ports) in &self.peers {
            let tls = pki.issue("peer", name, &format!("remote-{peer}"));
            let endpoints: Vec<_> = ports
                .iter()
                .map(|port| format!("127.0.0.1:{port}"))
                .collect();
            text += &format!(
                "[[peers]]\nname = \"{peer}\"\nendpoints = {endpoints:?}\nallow_overlap = {allow_overlap}\n{}\n{}",
                self.extra_of_peers,
                paths(&tls)
            );
        }
        let path = self.dir.path().join("server.toml");
        std::fs::write(&path, text).unwrap();
        path
    }

    /// Starts the server, with the data and the port that it had.
    pub async fn restart(&mut self, pki: &Pki) {
        let config = Config::load(&self.configure(pki)).unwrap();
        let started = soon("the server's start", Server::start(&config)).await;
        let server = started.unwrap_or_else(|error| panic!("{error:#}"));
        if self.settle_seconds == 0 {
            // The server writes the canaries while it starts. Tests that count revisions must begin
            // after that.
            let canary = format!("cilium/synced/{}/cilium/state/nodes/v1", self.name);
            let written = || {
                let store = server.store();
                store.read(|state| state.get(canary.as_bytes()).is_some())
            };
            soon("the canaries", async {
                while !written() {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            })
            .await;
        }
        self.server = Some(server);
    }

    pub async fn stop(&mut self) {
        self.server.take().unwrap().shutdown().await;
    }

    pub fn add_peer(&mut self, peer: &Cluster) {
        self.peers.push((peer.name.clone(), vec![peer.port]));
    }

    /// A peer that is reached through `gate`.
    pub fn add_peer_behind(&mut self, peer: &Cluster, gate: &Gate) {
        self.peers.push((peer.name.clone(), vec![gate.port]));
    }

    /// A peer that is a group of replicas.
    pub fn add_peer_group(&mut self, name: &str, group: &Group) {
        let ports = group.replicas.iter().map(|replica| replica.address.port());
        self.peers.push((name.to_owned(), ports.collect()));
    }

    /// A peer at these ports. Without any, it dials in.
    pub fn add_peer_at(&mut self, name: &str, ports: &[u16]) {
        self.peers.push((name.to_owned(), ports.to_vec()));
    }

    pub fn forget_peers(&mut self) {
        self.peers.clear();
    }

    pub fn server(&self) -> &Server {
        self.server.as_ref().unwrap()
    }

    pub fn address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.port))
    }

    pub fn client(&self, tls: TlsPaths) -> Client {
        client(self.address(), tls)
    }

    pub fn operator(&self, pki: &Pki) -> Client {
        self.client(pki.issue("operator", &self.name, &format!("admin-{}", self.name)))
    }

    pub fn node(&self, pki: &Pki, name: &str) -> Client {
        self.client(pki.issue("node", &self.name, name))
    }
}

/// A link that can be cut: forwards a port while it is open.
pub struct Gate {
    pub port: u16,
    open: tokio::sync::watch::Sender<bool>,
}

impl Gate {
    pub async fn before(target: SocketAddr) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (open, state) = tokio::sync::watch::channel(true);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut state = state.clone();
                tokio::spawn(async move {
                    if !*state.borrow() {
                        return;
                    }
                    let Ok(mut far) = tokio::net::TcpStream::connect(target).await else {
                        return;
                    };
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut stream, &mut far) => {}
                        // A link whose handle is gone stays open.
                        Ok(_) = state.wait_for(|open| !open) => {}
                    }
                });
            }
        });
        Self { port, open }
    }

    /// The connections that pass now. Each has a receiver, and so does the listener.
    pub fn connections(&self) -> usize {
        self.open.receiver_count() - 1
    }

    pub fn set_open(&self, open: bool) {
        self.open.send_replace(open);
    }
}

pub fn client(address: SocketAddr, tls: TlsPaths) -> Client {
    Client::new(&ClientConfig {
        endpoints: vec![format!("https://{address}")],
        tls: Some(tls.into()),
        server_name: None,
    })
    .unwrap()
}

pub fn put(key: impl Into<String>, value: impl Into<String>) -> PutRequest {
    PutRequest {
        key: key.into().into(),
        value: value.into().into(),
        ..PutRequest::default()
    }
}

/// Reads a key until `wanted` holds of its value.
pub async fn until(client: &Client, key: &str, wanted: impl Fn(Option<&str>) -> bool) {
    soon(&format!("{key} as wanted"), async {
        loop {
            let kv = client.get(key.to_owned()).await.unwrap();
            let value = kv
                .as_ref()
                .map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
            if wanted(value.as_deref()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// One HTTP/1.1 GET on the client port.
pub async fn http_get(address: SocketAddr, tls: &TlsPaths, path: &str) -> String {
    http(address, tls, "GET", path, "").await
}

/// One HTTP/1.1 request on the client port, and the whole answer.
pub async fn http(
    address: SocketAddr,
    tls: &TlsPaths,
    method: &str,
    path: &str,
    body: &str,
) -> String {
    http_with(address, tls, method, path, "", body).await
}

/// The same with further header lines, each with its line end.
pub async fn http_with(
    address: SocketAddr,
    tls: &TlsPaths,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> String {
    use tokio::io::AsyncReadExt;
    let mut stream = http_open(address, tls, method, path, headers, body).await;
    let mut answer = Vec::new();
    // The server may close the connection without TLS's `close_notify`.
    let _ = soon("an answer", stream.read_to_end(&mut answer)).await;
    String::from_utf8(answer).unwrap()
}

/// Sends an HTTP/1.1 request and returns the connection, from which the answer can be read.
pub async fn http_open(
    address: SocketAddr,
    tls: &TlsPaths,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
    use tokio::io::AsyncWriteExt;
    let mut tls = tls_stream(address, tls, b"http/1.1").await;
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{headers}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    tls.write_all(request.as_bytes()).await.unwrap();
    // TLS keeps what a full socket has not taken, and reading does not send it.
    tls.flush().await.unwrap();
    tls
}

/// Opens a TLS connection for `protocol` (ALPN).
pub async fn tls_stream(
    address: SocketAddr,
    tls: &TlsPaths,
    protocol: &[u8],
) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
    let config = clustermesh_process::ClientTls::load(tls.clone())
        .unwrap()
        .config();
    let mut config = (*config).clone();
    config.alpn_protocols = vec![protocol.to_vec()];
    shake_hands(address, config).await.unwrap()
}

/// Opens a TLS connection with this configuration, if the handshake succeeds.
pub async fn shake_hands(
    address: SocketAddr,
    config: tokio_rustls::rustls::ClientConfig,
) -> std::io::Result<tokio_rustls::client::TlsStream<tokio::net::TcpStream>> {
    let stream = tokio::net::TcpStream::connect(address).await.unwrap();
    tokio_rustls::TlsConnector::from(std::sync::Arc::new(config))
        .connect(rustls_name(address.ip()), stream)
        .await
}

fn rustls_name(address: std::net::IpAddr) -> tokio_rustls::rustls::pki_types::ServerName<'static> {
    tokio_rustls::rustls::pki_types::ServerName::IpAddress(address.into())
}

pub fn binary() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_clustermesh-server"))
}
