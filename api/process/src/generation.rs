//! Fences servers whose Raft group has been replaced.
//!
//! On Kubernetes, each group of a cluster's store has a [`Generation`], which its servers show in their certificates. The old group
//! may still run and have a quorum. A process that has seen a later generation refuses it in each TLS handshake.
//!
//! The whole process shares one [`Fence`] for each CA file. So a probe's finding also ends the open sessions and relay streams,
//! and no peer's CA can certify a generation of another cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use tracing::warn;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::files::write_durably;
use crate::{CertificateSubject, Organisation};

/// The file in which a daemon keeps its fences.
pub const FENCES_FILE: &str = "generations.json";
/// The file in a server's data directory with the [`Generation::number`] of that data.
pub const DATA_FILE: &str = "generation";
/// A server creates this file beside its certificate when its pod must be set up again.
pub const EMPTIED_FILE: &str = "data-emptied";
/// The replicas' URLs by their names. The chart's sidecar keeps this file beside the server's certificate.
pub const REPLICA_URLS_FILE: &str = "replica-urls.json";
/// RFC 6761 reserves `invalid`, so no host has such a name.
const NAME_SUFFIX: &str = ".generation.clustermesh.invalid";
/// Past this limit, a fence forgets the lineage that has been unchanged for longest.
const LINEAGES_MAX: usize = 256;

static FENCES: Mutex<BTreeMap<PathBuf, Fence>> = Mutex::new(BTreeMap::new());
/// Its lock also orders the writes.
static FILE: Mutex<Option<PathBuf>> = Mutex::new(None);

/// One Raft group in the life of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// Differs after a reinstallation, and in a cluster that was restored from a backup. Different lineages never fence each other.
    pub lineage: u64,
    /// Grows with each new group.
    pub number: u64,
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.lineage, self.number)
    }
}

impl Generation {
    /// The DNS name that stands for it in a certificate.
    #[must_use]
    pub fn host_name(self) -> String {
        format!("{self}{NAME_SUFFIX}")
    }

    fn of_name(name: &str) -> Option<Self> {
        let (lineage, number) = name.strip_suffix(NAME_SUFFIX)?.split_once('-')?;
        Some(Self {
            lineage: lineage.parse().ok()?,
            number: number.parse().ok()?,
        })
    }

    fn of_certificate(der: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let names = certificate.subject_alternative_name().ok()??;
        names
            .value
            .general_names
            .iter()
            .find_map(|name| match name {
                GeneralName::DNSName(name) => Self::of_name(name),
                _ => None,
            })
    }

    /// The generation in a PEM certificate; `None` if it has none, or cannot be read.
    #[must_use]
    pub fn of_file(path: &Path) -> Option<Self> {
        Self::of_certificate(&CertificateDer::from_pem_slice(&std::fs::read(path).ok()?).ok()?)
    }
}

/// A server belongs to a group that has been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the server's store is of generation {shown}, which generation {newest} has replaced. Shut down that server's machine, or delete its pod"
)]
pub struct Superseded {
    shown: u64,
    newest: u64,
}

/// The newest known generation of each cluster and lineage.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Fence(Vec<(String, Generation)>);

impl Fence {
    /// Notes a server's generation, and returns whether it is new.
    ///
    /// # Errors
    /// A later one is known.
    pub fn admit(&mut self, cluster: &str, shown: Generation) -> Result<bool, Superseded> {
        let is_related = |(name, known): &(String, Generation)| {
            name == cluster && known.lineage == shown.lineage
        };
        match self.0.iter().find(|entry| is_related(entry)) {
            Some((_, known)) if known.number > shown.number => Err(Superseded {
                shown: shown.number,
                newest: known.number,
            }),
            Some((_, known)) if *known == shown => Ok(false),
            _ => {
                self.0.retain(|entry| !is_related(entry));
                self.0.insert(0, (cluster.to_owned(), shown));
                self.0.truncate(LINEAGES_MAX);
                Ok(true)
            }
        }
    }
}

/// A generation that a CA has certified.
#[derive(Clone, Debug)]
pub struct Certified {
    /// The file by which this process trusts that CA.
    pub ca: PathBuf,
    /// The server's cluster.
    pub cluster: String,
    /// The generation of its group.
    pub generation: Generation,
}

impl Certified {
    /// Reads a verified certificate. Only a server's counts, because other holders may choose their names.
    pub(crate) fn of(ca: &Path, leaf: &CertificateDer<'_>) -> Option<Self> {
        let generation = Generation::of_certificate(leaf)?;
        let subject = CertificateSubject::from_certificate(leaf).ok()?;
        (subject.organisation == Organisation::Server).then(|| Self {
            ca: ca.to_owned(),
            cluster: subject.cluster,
            generation,
        })
    }

    /// Makes this process refuse all earlier generations.
    ///
    /// # Errors
    /// It has seen a later one.
    pub fn admit(&self) -> Result<(), Superseded> {
        let is_new = lock(&FENCES)
            .entry(self.ca.clone())
            .or_default()
            .admit(&self.cluster, self.generation)?;
        if is_new && let Err(error) = save() {
            warn!(%error, "cannot write {FENCES_FILE}; after a restart, this process may accept a replaced server");
        }
        Ok(())
    }
}

/// Loads this process's fences from `folder`, and keeps them there. A damaged file counts as a missing one.
pub fn remember_in(folder: &Path) {
    let path = folder.join(FENCES_FILE);
    let bytes = std::fs::read(&path).unwrap_or_default();
    let stored: BTreeMap<PathBuf, Fence> = serde_json::from_slice(&bytes).unwrap_or_default();
    lock(&FENCES).extend(stored);
    *lock(&FILE) = Some(path);
}

fn save() -> std::io::Result<()> {
    let file = lock(&FILE);
    let Some(path) = file.as_ref() else {
        return Ok(());
    };
    let bytes = serde_json::to_vec(&*lock(&FENCES))?;
    write_durably(path, &bytes)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::{ClientTls, ServerTls, TlsPaths};

    #[tokio::test(start_paused = true)]
    async fn only_a_later_server_of_the_same_cluster_and_lineage_fences_an_earlier_one() {
        let folder = tempfile::tempdir().unwrap();
        let [ca, cert, key] = ["ca", "cert", "key"].map(|name| folder.path().join(name));
        let paths = TlsPaths { ca, cert, key };
        let (mut params, key) = (
            CertificateParams::default(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        std::fs::write(&paths.ca, params.self_signed(&key).unwrap().pem()).unwrap();
        let issuer = Issuer::new(params, key);
        let connect = async |role: Organisation, cluster: &str, lineage, number| {
            let names = [
                "localhost".to_owned(),
                Generation { lineage, number }.host_name(),
            ];
            let mut params = CertificateParams::new(names).unwrap();
            let subject = &mut params.distinguished_name;
            subject.push(DnType::OrganizationName, role.as_str());
            subject.push(DnType::OrganizationalUnitName, cluster);
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            std::fs::write(&paths.cert, params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
            std::fs::write(&paths.key, key.serialize_pem()).unwrap();
            let server = ServerTls::load(paths.clone()).unwrap();
            let client = ClientTls::load(paths.clone()).unwrap();
            let (left, right) = tokio::io::duplex(64 << 10);
            let name = "localhost".try_into().unwrap();
            let (accepted, connected) =
                tokio::join!(server.accept(left), client.connect(name, right));
            connected.map(|connection| (connection, accepted.ok()))
        };
        let server = Organisation::Server;
        remember_in(folder.path());
        connect(Organisation::Node, "east", 1, 9).await.unwrap();
        connect(server, "west", 1, 9).await.unwrap();
        connect(server, "east", 2, 9).await.unwrap();
        let (mut open, _other_end) = connect(server, "east", 1, 5).await.unwrap();

        connect(server, "east", 1, 6).await.unwrap();
        let ended = tokio::time::timeout(std::time::Duration::from_secs(5), open.read_u8()).await;
        let error = ended.unwrap().unwrap_err().to_string();
        assert!(error.contains("generation 6 has replaced"), "{error}");
        // The process restarts.
        lock(&FENCES).clear();
        remember_in(folder.path());
        connect(server, "east", 1, 5).await.unwrap_err();
        connect(server, "east", 1, 6).await.unwrap();
    }
}
