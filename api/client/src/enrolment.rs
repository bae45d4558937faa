//! Gets a certificate for a machine or node, and renews it. The key is made here and never leaves the machine.
//!
//! [`enrol`] exchanges a proof for the first certificate, [`keep_renewed`] gets the next ones through the valid one. Both write
//! the three files of [`TlsPaths`], which every client of this crate reads again when they change.

pub mod program;

use std::error::Error as _;
use std::fs::{self, OpenOptions};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clustermesh_api::Endpoint;
use clustermesh_process::clock::unix_seconds;
use clustermesh_process::files::install;
use clustermesh_process::tls::strangers::stranger_config;
use clustermesh_process::{KnownAuthority, LastFault, TlsPaths};
use clustermesh_rpc::v1::enrol_request::Proof;
use clustermesh_rpc::v1::enrolment_client::EnrolmentClient;
use clustermesh_rpc::v1::{ConnectionFailure, EnrolRequest, EnrolResponse, RenewRequest};
use http::Uri;
use hyper_util::rt::TokioIo;
use rcgen::{CertificateParams, KeyPair, PublicKeyData as _};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::Code;
use tonic::transport::{Channel, Endpoint as ChannelSettings};
use tracing::{info, warn};

use crate::failure::classify;
use crate::{Client, ClientConfig, ClientError, ConfigError, ConnectError, Transport, kv::timed};

/// Time limit for a TCP connection. After this time the server counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the TLS handshake, and for the answer after it. The server has the same limits.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// A server that takes connections but does not answer is asked again for so long.
const ASKED_AGAIN_FOR: Duration = Duration::from_secs(60);
/// The same for one that answers that it cannot serve now, for example because its cluster elects a leader.
const UNABLE_FOR: Duration = Duration::from_secs(5);
/// Longest pause before that. It is random, because machines that started together must not ask together again.
const ASK_AGAIN_PAUSE_MS_MAX: u64 = 3_000;
/// Longest pause after a renewal that failed.
const RENEWAL_RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The same after the certificate has expired. The machine then gets no records, and cannot use the relay.
const EXPIRED_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Pause after the server has refused to take the machine back: it counts such attempts as guesses, for all machines behind one
/// NAT together.
const REFUSED_RETRY_PAUSE: Duration = Duration::from_secs(600);
/// A renewal is tried at least this many times before the certificate expires.
const RENEWAL_ATTEMPTS_MIN: u32 = 5;
/// Shortest pause between renewals.
const RENEWAL_PAUSE_MIN: Duration = Duration::from_secs(10);
/// Pause between renewals on a machine whose clock is wrong. It cannot tell when a certificate ends.
const WRONG_CLOCK_PAUSE: Duration = Duration::from_secs(600);
/// Machines that have joined together renew their certificates at different times: up to so much later, in percent of the
/// certificate's last third.
const SPREAD_PERCENT_MAX: u64 = 10;
/// The certificate is looked at this often. A machine that was suspended has lost time that its timers do not count.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);
/// A file takes its space on the disk in such blocks, or in larger ones.
const BLOCK_BYTES: u64 = 4_096;
const KEY_MODE: u32 = 0o600;
const CERTIFICATE_MODE: u32 = 0o644;

/// Why there is no certificate.
#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    /// The server refused, or cannot be reached.
    #[error(transparent)]
    Call(#[from] ClientError),
    /// A file cannot be read or written.
    #[error("{path}: {reason}")]
    File {
        /// The file.
        path: String,
        /// The reason.
        reason: String,
    },
    /// The operator has not decided yet.
    #[error("the operator has not approved this machine yet: `clustermesh vm approve` does")]
    Waiting,
    /// The certificate has expired, and no server has announced its enrolment port.
    #[error(
        "the certificate has expired, and the servers' enrolment.url is unknown: join again with a new token"
    )]
    NoUrl,
    /// No key or request could be made.
    #[error("cannot make a key: {0}")]
    Key(#[from] rcgen::Error),
}

impl EnrolError {
    /// Whether the same request may succeed later. That excludes a refused certificate of the server.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        use ConnectionFailure::{NoAnswer, Other, PortClosed, Unresolved};
        matches!(self, Self::Call(error) if (error.is_transient() || error.is_broken())
            && matches!(error.failure(), NoAnswer | Other | PortClosed | Unresolved))
    }

    /// Whether the server accepts the proof, but has revoked this machine's key.
    #[must_use]
    pub fn needs_new_key(&self) -> bool {
        matches!(self, Self::Call(error) if error.code() == Some(Code::Unauthenticated))
    }
}

/// A request for a certificate.
#[derive(Clone, Debug)]
pub struct Enrolling {
    /// `https://HOST:PORT` of the server's `listen_enrolment`.
    pub url: String,
    /// How the client recognises the server.
    pub authority: KnownAuthority,
    /// Wanted node name.
    pub node: String,
    /// Proof that the server may give the certificate.
    pub proof: Proof,
}

/// Exchanges the proof for a certificate and writes it with its key and the CA to `files`. An existing key is used
/// again, so that a retry after a lost answer does not use up a second proof.
///
/// # Errors
/// The server refuses the proof or cannot be reached, the operator has to decide, or a file cannot be written.
pub async fn enrol(asking: &Enrolling, files: &TlsPaths) -> Result<EnrolResponse, EnrolError> {
    let key = own_key(&files.key)?;
    let request = EnrolRequest {
        signing_request: signing_request(&key)?.into(),
        node: asking.node.clone(),
        proof: Some(asking.proof.clone()),
    };
    let mut answer = ask(asking, &request).await?;
    if answer.waits_for_approval {
        return Err(EnrolError::Waiting);
    }
    if answer.by_entry_point {
        answer.url = asking.url.trim_end_matches('/').to_owned();
        answer.servers = vec![answer.url.clone()];
    }
    write(&files.ca, answer.ca.as_bytes(), CERTIFICATE_MODE)?;
    write(&files.cert, answer.certificate.as_bytes(), CERTIFICATE_MODE)?;
    Ok(answer)
}

/// Completes a TLS handshake with the server, and asks nothing.
///
/// # Errors
/// It cannot be reached, or has the wrong certificate.
pub async fn reach(asking: &Enrolling) -> Result<(), EnrolError> {
    let stream = connect(asking).await?;
    stream.ok_or_else(|| unanswered(asking))?;
    Ok(())
}

/// Makes a key for [`enrol_over`], in PEM.
///
/// # Errors
/// The system gives no randomness.
pub fn new_key() -> Result<String, EnrolError> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())
}

/// Asks once for a certificate for `key`, over a stream that leads to the server called `name`. Writes no file. The caller
/// sets the timeout.
///
/// # Errors
/// The server refuses the proof, or the stream breaks.
pub async fn enrol_over(
    stream: Box<dyn Transport>,
    name: &str,
    asking: &Enrolling,
    key: &str,
) -> Result<EnrolResponse, EnrolError> {
    let request = EnrolRequest {
        signing_request: signing_request(&KeyPair::from_pem(key)?)?.into(),
        node: asking.node.clone(),
        proof: Some(asking.proof.clone()),
    };
    let name = ServerName::try_from(name.to_owned())
        .map_err(|_| ClientError::from(ConfigError::ServerName(name.to_owned())))?;
    let tls = stranger_config(&asking.authority).map_err(ClientError::from)?;
    let stream = TlsConnector::from(Arc::new(tls))
        .connect(name, stream)
        .await;
    let stream =
        stream.map_err(|error| ClientError::Connect(format!("{}: {error}", asking.url).into()))?;
    Ok(call(asking, stream, request).await?)
}

/// Asks until the server answers. If many machines ask at once, it may have no time for some of them. The proof counts
/// only once for the same key.
async fn ask(asking: &Enrolling, request: &EnrolRequest) -> Result<EnrolResponse, ClientError> {
    let begun = Instant::now();
    loop {
        let (error, asked_for) = match connect(asking).await? {
            Some(stream) => match call(asking, stream, request.clone()).await {
                Err(error) => match asked_again_for(&error) {
                    Some(limit) => (error, limit),
                    None => return Err(error),
                },
                answered => return answered,
            },
            None => (unanswered(asking), ASKED_AGAIN_FOR),
        };
        if begun.elapsed() >= asked_for {
            return Err(error);
        }
        let pause_ms = RandomState::new().hash_one(&asking.node) % ASK_AGAIN_PAUSE_MS_MAX;
        sleep(Duration::from_millis(pause_ms)).await;
    }
}

/// Returns for how long the server is asked again after this error. `None` if that does not help soon, for example if the
/// server slows guessers down.
fn asked_again_for(error: &ClientError) -> Option<Duration> {
    match error {
        _ if !error.is_transient() || error.code() == Some(Code::ResourceExhausted) => None,
        // A broken connection is the source of its status. The server's own answer has no source.
        ClientError::Status { status, .. } if status.source().is_none() => Some(UNABLE_FOR),
        _ => Some(ASKED_AGAIN_FOR),
    }
}

fn unanswered(asking: &Enrolling) -> ClientError {
    let url = &asking.url;
    ClientError::Connect(format!("{url}: the server takes connections, but does not answer").into())
}

fn late(asking: &Enrolling, limit: Duration) -> ClientError {
    let seconds = limit.as_secs();
    ClientError::Connect(format!("{}: no answer within {seconds} s", asking.url).into())
}

/// Connects to the server. Returns `None` if that takes the connection, but does not finish the handshake.
async fn connect(asking: &Enrolling) -> Result<Option<TlsStream<TcpStream>>, ClientError> {
    let Endpoint { host, port } =
        Endpoint::of_url(&asking.url).ok_or_else(|| ConfigError::Malformed(asking.url.clone()))?;
    let name = ServerName::try_from(host.to_owned())
        .map_err(|_| ConfigError::ServerName(host.to_owned()))?;
    let tls = TlsConnector::from(Arc::new(stranger_config(&asking.authority)?));
    let failed = |error: io::Error| {
        ClientError::Connect(ConnectError {
            text: format!("{}: {}", asking.url, crate::error::chain(&error)),
            failure: classify(&error),
        })
    };
    let stream = match timeout(
        CONNECT_TIMEOUT,
        clustermesh_process::dial::connect_server(host, port),
    )
    .await
    {
        Ok(connected) => connected.map_err(failed)?,
        Err(_) => return Err(late(asking, CONNECT_TIMEOUT)),
    };
    // Small messages must not wait for acknowledgements.
    stream.set_nodelay(true).map_err(failed)?;
    match timeout(ANSWER_TIMEOUT, tls.connect(name, stream)).await {
        Ok(Ok(stream)) => Ok(Some(stream)),
        // The server has the wrong certificate, or this machine's clock is wrong.
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => Err(failed(error)),
        Ok(Err(_)) | Err(_) => Ok(None),
    }
}

pub(crate) async fn channel(
    url: &str,
    stream: impl Transport + 'static,
) -> Result<Channel, ClientError> {
    let mut stream = Some(TokioIo::new(stream));
    // There is one connection for the one call.
    let connect = tower::service_fn(move |_: Uri| {
        let connected = stream.take();
        std::future::ready(connected.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)))
    });
    // `http` keeps tonic's own TLS out.
    ChannelSettings::from_static("http://clustermesh")
        .connect_with_connector(connect)
        .await
        .map_err(|error| {
            ClientError::Connect(format!("{url}: {}", crate::error::chain(&error)).into())
        })
}

async fn call(
    asking: &Enrolling,
    stream: impl Transport + 'static,
    request: EnrolRequest,
) -> Result<EnrolResponse, ClientError> {
    let answered = async {
        let channel = channel(&asking.url, stream).await?;
        let answer = EnrolmentClient::new(channel).enrol(request).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| ClientError::from_status(asking.url.clone(), status))
    };
    let ended = timeout(ANSWER_TIMEOUT, answered).await;
    ended.unwrap_or_else(|_| Err(late(asking, ANSWER_TIMEOUT)))
}

/// The present addresses of a member's servers.
#[derive(Clone, Debug)]
pub struct Servers {
    /// For a member with a valid certificate.
    pub client: ClientConfig,
    /// URLs of `listen_enrolment`, for a machine that was off until its certificate expired. They are tried in turn.
    pub enrolment_urls: Vec<String>,
}

impl Servers {
    /// A new connection shows the newest certificate.
    async fn renew(&self, files: &TlsPaths) -> Result<EnrolResponse, EnrolError> {
        renew(&Client::new(&self.client)?, files).await
    }

    /// Gets a certificate by proving possession of the key that the server knows.
    async fn enrol_again(&self, node: &str, files: &TlsPaths) -> Result<EnrolResponse, EnrolError> {
        let mut last = EnrolError::NoUrl;
        for url in &self.enrolment_urls {
            let asking = Enrolling {
                url: url.clone(),
                authority: KnownAuthority::Pem((&files.ca).into()),
                node: node.to_owned(),
                proof: Proof::KnownKey(true),
            };
            match enrol(&asking, files).await {
                Err(error) if !is_refusal(&error) => last = error,
                answered => return answered,
            }
        }
        Err(last)
    }
}

/// Renews the certificate of `node` in `files` whenever two thirds of its life are over. Does not end. Each attempt calls `find`,
/// because the servers may have moved.
pub async fn keep_renewed<F: Future<Output = Servers>>(
    node: &str,
    files: &TlsPaths,
    find: impl Fn() -> F,
) {
    let spread = RandomState::new().hash_one(()) % (SPREAD_PERCENT_MAX + 1);
    let spread_percent = i64::try_from(spread).unwrap_or_default();
    let mut fault = LastFault::default();
    loop {
        let now = SystemTime::now();
        let (pause, left) = match time_to_renewal(&files.cert, now, spread_percent) {
            Ok(times) => times,
            Err(error) => {
                warn!(%error, "the own certificate cannot be read; asking for a new one");
                (Duration::ZERO, Duration::MAX)
            }
        };
        if !pause.is_zero() {
            sleep(pause.min(LOOK_INTERVAL)).await;
            continue;
        }
        let servers = find().await;
        let now = unix_seconds(SystemTime::now());
        // A damaged certificate opens no connection either.
        let has_ended = !validity(&files.cert).is_ok_and(|(_, until)| now <= until);
        let is_early = validity(&files.cert).is_ok_and(|(from, _)| now < from);
        let renewed = if has_ended {
            servers.enrol_again(node, files).await
        } else {
            match servers.renew(files).await {
                // The server's clock was ahead when it signed, and now it refuses the certificate, too.
                Err(_) if is_early => servers.enrol_again(node, files).await,
                renewed => renewed,
            }
        };
        match renewed {
            Ok(answer) => {
                info!(has_ended, "certificate renewed");
                fault.clear();
                let now = unix_seconds(SystemTime::now());
                let is_valid = |(from, until): (i64, i64)| (from..=until).contains(&now);
                if validity(&files.cert).is_ok_and(is_valid) {
                    sleep(RENEWAL_PAUSE_MIN).await;
                } else {
                    let server_unix_s = answer.now_unix_ms / 1_000;
                    warn!(
                        now_unix_s = now,
                        server_unix_s,
                        "this machine's clock is wrong, so connections may fail: set the clock"
                    );
                    sleep((left / 2).min(WRONG_CLOCK_PAUSE)).await;
                }
            }
            Err(error) => {
                let retry_pause = if (has_ended || is_early) && is_refusal(&error) {
                    REFUSED_RETRY_PAUSE
                } else if has_ended || is_early {
                    EXPIRED_RETRY_PAUSE.min(left / RENEWAL_ATTEMPTS_MIN)
                } else {
                    (left / RENEWAL_ATTEMPTS_MIN).min(RENEWAL_RETRY_PAUSE_MAX)
                };
                if fault.raise(&error) {
                    warn!(%error, retry_seconds = retry_pause.as_secs(), "the certificate was not renewed; trying again");
                }
                sleep(retry_pause).await;
            }
        }
    }
}

fn is_refusal(error: &EnrolError) -> bool {
    matches!(error, EnrolError::Call(error) if error.code() == Some(Code::PermissionDenied))
}

/// Gets the next certificate through the valid one.
///
/// # Errors
/// The server refuses or cannot be reached, or a file cannot be written.
pub async fn renew(client: &Client, files: &TlsPaths) -> Result<EnrolResponse, EnrolError> {
    let key = own_key(&files.key)?;
    let request = RenewRequest {
        signing_request: signing_request(&key)?.into(),
    };
    let answer = EnrolmentClient::new(client.channel())
        .renew(timed(request))
        .await;
    let answer = answer.map_err(|status| client.fault(status))?.into_inner();
    write(&files.ca, answer.ca.as_bytes(), CERTIFICATE_MODE)?;
    write(&files.cert, answer.certificate.as_bytes(), CERTIFICATE_MODE)?;
    Ok(answer)
}

/// First and last second of the certificate's life, seconds since 1970.
///
/// # Errors
/// The file cannot be read, or holds no certificate.
pub fn validity(path: &Path) -> Result<(i64, i64), EnrolError> {
    let unreadable = |reason: String| EnrolError::File {
        path: path.display().to_string(),
        reason,
    };
    let der = CertificateDer::from_pem_file(path).map_err(|error| unreadable(error.to_string()))?;
    let (_, certificate) =
        x509_parser::parse_x509_certificate(&der).map_err(|error| unreadable(error.to_string()))?;
    let validity = certificate.validity();
    Ok((
        validity.not_before.timestamp(),
        validity.not_after.timestamp(),
    ))
}

/// Returns the time until two thirds of the certificate's life are over, and the length of the last third. The first one
/// is longer by `spread_percent` of the second one. It is zero for a clock that is behind, because that says nothing.
fn time_to_renewal(
    path: &Path,
    now: SystemTime,
    spread_percent: i64,
) -> Result<(Duration, Duration), EnrolError> {
    let ((from, until), now) = (validity(path)?, unix_seconds(now));
    let third = (until - from) / 3;
    let seconds = |seconds: i64| Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    let due = if now < from {
        now
    } else {
        from + third * 2 + third * spread_percent / 100
    };
    // At least 5 s, because the pause between attempts is a part of it.
    Ok((seconds(due.saturating_sub(now)), seconds(third.max(5))))
}

pub(crate) fn signing_request(key: &KeyPair) -> Result<Vec<u8>, rcgen::Error> {
    let request = CertificateParams::default().serialize_request(key)?;
    Ok(request.der().to_vec())
}

/// SHA-256 of this machine's public key, in hex. The server shows the same. Makes a key if there is none.
///
/// # Errors
/// The key's file cannot be written.
pub fn key_sha256(files: &TlsPaths) -> Result<String, EnrolError> {
    let key = own_key(&files.key)?;
    Ok(hex::encode(Sha256::digest(key.der_bytes())))
}

/// Reads the key from the file. If there is none, or it is damaged, makes a new key and writes it there.
fn own_key(path: &Path) -> Result<KeyPair, EnrolError> {
    match fs::read(path) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            if let Ok(key) = KeyPair::from_pem(&text) {
                return Ok(key);
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        // The file may be readable the next time. Another key would lock the machine out.
        Err(error) => {
            return Err(EnrolError::File {
                path: path.display().to_string(),
                reason: error.to_string(),
            });
        }
    }
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    write(path, key.serialize_pem().as_bytes(), KEY_MODE)?;
    Ok(key)
}

/// Replaces a file atomically: readers see the old one or the new one. Other users can never read a key. On a full disk,
/// the new text takes the place of the old one, so that a member does not lose its certificate.
fn write(path: &Path, text: &[u8], mode: u32) -> Result<(), EnrolError> {
    if fs::read(path).is_ok_and(|held| held == text) {
        return Ok(());
    }
    let ended = install(path, text, mode).or_else(|error| {
        let is_full = error.kind() == io::ErrorKind::StorageFull;
        if is_full && overwrite(path, text).is_ok() {
            Ok(())
        } else {
            Err(error)
        }
    });
    ended.map_err(|error| EnrolError::File {
        path: path.display().to_string(),
        reason: error.to_string(),
    })
}

/// Writes a text over the present one, if it needs no more space.
fn overwrite(path: &Path, text: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    let (before, after) = (file.metadata()?.len(), text.len() as u64);
    if after.div_ceil(BLOCK_BYTES) > before.div_ceil(BLOCK_BYTES) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    file.write_all(text)?;
    file.set_len(after)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_certificate_is_due_after_two_thirds_of_its_life() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.crt");
        let mut params = CertificateParams::default();
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        params.not_before = at(1_000_000).into();
        params.not_after = at(1_003_000).into();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        fs::write(&path, params.self_signed(&key).unwrap().pem()).unwrap();
        let due = |now, spread_percent| {
            let (due, left) = time_to_renewal(&path, at(now), spread_percent).unwrap();
            (due.as_secs(), left.as_secs())
        };
        assert_eq!(
            [due(1_000_500, 0), due(1_002_000, 0), due(2_000_000, 0)],
            [(1_500, 1_000), (0, 1_000), (0, 1_000)]
        );
        assert_eq!(due(1_000_500, 10), (1_600, 1_000));
        // This clock is behind.
        assert_eq!(due(900_000, 10), (0, 1_000));
    }

    #[test]
    fn a_key_is_made_once_and_is_its_owners() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("tls/node.key");
        let first = own_key(&path).unwrap().serialize_pem();
        assert_eq!(own_key(&path).unwrap().serialize_pem(), first);
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, KEY_MODE);
    }

    #[test]
    fn a_key_that_cannot_be_read_is_not_replaced_and_a_damaged_one_is() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.key");
        fs::create_dir(&path).unwrap();
        assert!(matches!(own_key(&path), Err(EnrolError::File { .. })));
        fs::remove_dir(&path).unwrap();
        fs::write(&path, [0xff; 9]).unwrap();
        let key = own_key(&path).unwrap().serialize_pem();
        assert_eq!(fs::read_to_string(&path).unwrap(), key);
    }

    #[test]
    fn a_text_takes_the_place_of_another_one_only_if_it_fits() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.crt");
        assert!(overwrite(&path, b"new").is_err());
        fs::write(&path, [b'a'; 1_000]).unwrap();
        for bytes in [900, 1_010] {
            overwrite(&path, &vec![b'b'; bytes]).unwrap();
            assert_eq!(fs::read(&path).unwrap(), vec![b'b'; bytes]);
        }
        assert!(overwrite(&path, &[b'c'; 5_000]).is_err());
        assert_eq!(fs::read(&path).unwrap(), [b'b'; 1_010]);
    }
}
