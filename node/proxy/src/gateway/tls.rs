//! Chooses the certificate in each handshake, so that a renewed one needs no new listener.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsAcceptor;

use super::Shared;

pub(super) fn acceptor(port: u16, state: Shared) -> Result<TlsAcceptor, rustls::Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Resolver { port, state }));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config).into())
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
