//! Keeps a holder's CA file and certificate as the cluster's servers want them. Nodes, VMs, peers and the CLI all use this.
//!
//! A renewal keeps the private key, so each of the two files can be replaced alone.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clustermesh_ca::{Bundle, CaError, Certificate};
use clustermesh_process::clock::unix_seconds;
use clustermesh_process::files::{PRIVATE, sync_directory_of};
use clustermesh_process::tls::{Expiry, check_loadable};
use clustermesh_process::{LastFault, Pem, TlsMaterial};
use clustermesh_rpc::v1::trust_client::TrustClient;
use clustermesh_rpc::v1::{
    CaStatus, ChangeKeyRequest, DescribeCaRequest, RefreshRequest, RefreshResponse,
    RevokeHolderRequest, RevokeHolderResponse, RotateCaRequest, TrustVersion, TrustVersionRequest,
};
use tokio::time::timeout;
use tracing::{debug, info, warn};

use crate::{Client, ClientError, kv::timed};

/// Interval at which a [`Follower`] should look, unless it hears of a change.
pub const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit of a call with its connection.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest pause between two requests for a renewal that the server does not grant.
const ASK_AGAIN_SECONDS_MAX: i64 = 3_600;

/// Why the files do not follow.
#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    /// The server refuses, or cannot be reached.
    #[error(transparent)]
    Call(#[from] ClientError),
    /// A file cannot be read or replaced.
    #[error("{0}: {1}")]
    File(Pem, io::Error),
    /// A file or the answer is damaged.
    #[error(transparent)]
    Malformed(#[from] CaError),
    /// The answer would do harm.
    #[error("the server's answer is refused: {0}")]
    Refused(String),
}

/// Reads PEM text.
///
/// # Errors
/// [`FollowError::File`].
pub fn read(pem: impl Into<Pem>) -> Result<String, FollowError> {
    let pem = pem.into();
    let text = pem.read().and_then(|bytes| io::read_to_string(&bytes[..]));
    text.map_err(|error| FollowError::File(pem, error))
}

/// If the certificate of `files`, or a CA above it, is near its end: whether it has expired, and a text that says when.
#[must_use]
pub fn near_expiry(files: impl Into<TlsMaterial>) -> Option<(bool, String)> {
    let (files, now) = (&files.into(), SystemTime::now());
    let expiry = Expiry::of(files, now)
        .ok()
        .filter(|expiry| expiry.is_near)?;
    let which = match &expiry.authority {
        Some(subject) => format!("the CA {subject:?}"),
        None => format!("the certificate {}", files.cert),
    };
    Some(if expiry.unix_seconds < unix_seconds(now) {
        (true, format!("{which} expired on {}", expiry.date))
    } else {
        (false, format!("{which} expires on {}", expiry.date))
    })
}

/// Creates an empty file beside `path`, with its owner and mode.
///
/// An agent runs as root, and may share the directory with a server that does not. So nothing here follows a symbolic link.
fn stage(path: &Path) -> io::Result<(fs::File, PathBuf)> {
    let held = fs::symlink_metadata(path)?;
    if !held.is_file() {
        return Err(io::Error::other(
            "only a regular file is replaced, and no symbolic link",
        ));
    }
    // Several processes may follow one file.
    let staged = path.with_added_extension(format!("{:x}", RandomState::new().hash_one(())));
    let file = fs::File::options()
        .write(true)
        .create_new(true)
        .mode(PRIVATE)
        .open(&staged)?;
    // Only root may change the owner, and some file systems have neither.
    _ = fchown(&file, Some(held.uid()), Some(held.gid()));
    _ = file.set_permissions(fs::Permissions::from_mode(held.mode() & 0o666));
    Ok((file, staged))
}

/// Checks that [`replace`] could work.
///
/// # Errors
/// [`FollowError::File`].
pub fn check_replaceable(pem: impl Into<Pem>) -> Result<(), FollowError> {
    let pem = pem.into();
    let probe = |path| stage(path).and_then(|(_, staged)| fs::remove_file(staged));
    let probed = pem.file().map_or(Ok(()), probe);
    probed.map_err(|error| FollowError::File(pem.clone(), error))
}

/// Replaces the text `before`, in a file durably, if `check` accepts a copy with the new text.
///
/// # Errors
/// The file cannot be written, `check` refuses, or somebody else has changed the file meanwhile.
pub fn replace(
    pem: impl Into<Pem>,
    [before, after]: [&str; 2],
    check: impl FnOnce(Pem) -> io::Result<()>,
) -> Result<(), FollowError> {
    let pem = pem.into();
    let check = |copy| {
        check(copy)?;
        let now = pem.read()?;
        let is_ours = now == before.as_bytes() || now == after.as_bytes();
        is_ours.ok_or_else(|| io::Error::other("it has changed meanwhile"))
    };
    let write = || {
        let Some(path) = pem.file() else {
            check(Pem::of_text(&pem.to_string(), after))?;
            return pem.write(after);
        };
        if before.contains("PRIVATE KEY") && before.contains("CERTIFICATE") {
            return Err(io::Error::other(
                "it has a certificate and a key; give each its own file",
            ));
        }
        let (mut file, staged) = stage(path)?;
        let renamed = file.write_all(after.as_bytes()).and_then(|()| {
            file.sync_all()?;
            check(Pem::from(&staged))?;
            fs::rename(&staged, path)
        });
        renamed.inspect_err(|_| _ = fs::remove_file(&staged))?;
        sync_directory_of(path)
    };
    write().map_err(|error| FollowError::File(pem.clone(), error))
}

/// Replaces the certificate of `files`, if it fits the key.
///
/// # Errors
/// As [`replace`].
pub fn replace_certificate(
    files: impl Into<TlsMaterial>,
    texts: [&str; 2],
) -> Result<(), FollowError> {
    let files = files.into();
    replace(&files.cert, texts, |cert| {
        check_loadable(TlsMaterial {
            cert,
            ..files.clone()
        })
        .map_err(io::Error::other)
    })
}

/// A further check of the CA file and the certificate, as they would be written.
pub type Accept = Box<dyn Fn(&Bundle, &str) -> Result<(), String> + Send + Sync>;

/// Follows for one holder.
pub struct Follower {
    files: TlsMaterial,
    accept: Accept,
    /// The bundle that the server has offered last.
    offered: Bundle,
    /// Version, CA file and certificate of the last call that changed nothing.
    settled: [String; 3],
    /// By the wall clock, which goes on while a machine is suspended.
    ask_again_at: i64,
    failed_looks: u32,
    fault: LastFault,
}

impl Follower {
    /// Calls nobody yet.
    #[must_use]
    pub fn new(files: impl Into<TlsMaterial>) -> Self {
        Self {
            files: files.into(),
            accept: Box::new(|_, _| Ok(())),
            offered: Bundle::default(),
            settled: Default::default(),
            ask_again_at: 0,
            failed_looks: 0,
            fault: LastFault::default(),
        }
    }

    /// The same for a server that is not fully trusted.
    #[must_use]
    pub fn accepting(self, accept: Accept) -> Self {
        Self { accept, ..self }
    }

    /// Calls the server if something may have changed, and logs failures. `version` is the server's, which is empty for an earlier
    /// release. `None` means that it cannot be reached, possibly because the certificate has lapsed.
    pub async fn look(&mut self, client: &Client, version: Option<&str>) {
        self.failed_looks = version.map_or(self.failed_looks.wrapping_add(1), |_| 0);
        let followed = match version {
            Some(version) if version.is_empty() || self.is_settled(version) => return,
            Some(_) => match self.refresh(client, false).await {
                // An open connection can outlast the certificate with which it was made.
                Err(FollowError::Call(error)) => self
                    .refresh(client, true)
                    .await
                    .or(Err(FollowError::Call(error))),
                followed => followed,
            },
            // A server that only restarts is back before the second look.
            None if self.failed_looks % 2 == 1 => return,
            None => self.refresh(client, true).await,
        };
        match followed {
            Ok(_) => _ = self.fault.clear(),
            // The holder's main connection reports this.
            Err(FollowError::Call(error)) if version.is_none() || error.is_transient() => {
                debug!(%error, "cannot ask for the trust bundle");
            }
            Err(error) if self.fault.raise(&error) => {
                warn!(%error, "cannot follow the cluster's CA, so replace these files yourself; trying again");
            }
            Err(_) => {}
        }
    }

    fn is_settled(&self, version: &str) -> bool {
        let [ca, chain] =
            [&self.files.ca, &self.files.cert].map(|path| read(path).unwrap_or_default());
        self.settled == [version, &ca, &chain]
            && unix_seconds(SystemTime::now()) < self.ask_again_at
    }

    /// Updates the files over a connection of its own. Returns whether one has changed.
    ///
    /// # Errors
    /// The call fails, its answer is unusable, or a file cannot be written.
    pub async fn refresh(&mut self, client: &Client, is_lapsed: bool) -> Result<bool, FollowError> {
        // The call tells the server that this holder can follow.
        check_replaceable(&self.files.ca)?;
        check_replaceable(&self.files.cert)?;
        let has_changed = self.ask(client, is_lapsed).await?;
        if has_changed {
            // Only a handshake shows the server that the new certificate is in use.
            self.ask(client, false).await?;
        }
        Ok(has_changed)
    }

    async fn ask(&mut self, client: &Client, is_lapsed: bool) -> Result<bool, FollowError> {
        let (ca, chain) = (read(&self.files.ca)?, read(&self.files.cert)?);
        let client = client.with_own_connection(is_lapsed)?;
        let mut service = TrustClient::new(client.channel());
        let answer = client
            .answer(service.refresh(timed(RefreshRequest {})))
            .await?;
        self.store(ca, chain, answer)
    }

    fn store(
        &mut self,
        ca: String,
        chain: String,
        answer: RefreshResponse,
    ) -> Result<bool, FollowError> {
        let files = &self.files;
        let next_chain = if answer.certificate.is_empty() {
            &chain
        } else {
            &answer.certificate
        };
        let (before, after) = (
            Certificate::from_pem(&chain)?,
            Certificate::from_pem(next_chain)?,
        );
        if (&after.key_id, &after.subject) != (&before.key_id, &before.subject) {
            return Err(FollowError::Refused(
                "it has another holder's certificate".to_owned(),
            ));
        }
        let (held, offered) = (Bundle::parse(&ca)?, Bundle::parse(&answer.bundle)?);
        // The first check also limits the work of the merge.
        if let Err(reason) = (self.accept)(&offered, next_chain) {
            // A bundle that has grown too large must not let the certificate expire.
            if after != before
                && held.issuer_of(&after).is_some()
                && (self.accept)(&Bundle::default(), next_chain).is_ok()
            {
                replace_certificate(files, [&chain, next_chain])?;
            }
            return Err(FollowError::Refused(reason));
        }
        let mut has_changed = false;
        if !offered.authorities.is_empty() {
            let next = held.following(&self.offered, &offered, [&before, &after]);
            (self.accept)(&next, next_chain).map_err(FollowError::Refused)?;
            // The bundle comes first, so a certificate of the new CA proves that its holder trusts that CA.
            if next != held {
                replace(&files.ca, [&ca, &next.pem()], |ca| {
                    check_loadable(TlsMaterial {
                        ca,
                        ..files.clone()
                    })
                    .map_err(io::Error::other)
                })?;
                info!(path = %files.ca, "trust bundle updated");
                has_changed = true;
            }
            self.offered = offered;
        }
        if after != before {
            replace_certificate(files, [&chain, next_chain])?;
            info!(path = %files.cert, "certificate replaced by the server's");
            has_changed = true;
        }
        let pause = ((after.not_after - after.not_before) / 20).min(ASK_AGAIN_SECONDS_MAX);
        self.ask_again_at = after
            .renewal_time()
            .max(unix_seconds(SystemTime::now()) + pause);
        if !has_changed {
            self.settled = [answer.version, ca, chain];
        }
        Ok(has_changed)
    }
}

impl Client {
    /// A failure does not end the connection, which others use.
    async fn answer<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, ClientError> {
        let late = |_| tonic::Status::unavailable("no answer in time");
        let answer = timeout(CALL_TIMEOUT, call).await.map_err(late).flatten();
        let answer = answer.map_err(|status| ClientError::from_status(self.endpoint(), status));
        answer.map(crate::warnings::report)
    }

    /// Returns the argument for [`Follower::look`].
    pub async fn trust_version(&self) -> Option<String> {
        let mut service = TrustClient::new(self.channel());
        match self
            .answer(service.version(timed(TrustVersionRequest::default())))
            .await
        {
            Ok(answer) => Some(answer.version),
            Err(error) => error.is_unimplemented().then(String::new),
        }
    }

    /// Returns the server's clock and a coming expiry. `None`: the call failed, or the server does not tell them.
    pub async fn server_dates(&self) -> Option<TrustVersion> {
        let mut service = TrustClient::new(self.channel());
        let request = timed(TrustVersionRequest {
            with_dates: true,
            ..TrustVersionRequest::default()
        });
        let answer = self.answer(service.version(request)).await;
        answer.ok().filter(|dates| dates.now_unix_ms != 0)
    }

    /// Asks a peer for a certificate for `key`, PEM. If the present certificate has that key, the peer instead revokes the
    /// earlier ones, and this returns `None`.
    ///
    /// # Errors
    /// The key cannot be read, or the call failed.
    pub async fn change_key(&self, key: &str) -> Result<Option<String>, FollowError> {
        let signing_request = rcgen::KeyPair::from_pem(key)
            .and_then(|key| crate::enrolment::signing_request(&key))
            .map_err(CaError::Request)?;
        // The shared connection may have been opened with the earlier certificate.
        let client = self.with_own_connection(false)?;
        let mut service = TrustClient::new(client.channel());
        let request = timed(ChangeKeyRequest {
            signing_request: signing_request.into(),
        });
        let answer = client.answer(service.change_key(request)).await?;
        Ok(Some(answer.certificate).filter(|chain| !chain.is_empty()))
    }

    /// Returns the CAs and who depends on them.
    ///
    /// # Errors
    /// The call failed.
    pub async fn ca_status(&self) -> Result<CaStatus, ClientError> {
        let mut service = TrustClient::new(self.channel());
        self.answer(service.describe(timed(DescribeCaRequest {})))
            .await
    }

    /// Starts a rotation, unless one is running.
    ///
    /// # Errors
    /// The call failed.
    pub async fn rotate_ca(&self, request: RotateCaRequest) -> Result<CaStatus, ClientError> {
        let mut service = TrustClient::new(self.channel());
        self.answer(service.rotate(timed(request))).await
    }

    /// Asks a peer whether a server of the caller's own cluster answers it.
    ///
    /// # Errors
    /// The call failed.
    pub async fn reaches_own_cluster(&self) -> Result<bool, ClientError> {
        let mut service = TrustClient::new(self.channel());
        let request = timed(TrustVersionRequest {
            probe_own_cluster: true,
            with_dates: false,
        });
        Ok(self
            .answer(service.version(request))
            .await?
            .own_cluster_answers)
    }

    /// Revokes a holder's certificates, and a user's tokens and invitations.
    ///
    /// # Errors
    /// The call failed.
    pub async fn revoke_holder(
        &self,
        request: RevokeHolderRequest,
    ) -> Result<RevokeHolderResponse, ClientError> {
        let mut service = TrustClient::new(self.channel());
        self.answer(service.revoke(timed(request))).await
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ca::{Authority, DAY, Profile, Subject};

    use super::*;

    #[test]
    fn an_answer_never_damages_the_files_or_undoes_an_edit() {
        let (folder, now) = (tempfile::tempdir().unwrap(), SystemTime::now());
        let [old, new] = ["old", "new"].map(|name| Authority::create(name, now).unwrap());
        let issue = |key, profile| {
            let subject = Subject::new(profile, "east", "east");
            Authority::load(&old)
                .unwrap()
                .issue(key, subject, now, DAY)
                .unwrap()
        };
        let own = issue(None, Profile::Peer);
        let file = |name: &str, text: &str| {
            fs::write(folder.path().join(name), text).unwrap();
            folder.path().join(name)
        };
        let files = crate::TlsPaths {
            ca: file("ca", &old.certificate),
            cert: file("cert", &own.certificate),
            key: file("key", &own.key),
        };
        let store = |bundle: &str, certificate: &str| {
            let answer = RefreshResponse {
                bundle: bundle.to_owned(),
                certificate: certificate.to_owned(),
                version: "1".to_owned(),
            };
            Follower::new(files.clone()).store(
                old.certificate.clone(),
                own.certificate.clone(),
                answer,
            )
        };
        let both = [new.certificate.as_str(), &old.certificate].concat();
        assert!(store(&both, &issue(None, Profile::Peer).certificate).is_err());
        assert!(store(&both, &issue(Some(&own.key), Profile::Node).certificate).is_err());
        assert!(store(&both[..100], "").is_err());
        assert!(!store("", "").unwrap());
        assert_eq!(read(&files.ca).unwrap(), old.certificate);
        assert!(store(&both, "").unwrap());
        assert_eq!(read(&files.ca).unwrap(), both);
        file("ca", &new.certificate);
        assert!(store(&both, "").is_err());
        assert_eq!(read(&files.ca).unwrap(), new.certificate);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 3);
        let link = folder.path().join("link");
        std::os::unix::fs::symlink(&files.ca, &link).unwrap();
        assert!(replace(&link, [&new.certificate, &both], |_| Ok(())).is_err());
    }
}
