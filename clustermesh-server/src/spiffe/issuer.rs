//! This replica's keys for SVIDs. It reloads their files, and keeps their public halves in the cluster's bundle.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clustermesh_api::records::{JwtKey, SpiffeRoot, SpiffeTrust, TrustDomains};
use clustermesh_ca::{JwtSigner, WorkloadAuthority};
use clustermesh_decisions::allocate::Plan;
use clustermesh_decisions::spiffe::rotation::{self, Holdings, NoSigner, Signer, Signers};
use clustermesh_decisions::{Draft, Reader};
use clustermesh_process::LastFault;
use clustermesh_process::clock::{millis, since_epoch};
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::tick::tick;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::files::{self, Ca, Contents, Jwt};
use crate::config::{Config, SpiffeSection};
use crate::mesh::planner::Planner;
use crate::mesh::reader::StateReader;
use crate::metrics::{Flag, SpiffeMetrics};
use crate::store::Store;

/// Interval at which the files and the bundles are read.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// The signers of the cluster's trust domain.
pub struct Issuer {
    pub(super) cluster: String,
    pub(super) section: SpiffeSection,
    x509: Mutex<Watched<SpiffeRoot, WorkloadAuthority>>,
    jwt: Mutex<Watched<JwtKey, JwtSigner>>,
}

impl std::fmt::Debug for Issuer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Issuer of {}", self.cluster)
    }
}

/// Signers that follow their files.
struct Watched<K, S> {
    signers: Signers<K, S>,
    /// The files that the newest signer comes from.
    loaded: Option<Contents>,
    /// The files at the last look.
    seen: Option<Contents>,
}

impl<K: Clone + PartialEq, S> Watched<K, S> {
    fn new() -> Mutex<Self> {
        Mutex::new(Self {
            signers: Signers::default(),
            loaded: None,
            seen: None,
        })
    }

    /// Takes changed files. They are replaced one after the other, so a change must be the same at two looks.
    fn follow(
        &mut self,
        files: Contents,
        load: impl FnOnce(&Contents) -> Result<Signer<K, S>, String>,
    ) -> Result<(), String> {
        let before = self.seen.replace(files.clone());
        if before.is_none_or(|before| before == files) && self.loaded != self.seen {
            self.signers.replace(load(&files)?);
            if self.loaded.replace(files).is_some() {
                info!("loaded changed files of [spiffe]");
            }
        }
        Ok(())
    }
}

fn unix_ms(time: SystemTime) -> i64 {
    i64::try_from(millis(since_epoch(time))).unwrap_or(i64::MAX)
}

impl Issuer {
    /// Reads the files of `[spiffe]`; `None` without that table.
    ///
    /// # Errors
    /// The file at fault, and why.
    pub fn load(config: &Config) -> Result<Option<Self>, String> {
        let (Some(section), Some(cluster)) = (&config.spiffe, &config.cluster) else {
            return Ok(None);
        };
        let issuer = Self {
            cluster: cluster.name.clone(),
            section: section.clone(),
            x509: Watched::new(),
            jwt: Watched::new(),
        };
        // An expired CA does not prevent the start: this machine's clock may be what is wrong.
        match issuer.reload(config, None) {
            Err(fault) if !section.wait_for_files => Err(fault),
            _ => Ok(Some(issuer)),
        }
    }

    /// Reads the CA and the JWT key. A fault in one does not hold up the other.
    fn reload(&self, config: &Config, now: Option<SystemTime>) -> Result<(), String> {
        let (section, cluster) = (&self.section, &self.cluster);
        let certificates = std::iter::once(&section.ca_cert).chain(&section.ca_roots);
        let x509 = files::read(&section.ca_key, certificates).and_then(|read| {
            let load = |read: &Contents| files::ca(read, config, section, cluster, now);
            self.x509.lock().follow(read, load)
        });
        let jwt = section.jwt_key.as_ref().map_or(Ok(()), |path| {
            let read = files::read(path, [])?;
            self.jwt
                .lock()
                .follow(read, |read| files::jwt(read, path, cluster))
        });
        match (x509, jwt) {
            (Err(first), Err(second)) => Err(format!("{first}. Also, {second}")),
            (x509, jwt) => x509.and(jwt),
        }
    }

    fn publish_ms(&self) -> i64 {
        i64::from(self.section.publish_seconds) * 1_000
    }

    /// Returns the public keys that this replica needs in the bundle.
    #[must_use]
    pub fn holdings(&self) -> Holdings {
        let section = &self.section;
        let jwt_seconds = section
            .jwt_key
            .as_ref()
            .map_or(0, |_| section.jwt_life_seconds);
        Holdings {
            roots: self.x509.lock().signers.keys(),
            jwt_keys: self.jwt.lock().signers.keys(),
            life_ms: i64::from(section.svid_life_seconds.max(jwt_seconds)) * 1_000,
            x509_life_ms: i64::from(section.svid_life_seconds) * 1_000,
            publish_ms: self.publish_ms(),
        }
    }

    /// Returns the trust domains of the cluster and its peers.
    #[must_use]
    pub fn domains(&self) -> TrustDomains {
        self.section.domains(&self.cluster)
    }

    /// Returns the claim `iss` of JWT SVIDs.
    #[must_use]
    pub fn jwt_issuer(&self) -> Option<String> {
        self.section.jwt_issuer.clone()
    }

    /// Returns the CA that signs now, and the longest life of its SVIDs in ms.
    pub(super) fn ca(
        &self,
        trust: &SpiffeTrust,
        now: SystemTime,
    ) -> Result<(Arc<Ca>, i64), NoSigner> {
        let watched = self.x509.lock();
        watched
            .signers
            .choose(&trust.roots, self.publish_ms(), unix_ms(now))
    }

    /// Likewise, for JWTs.
    pub(super) fn jwt_key(
        &self,
        trust: &SpiffeTrust,
        now: SystemTime,
    ) -> Result<(Arc<Jwt>, i64), NoSigner> {
        let watched = self.jwt.lock();
        watched
            .signers
            .choose(&trust.jwt_keys, self.publish_ms(), unix_ms(now))
    }

    /// Takes the next step of the rotation in the cluster's record, if one is due.
    async fn publish(&self, store: &Store, planner: &Planner) -> Result<(), String> {
        let (cluster, held) = (self.cluster.clone(), self.holdings());
        let plan = move |reader: &dyn Reader, now_ms: i64| {
            let mut draft = Draft::new(reader);
            rotation::plan(&mut draft, &cluster, &held, now_ms);
            Ok::<_, !>(Plan {
                result: draft.writes() > 0,
                txn: draft.into_txn(),
            })
        };
        let Ok(due) = store.read(|state| plan(&StateReader(state), unix_ms(SystemTime::now())));
        if due.result {
            let done = planner.commit(plan).await;
            done.map_err(|error| tonic::Status::from(error).message().to_owned())?;
        }
        Ok(())
    }

    /// Gives up former keys whose successors may sign, and reports the state.
    fn settle(&self, store: &Store, metrics: &SpiffeMetrics) {
        let trust = store.read(|state| rotation::trust(&StateReader(state), &self.cluster));
        let now = SystemTime::now();
        let x509_waits = self.x509.lock().signers.settle(&trust.roots, unix_ms(now));
        let jwt_waits = self
            .jwt
            .lock()
            .signers
            .settle(&trust.jwt_keys, unix_ms(now));
        let waits = x509_waits || jwt_waits;
        match (metrics.key_waiting.set(waits.into()), waits) {
            (0, true) => info!(
                "a new key for SVIDs waits until peers and nodes have it; see `clustermesh spiffe status`"
            ),
            (1, false) => info!("the new key for SVIDs signs from now on"),
            _ => {}
        }
        let expires_ms = self.ca(&trust, now).map_or(0, |(ca, _)| ca.expires_ms);
        metrics.ca_end_seconds.set(expires_ms / 1_000);
    }

    /// Follows the files and the bundles. Never returns.
    pub async fn rotate(
        self: Arc<Self>,
        config: watch::Receiver<Arc<Config>>,
        store: Store,
        planner: Planner,
        metrics: SpiffeMetrics,
        files_refused: Flag,
    ) {
        let mut last_of_files = LastFault::default();
        let step = Step::new(Purpose::Task, "cannot update the cluster's SPIFFE bundle");
        loop {
            step.note(&self.publish(&store, &planner).await);
            self.settle(&store, &metrics);
            tick(LOOK_INTERVAL).await;
            let (this, config) = (Arc::clone(&self), Arc::clone(&config.borrow()));
            let reloaded =
                spawn_blocking(move || this.reload(&config, Some(SystemTime::now()))).await;
            let reloaded = reloaded.map_err(|error| error.to_string()).flatten();
            files_refused.set(reloaded.is_err());
            match reloaded {
                Ok(()) => _ = last_of_files.clear(),
                Err(error) if last_of_files.raise(&error) => {
                    warn!(
                        error,
                        "cannot use the files of [spiffe]; keeping the previous keys, if any"
                    );
                }
                Err(_) => {}
            }
        }
    }
}
