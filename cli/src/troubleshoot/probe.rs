//! One way to a server, step by step: name, connection, handshake, a small request and a large one. It judges nothing.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use clustermesh_api::Endpoint;
use clustermesh_client::{Route, Transport};
use clustermesh_process::clock::unix_seconds;
use clustermesh_process::{ClientTls, Pem, TlsMaterial};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::certificate::Certificate;
use super::page::{Page, Wanted, get};

/// Longest wait for each step.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(4);
/// Addresses of one name that are tried.
const ADDRESSES_MAX: usize = 8;
/// More than the largest packet of any usual network has room for.
pub const LARGE_REQUEST_BYTES: usize = 10_000;
/// So much of an answer is read: many packets of the largest size.
const ANSWER_BYTES_MAX: usize = 64 * 1024;

/// An address that the configuration names, and how to speak to it.
#[derive(Debug, Clone)]
pub struct Target {
    /// `https://HOST:PORT`, or `http://` for a server on this machine.
    pub url: String,
    pub tls: Option<TlsMaterial>,
    /// Name in the certificate, when it is not the host.
    pub server_name: Option<String>,
    /// Page that the large request asks for.
    pub large_page: &'static str,
    /// Opens the connection in place of TCP.
    pub route: Option<Arc<dyn Route>>,
}

impl Target {
    /// Host and port. Form and scheme were checked before.
    pub fn host_and_port(&self) -> Option<(&str, u16)> {
        Endpoint::of_client_url(&self.url).map(|endpoint| (endpoint.host, endpoint.port))
    }

    /// Name that the certificate must have.
    pub fn name(&self) -> &str {
        let host = self.host_and_port().map(|(host, _)| host);
        self.server_name.as_deref().or(host).unwrap_or_default()
    }

    fn is_encrypted(&self) -> bool {
        self.url.starts_with("https://")
    }
}

/// The findings, up to the step that failed.
#[derive(Debug, Clone, Default)]
pub struct Found {
    /// Addresses of the host.
    pub addresses: Vec<IpAddr>,
    /// The address that took the connection, and after how long.
    pub connected: Option<(IpAddr, Duration)>,
    /// Addresses that did not before it, each with the reason.
    pub refused: Vec<(IpAddr, String)>,
    /// One of those said nothing at all: every connection waits for it.
    pub is_slow: bool,
    /// The server's certificate, even if it was not accepted.
    pub certificate: Option<Certificate>,
    /// Answer to a small request, which every server answers.
    pub version: Option<Page>,
    /// This machine's clock before that request and after it, seconds since 1970.
    pub asked_unix_s: (i64, i64),
    /// Answer to a request of many packets.
    pub large: Option<Page>,
    /// The step that failed.
    pub failure: Option<Failure>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The host has no address.
    Name(String),
    /// The API server opens no port-forward.
    Forward(String),
    /// No address takes a connection.
    Connect,
    /// Our own certificate files cannot be used.
    OwnFiles(String),
    /// There is no encrypted connection.
    Handshake(Refusal),
    /// Not even a small request is answered.
    Request(String),
    /// A small request is answered, a large one is not.
    Large(String),
}

/// Why a handshake failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    Expired,
    NotYetValid,
    OtherName,
    UnknownAuthority,
    /// The server refuses our certificate.
    Ours(String),
    /// The server does not speak TLS.
    NoTls,
    /// It says nothing.
    Silent,
    Other(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(reason) => write!(f, "the host has no address: {reason}"),
            Self::Forward(reason) => write!(f, "no port-forward: {reason}"),
            Self::Connect => f.write_str("no address takes a connection"),
            Self::OwnFiles(reason) => f.write_str(reason),
            Self::Handshake(refusal) => write!(f, "{refusal}"),
            Self::Request(reason) => write!(f, "a request is not answered: {reason}"),
            Self::Large(reason) => write!(
                f,
                "a small request is answered, one of {LARGE_REQUEST_BYTES} bytes is not: {reason}"
            ),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Expired => f.write_str("the server's certificate has expired"),
            Self::NotYetValid => f.write_str("the server's certificate is not valid yet"),
            Self::OtherName => f.write_str("the server's certificate is for another name"),
            Self::UnknownAuthority => {
                f.write_str("the server's certificate is of a CA that is not known here")
            }
            Self::Ours(alert) => write!(f, "the server refuses our certificate: {alert}"),
            Self::NoTls => f.write_str("what listens there does not speak TLS"),
            Self::Silent => f.write_str("the server takes the connection and says nothing"),
            Self::Other(reason) => write!(f, "no encrypted connection: {reason}"),
        }
    }
}

impl Refusal {
    fn of(error: &io::Error) -> Self {
        let inner = error.get_ref();
        match inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidCertificate(reason)) => match reason {
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                    Self::Expired
                }
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                    Self::NotYetValid
                }
                CertificateError::NotValidForName
                | CertificateError::NotValidForNameContext { .. } => Self::OtherName,
                // An authority that was made anew has the name of the old one and another key.
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    Self::UnknownAuthority
                }
                other => Self::Other(other.to_string()),
            },
            Some(rustls::Error::AlertReceived(alert)) => Self::Ours(format!("{alert:?}")),
            Some(rustls::Error::InvalidMessage(_)) => Self::NoTls,
            Some(other) => Self::Other(other.to_string()),
            None if error.kind() == io::ErrorKind::TimedOut => Self::Silent,
            None => Self::Other(error.to_string()),
        }
    }
}

/// All targets at the same time; the findings in their order.
pub async fn all(targets: Vec<Target>) -> Vec<Found> {
    let mut asking = JoinSet::new();
    for (index, target) in targets.into_iter().enumerate() {
        asking.spawn(async move { (index, probe(&target).await) });
    }
    let mut found = asking.join_all().await;
    found.sort_by_key(|(index, _)| *index);
    found.into_iter().map(|(_, found)| found).collect()
}

pub async fn probe(target: &Target) -> Found {
    let mut found = Found::default();
    let walked = walk(target, &mut found).await;
    found.failure = walked.err();
    found
}

/// One page of a server. The caller limits the time that it may take.
pub async fn page(target: &Target, path: &str, body_bytes_max: usize) -> Result<Page, Failure> {
    let mut found = Found::default();
    let wanted = Wanted {
        host: target.host_and_port().map_or("", |(host, _)| host),
        path,
        padding_bytes: 0,
        body_bytes_max,
    };
    let mut stream = connect(target, &mut found).await?;
    let page = if target.is_encrypted() {
        let mut stream = shake(target, stream, &mut found).await?;
        get(&mut stream, &wanted).await
    } else {
        get(&mut stream, &wanted).await
    };
    page.map_err(|error| Failure::Request(error.to_string()))
}

async fn walk(target: &Target, found: &mut Found) -> Result<(), Failure> {
    let stream = connect(target, found).await?;
    if target.is_encrypted() {
        let stream = shake(target, stream, found).await?;
        ask(target, stream, found).await
    } else {
        ask(target, stream, found).await
    }
}

async fn within<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(STEP_TIMEOUT, step).await.unwrap_or_else(|_| {
        let text = format!("no answer within {} s", STEP_TIMEOUT.as_secs());
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    })
}

async fn connect(target: &Target, found: &mut Found) -> Result<Box<dyn Transport>, Failure> {
    let Some((host, port)) = target.host_and_port() else {
        return Err(Failure::Name("it is not https://HOST:PORT".to_owned()));
    };
    if let Some(route) = &target.route {
        let opened = within(route.open(host, port)).await;
        return opened.map_err(|error| Failure::Forward(error.to_string()));
    }
    let looked_up = within(async {
        let found = lookup_host((host, port)).await;
        found.map(|found| found.collect::<Vec<SocketAddr>>())
    });
    let looked_up = looked_up
        .await
        .map_err(|error| Failure::Name(error.to_string()))?;
    for address in looked_up {
        if !found.addresses.contains(&address.ip()) && found.addresses.len() < ADDRESSES_MAX {
            found.addresses.push(address.ip());
        }
    }
    for address in found.addresses.clone() {
        let begun = Instant::now();
        match within(TcpStream::connect((address, port))).await {
            Ok(stream) => {
                found.connected = Some((address, begun.elapsed()));
                return Ok(Box::new(stream));
            }
            Err(error) => {
                found.is_slow |= error.kind() == io::ErrorKind::TimedOut;
                found.refused.push((address, error.to_string()));
            }
        }
    }
    Err(Failure::Connect)
}

async fn shake(
    target: &Target,
    stream: Box<dyn Transport>,
    found: &mut Found,
) -> Result<TlsStream<Box<dyn Transport>>, Failure> {
    let paths = target.tls.as_ref();
    let paths = paths.ok_or_else(|| Failure::OwnFiles("no certificate is given".to_owned()))?;
    let (config, witness) = tls(paths).map_err(Failure::OwnFiles)?;
    let name = ServerName::try_from(target.name().to_owned())
        .map_err(|error| Failure::OwnFiles(error.to_string()))?;
    let shaken = within(TlsConnector::from(Arc::new(config)).connect(name, stream)).await;
    found.certificate = witness.certificate();
    shaken.map_err(|error| Failure::Handshake(Refusal::of(&error)))
}

/// As every client of ours connects, with a witness of what the server shows.
fn tls(paths: &TlsMaterial) -> Result<(ClientConfig, Arc<Witness>), String> {
    let loaded = ClientTls::load(paths.clone()).map_err(|error| error.to_string())?;
    let mut config = ClientConfig::clone(&loaded.config());
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let witness = Arc::new(Witness {
        judge: judge(&paths.ca)?,
        seen: Mutex::new(None),
    });
    let verifier: Arc<dyn ServerCertVerifier> = witness.clone();
    config.dangerous().set_certificate_verifier(verifier);
    Ok((config, witness))
}

fn judge(ca: &Pem) -> Result<Arc<WebPkiServerVerifier>, String> {
    let text = ca.read().map_err(|error| error.to_string())?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let mut roots = RootCertStore::empty();
    for certificate in found.map_err(|error| error.to_string())? {
        roots.add(certificate).map_err(|error| error.to_string())?;
    }
    let provider = clustermesh_process::tls::crypto_provider().clone();
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .map_err(|error| error.to_string())
}

/// Remembers the server's certificate, and leaves the judgement to the verifier that every connection has.
#[derive(Debug)]
struct Witness {
    judge: Arc<WebPkiServerVerifier>,
    seen: Mutex<Option<CertificateDer<'static>>>,
}

impl Witness {
    fn certificate(&self) -> Option<Certificate> {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.as_ref().and_then(|der| Certificate::read(der).ok())
    }
}

impl ServerCertVerifier for Witness {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let seen = end_entity.clone().into_owned();
        *self.seen.lock().unwrap_or_else(PoisonError::into_inner) = Some(seen);
        self.judge
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.judge.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.judge.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.judge.supported_verify_schemes()
    }
}

async fn ask<S>(target: &Target, mut stream: S, found: &mut Found) -> Result<(), Failure>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut wanted = Wanted {
        host: target.host_and_port().map_or("", |(host, _)| host),
        path: "/version",
        padding_bytes: 0,
        body_bytes_max: ANSWER_BYTES_MAX,
    };
    let before = unix_seconds(SystemTime::now());
    let page = within(get(&mut stream, &wanted)).await.map_err(|error| {
        // With TLS 1.3 a server judges our certificate after the handshake has ended here.
        match Refusal::of(&error) {
            Refusal::Ours(alert) => Failure::Handshake(Refusal::Ours(alert)),
            _ => Failure::Request(error.to_string()),
        }
    })?;
    found.asked_unix_s = (before, unix_seconds(SystemTime::now()));
    let is_whole = page.is_whole;
    found.version = Some(page);
    if is_whole {
        wanted.path = target.large_page;
        wanted.padding_bytes = LARGE_REQUEST_BYTES;
        let page = within(get(&mut stream, &wanted)).await;
        found.large = Some(page.map_err(|error| Failure::Large(error.to_string()))?);
    }
    Ok(())
}
