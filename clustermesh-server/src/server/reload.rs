//! Follows the roster, the Secret of peers, and `[[peers]]`, `[roster]`, `[advertise]`, `only_listed_peers` and `meeting_point` in the configuration file.
//! So connecting a cluster restarts no server.

use std::future::pending;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Result, anyhow, ensure};
use clustermesh_client::Client;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::tick::tick;
use clustermesh_process::tls::CertificateEnds;
use clustermesh_process::{LastFault, PemSet};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::info;

use crate::auth::ReadingPeers;
use crate::config::{Config, PeerConfig};
use crate::mesh::peering::{client_config, effective};
use crate::metrics::ControllerMetrics;
use crate::store::Store;

/// Interval at which the file is read.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// A file that has replaced another is usually complete, so it is compared again sooner than one that is written in place.
const REPLACED_SETTLES: Duration = Duration::from_millis(50);

/// The ends of all certificates, also of those for peers that were added later.
#[derive(Debug)]
pub(super) struct Certificates(pub watch::Receiver<Arc<Config>>);

impl Collector for Certificates {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let files = self.0.borrow().all_tls();
        CertificateEnds::new(files).encode(encoder)
    }
}

/// Publishes the running configuration. The result does so again after each change, and never returns.
pub(super) fn start(
    current: watch::Sender<Arc<Config>>,
    mut secret: watch::Receiver<Vec<PeerConfig>>,
    store: &Store,
    readers: &ReadingPeers,
    metrics: &ControllerMetrics,
) -> impl Future<Output = ()> + use<> {
    let (files, mut file) = watch::channel(Arc::clone(&current.borrow()));
    let (store, metrics) = (store.clone(), metrics.clone());
    readers.follow(&file.borrow());
    // The store has these CAs too, and nothing reads the files.
    _ = std::fs::remove_dir_all(file.borrow().roster_folder());
    let mut publisher = Publisher {
        current,
        readers: readers.clone(),
        bundles: PemSet::default(),
    };
    let mut changed = Box::pin(effective::changed(&store));
    publisher.publish(&file.borrow(), &secret.borrow(), &store);
    let publish = async move {
        loop {
            tokio::select! {
                () = &mut changed => changed = Box::pin(effective::changed(&store)),
                Ok(()) = file.changed() => {}
                Ok(()) = secret.changed() => {}
            }
            publisher.publish(
                &file.borrow_and_update(),
                &secret.borrow_and_update(),
                &store,
            );
        }
    };
    async move {
        tokio::select! {
            () = publish => {}
            () = follow_file(files, metrics) => {}
        }
    }
}

struct Publisher {
    current: watch::Sender<Arc<Config>>,
    readers: ReadingPeers,
    bundles: PemSet,
}

impl Publisher {
    fn publish(&mut self, file: &Config, secret: &[PeerConfig], store: &Store) {
        let new = effective::configuration(file, secret, store, &mut self.bundles);
        let old = Arc::clone(&self.current.borrow());
        if new == *old {
            return;
        }
        if new.peers != old.peers {
            info!(peers = ?new.peer_names(), "the configured peers have changed");
        }
        self.readers.follow(&new);
        self.current.send_replace(Arc::new(new));
    }
}

/// Publishes the file's configuration anew whenever it names other peers. Never returns.
async fn follow_file(current: watch::Sender<Arc<Config>>, metrics: ControllerMetrics) {
    let file = current.borrow().file.clone();
    let Some(file) = file else {
        return pending().await;
    };
    let step = Step::new(
        Purpose::Task,
        "cannot reload [[peers]] from the configuration; keeping the previous ones",
    );
    let (mut seen, mut applied, mut last) = (None::<Stamp>, None, LastFault::default());
    loop {
        tick(LOOK_INTERVAL).await;
        let mut stamp = stamp_of(&file);
        if stamp.map(|(inode, ..)| inode) != seen.map(|(inode, ..)| inode) {
            seen = stamp;
            sleep(REPLACED_SETTLES).await;
            stamp = stamp_of(&file);
        }
        // A file that is being written may lack peers, so it must be the same twice.
        let is_settled = std::mem::replace(&mut seen, stamp) == stamp;
        if !is_settled || applied == Some(stamp) {
            continue;
        }
        let (running, path) = (Arc::clone(&current.borrow()), file.clone());
        let read = spawn_blocking(move || changed(&running, Config::load(&path)?)).await;
        match read.map_err(anyhow::Error::from).flatten() {
            Ok(new) => {
                applied = Some(stamp);
                last.clear();
                step.clear();
                if let Some(new) = new {
                    current.send_replace(Arc::new(new));
                }
            }
            Err(error) if last.raise(&error) => {
                metrics.count_failure("reload");
                step.fail(error);
                // The same file may come back.
                applied = None;
            }
            Err(_) => {}
        }
    }
}

/// The inode, time and length of a file.
type Stamp = (u64, Option<SystemTime>, u64);

/// Waking a blocking thread would cost more than this call.
fn stamp_of(file: &Path) -> Option<Stamp> {
    let found = std::fs::metadata(file).ok()?;
    Some((found.ino(), found.modified().ok(), found.len()))
}

/// Returns `running` with the peers of `read`, if these are others.
fn changed(running: &Config, read: Config) -> Result<Option<Config>> {
    let new = Config {
        peers: read.peers.clone(),
        roster: read.roster.clone(),
        only_listed_peers: read.only_listed_peers,
        advertise: read.advertise.clone(),
        meeting_point: read.meeting_point,
        ..running.clone()
    };
    if new == *running {
        return Ok(None);
    }
    // The new peers were checked against these, and belong to that change.
    ensure!(
        read.cluster == running.cluster && read.tls == running.tls,
        "[cluster] or [tls] has changed too, which needs a restart"
    );
    for peer in &read.peers {
        let client = Client::new(&client_config(&read, peer));
        client.map_err(|error| anyhow!("peer {}: {error}", peer.name))?;
    }
    Ok(Some(new))
}
