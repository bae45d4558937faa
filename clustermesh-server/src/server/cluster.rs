//! Parts that a cluster's server has beyond a plain store: its own records, services for agents and operators,
//! controllers, peers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::limits::MAX_GRPC_RECV_BYTES;
use clustermesh_client::tunnel::MESSAGE_BYTES_MAX;
use clustermesh_decisions::ClusterSettings;
use clustermesh_decisions::allocate::Start;
use clustermesh_process::{Drain, ReadyToken, TaskGroup, Tasks};
use clustermesh_rpc::v1::agent_tunnel_server::AgentTunnelServer;
use clustermesh_rpc::v1::mesh_server::MeshServer;
use clustermesh_rpc::v1::node_session_server::NodeSessionServer;
use clustermesh_rpc::v1::peer_discovery_server::PeerDiscoveryServer;
use clustermesh_rpc::v1::reverse_tunnel_server::ReverseTunnelServer;
use tokio::sync::watch;
use tonic::service::RoutesBuilder;
use tracing::{info, warn};

use crate::client_port::serve::Strangers;
use crate::config::Config;
use crate::enrolment;
use crate::mesh::agents::ledgers::Ledgers;
use crate::mesh::agents::session::NodeSessionService;
use crate::mesh::agents::stream::AgentStreamService;
use crate::mesh::agents::{balance, membership};
use crate::mesh::api::MeshService;
use crate::mesh::conditions::Monitor;
use crate::mesh::controllers::{
    active_clusters, allocations, drills, egress, machines, own_records, services, sessions,
};
use crate::mesh::gossip::Gossip;
use crate::mesh::peering::{DiscoveryService, Peering, effective};
use crate::mesh::planner::Planner;
use crate::mesh::relay::RelayService;
use crate::mesh::roster;
use crate::mesh::store_copy::StoreCopy;
use crate::mesh::tunnel::TunnelService;
use crate::metrics::Metrics;
use crate::retried;
use crate::spiffe::{Issuer, SvidService};
use crate::store::Store;
use crate::trust::Trust;

/// Pause before the own records are written again, while the group has no leader.
const OWN_RECORDS_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Everything that several of these parts need.
#[derive(Clone)]
struct ClusterParts {
    settings: Arc<ClusterSettings>,
    planner: Planner,
    ledgers: Arc<Ledgers>,
    gossip: Gossip,
    membership: watch::Receiver<membership::Published>,
    /// The configuration with the present peers. `settings` says nothing about peers.
    current: watch::Receiver<Arc<Config>>,
    agent_port: u16,
    spiffe: Option<Arc<Issuer>>,
}

/// Parts of every server.
pub(super) struct Base<'a> {
    pub config: &'a Config,
    pub current: watch::Receiver<Arc<Config>>,
    pub store: &'a Store,
    pub trust: &'a Arc<Trust>,
    pub copy: &'a StoreCopy,
    pub metrics: &'a Metrics,
    pub drain: &'a Drain,
}

/// Starts everything, and drops `token` once the own records are written. Returns the address where machines and nodes
/// get certificates, and the entry port's services for clients without one.
pub(super) async fn start(
    base: Base<'_>,
    settings: ClusterSettings,
    gossip: Gossip,
    monitor: Monitor,
    token: ReadyToken,
    routes: &mut RoutesBuilder,
    tasks: &mut TaskGroup,
) -> anyhow::Result<(Option<SocketAddr>, Strangers)> {
    let Base {
        config,
        current,
        store,
        trust,
        copy,
        metrics,
        drain,
    } = base;
    let running = Arc::clone(&current.borrow());
    let spiffe = Issuer::load(&running).map_err(|reason| anyhow::anyhow!("spiffe: {reason}"))?;
    let settle = config
        .cluster
        .as_ref()
        .map_or(0, |cluster| cluster.settle_seconds);
    let start = Start {
        settle_ms: u64::from(settle) * 1000,
        random: rand::random(),
    };
    let planner = Planner::start(store.clone(), settings.clone(), start, drain);
    let parts = ClusterParts {
        ledgers: Ledgers::new(
            store.clone(),
            planner.clone(),
            settings.clone(),
            gossip.sessions.clone(),
            start.settle_ms,
        ),
        planner,
        gossip,
        membership: membership::publish(current.clone(), store, Arc::clone(trust), tasks),
        current,
        agent_port: config
            .cluster
            .as_ref()
            .map_or(0, |cluster| cluster.agent_port),
        spiffe: spiffe.map(Arc::new),
        settings: Arc::new(settings),
    };
    let written = match store.check_leader() {
        Ok(()) => write_own(store, &parts).await,
        Err(status) => Err(status),
    };
    match written {
        Ok(()) => drop(token),
        Err(status) if may_pass(store, &status) => {
            tasks.spawn_finite(
                "own-records",
                write_own_later(store.clone(), parts.clone(), token, status),
            );
        }
        Err(status) => anyhow::bail!("own records: {}", status.message()),
    }
    add_services(routes, &parts, store, metrics, drain);
    let mesh = MeshService::new(
        store.clone(),
        Arc::clone(&parts.settings),
        parts.planner.clone(),
        parts.gossip.clone(),
        monitor,
        parts.current.clone(),
        drain.clone(),
    );
    tasks.spawn("conditions", mesh.clone().watch_conditions());
    tasks.spawn("peer-denials", mesh.clone().watch_denials());
    routes.add_service(MeshServer::new(mesh).max_decoding_message_size(MAX_GRPC_RECV_BYTES));
    let replicas = parts.gossip.replicas.clone();
    let relay = RelayService::new(
        store,
        replicas,
        parts.current.clone(),
        &metrics.relay,
        drain,
    );
    routes.add_service(relay.clone());
    let sessions = &parts.gossip.sessions;
    let of = (store, &parts.planner, &parts.settings, sessions);
    trust.start(&parts.planner, routes, tasks);
    let current = parts.current.clone();
    let ports = enrolment::start(current, of, trust, copy, routes, &metrics.enrolment).await?;
    let (port, at_entry) = ports.unzip();
    let mut enrolment_address = None;
    if let Some(port) = port {
        let address = port.local_addr()?;
        info!(%address, "listening for machines and nodes that request certificates");
        enrolment_address = Some(address);
        tasks.spawn("enrolment-port", port.serve(drain.clone()));
    }
    start_controllers(tasks, &parts, store, metrics, drain);
    tasks.spawn_finite(
        "announce",
        own_records::announce(
            store.clone(),
            parts.planner.clone(),
            Arc::clone(&parts.settings),
            Duration::from_secs(settle.into()),
            metrics.controllers.clone(),
            drain.clone(),
        ),
    );
    let running = Arc::clone(&parts.current.borrow());
    let peering = Peering::new(
        &running,
        &parts.settings,
        store,
        &parts.planner,
        &parts.gossip.peers,
        &metrics.peering,
        drain,
    )?;
    tasks.spawn(
        "relay",
        relay.run(parts.gossip.peers.clone(), peering.pools()),
    );
    let tunnels = peering.reverse_tunnels(parts.current.clone(), drain.clone());
    routes.add_service(
        ReverseTunnelServer::new(tunnels).max_decoding_message_size(2 * MESSAGE_BYTES_MAX),
    );
    let discovery = PeerDiscoveryServer::new(peering.discovery(parts.current.clone()));
    routes.add_service(discovery.max_decoding_message_size(DiscoveryService::MESSAGE_BYTES_MAX));
    tasks.spawn("peering", peering.run(parts.current.clone(), drain.clone()));
    let of_roster = roster::Parts {
        settings: Arc::clone(&parts.settings),
        name: parts.settings.name.clone(),
        store: store.clone(),
        planner: parts.planner.clone(),
        trust: Arc::clone(trust),
        copy: copy.clone(),
        current: parts.current.clone(),
        faults: parts.gossip.faults.clone(),
        metrics: metrics.roster.clone(),
        tasks: Tasks::clone(drain),
    };
    let strangers = Strangers {
        enrolment: at_entry.flatten(),
        door: Some(roster::start(of_roster, routes, tasks)),
    };
    tasks.spawn("own-peers", follow_peers(store.clone(), parts));
    Ok((enrolment_address, strangers))
}

/// Temporary reason why the own records cannot be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    /// The other replicas are not up, or elect another leader. Serializable reads are served meanwhile.
    NoLeader,
    /// Nobody may write until it is disarmed.
    Alarm,
    /// The configuration contradicts the stored records.
    Settings,
}

impl Obstacle {
    fn of(store: &Store, refusal: &tonic::Status) -> Self {
        let alarm = store.read(|state| state.alarms().next().is_some());
        if alarm && store.check_leader().is_ok() {
            Self::Alarm
        } else if refusal.code() == tonic::Code::FailedPrecondition {
            Self::Settings
        } else {
            Self::NoLeader
        }
    }

    fn tell(self, refusal: &tonic::Status) {
        let error = refusal.message();
        match self {
            Self::NoLeader => warn!(
                error,
                "the group has no leader: only serializable reads are served, the server is ready later"
            ),
            Self::Settings => warn!(
                error,
                "the configuration contradicts the store: this server accepts no node and no manifest"
            ),
            Self::Alarm => warn!(
                error,
                "an alarm stands: writes are refused until its cause is gone and it is disarmed (clustermesh alarm list)"
            ),
        }
    }
}

/// Whether the group may accept the same write a little later.
fn may_pass(store: &Store, status: &tonic::Status) -> bool {
    use tonic::Code;
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
        || store.check_leader().is_err()
        || Obstacle::of(store, status) == Obstacle::Alarm
}

/// Writes the own records once nothing keeps them from it; the first attempt ended with `refusal`.
async fn write_own_later(
    store: Store,
    parts: ClusterParts,
    token: ReadyToken,
    mut refusal: tonic::Status,
) {
    let mut token = Some(token);
    let mut told = None;
    loop {
        let obstacle = Obstacle::of(&store, &refusal);
        if told != Some(obstacle) {
            obstacle.tell(&refusal);
            told = Some(obstacle);
        }
        // An operator must reach the server to disarm the alarm.
        if obstacle == Obstacle::Alarm && own_records::are_there(&store, &parts.settings) {
            token = None;
        }
        tokio::time::sleep(OWN_RECORDS_RETRY_PAUSE).await;
        match write_own(&store, &parts).await {
            Ok(()) => break,
            Err(status) => refusal = status,
        }
    }
    if token.is_some() {
        info!("the group takes writes, the server is ready");
    }
}

/// Writes the records that a cluster's server needs before it is ready.
async fn write_own(store: &Store, parts: &ClusterParts) -> Result<(), tonic::Status> {
    store
        .seed_auth(crate::auth::seed(&parts.settings.name))
        .await?;
    let config = effective::caught_up(store, &parts.current).await?;
    let settings = config.with_peers(ClusterSettings::clone(&parts.settings));
    // The own records end the limit of seven days, so the machines that it has barred must be revoked first.
    if config
        .enrolment
        .as_ref()
        .is_none_or(|section| section.return_seconds.is_none())
    {
        own_records::revoke_lapsed(&parts.planner, &parts.settings).await?;
    }
    own_records::write(&parts.planner, &settings, parts.spiffe.as_deref()).await
}

/// Writes the own records again when the peers change, because they name the group and the peers with `allow_overlap`. Never returns.
async fn follow_peers(store: Store, parts: ClusterParts) {
    let mut current = parts.current.clone();
    while current.changed().await.is_ok() {
        while let Err(status) = write_own(&store, &parts).await {
            retried::failed("cannot record a change of the peers", status.message());
            tokio::time::sleep(OWN_RECORDS_RETRY_PAUSE).await;
        }
    }
    std::future::pending().await
}

fn add_services(
    routes: &mut RoutesBuilder,
    parts: &ClusterParts,
    store: &Store,
    metrics: &Metrics,
    drain: &Drain,
) {
    let stream = AgentStreamService::new(
        store.clone(),
        parts.settings.name.clone(),
        parts.settings.id,
        parts.current.clone(),
        metrics.watch.clone(),
        Arc::clone(&parts.ledgers),
        drain.clone(),
    );
    let session = NodeSessionService::new(
        store.clone(),
        Arc::clone(&parts.settings),
        parts.planner.clone(),
        parts.gossip.sessions.clone(),
        parts.membership.clone(),
        metrics.sessions.clone(),
        drain.clone(),
    );
    let tunnel = TunnelService::new(
        store.clone(),
        parts.settings.name.clone(),
        parts.agent_port,
        session.call_backs(),
        drain.clone(),
    );
    if let Some(issuer) = parts.spiffe.clone() {
        routes.add_service(SvidService::server(
            issuer,
            store.clone(),
            metrics.spiffe.clone(),
        ));
    }
    routes
        .add_service(stream)
        .add_service(
            AgentTunnelServer::new(tunnel).max_decoding_message_size(2 * MESSAGE_BYTES_MAX),
        )
        .add_service(
            NodeSessionServer::new(session).max_decoding_message_size(MAX_GRPC_RECV_BYTES),
        );
}

fn start_controllers(
    tasks: &mut TaskGroup,
    parts: &ClusterParts,
    store: &Store,
    metrics: &Metrics,
    drain: &Drain,
) {
    tasks.spawn(
        "heartbeat",
        own_records::beat(
            store.clone(),
            parts.planner.clone(),
            metrics.controllers.clone(),
            drain.clone(),
        ),
    );
    tasks.spawn_finite("settle", Arc::clone(&parts.ledgers).settle());
    tasks.spawn(
        "identities",
        allocations::run(
            store.clone(),
            parts.planner.clone(),
            Arc::clone(&parts.settings),
            metrics.allocations.clone(),
            metrics.controllers.clone(),
        ),
    );
    tasks.spawn(
        "egress",
        egress::follow_nodes(
            store.clone(),
            parts.planner.clone(),
            Arc::clone(&parts.settings),
            parts.gossip.sessions.clone(),
            metrics.controllers.clone(),
            drain.clone(),
        ),
    );
    tasks.spawn(
        "services",
        services::run(
            store.clone(),
            Arc::clone(&parts.settings),
            metrics.controllers.clone(),
            drain.clone(),
        ),
    );
    tasks.spawn(
        "machines",
        machines::forget(
            store.clone(),
            parts.planner.clone(),
            Arc::clone(&parts.settings),
            parts.gossip.sessions.clone(),
            metrics.controllers.clone(),
            drain.clone(),
        ),
    );
    tasks.spawn(
        "active-clusters",
        active_clusters::follow_peers(
            store.clone(),
            parts.planner.clone(),
            metrics.controllers.clone(),
            drain.clone(),
        ),
    );
    tasks.spawn(
        "drills",
        drills::expire(
            store.clone(),
            parts.planner.clone(),
            metrics.controllers.clone(),
            drain.clone(),
        ),
    );
    if let Some(issuer) = parts.spiffe.clone() {
        let (config, planner) = (parts.current.clone(), parts.planner.clone());
        let refused = metrics.spiffe_files_refused.clone();
        let rotate = issuer.rotate(
            config,
            store.clone(),
            planner,
            metrics.spiffe.clone(),
            refused,
        );
        tasks.spawn("spiffe-rotation", rotate);
    }
    let gossip = parts.gossip.clone();
    tasks.spawn(
        "session-balance",
        balance::run(
            gossip.sessions.clone(),
            metrics.sessions.clone(),
            drain.clone(),
        ),
    );
    tasks.spawn("gossip", gossip.tell_others(store.clone(), drain.clone()));
    tasks.spawn(
        "sessions",
        sessions::keep_true(
            store.clone(),
            parts.planner.clone(),
            parts.gossip.sessions.clone(),
            metrics.sessions.clone(),
            drain.clone(),
        ),
    );
}
