//! Copies of peers: one task per configured peer, and the end of those that are not configured any more.

mod accept;
mod access;
mod addresses;
mod batch;
mod credentials;
mod dates;
mod discovery;
pub(crate) mod effective;
mod error;
mod history;
mod imports;
mod incarnations;
mod legs;
mod link;
mod listing;
mod meeting;
mod moved;
mod offer;
mod own_nodes;
mod pool;
mod proxy;
mod refusals;
mod reverse;
mod status;
mod switch;
mod sync;
mod timing;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::keys::RecordKey;
use clustermesh_client::{Client, ClientConfig, ClientError, Route};
use clustermesh_decisions::peering::{
    CidrOwners, CopyQuota, PeerCopyState, accept_config, aliases, forget, relay,
};
use clustermesh_decisions::{ClusterSettings, Reader, Tie};
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, TaskGroup, Tasks};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::block_in_place;
use tracing::{info, warn};

use crate::config::{Config, Origin, PeerConfig, url_of};
use crate::mesh::peering::writer::Writer;
use crate::mesh::planner::Planner;
use crate::mesh::reader::LiveReader;
use crate::metrics::{ClusterLabels, PeeringMetrics};
use crate::retried;
use crate::store::Store;

pub use discovery::DiscoveryService;
pub(crate) use offer::TUNNELS_PER_PEER_MAX;
pub use pool::Pools;
pub use reverse::ReverseTunnelService;
pub use status::PeerStatuses;

static LINKS: Step = Step::new(Purpose::Task, "cannot use a peer's new settings");

/// Pause before the copy of a peer that is not configured any more is removed again after a failure.
const FORGET_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// All peers of this server.
#[derive(Debug)]
pub struct Peering {
    shared: Arc<Shared>,
    links: Vec<(PeerConfig, link::Link)>,
}

/// Shared by the peers' tasks.
#[derive(Debug)]
struct Shared {
    store: Store,
    planner: Planner,
    settings: Arc<ClusterSettings>,
    /// Owners of the pod CIDRs. When one peer releases a range, another's claim may become acceptable.
    owners: tokio::sync::Mutex<CidrOwners>,
    /// Cluster ids in use by peers, with their names.
    ids: Mutex<BTreeMap<u32, String>>,
    /// How much of each peer is copied.
    quota: CopyQuota,
    terms: Mutex<Arc<Terms>>,
    statuses: PeerStatuses,
    offers: Arc<reverse::Offers>,
    pools: Pools,
    metrics: PeeringMetrics,
}

/// Everything that depends on the list of peers, which changes while the server runs.
#[derive(Debug)]
struct Terms {
    settings: ClusterSettings,
    configured: BTreeSet<String>,
    /// Peers whose orders about other clusters do not count here.
    unheeded: BTreeSet<String>,
    roster_revision: i64,
    incarnations: BTreeMap<String, String>,
}

impl Terms {
    fn of(config: &Config, settings: &ClusterSettings) -> Arc<Self> {
        let unheeded = config.peers.iter().filter(|peer| !peer.follow_evacuations);
        Arc::new(Self {
            settings: config.with_peers(settings.clone()),
            configured: config.peer_names().into_iter().collect(),
            roster_revision: config.members.revision,
            incarnations: config.members.incarnations.clone(),
            unheeded: unheeded.map(|peer| peer.name.clone()).collect(),
        })
    }

    /// Whether an order of the peer `teller` about `cluster` counts here.
    fn may_evacuate(&self, teller: &str, cluster: &str) -> bool {
        let settings = &self.settings;
        let is_within = Tie::lets_evacuate(settings.tie(teller), settings.tie(cluster));
        !self.unheeded.contains(teller) && (is_within || cluster == settings.name)
    }
}

impl Shared {
    fn terms(&self) -> Arc<Terms> {
        Arc::clone(&self.terms.lock())
    }

    fn link(
        self: &Arc<Self>,
        config: &Config,
        peer: &PeerConfig,
    ) -> Result<link::Link, ClientError> {
        let client = client_config(config, peer);
        let route = route_out(config, peer, &self.pools).or_else(|| self.offers.route(peer));
        self.statuses.add(peer, &client, route.clone())?;
        link::Link::new(Arc::clone(self), peer, client, route)
    }

    /// Runs work that takes a pass over a whole copy, for one peer at a time. On a worker of the runtime, or under the state's lock,
    /// a large copy would hold up Raft's heartbeats until the group elects another leader, which then starts the same work.
    async fn judge<T>(&self, work: impl FnOnce(&mut CidrOwners, &dyn Reader) -> T) -> T {
        let mut owners = self.owners.lock().await;
        block_in_place(|| work(&mut owners, &LiveReader(&self.store)))
    }

    /// Frees the id and the ranges of a former peer. Every replica does that, because each may lead later.
    async fn release(&self, name: &str) {
        self.statuses.remove(name);
        self.offers.forget(name);
        self.owners.lock().await.release_cluster(name);
        self.ids.lock().retain(|_, holder| holder != name);
        let labels = ClusterLabels {
            cluster: name.to_owned(),
        };
        self.metrics.synced.remove(&labels);
        self.metrics.revision.remove(&labels);
    }
}

impl Peering {
    /// Checks addresses and certificates of all configured peers.
    ///
    /// # Errors
    /// When one cannot be used.
    pub fn new(
        config: &Config,
        settings: &Arc<ClusterSettings>,
        store: &Store,
        planner: &Planner,
        statuses: &PeerStatuses,
        metrics: &PeeringMetrics,
        tasks: &Tasks,
    ) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared {
            store: store.clone(),
            planner: planner.clone(),
            settings: Arc::clone(settings),
            owners: tokio::sync::Mutex::new(CidrOwners::new(settings)),
            ids: Mutex::new(BTreeMap::new()),
            quota: CopyQuota {
                records_max: config.limits.max_records_per_peer,
                bytes_max: config.limits.max_bytes_per_peer,
            },
            terms: Mutex::new(Terms::of(config, settings)),
            statuses: statuses.clone(),
            offers: reverse::Offers::new(store.clone(), config.server_tls_paths(), tasks),
            pools: Pools::new(&statuses.addresses, metrics, tasks),
            metrics: metrics.clone(),
        });
        let mut links = Vec::new();
        for peer in &config.peers {
            match shared.link(config, peer) {
                Ok(link) => links.push((peer.clone(), link)),
                // No other cluster's entry may keep this server from starting.
                Err(error) if peer.origin != Origin::File => {
                    LINKS.fail(format_args!("{}: {error}", peer.name))
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Self { shared, links })
    }

    /// The connections to meeting points, which the relay's links share.
    #[must_use]
    pub fn pools(&self) -> Pools {
        self.shared.pools.clone()
    }

    /// The service for peers that can only dial out.
    #[must_use]
    pub fn reverse_tunnels(
        &self,
        current: watch::Receiver<Arc<Config>>,
        drain: Drain,
    ) -> ReverseTunnelService {
        ReverseTunnelService {
            offers: Arc::clone(&self.shared.offers),
            paces: Mutex::default(),
            movable: Arc::default(),
            current,
            drain,
        }
    }

    /// The service by which peers exchange their addresses.
    #[must_use]
    pub fn discovery(&self, current: watch::Receiver<Arc<Config>>) -> DiscoveryService {
        DiscoveryService {
            store: self.shared.store.clone(),
            statuses: self.shared.statuses.clone(),
            current,
        }
    }

    /// Copies until the drain begins, and follows the peers of `current`. Links of unchanged peers are not touched.
    pub async fn run(self, mut current: watch::Receiver<Arc<Config>>, drain: Drain) {
        // Ours come first; what changes while the stored copies are taken up is seen by the follower.
        drop(own_nodes::take_up(&self.shared).await);
        self.take_up_stored().await;
        let discovery = self.discovery(current.clone());
        let Self { shared, mut links } = self;
        let (mut tasks, mut forgetting) = (drain.group(), drain.group());
        tasks.spawn("own-nodes", own_nodes::follow(Arc::clone(&shared)));
        tasks.spawn("waiting-offers", Arc::clone(&shared.offers).check_waiting());
        // A group for each, so that one link can be awaited when it is replaced.
        let mut running: Vec<(PeerConfig, TaskGroup)> = Vec::new();
        let mut offerers = offer::Offerers::default();
        loop {
            offerers.follow(&current.borrow(), &shared.pools, &drain);
            let forget = forget_others(Arc::clone(&shared), shared.terms());
            forgetting.spawn_finite("former-peers", forget);
            let note = incarnations::note(Arc::clone(&shared), shared.terms());
            forgetting.spawn_finite("incarnations", note);
            for (peer, link) in links.drain(..) {
                let mut group = drain.group();
                if peer.origin != Origin::Roster {
                    let follow =
                        credentials::follow(Arc::clone(&shared), current.clone(), peer.clone());
                    group.spawn("peer-credentials", follow);
                }
                let publish = access::publish(Arc::clone(&shared), current.clone(), peer.clone());
                group.spawn("peer-access", publish);
                group.spawn("peer-link", link.run(discovery.clone()));
                running.push((peer, group));
            }
            tokio::select! {
                () = drain.draining() => break,
                Ok(()) = current.changed() => {}
            }
            let config = Arc::clone(&current.borrow_and_update());
            forgetting.shutdown().await;
            let terms = Terms::of(&config, &shared.settings);
            for (peer, mut group) in std::mem::take(&mut running) {
                if config.peers.contains(&peer) {
                    running.push((peer, group));
                    continue;
                }
                group.shutdown().await;
                // A replica may see a replacement only after the leader has removed the old copy.
                let before = shared.terms().incarnations.get(&peer.name).cloned();
                let both = before.as_ref().zip(terms.incarnations.get(&peer.name));
                if !terms.configured.contains(&peer.name)
                    || both.is_some_and(|(old, new)| old != new)
                {
                    shared.release(&peer.name).await;
                }
            }
            *shared.terms.lock() = terms;
            LINKS.clear();
            for peer in &config.peers {
                if running.iter().any(|(known, _)| known == peer) {
                    continue;
                }
                match shared.link(&config, peer) {
                    Ok(link) => links.push((peer.clone(), link)),
                    Err(error) => LINKS.fail(format_args!("{}: {error}", peer.name)),
                }
            }
        }
        drop(offerers);
        for (_, group) in &mut running {
            group.shutdown().await;
        }
        forgetting.shutdown().await;
        tasks.shutdown().await;
    }

    /// Peers whose copies stand in the store keep their ids and pod CIDRs against newcomers, whoever connects first.
    async fn take_up_stored(&self) {
        let terms = self.shared.terms();
        for name in &terms.configured {
            let key = RecordKey::ClusterConfig {
                cluster: name.clone(),
            }
            .to_bytes();
            self.shared.judge(|owners, reader| {
                let Some(stored) = reader.get(&key) else {
                    return;
                };
                let chosen = aliases::stored(reader, &terms.settings, name);
                let relayed = relay::entry(reader, &terms.settings, name);
                let (value, mut ids) = (Some(&stored.value[..]), self.shared.ids.lock());
                match accept_config(&terms.settings, name, value, &ids, chosen.as_ref(), relayed) {
                    Ok(peer) => {
                        ids.insert(peer.cluster_id, name.clone());
                        // Only its claims matter here; what has to change is found again when the peer is connected.
                        drop(PeerCopyState::restore(peer, owners, reader));
                    }
                    Err(error) => {
                        warn!(
                            peer = name,
                            %error,
                            "the peer's stored configuration is no longer accepted; its cluster id and pod CIDRs \
                             are not reserved until it connects with an accepted one"
                        );
                    }
                }
            }).await;
        }
    }
}

pub(crate) fn client_config(config: &Config, peer: &PeerConfig) -> ClientConfig {
    ClientConfig {
        endpoints: match peer.endpoints.as_slice() {
            [] => vec![reverse::ENDPOINT.to_owned()],
            listed => listed.iter().map(|endpoint| url_of(endpoint)).collect(),
        },
        tls: Some(config.peer_tls(peer)),
        server_name: peer.server_name.clone(),
    }
}

/// Connects to a founder, or to another peer with endpoints.
///
/// # Errors
/// None of them answers.
pub async fn connect_to(config: &Config, peer: &PeerConfig) -> Result<Client, ClientError> {
    let mut client = client_config(config, peer);
    // Otherwise all members would depend on its first entry point.
    let first = rand::random_range(0..client.endpoints.len());
    client.endpoints.rotate_left(first);
    Client::connect_through(&client, proxy::route(config)).await
}

/// Returns the route to a peer that is dialled through meeting points or a proxy.
fn route_out(config: &Config, peer: &PeerConfig, pools: &Pools) -> Option<Arc<dyn Route>> {
    if peer.via.is_empty() {
        let entry = peer.entry_points().next();
        return entry.and_then(|_| proxy::route(config));
    }
    let route = meeting::Meetings::new(config, peer, pools);
    Some(Arc::new(route))
}

/// The same for the relay's links, which all keep to one meeting point. So their dials show whether that one works.
pub(crate) fn relay_route(
    config: &Config,
    peer: &PeerConfig,
    statuses: &PeerStatuses,
    pools: &Pools,
) -> Option<Arc<dyn Route>> {
    let route = route_out(config, peer, pools)?;
    let Some(meeting_point) = peer.via.names().next() else {
        return Some(route);
    };
    Some(Arc::new(meeting::Reported {
        route,
        peer: peer.name.clone(),
        meeting_point: meeting_point.to_owned(),
        statuses: statuses.clone(),
    }))
}

/// Removes the copies of clusters that are no peers any more.
async fn forget_others(shared: Arc<Shared>, terms: Arc<Terms>) {
    loop {
        let gone: Vec<String> = shared.store.read(|state| {
            let cursors = state.peer_cursors().map(|cursor| cursor.cluster.clone());
            cursors
                .filter(|cluster| !terms.configured.contains(cluster))
                .collect()
        });
        // After a change of the roster, this task begins again.
        if gone.is_empty() || !effective::is_current(&shared.store, terms.roster_revision) {
            return;
        }
        if shared.store.leading_term().is_none() {
            tokio::time::sleep(FORGET_RETRY_PAUSE).await;
            continue;
        }
        let mut failed = false;
        for cluster in gone {
            match drain_copy(&shared, &cluster).await {
                Ok(records) => info!(cluster, records, "not a peer any more, its copy is removed"),
                Err(status) => {
                    failed = true;
                    retried::failed(
                        "cannot remove the records of a former peer",
                        format_args!("{cluster}: {}", status.message()),
                    );
                }
            }
        }
        if !failed {
            return;
        }
        tokio::time::sleep(FORGET_RETRY_PAUSE).await;
    }
}

/// Deletes all that is copied of `cluster`, then its cursor; the number of records.
async fn delete_copy(shared: &Shared, cluster: &str) -> Result<usize, tonic::Status> {
    let mut writer = Writer::new(shared, cluster).await?;
    let changes = shared
        .judge(|owners, reader| forget(cluster, owners, reader))
        .await;
    let records = changes.len();
    writer.unsync();
    writer.write(changes).await?;
    history::note(&shared.store, cluster, None).await;
    addresses::forget(&shared.store, cluster).await?;
    writer.forget().await?;
    shared.ids.lock().retain(|_, name| name != cluster);
    Ok(records)
}

/// The same for a former peer, which also loses its id and its addresses here.
async fn drain_copy(shared: &Shared, cluster: &str) -> Result<usize, tonic::Status> {
    accept::retire_aliases(shared, cluster).await?;
    delete_copy(shared, cluster).await
}
