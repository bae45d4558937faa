//! The TLS of listeners. Each handshake chooses its listener and its certificate, so a change needs no new socket.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clustermesh_api::manifest::TlsVersion;
use clustermesh_proxy_core::route::{Handshake, Termination, VerifiedClient};
use http::{HeaderName, HeaderValue, Request};
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoClientAuth, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::server::{StartHandshake, TlsStream};
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::x509::X509Name;

use super::Shared;
use super::verifier::Verifier;
use crate::hello;
use crate::http::Watched;

/// Limit of a port's configurations. Each change of a CA leaves one behind.
const CONFIGS_MAX: usize = 512;

/// A client whose handshake has found its listener.
pub(super) enum Client {
    /// The backend ends the TLS. It must get these bytes first.
    Passthrough(Watched, Vec<u8>),
    /// With the outcome, if it was asked for a certificate.
    Https(Box<TlsStream<Watched>>, Option<Arc<Handshake>>),
    Terminated(Box<TlsStream<Watched>>),
}

#[derive(Clone)]
struct Config {
    server: Arc<ServerConfig>,
    /// If the handshake admits every certificate, this one tells the valid ones afterwards.
    strict: Option<Arc<dyn ClientCertVerifier>>,
}

/// The TLS of one port.
pub(super) struct Acceptor {
    resolver: Arc<Resolver>,
    /// Each has its own session cache, so a session resumes only under the validation that has admitted it.
    configs: Mutex<HashMap<Termination, Config>>,
}

impl Acceptor {
    pub(super) fn new(port: u16, state: Shared) -> Self {
        Self {
            resolver: Arc::new(Resolver { port, state }),
            configs: Mutex::default(),
        }
    }

    /// Returns the server name, in lower case and perhaps empty, and the client.
    pub(super) async fn accept(&self, mut io: Watched) -> io::Result<(String, Client)> {
        let mut bytes = Vec::new();
        let Some(accepted) = hello::read(&mut io, &mut bytes).await else {
            return Err(match bytes.is_empty() {
                true => io::ErrorKind::UnexpectedEof.into(),
                false => io::Error::other("the client has sent no valid ClientHello"),
            });
        };
        let name = accepted
            .client_hello()
            .server_name()
            .unwrap_or_default()
            .to_ascii_lowercase();
        let Resolver { port, state } = &*self.resolver;
        let termination = state.read().router.termination(*port, &name);
        let Some(termination) = termination else {
            return Ok((name, Client::Passthrough(io, bytes)));
        };
        let Config { server, strict } = self.config(&termination)?;
        let io = Box::new(
            StartHandshake::from_parts(accepted, io)
                .into_stream(server)
                .await?,
        );
        if !termination.is_http {
            return Ok((name, Client::Terminated(io)));
        }
        let chain = io
            .get_ref()
            .1
            .peer_certificates()
            .and_then(<[_]>::split_first);
        let valid = chain.filter(|(leaf, rest)| {
            strict.is_none_or(|of| of.verify_client_cert(leaf, rest, UnixTime::now()).is_ok())
        });
        let handshake = termination.client_validation.map(|validation| {
            Arc::new(Handshake {
                validation,
                chain_length: chain.map_or(0, |(_, rest)| {
                    1 + rest.iter().filter(|of| !is_root(of)).count()
                }),
                client: valid.and_then(|(leaf, _)| described(leaf)),
            })
        });
        Ok((name, Client::Https(io, handshake)))
    }

    fn config(&self, termination: &Termination) -> io::Result<Config> {
        let mut configs = self.configs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(config) = configs.get(termination) {
            return Ok(config.clone());
        }
        let provider = clustermesh_process::tls::crypto_provider().clone();
        let (mut verifier, mut strict): (Arc<dyn ClientCertVerifier>, _) =
            (Arc::new(NoClientAuth), None);
        if let Some(validation) = &termination.client_validation {
            let exact = Verifier::new(&validation.ca, provider.clone())?;
            verifier = Arc::new(exact.clone());
            if validation.optional {
                strict = Some(verifier);
                verifier = Arc::new(exact.lenient());
            }
        }
        let versions = match termination.version {
            Some(TlsVersion::V12) => vec![&rustls::version::TLS12],
            Some(TlsVersion::V13) => vec![&rustls::version::TLS13],
            None => rustls::DEFAULT_VERSIONS.to_vec(),
        };
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(self.resolver.clone());
        if termination.is_http {
            server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        }
        if configs.len() >= CONFIGS_MAX {
            configs.clear();
        }
        let server = Arc::new(server);
        Ok(configs
            .entry(termination.clone())
            .or_insert(Config { server, strict })
            .clone())
    }
}

fn is_root(certificate: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(certificate)
        .is_ok_and(|(_, of)| of.subject().as_raw() == of.issuer().as_raw())
}

fn described(leaf: &CertificateDer<'_>) -> Option<VerifiedClient> {
    let (_, parsed) = x509_parser::parse_x509_certificate(leaf).ok()?;
    Some(VerifiedClient {
        subject: distinguished(parsed.subject()),
        issuer: distinguished(parsed.issuer()),
        base64: STANDARD.encode(leaf),
    })
}

/// RFC 4514, as OpenSSL prints it. `=` is escaped too, so that no value looks like another attribute to a regular expression.
fn distinguished(name: &X509Name<'_>) -> String {
    let mut parts = Vec::new();
    for attribute in name.iter_attributes() {
        let mut part = match oid2abbrev(attribute.attr_type(), oid_registry()) {
            Ok("Email") => "emailAddress=".to_owned(),
            Ok(short) => format!("{short}="),
            Err(_) => format!("{}=", attribute.attr_type().to_id_string()),
        };
        for byte in attribute.as_slice() {
            match *byte {
                b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' | b'=' => {
                    part.extend(['\\', char::from(*byte)])
                }
                _ if (b' '..=b'~').contains(byte) => part.push(char::from(*byte)),
                _ => _ = write!(part, "\\{byte:02X}"),
            }
        }
        parts.push(part);
    }
    parts.reverse();
    parts.join(",")
}

/// Tells the backend of a valid client certificate (RFC 9440). No client can set this header itself, on any listener.
pub(super) fn set_client_certificate<B>(
    request: &mut Request<B>,
    handshake: Option<&Arc<Handshake>>,
) {
    if let Some(handshake) = handshake {
        request.extensions_mut().insert(handshake.clone());
    }
    let value = handshake
        .and_then(|of| HeaderValue::try_from(format!(":{}:", of.client.as_ref()?.base64)).ok());
    let headers = request.headers_mut();
    let name = const { HeaderName::from_static("client-cert") };
    headers.remove(const { HeaderName::from_static("client-cert-chain") });
    match value {
        Some(value) => headers.insert(name, value),
        None => headers.remove(name),
    };
}

#[derive(Debug)]
struct Resolver {
    port: u16,
    state: Shared,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (name, state) = (hello.server_name().unwrap_or_default(), self.state.read());
        let keys = state.router.certificates(self.port, name);
        let loaded = keys.iter().filter_map(|key| state.certificates.get(*key));
        let mut usable =
            loaded.filter(|of| of.key.choose_scheme(hello.signature_schemes()).is_some());
        let first = usable.clone().next();
        usable
            .find(|of| covers(of, name).is_some())
            .or(first)
            .cloned()
    }
}

fn covers(certificate: &CertifiedKey, name: &str) -> Option<()> {
    let parsed = ParsedCertificate::try_from(certificate.end_entity_cert().ok()?).ok()?;
    verify_server_name(&parsed, &ServerName::try_from(name).ok()?).ok()
}
