//! This replica's CA files and certificates. It needs no store, because a replica with an expired certificate cannot reach its group.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use clustermesh_ca::{Authority, Bundle, Certificate, Pair, ROOTS_FILE};
use clustermesh_client::trust::{check_replaceable, read, replace, replace_certificate};
use clustermesh_decisions::trust::{Orders, Rotation, Seen, Skip, Stage};
use clustermesh_process::tick::{coming_tick, tick};
use clustermesh_process::{LastFault, TlsPaths};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{load_authority, now_seconds};
use crate::config::Config;

const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Unchanged files are read this often, because certificates age.
const READ_INTERVAL: Duration = Duration::from_secs(4);

/// The last usable state of the files.
#[derive(Debug, Default)]
pub(super) struct View {
    pub bundle: Bundle,
    pub revoked: BTreeSet<String>,
    pub signer: Option<Arc<Authority>>,
    pub version: String,
    /// Counts the changes that have removed a CA.
    pub removals: u64,
}

impl View {
    /// Whether this certificate neither opens a connection nor can be renewed.
    pub fn locks_out(&self, seen: &Seen) -> bool {
        self.revoked.contains(&seen.serial)
            || !(seen.issuer.is_empty() || self.bundle.remembers(&seen.issuer))
    }
}

/// Reads and changes the files.
#[derive(Debug)]
pub struct Files {
    /// Of the client port, and of the replicas' port if that has others.
    own: Vec<TlsPaths>,
    /// The signing CA's certificate and key.
    signing: Option<[PathBuf; 2]>,
    /// The files are a copy of a Kubernetes Secret.
    pub(super) are_of_secret: bool,
    pub(super) views: watch::Sender<Arc<View>>,
    pub(super) progress: Mutex<Progress>,
    /// Held during a whole look.
    memory: Mutex<Memory>,
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// `None` until the store is open.
    pub orders: Option<Orders>,
    /// The generation that the files have durably.
    pub applied: u64,
    pub fault: Option<String>,
    /// The digest of the CA when its Secret last had the same.
    stored: Option<String>,
}

#[derive(Debug, Default)]
struct Memory {
    /// Of the texts that the view was made from.
    digest: Vec<u8>,
    /// The CA that has signed before the files changed. An operator may have removed it from them at once.
    previous: Option<Arc<Authority>>,
    lacks_cross: bool,
    logged: LastFault,
}

impl Files {
    /// Reads the files, and renews the server's certificates if they are due.
    #[must_use]
    pub fn open(config: &Config) -> Arc<Self> {
        let mut own = vec![config.server_tls_paths()];
        own.extend(
            config
                .replica
                .iter()
                .map(|section| section.tls_paths(&config.tls)),
        );
        own.dedup();
        let section = config.enrolment.as_ref();
        let files = Arc::new(Self {
            own,
            signing: section.map(|section| [section.ca_cert.clone(), section.ca_key.clone()]),
            are_of_secret: config.secrets.is_some(),
            views: watch::Sender::default(),
            progress: Mutex::default(),
            memory: Mutex::default(),
        });
        files.look();
        files
    }

    pub(super) fn view(&self) -> Arc<View> {
        Arc::clone(&self.views.borrow())
    }

    pub(super) fn are_replaceable(&self) -> bool {
        let own = [&self.own[0].ca, &self.own[0].cert].into_iter();
        own.chain(self.signing.iter().flatten())
            .all(|path| check_replaceable(path).is_ok())
    }

    fn stamps(&self) -> Vec<Option<(SystemTime, u64)>> {
        let own = self.own.iter().flat_map(|paths| [&paths.ca, &paths.cert]);
        let stamp = |path| {
            let file = std::fs::metadata(path).ok()?;
            Some((file.modified().ok()?, file.len()))
        };
        Vec::from_iter(own.chain(self.signing.iter().flatten()).map(stamp))
    }

    fn has_work(&self) -> bool {
        let progress = self.progress.lock();
        let is_done =
            |orders: &Orders| orders.generation == progress.applied && !orders.is_pending();
        progress.fault.is_some() || !progress.orders.as_ref().is_some_and(is_done)
    }

    /// Never returns.
    pub async fn keep(self: Arc<Self>) {
        let (mut seen, mut due) = (Vec::new(), Instant::now());
        loop {
            tick(LOOK_INTERVAL).await;
            let stamps = self.stamps();
            if stamps == seen && Instant::now() < due && !self.has_work() {
                continue;
            }
            (seen, due) = (stamps, coming_tick(READ_INTERVAL));
            let files = Arc::clone(&self);
            if let Err(error) = tokio::task::spawn_blocking(move || files.look()).await
                && let Ok(panic) = error.try_into_panic()
            {
                std::panic::resume_unwind(panic);
            }
        }
    }

    fn look(&self) {
        let (memory, orders) = (
            &mut *self.memory.lock(),
            self.progress.lock().orders.clone(),
        );
        // No step's failure stops the next one: orders may repair the files, and renewal must go on without them.
        let steps = [
            self.reload(memory),
            orders
                .iter()
                .try_for_each(|orders| self.carry_out(orders, memory)),
            self.own
                .iter()
                .try_for_each(|paths| self.renew(paths, orders.as_ref(), memory)),
        ];
        let fault = steps
            .into_iter()
            .find_map(Result::err)
            .map(|error| format!("{error:#}"));
        match (&fault, orders) {
            (Some(error), _) if memory.logged.raise(error) => {
                warn!(error, "cannot use or update the CA's files; trying again");
            }
            (None, Some(orders)) if self.is_stored() => {
                memory.logged.clear();
                self.progress.lock().applied = orders.generation;
            }
            _ => {}
        }
        self.progress.lock().fault = fault;
    }

    /// On Kubernetes the files are in memory, so a change is durable only once the Secret has it.
    fn is_stored(&self) -> bool {
        let mut signing = self.signing.iter().filter(|_| self.are_of_secret);
        signing.all(|[certificate, key]| {
            let [certificate, key] = [certificate, key].map(|path| read(path).unwrap_or_default());
            self.progress.lock().stored == Some(Pair { certificate, key }.digest())
        })
    }

    /// Notes that the Secret has this CA.
    pub(crate) fn note_stored(&self, ca: &Pair) {
        self.progress.lock().stored = Some(ca.digest());
    }

    /// Reports each change of the CAs or the revocations.
    pub(crate) fn changes(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.views.subscribe()
    }

    fn reload(&self, memory: &mut Memory) -> Result<()> {
        let trusted = &self.own[0].ca;
        let text = read(trusted)?;
        let mut digest = Sha256::new_with_prefix(&text);
        for path in self.signing.iter().flatten() {
            digest.update(read(path).unwrap_or_default());
        }
        let digest = digest.finalize().to_vec();
        if digest == memory.digest {
            return Ok(());
        }
        let bundle = Bundle::parse(&text).with_context(|| trusted.display().to_string())?;
        ensure!(
            !bundle.authorities.is_empty(),
            "{} has no CA",
            trusted.display()
        );
        let roots = trusted.with_file_name(ROOTS_FILE);
        // Only a server that can rotate the CA changes the roots. Other programs' needs must not stop a revocation here.
        if self.signing.is_some()
            && check_replaceable(trusted).is_ok()
            && read(&roots).ok() != Some(bundle.roots())
            && let Err(error) =
                clustermesh_process::files::install(&roots, bundle.roots().as_bytes(), 0o644)
        {
            warn!(%error, file = %roots.display(), "cannot write the trusted CAs for other programs");
        }
        let held = self.view();
        let loaded = self
            .signing
            .as_ref()
            .map(|[certificate, key]| load_authority(certificate, key, trusted));
        // Revocations count also while the key is unusable.
        let (signer, fault) = match loaded.transpose() {
            Ok(signer) => (signer.map(Arc::new), None),
            Err(fault) => (held.signer.clone(), Some(fault)),
        };
        if let (Some(old), Some(new)) = (&held.signer, &signer)
            && old.certificate().key_id != new.certificate().key_id
        {
            info!(
                ca = new.certificate().subject,
                "another CA signs from now on"
            );
            memory.lacks_cross =
                !new.is_or_succeeds(old.certificate()) && !old.is_or_succeeds(new.certificate());
            memory.previous = Some(Arc::clone(old));
        }
        let mut version = Sha256::new_with_prefix(&text);
        if let Some(signer) = &signer {
            version.update(signer.chain(signer.certificate().pem()));
        }
        let version = hex::encode(&version.finalize()[..8]);
        if version != held.version {
            let revoked = bundle.revoked();
            let has_lost = held
                .bundle
                .authorities
                .iter()
                .any(|ca| !bundle.trusts(&ca.key_id));
            self.views.send_replace(Arc::new(View {
                bundle,
                revoked,
                signer: signer.clone(),
                version,
                removals: held.removals + u64::from(has_lost),
            }));
        }
        if let Some(fault) = fault {
            anyhow::bail!(fault);
        }
        memory.digest = digest;
        // The operator has replaced the key. Members that know only the old CA can then still follow.
        if std::mem::take(&mut memory.lacks_cross)
            && let (Some(old), Some(new), Some([path, _])) =
                (&memory.previous, signer, &self.signing)
        {
            let mut entries = old.introduce(&new)?;
            // An operator who removes a CA ends its certificates. Only a Secret's CA that keeps its subject counts as renewed.
            let is_renewal =
                self.are_of_secret && old.certificate().subject == new.certificate().subject;
            entries.former.retain(|_| is_renewal);
            edit(path, |bundle| bundle.add(&entries))?;
            return self.reload(memory);
        }
        Ok(())
    }

    /// Each step can be repeated, and a crash between two leaves files with which the server starts.
    fn carry_out(&self, orders: &Orders, memory: &mut Memory) -> Result<()> {
        let view = self.view();
        let (true, Some(signer), Some([ca_cert, ca_key])) =
            (orders.is_pending(), &view.signer, &self.signing)
        else {
            return Ok(());
        };
        let own_id = &signer.certificate().key_id;
        let edit_all = |change: &dyn Fn(&mut Bundle)| {
            let mut paths = self.own.iter().map(|paths| &paths.ca).chain([ca_cert]);
            // The replicas' port may have a CA of its own.
            paths.try_for_each(|path| {
                edit(path, |bundle| {
                    if bundle
                        .authorities
                        .iter()
                        .any(|ca| signer.is_or_succeeds(ca))
                    {
                        change(bundle);
                    }
                })
            })
        };
        // A key is needed to add a CA, and access to the store is not enough.
        let mut crls = Bundle::parse(&orders.crls)?;
        crls.authorities.clear();
        crls.cross.clear();
        crls.former.clear();
        edit_all(&|bundle| bundle.add(&crls))?;
        match &orders.rotation {
            Some(rotation)
                if rotation.old == *own_id
                    && (rotation.new != *own_id || rotation.stage == Stage::Members) =>
            {
                let key = signer.unseal(&rotation.sealed_key, &rotation.entries)?;
                let entries = Bundle::parse(&rotation.entries)?;
                edit_all(&|bundle| bundle.add(&entries))?;
                if rotation.new != rotation.old {
                    replace(ca_key, [&read(ca_key)?, &key], |_| Ok(()))?;
                }
            }
            Some(rotation) => {
                ensure!(
                    rotation.new == *own_id,
                    "{} has neither CA of the rotation; copy the CA's files from another replica",
                    ca_key.display()
                );
                edit_all(&|bundle| retire(bundle, rotation, signer))?;
            }
            None => {}
        }
        self.reload(memory)
    }

    fn renew(&self, paths: &TlsPaths, orders: Option<&Orders>, memory: &Memory) -> Result<()> {
        let (view, now) = (self.view(), now_seconds());
        let Some(signer) = &view.signer else {
            return Ok(());
        };
        let chain = read(&paths.cert)?;
        let held =
            Certificate::from_pem(&chain).with_context(|| paths.cert.display().to_string())?;
        let rotation = orders.and_then(|orders| orders.rotation.as_ref());
        // Spares the check of a signature in each look.
        if rotation.is_none()
            && memory.previous.is_none()
            && held.extension(now, i64::MAX).is_none()
        {
            return Ok(());
        }
        let ours = view
            .bundle
            .authorities
            .iter()
            .filter(|ca| signer.is_or_succeeds(ca));
        let previous = memory
            .previous
            .iter()
            .map(|previous| previous.certificate());
        let Some(issuer) = ours.chain(previous).find(|ca| held.is_signed_by(ca)) else {
            return Ok(());
        };
        // A clock before the CA's start is wrong.
        if view.revoked.contains(&held.serial) || now < signer.certificate().not_before {
            return Ok(());
        }
        let must_move = rotation.is_some_and(|rotation| rotation.stage > Stage::Members)
            || !view.bundle.trusts(&issuer.key_id);
        let next = match held.extension(now, i64::MAX) {
            Some(valid) => signer.renew(&held, valid)?,
            None if !must_move => return Ok(()),
            None if issuer.key_id == signer.certificate().key_id => signer.chain(held.pem()),
            None => signer.renew(&held, held.not_before..held.not_after)?,
        };
        if next != chain {
            replace_certificate(paths, [&chain, &next])?;
            info!(path = %paths.cert.display(), "the server's certificate is renewed");
        }
        Ok(())
    }
}

fn retire(bundle: &mut Bundle, rotation: &Rotation, signer: &Authority) {
    if !bundle.trusts(&rotation.new) {
        bundle.authorities.insert(0, signer.certificate().clone());
    }
    if rotation.stage == Stage::Retiring {
        bundle
            .authorities
            .retain(|ca| ca.key_id != rotation.old || ca.key_id == rotation.new);
        if rotation.skip == Skip::Everybody {
            bundle.cross.clear();
            bundle.former.clear();
        }
    }
}

fn edit(path: &Path, change: impl FnOnce(&mut Bundle)) -> Result<()> {
    let text = read(path)?;
    let before = Bundle::parse(&text).with_context(|| path.display().to_string())?;
    let mut after = before.clone();
    change(&mut after);
    if after != before {
        replace(path, [&text, &after.pem()], |_| Ok(()))?;
    }
    Ok(())
}
