//! The cluster's CA while the server runs: renewal, rotation and revocation.
//!
//! ```text
//! ca rotate, ca revoke ─▶ orders in the store ─▶ each replica's files ─ Refresh ─▶ files of nodes, VMs, peers and users
//!                              ▲ next stage                                              │
//!                              └──────────── holders in the store ◀─── handshakes ───────┘
//! ```
//!
//! `files` reads and changes this replica's files. `admission` decides what a certificate gets, `records` writes to the store, and
//! `service` answers calls. A server without the CA's key only hands out its trust bundle.

mod admission;
mod authority;
mod conditions;
mod expiries;
mod files;
mod handshakes;
mod records;
mod service;

use std::collections::VecDeque;
use std::sync::Arc;

use clustermesh_decisions::Reader;
use clustermesh_decisions::trust::{Kind, Roster, Seen, keys_of};
use clustermesh_process::{ServerTls, TaskGroup};
use clustermesh_rpc::v1::peer_status::State;
use clustermesh_rpc::v1::trust_server::TrustServer;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::service::RoutesBuilder;

use crate::config::Config;
use crate::mesh::peering::PeerStatuses;
use crate::mesh::planner::Planner;
use crate::mesh::reader::StateReader;
use crate::metrics::{ControllerMetrics, EnrolmentMetrics, Metrics};
use crate::store::Store;

pub use authority::{load_authority, read_signing_key};
pub(crate) use expiries::GatewayCertificates;
pub use files::Files;
pub(crate) use handshakes::FailedHandshakes;

/// The only call that a lapsed certificate may make.
pub const REFRESH: &str = "/clustermesh.v1.Trust/Refresh";

/// The state that the ports, the service and the tasks share.
#[derive(Debug)]
pub struct Trust {
    files: Arc<Files>,
    store: Store,
    peers: PeerStatuses,
    config: watch::Receiver<Arc<Config>>,
    /// `None` without the CA's key.
    lapsed_tls: Option<ServerTls>,
    /// Verified certificates that the store does not have yet.
    unrecorded: Mutex<VecDeque<(Kind, String, Seen)>>,
    /// Why `enrolment.next_ca_cert` cannot be used.
    next_fault: Mutex<Option<String>>,
    pub(crate) failed_handshakes: FailedHandshakes,
    enrolment: EnrolmentMetrics,
    controllers: ControllerMetrics,
}

impl Trust {
    /// Starts no task.
    ///
    /// # Errors
    /// The server's certificate cannot be used.
    pub fn new(
        files: Arc<Files>,
        store: &Store,
        peers: PeerStatuses,
        config: watch::Receiver<Arc<Config>>,
        metrics: &Metrics,
    ) -> anyhow::Result<Arc<Self>> {
        let paths = config.borrow().server_tls_paths();
        let lapsed_tls = files
            .view()
            .signer
            .is_some()
            .then(|| ServerTls::load_for_lapsed(paths));
        Ok(Arc::new(Self {
            files,
            store: store.clone(),
            peers,
            config,
            lapsed_tls: lapsed_tls.transpose()?,
            unrecorded: Mutex::default(),
            next_fault: Mutex::default(),
            failed_handshakes: FailedHandshakes::default(),
            enrolment: metrics.enrolment.clone(),
            controllers: metrics.controllers.clone(),
        }))
    }

    /// Adds the service and the task of a cluster's server.
    pub fn start(
        self: &Arc<Self>,
        planner: &Planner,
        routes: &mut RoutesBuilder,
        tasks: &mut TaskGroup,
    ) {
        let (trust, planner) = (Arc::clone(self), planner.clone());
        if self.lapsed_tls.is_some() {
            tasks.spawn("ca-records", Arc::clone(self).keep_records(planner.clone()));
        }
        routes.add_service(TrustServer::new(service::TrustService { trust, planner }));
    }

    /// Changes with the bundle and with the signing CA.
    #[must_use]
    pub fn version(&self) -> String {
        self.files.view().version.clone()
    }

    /// Reports each change of [`Self::version`].
    pub(crate) fn changes(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.files.changes()
    }

    /// The TLS configuration for clients that call their certificate lapsed.
    #[must_use]
    pub const fn lapsed_tls(&self) -> Option<&ServerTls> {
        self.lapsed_tls.as_ref()
    }

    fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.borrow())
    }

    fn read<T>(&self, read: impl FnOnce(&dyn Reader) -> T) -> T {
        self.store.read(|state| read(&StateReader(state)))
    }

    /// The listed peers whose certificates in use all match.
    fn peers_with_only(&self, matches: impl Fn(&Seen) -> bool) -> Vec<String> {
        let config = self.config();
        let peers = config.listed_peers().filter(|peer| {
            let mut keys = self.read(|reader| keys_of(reader, Kind::Peer, &peer.name));
            keys.retain(|seen| !seen.is_replaced);
            !peer.shared_ca && !keys.is_empty() && keys.iter().all(&matches)
        });
        peers.map(|peer| peer.name.clone()).collect()
    }

    fn roster(&self) -> Roster {
        let config = self.config();
        let peers = config.listed_peers().filter(|peer| !peer.shared_ca);
        let mut synced = self.peers.all(&self.store);
        synced.retain(|peer| peer.state() == State::Synced);
        Roster {
            connected_peers: synced.into_iter().map(|peer| peer.cluster).collect(),
            replicas: self
                .store
                .members()
                .iter()
                .map(|member| replica_name(member.id))
                .collect(),
            peers: peers.map(|peer| peer.name.clone()).collect(),
            only_listed_peers: config.only_listed_peers,
            revoked: self.files.view().revoked.clone(),
        }
    }
}

fn replica_name(id: u64) -> String {
    format!("{id:016x}")
}

pub(crate) fn now_seconds() -> i64 {
    clustermesh_raft::wall_clock() / 1_000
}
