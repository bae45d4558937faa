//! TLS from [`Pem`] texts, which are read again when they change, without a restart.

mod connection;
mod delegated;
mod key_only;
mod lapsed;
mod member;
mod names;
mod pair;
mod pem;
mod read_ahead;
mod refusals;
mod revoked;
pub mod strangers;
mod validity;

use std::fmt::{self, Display};
use std::io;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime};

use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, InconsistentKeys, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tracing::{error, info, warn};

use crate::step::{Purpose, Step};

pub use connection::TlsConnection;
pub use delegated::{DELEGATE_ALPN, DelegateTls};
pub use lapsed::LAPSED_ALPN;
use member::ServerVerifier;
pub use member::{is_server_of, member_name, members_named};
pub use names::public_name;
pub use pair::{PairError, certified_key};
pub use pem::{Pem, PemSet, TlsMaterial, TlsPaths};
use refusals::Refusals;
use revoked::Revoked;
use validity::Validity;
pub use validity::{CertificateEnds, CertificateMetrics, Expiry, check_valid_now, is_near_end};

/// A new connection has the files as they were at most this long ago.
pub const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two warnings about a certificate that ends soon.
const END_TOLD_EVERY: Duration = Duration::from_secs(24 * 3_600);

/// Why TLS material cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read or holds no PEM block of the kind.
    #[error("{what} {path}: {reason}")]
    File {
        /// The kind of the file.
        what: &'static str,
        /// The file.
        path: String,
        /// The reason.
        reason: String,
    },
    /// Certificate and key are of different pairs.
    #[error(
        "key file {key} does not belong to certificate file {cert}; give the two that were issued together"
    )]
    KeyMismatch {
        /// The certificate file.
        cert: String,
        /// The key file.
        key: String,
    },
    /// The pieces cannot be used together.
    #[error("certificate file {cert} with key file {key}: {reason}")]
    Material {
        /// The certificate file.
        cert: String,
        /// The key file.
        key: String,
        /// The error from rustls.
        reason: rustls::Error,
    },
    /// The own certificate is not valid at this time.
    #[error(
        "certificate {path} is valid from {not_before} to {not_after}, which is not now: issue a new one, or set the clock"
    )]
    NotValidNow {
        /// The certificate file.
        path: String,
        /// When it begins to be valid.
        not_before: String,
        /// When it ends.
        not_after: String,
    },
    /// No authority in the CA file has signed the own new certificate, so other machines may not know its authority.
    #[error(
        "no CA in {ca} has signed the new certificate {cert}, so others would refuse it; have one of them sign it, or add its CA to the file"
    )]
    ForeignAuthority {
        /// The certificate file.
        cert: String,
        /// The CA file.
        ca: String,
    },
    /// The own certificate does not suit its use, for example because of its role.
    #[error("{0}")]
    NotFit(String),
    /// The CA file cannot verify clients.
    #[error("client verification with {ca}: {reason}")]
    Verifier {
        /// The CA file.
        ca: String,
        /// The reason.
        reason: String,
    },
}

/// The crypto provider of all TLS connections.
#[must_use]
pub fn crypto_provider() -> &'static Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "ring lacks post-quantum key exchange, but boringtun links it anyway, and it builds static programs without CMake"
    )]
    static RING: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));
    &RING
}

/// Server side: mutual TLS 1.3, ALPN h2 and http/1.1. Clones share the cache.
#[derive(Debug, Clone)]
pub struct ServerTls(Arc<Reloading<ServerConfig>>);

/// Client side: mutual TLS 1.3, ALPN h2. Clones share the cache.
#[derive(Debug, Clone)]
pub struct ClientTls(Arc<Reloading<ClientConfig>>);

impl ServerTls {
    /// Loads the files.
    ///
    /// # Errors
    /// When a file is missing, is not PEM, or certificate and key do not match.
    pub fn load(paths: impl Into<TlsMaterial>) -> Result<Self, TlsError> {
        Self::load_with(paths, |_| Ok(()))
    }

    /// Loads the files. After a later change they are used only if `fits` accepts them.
    ///
    /// # Errors
    /// As [`ServerTls::load`]; `fits` does not check this first load.
    pub fn load_with(paths: impl Into<TlsMaterial>, fits: impl Fits) -> Result<Self, TlsError> {
        let loaded = Reloading::load(paths.into(), server_config, Box::new(fits))?;
        Ok(Self(Arc::new(loaded)))
    }

    /// The configuration for the next connection; fresh if the files have changed.
    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        self.0.current(RELOAD_CHECK_INTERVAL)
    }

    /// Checks that clients which know this server as `name` accept its certificate.
    ///
    /// # Errors
    /// They do not, or a file cannot be read.
    pub fn check_name(&self, name: &str) -> Result<(), TlsError> {
        let paths = &self.0.paths;
        let chain = chain(&paths.cert)?;
        let is_named = chain.first().is_some_and(|leaf| {
            let name = ServerName::try_from(name);
            let leaf = ParsedCertificate::try_from(leaf);
            matches!((name, leaf), (Ok(name), Ok(leaf)) if verify_server_name(&leaf, &name).is_ok())
        });
        if is_named && is_issued_by(&roots(&paths.ca)?, &chain) {
            return Ok(());
        }
        Err(TlsError::NotFit(format!(
            "certificate {} is not one for a server {name}; issue it anew",
            paths.cert
        )))
    }

    /// Logs a handshake with `remote` that failed because of a certificate. Many failures are summed up in one line.
    pub fn refused(&self, place: &str, remote: &dyn Display, error: &io::Error) {
        self.0.refusals.tell(place, remote, error);
    }
}

impl ClientTls {
    /// Loads the files.
    ///
    /// # Errors
    /// When a file is missing, is not PEM, or certificate and key do not match.
    pub fn load(paths: impl Into<TlsMaterial>) -> Result<Self, TlsError> {
        Self::load_with(paths, |_| Ok(()))
    }

    /// Loads the files. After a later change they are used only if `fits` accepts them.
    ///
    /// # Errors
    /// As [`ClientTls::load`]; `fits` does not check this first load.
    pub fn load_with(paths: impl Into<TlsMaterial>, fits: impl Fits) -> Result<Self, TlsError> {
        let loaded = Reloading::load(paths.into(), client_config, Box::new(fits))?;
        Ok(Self(Arc::new(loaded)))
    }

    /// The configuration for the next connection; fresh if the files have changed.
    #[must_use]
    pub fn config(&self) -> Arc<ClientConfig> {
        self.0.current(RELOAD_CHECK_INTERVAL)
    }

    /// Logs a handshake with `remote` that failed because of a certificate. Many failures are summed up in one line.
    pub fn refused(&self, place: &str, remote: &dyn Display, error: &io::Error) {
        self.0.refusals.tell(place, remote, error);
    }
}

/// A further check of one party's files, for example of its role. An error names the file and says why.
pub trait Fits: Fn(&TlsMaterial) -> Result<(), String> + Send + Sync + 'static {}

impl<F: Fn(&TlsMaterial) -> Result<(), String> + Send + Sync + 'static> Fits for F {}

type Build<T> = fn(&TlsMaterial) -> Result<T, TlsError>;
type Stamp = [pem::Stamp; 3];

struct Reloading<T> {
    paths: TlsMaterial,
    build: Build<T>,
    fits: Box<dyn Fits>,
    state: Mutex<Loaded<T>>,
    refusals: Refusals,
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloading")
            .field("paths", &self.paths)
            .finish_non_exhaustive()
    }
}

struct Loaded<T> {
    config: Arc<T>,
    /// Own certificate chain of `config`.
    chain: Vec<CertificateDer<'static>>,
    revoked: Arc<Revoked>,
    stamp: Stamp,
    checked: Instant,
    /// Fails while the present files are not used.
    refused: Arc<Step>,
    /// The files may get their old stamp back.
    has_refused: bool,
    /// Time of the last check whether the certificate ends soon.
    end_checked: Option<Instant>,
}

/// The users of the same files share one step. An idle user does not read them again, so another must end its fault.
fn reload_step(paths: &TlsMaterial) -> Arc<Step> {
    static STEPS: Mutex<Vec<(TlsMaterial, Weak<Step>)>> = Mutex::new(Vec::new());
    let mut steps = STEPS.lock().unwrap_or_else(PoisonError::into_inner);
    steps.retain(|(_, step)| step.strong_count() > 0);
    let known = steps.iter().find(|(known, _)| known == paths);
    if let Some(step) = known.and_then(|(_, step)| step.upgrade()) {
        return step;
    }
    let step = Arc::new(Step::new(
        Purpose::Certificate,
        "changed TLS material cannot be used, keeping the old",
    ));
    steps.push((paths.clone(), Arc::downgrade(&step)));
    step
}

impl<T> Reloading<T> {
    fn load(paths: TlsMaterial, build: Build<T>, fits: Box<dyn Fits>) -> Result<Self, TlsError> {
        // Take the stamp first, so that a change during the read is noticed later.
        let stamp = stamp(&paths);
        let config = Arc::new(build(&paths)?);
        // Only log this: our clock may be wrong, and the other side decides.
        if let Err(error) = check_valid_now(&paths) {
            error!(%error, "other machines will not accept this certificate");
        }
        let chain = chain(&paths.cert)?;
        let refused = reload_step(&paths);
        let revoked = Arc::new(Revoked::read(&paths.ca)?);
        Ok(Self {
            paths,
            build,
            fits,
            state: Mutex::new(Loaded {
                config,
                chain,
                revoked,
                stamp,
                checked: Instant::now(),
                refused,
                has_refused: false,
                end_checked: None,
            }),
            refusals: Refusals::default(),
        })
    }

    /// The current lists of revoked certificates.
    fn revoked(&self, interval: Duration) -> Arc<Revoked> {
        self.current(interval);
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&state.revoked)
    }

    fn current(&self, interval: Duration) -> Arc<T> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.checked.elapsed() >= interval {
            state.checked = Instant::now();
            let now = stamp(&self.paths);
            if now != state.stamp || state.has_refused {
                // Certificate and key are replaced one after the other. After a mismatch, keep the old pair and try
                // again later.
                match self.build_anew(&state.chain) {
                    Ok((config, chain, revoked)) => {
                        info!(cert = %self.paths.cert, "TLS material read again");
                        state.config = Arc::new(config);
                        state.chain = chain;
                        state.revoked = Arc::new(revoked);
                        state.stamp = now;
                        state.refused.clear();
                        state.has_refused = false;
                    }
                    Err(error) => {
                        state.refused.fail(error);
                        state.has_refused = true;
                        // A fault of our own certificate must not keep a revoked one in use.
                        if let Ok(revoked) = Revoked::read(&self.paths.ca)
                            && !revoked.is_empty()
                            && revoked != *state.revoked
                        {
                            state.revoked = Arc::new(revoked);
                        }
                    }
                }
            }
            let is_told = |at: Instant| at.elapsed() < END_TOLD_EVERY;
            if !state.end_checked.is_some_and(is_told) {
                state.end_checked = Some(Instant::now());
                self.tell_end();
            }
        }
        Arc::clone(&state.config)
    }

    /// Warns of a certificate that ends soon.
    fn tell_end(&self) {
        let validity = Validity::of(&self.paths.cert).ok();
        let left = validity.and_then(|validity| validity.days_left(SystemTime::now()));
        if let Some(days) = left {
            let cert = &self.paths.cert;
            warn!(%cert, days, "this certificate expires soon: issue it anew; a changed file is read without a restart");
        }
    }

    /// Builds a configuration from the present files. Refuses a chain of an unknown authority if `used` is of a known
    /// one.
    fn build_anew(
        &self,
        used: &[CertificateDer<'static>],
    ) -> Result<(T, Vec<CertificateDer<'static>>, Revoked), TlsError> {
        check_valid_now(&self.paths)?;
        let config = (self.build)(&self.paths)?;
        let chain = chain(&self.paths.cert)?;
        (self.fits)(&self.paths).map_err(TlsError::NotFit)?;
        // Servers and clients may have different authorities. Then no authority in the file has issued the chain in
        // use, either.
        let roots = roots(&self.paths.ca)?;
        if !is_issued_by(&roots, &chain) && is_issued_by(&roots, used) {
            return Err(TlsError::ForeignAuthority {
                cert: self.paths.cert.to_string(),
                ca: self.paths.ca.to_string(),
            });
        }
        Ok((config, chain, Revoked::read(&self.paths.ca)?))
    }
}

/// Checks that a process could start with these files.
///
/// # Errors
/// A file is missing or damaged, or certificate and key do not match.
pub fn check_loadable(paths: impl Into<TlsMaterial>) -> Result<(), TlsError> {
    let paths = &paths.into();
    server_config(paths).map(drop)
}

/// Whether a client that knows `roots` accepts `chain` from a server, names aside.
fn is_issued_by(roots: &RootCertStore, chain: &[CertificateDer<'static>]) -> bool {
    let Some((leaf, intermediates)) = chain.split_first() else {
        return false;
    };
    let algorithms = crypto_provider().signature_verification_algorithms;
    ParsedCertificate::try_from(leaf).is_ok_and(|leaf| {
        verify_server_cert_signed_by_trust_anchor(
            &leaf,
            roots,
            intermediates,
            UnixTime::now(),
            algorithms.all,
        )
        .is_ok()
    })
}

fn stamp(paths: &TlsMaterial) -> Stamp {
    [&paths.ca, &paths.cert, &paths.key].map(Pem::stamp)
}

fn client_verifier(paths: &TlsMaterial) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    WebPkiClientVerifier::builder_with_provider(
        Arc::new(roots(&paths.ca)?),
        crypto_provider().clone(),
    )
    .build()
    .map_err(|error| TlsError::Verifier {
        ca: paths.ca.to_string(),
        reason: error.to_string(),
    })
}

fn server_config(paths: &TlsMaterial) -> Result<ServerConfig, TlsError> {
    let verifier = revoked::of_clients(client_verifier(paths)?, Revoked::read(&paths.ca)?);
    server_config_with(paths, verifier)
}

fn server_config_with(
    paths: &TlsMaterial,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig, TlsError> {
    let provider = crypto_provider().clone();
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|source| material(paths, source))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain(&paths.cert)?, key(&paths.key)?)
        .map_err(|source| material(paths, source))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

fn client_config(paths: &TlsMaterial) -> Result<ClientConfig, TlsError> {
    let provider = crypto_provider().clone();
    let verifier = ServerVerifier::new(roots(&paths.ca)?);
    let verifier = revoked::of_servers(verifier, Revoked::read(&paths.ca)?);
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|source| material(paths, source))?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(chain(&paths.cert)?, key(&paths.key)?)
        .map_err(|source| material(paths, source))?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

fn material(paths: &TlsMaterial, source: rustls::Error) -> TlsError {
    let (cert, key) = (paths.cert.to_string(), paths.key.to_string());
    match source {
        rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            TlsError::KeyMismatch { cert, key }
        }
        reason => TlsError::Material { cert, key, reason },
    }
}

fn file(what: &'static str, path: &Pem, reason: impl ToString) -> TlsError {
    TlsError::File {
        what,
        path: path.to_string(),
        reason: reason.to_string(),
    }
}

fn roots(path: &Pem) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    for certificate in certificates("CA file", path)? {
        store
            .add(certificate)
            .map_err(|error| file("CA file", path, error))?;
    }
    Ok(store)
}

fn chain(path: &Pem) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    certificates("certificate file", path)
}

/// All blocks of one kind.
fn blocks<T: PemObject>(what: &'static str, pem: &Pem) -> Result<Vec<T>, TlsError> {
    let text = pem.read().map_err(|error| file(what, pem, error))?;
    let all: Result<_, _> = T::pem_slice_iter(&text).collect();
    all.map_err(|error| file(what, pem, error))
}

fn certificates(what: &'static str, path: &Pem) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let list = blocks(what, path)?;
    if list.is_empty() {
        return Err(file(what, path, "no certificate in it"));
    }
    Ok(list)
}

fn key(pem: &Pem) -> Result<PrivateKeyDer<'static>, TlsError> {
    let first = blocks("key file", pem)?.into_iter().next();
    first.ok_or_else(|| file("key file", pem, "there is no such PEM block in it"))
}

#[cfg(test)]
mod tests;
