//! The public keys of an issuer: read from a file, or fetched from the issuer and kept for a while.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_https::Proxy;
use clustermesh_jwt::KeySet;
use clustermesh_process::step::{Purpose, Step};
use http::Uri;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};

use super::https::{self, DOCUMENT_BYTES_MAX};

/// Keys are fetched anew after this time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3_600);
/// Shortest time between two attempts, whatever tokens machines send.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(30);
/// The same while there are no keys. `join` asks again for five seconds, so it outlasts one failed attempt.
const ATTEMPT_INTERVAL_WITHOUT_KEYS: Duration = Duration::from_secs(1);
/// Keys count for so long if the issuer cannot be reached.
const KEYS_LIFE_MAX: Duration = Duration::from_secs(24 * 3_600);

/// Place of an issuer's keys.
#[derive(Debug)]
pub enum KeySource {
    /// A file, which is read each time.
    File(PathBuf),
    /// The issuer's own server.
    Published(Box<Published>),
}

/// Keys that the issuer publishes.
#[derive(Debug)]
pub struct Published {
    url: Uri,
    authorities: PathBuf,
    /// `None` also if the host is exempt from it.
    proxy: Option<Proxy>,
    attempt_interval: Duration,
    known: Mutex<Known>,
    fetching: Step,
}

#[derive(Debug, Default)]
struct Known {
    keys: Option<(Arc<KeySet>, Instant)>,
    tried: Option<Instant>,
    /// Reason why the last attempt has failed.
    fault: String,
}

impl KeySource {
    /// The keys. `wants_newer`: a token was signed with a key that is not among them.
    ///
    /// # Errors
    /// There are none, and why.
    pub async fn keys(&self, wants_newer: bool) -> Result<Arc<KeySet>, String> {
        match self {
            Self::File(path) => read(path).await.map(Arc::new),
            Self::Published(published) => published.keys(wants_newer).await,
        }
    }
}

async fn read(path: &Path) -> Result<KeySet, String> {
    let at = |reason: String| format!("{}: {reason}", path.display());
    let size = tokio::fs::metadata(path).await;
    let size = size.map_err(|error| at(error.to_string()))?.len();
    if size > DOCUMENT_BYTES_MAX as u64 {
        return Err(at(format!("it has more than {DOCUMENT_BYTES_MAX} bytes")));
    }
    let text = tokio::fs::read(path).await;
    let text = text.map_err(|error| at(error.to_string()))?;
    KeySet::parse(&text).map_err(at)
}

impl Published {
    /// `authorities` is a PEM file with those that may vouch for the host of `url`.
    pub fn new(url: Uri, authorities: PathBuf, proxy: Option<&Proxy>) -> Self {
        let proxy = proxy.filter(|proxy| !matches!(proxy.hop_for(&url), Ok(None)));
        Self {
            proxy: proxy.cloned(),
            url,
            authorities,
            attempt_interval: ATTEMPT_INTERVAL,
            known: Mutex::default(),
            fetching: Step::new(
                Purpose::Task,
                "cannot fetch the keys of an issuer, and tries again with its next token",
            ),
        }
    }

    /// Callers wait for an attempt that runs, instead of making one of their own.
    async fn keys(&self, wants_newer: bool) -> Result<Arc<KeySet>, String> {
        let mut known = self.known.lock().await;
        let is_younger = |limit| {
            known
                .keys
                .as_ref()
                .is_some_and(|(_, since)| since.elapsed() < limit)
        };
        let (is_fresh, has_keys) = (is_younger(REFRESH_INTERVAL), is_younger(KEYS_LIFE_MAX));
        let interval = if has_keys {
            self.attempt_interval
        } else {
            ATTEMPT_INTERVAL_WITHOUT_KEYS
        };
        let may_try = known.tried.is_none_or(|tried| tried.elapsed() >= interval);
        if may_try && (wants_newer || !is_fresh) {
            // These stay if the caller goes away during the attempt.
            known.tried = Some(Instant::now());
            known.fault = format!("{}: the last attempt was cancelled", self.url);
            let fetched = self.fetch().await;
            // Callers that have waited for a slow attempt must not each make another.
            known.tried = Some(Instant::now());
            match fetched {
                Ok(keys) => {
                    info!(url = %self.url, "keys of an issuer fetched");
                    self.fetching.clear();
                    known.keys = Some((Arc::new(keys), Instant::now()));
                }
                Err(reason) => {
                    known.fault = format!("{}: {reason}", self.url);
                    self.fetching.fail(&known.fault);
                }
            }
        }
        match &known.keys {
            Some((keys, since)) if since.elapsed() < KEYS_LIFE_MAX => Ok(Arc::clone(keys)),
            _ => Err(known.fault.clone()),
        }
    }

    /// A proxy that was set up for peers, or for the whole host, may not lead to the issuer. A direct connection is as safe,
    /// because TLS verifies the issuer on both paths.
    async fn fetch(&self) -> Result<KeySet, String> {
        let reason = match self.fetch_by(self.proxy.as_ref()).await {
            Err(reason) if self.proxy.is_some() => reason,
            fetched => return fetched,
        };
        let direct = self.fetch_by(None).await;
        let keys = direct.map_err(|direct| format!("{reason}; without the proxy: {direct}"))?;
        warn!(url = %self.url, reason, "fetched the keys of an issuer directly, because the proxy has failed; add its host to NO_PROXY or `no_proxy`");
        Ok(keys)
    }

    async fn fetch_by(&self, proxy: Option<&Proxy>) -> Result<KeySet, String> {
        KeySet::parse(&https::ask(&self.url, &self.authorities, proxy, None).await?)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use clustermesh_process::{ServerTls, TlsPaths};
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// An authority and a certificate by it for 127.0.0.1.
    fn certificate(folder: &Path) -> TlsPaths {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let ca = params.self_signed(&ca_key).unwrap();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let leaf = CertificateParams::new(vec!["127.0.0.1".to_owned()])
            .unwrap()
            .signed_by(&key, &Issuer::from_params(&params, &ca_key))
            .unwrap();
        let paths = TlsPaths {
            ca: folder.join("ca.crt"),
            cert: folder.join("own.crt"),
            key: folder.join("own.key"),
        };
        std::fs::write(&paths.ca, ca.pem()).unwrap();
        std::fs::write(&paths.cert, leaf.pem()).unwrap();
        std::fs::write(&paths.key, key.serialize_pem()).unwrap();
        paths
    }

    /// Answers each request with the next number as the name of the key. The second answer is an error.
    async fn publish(listener: TcpListener, tls: ServerTls, asked: Arc<AtomicU32>) {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let Ok(mut stream) = TlsAcceptor::from(tls.config()).accept(stream).await else {
                continue;
            };
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            assert!(request.starts_with(b"GET /keys?v=1 HTTP/1.1\r\n"));
            let count = asked.fetch_add(1, Ordering::SeqCst) + 1;
            let status = if count == 2 { "500 Oh" } else { "200 OK" };
            let keys = format!(
                r#"{{"keys":[{{"kty":"OKP","crv":"Ed25519","kid":"{count}","x":"AAAA"}}]}}"#
            );
            let answer = format!(
                "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{keys}",
                keys.len()
            );
            stream.write_all(answer.as_bytes()).await.unwrap();
            let _ = stream.shutdown().await;
        }
    }

    #[tokio::test]
    async fn published_keys_are_fetched_when_they_are_needed_and_survive_an_outage() {
        let folder = tempfile::tempdir().unwrap();
        let paths = certificate(folder.path());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/keys?v=1", listener.local_addr().unwrap());
        let tls = ServerTls::load_for_strangers(paths.clone()).unwrap();
        let asked = Arc::new(AtomicU32::new(0));
        let server = tokio::spawn(publish(listener, tls, Arc::clone(&asked)));
        let mut published = Published::new(url.parse().unwrap(), paths.ca, None);

        let first = published.keys(false).await.unwrap();
        assert_eq!(published.keys(false).await.unwrap(), first);
        // Strangers with invented keys cause no more requests.
        assert_eq!(published.keys(true).await.unwrap(), first);
        assert_eq!(asked.load(Ordering::SeqCst), 1);

        published.attempt_interval = Duration::ZERO;
        assert_eq!(published.keys(true).await.unwrap(), first);
        assert_ne!(published.keys(true).await.unwrap(), first);
        assert_eq!(asked.load(Ordering::SeqCst), 3);
        server.abort();
    }

    #[tokio::test]
    async fn a_failed_first_attempt_is_repeated_while_a_machine_still_asks() {
        let folder = tempfile::tempdir().unwrap();
        let paths = certificate(folder.path());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/keys?v=1", listener.local_addr().unwrap());
        let tls = ServerTls::load_for_strangers(paths.clone()).unwrap();
        let server = tokio::spawn(publish(listener, tls, Arc::new(AtomicU32::new(1))));
        let published = Published::new(url.parse().unwrap(), paths.ca, None);
        published.keys(false).await.unwrap_err();
        published.known.lock().await.tried = Some(Instant::now() - Duration::from_secs(2));
        published.keys(false).await.unwrap();
        server.abort();
    }

    #[tokio::test]
    async fn keys_come_through_the_proxy_or_directly_if_that_refuses() {
        let folder = tempfile::tempdir().unwrap();
        let paths = certificate(folder.path());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = listener.local_addr().unwrap();
        let tls = ServerTls::load_for_strangers(paths.clone()).unwrap();
        let server = tokio::spawn(publish(listener, tls, Arc::new(AtomicU32::new(2))));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://u:hunter2@{}", listener.local_addr().unwrap());
        let proxy = Proxy::new(Some(&url), Some(""), |_| None);
        // It leads port 1, where nothing listens, to the issuer, and refuses all others.
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                if head.starts_with(b"CONNECT 127.0.0.1:1 ") {
                    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
                    let mut far = TcpStream::connect(issuer).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut stream, &mut far).await;
                } else {
                    stream.write_all(b"HTTP/1.1 403 No\r\n\r\n").await.unwrap();
                }
            }
        });
        let at = |port: u16| {
            let url = format!("https://127.0.0.1:{port}/keys?v=1");
            Published::new(url.parse().unwrap(), paths.ca.clone(), proxy.as_ref())
        };
        at(1).keys(false).await.unwrap();
        at(issuer.port()).keys(false).await.unwrap();
        let reason = at(2).keys(false).await.unwrap_err();
        assert!(
            reason.contains("NO_PROXY") && reason.contains("without the proxy"),
            "{reason}"
        );
        assert!(!reason.contains("hunter2"), "{reason}");
        server.abort();
    }

    #[tokio::test]
    async fn a_server_that_nobody_vouches_for_and_a_missing_file_say_so() {
        let (folder, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/keys?v=1", listener.local_addr().unwrap());
        let tls = ServerTls::load_for_strangers(certificate(folder.path())).unwrap();
        let asked = Arc::new(AtomicU32::new(0));
        let server = tokio::spawn(publish(listener, tls, Arc::clone(&asked)));
        let trusted = certificate(other.path()).ca;
        let published = Published::new(url.parse().unwrap(), trusted, None);
        let reason = published.keys(false).await.unwrap_err();
        assert!(reason.contains(&url), "{reason}");
        assert_eq!(asked.load(Ordering::SeqCst), 0);
        server.abort();

        let missing = KeySource::File(folder.path().join("none.json"));
        let reason = missing.keys(false).await.unwrap_err();
        assert!(reason.contains("none.json"), "{reason}");
    }
}
