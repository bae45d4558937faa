//! Puts the process together: replica, services, controllers, ports; and takes it down in order.

mod cluster;
mod reload;
mod trim;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clustermesh_decisions::ClusterSettings;
use clustermesh_process::{
    AdminPages, AdminServer, ClientTls, DrainEnd, DrainTrigger, ServerTls, Startup, TaskGroup,
    Tasks, drain,
};
use clustermesh_raft::{
    Data, NoTransport, Node, Replica, ReplicaConfig, ReplicaHandler, Transport,
};
use clustermesh_rpc::v1::inspection_server::InspectionServer;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tonic::service::Routes;
use tracing::{info, warn};

use crate::auth::ReadingPeers;
use crate::certificates;
use crate::client_port::gateway::Gateway;
use crate::client_port::grpc::Services;
use crate::client_port::pages::Pages;
use crate::client_port::serve::{ClientPort, ClientPortParts, Strangers};
use crate::config::Config;
use crate::connections::ports::not_bound;
use crate::disk;
use crate::etcd;
use crate::history::{self, Events, History};
use crate::inspection::InspectionService;
use crate::mesh::conditions::Monitor;
use crate::mesh::gossip::Gossip;
use crate::mesh::replica_health::ReplicaHealth;
use crate::mesh::store_copy::{Secrets, StoreCopy};
use crate::metrics::{Metrics, ReplicaPortMetrics};
use crate::replication::{GrpcTransport, ReplicaPort};
use crate::response_budget::ResponseBudget;
use crate::secrets;
use crate::store::{Store, TokioReplica};
use crate::trust::{Files, Trust};
use cluster::Base;

/// A server that answers.
#[derive(Debug)]
pub struct Server {
    store: Store,
    history: Option<History>,
    client_address: SocketAddr,
    clear_address: Option<SocketAddr>,
    admin_address: SocketAddr,
    enrolment_address: Option<SocketAddr>,
    /// The port of the other replicas outlasts the drain.
    replica_tasks: TaskGroup,
    /// Until the drain.
    trigger: Option<DrainTrigger>,
    drain_deadline: Duration,
    tasks: TaskGroup,
    supervisor: Tasks,
}

impl Server {
    /// Starts everything and returns once the server is ready.
    ///
    /// # Errors
    /// When data, certificates or addresses cannot be used.
    pub fn start(config: &Config) -> BoxFuture<'_, anyhow::Result<Self>> {
        // The crate that awaits an `async fn` compiles it, with all tasks that it spawns and all of openraft. Behind a box,
        // the program and each test program link this crate's copy.
        Box::pin(Self::assemble(config))
    }

    async fn assemble(config: &Config) -> anyhow::Result<Self> {
        let ca_files = Files::open(config);
        let tls =
            ServerTls::load_with(config.server_tls_paths(), certificates::client_port(config))?;
        let settings = config
            .cluster
            .as_ref()
            .map(|cluster| cluster.settings())
            .transpose()?;
        let settings = settings.map(|settings| ClusterSettings {
            machine_networks: config
                .enrolment
                .as_ref()
                .map_or_else(Vec::new, |section| section.machine_networks.clone()),
            ..settings
        });
        let (metrics, mut registry) = Metrics::registered();
        let (reloads, current) = watch::channel(Arc::new(config.clone()));
        registry.register_collector(Box::new(reload::Certificates(current.clone())));
        let startup = Startup::new();
        let records_token = startup.token("records");
        let (trigger, drain) = drain();
        let supervisor = Tasks::clone(&drain);
        let (mut tasks, mut replica_tasks) = (drain.group(), drain.group());

        if settings.is_some() {
            tasks.spawn("ca-files", Arc::clone(&ca_files).keep());
        }
        // Before the replica, which may need a newer CA to reach its group.
        let api = config
            .store_copy
            .as_ref()
            .map(secrets::client)
            .transpose()?;
        let secret_peers = secrets::start(config, api.as_ref(), &ca_files, &mut tasks).await?;
        let api = api.map(Secrets::new);
        let gossip = Gossip {
            replicas: ReplicaHealth::new(metrics.history_failing.clone()),
            ..Gossip::default()
        };
        let statuses = gossip.peers.clone();
        let port_metrics = metrics.replica_port.clone();
        let history = History::new(config, &metrics);
        let opening = Box::pin(start_replica(
            config,
            history.as_ref(),
            &gossip,
            port_metrics,
            &mut replica_tasks,
        ));
        let replica = AdminServer::during(config.listen_admin, "store", opening).await?;
        let compacts = config.compaction.mode != crate::config::CompactionMode::Off;
        let store = Store::new(replica, config.auth_token_ttl_seconds, compacts);
        tasks.spawn("space", store.clone().keep_space());
        metrics.register_store(&mut registry, store.clone());
        let copy = StoreCopy::start(
            &current,
            api.clone(),
            &store,
            &metrics.controllers,
            &mut tasks,
        )
        .await;
        let reading_peers = ReadingPeers::default();
        let reload = reload::start(
            reloads,
            secret_peers,
            &store,
            &reading_peers,
            &metrics.controllers,
        );
        tasks.spawn("reload", reload);

        let trust = Trust::new(
            ca_files,
            &store,
            statuses.clone(),
            current.clone(),
            &metrics,
        )?;
        let health = {
            let store = store.clone();
            Arc::new(move || store.health())
        };
        await_vote(&store, &startup, &mut tasks);
        let pages = AdminPages::new(Arc::new(registry), startup.clone(), health);
        let admin = AdminServer::bind(config.listen_admin, pages.clone())
            .await
            .map_err(|error| not_bound("listen_admin", config.listen_admin, &error))?;
        let admin_address = admin.local_addr()?;
        // Metrics and health outlast the drain.
        drain.spawn("admin", admin.serve(DrainEnd::of(&drain)));

        let mut routes = Routes::builder();
        let budget = ResponseBudget::new(metrics.answers.clone());
        let progress = Duration::from_millis(config.watch_progress_notify_interval_ms);
        let of = (&store, etcd::OwnUrls::of(config));
        etcd::add_services(&mut routes, of, &budget, &metrics, &drain, progress);
        etcd::add_reflection(&mut routes)?;
        routes.add_service(InspectionServer::new(InspectionService {
            store: store.clone(),
            current: current.clone(),
        }));
        history::start(
            history.as_ref(),
            (config, api),
            (&store, &metrics),
            &mut routes,
            &mut tasks,
        );
        let recorded = settings.as_ref().filter(|_| history.is_some());
        let monitor = Monitor::new(
            &metrics,
            gossip.replicas.clone(),
            gossip.faults.clone(),
            Arc::clone(&trust),
            copy.clone(),
        );
        let events = recorded.map(|cluster| {
            Events::new(
                store.clone(),
                gossip.clone(),
                monitor.clone(),
                cluster.name.clone(),
            )
        });
        let (enrolment_address, strangers) = match settings {
            Some(settings) => {
                let base = Base {
                    config,
                    current,
                    store: &store,
                    trust: &trust,
                    copy: &copy,
                    metrics: &metrics,
                    drain: &drain,
                };
                cluster::start(
                    base,
                    settings,
                    gossip,
                    monitor,
                    records_token,
                    &mut routes,
                    &mut tasks,
                )
                .await?
            }
            None => {
                drop(records_token);
                tasks.spawn("conditions", monitor.watch_plain_store(store.clone()));
                (None, Strangers::default())
            }
        };
        if let Some(events) = events {
            events.start(&mut tasks).await;
        }
        let services = Services::new(
            routes.routes(),
            store.clone(),
            budget.clone(),
            reading_peers,
            statuses,
            copy,
        );
        tasks.spawn("open-calls", services.check_open_calls());
        let port = ClientPort::bind(
            config.listen_client,
            config.listen_client_clear,
            config.listen_entry,
            ClientPortParts {
                tls,
                trust,
                store: store.clone(),
                services,
                gateway: Gateway::new(budget, config.limits.request_timeout())?,
                pages: Pages::new(store.clone(), pages),
                cluster: config.cluster.as_ref().map(|cluster| cluster.name.clone()),
                limits: config.limits.clone(),
                strangers,
                metrics: metrics.serve.clone(),
            },
        )
        .await?;
        let client_address = port.local_addr()?;
        let clear_address = port.clear_addr()?;
        if let Some(address) = clear_address {
            warn!(%address, "listen_client_clear: every process of this machine may read and write everything");
        }
        tasks.spawn("trim", trim::run(drain.clone()));
        tasks.spawn(
            "disk",
            disk::watch(store.clone(), config.data_dir.clone(), drain.clone()),
        );
        tasks.spawn("client-port", port.serve(drain));
        // Otherwise this is said when it is true.
        if store.check_leader().is_ok() {
            info!(client = %client_address, admin = %admin_address, cluster_id = %format_args!("{:016x}", store.cluster_id()), "server is ready");
        }
        Ok(Self {
            store,
            history,
            client_address,
            clear_address,
            admin_address,
            enrolment_address,
            replica_tasks,
            trigger: Some(trigger),
            drain_deadline: Duration::from_secs(config.drain_seconds),
            tasks,
            supervisor,
        })
    }

    /// Address of the client port.
    #[must_use]
    pub fn client_address(&self) -> SocketAddr {
        self.client_address
    }

    /// Address of the client port in clear.
    #[must_use]
    pub fn clear_address(&self) -> Option<SocketAddr> {
        self.clear_address
    }

    /// Address of metrics and health.
    #[must_use]
    pub fn admin_address(&self) -> SocketAddr {
        self.admin_address
    }

    /// Address where machines and nodes get certificates.
    #[must_use]
    pub fn enrolment_address(&self) -> Option<SocketAddr> {
        self.enrolment_address
    }

    /// The store.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Resolves when the replica has stopped by itself, or a task has failed.
    pub async fn failed(&self) -> anyhow::Error {
        let replica = self.store.replica();
        tokio::select! {
            () = replica.stopped() => anyhow!("the replica stopped by itself; its log says why"),
            task = replica.panicked() => anyhow!("task `{task}` panicked; this is a bug, please report it"),
            failure = self.supervisor.failed() => failure.into(),
        }
    }

    /// Ends calls and streams, then the tasks. The replica goes on.
    pub async fn drain(&mut self) {
        // Another replica leads before this one takes no more calls.
        self.store.replica().resign().await;
        if let Some(trigger) = self.trigger.take() {
            trigger.drain(self.drain_deadline).await;
        }
        self.tasks.shutdown().await;
    }

    /// Ends calls and streams, then the tasks, then the replica.
    pub async fn shutdown(mut self) {
        self.drain().await;
        self.store.replica().shutdown().await;
        if let Some(history) = &self.history {
            history.write(&self.store).await;
        }
        self.replica_tasks.shutdown().await;
    }
}

/// How this replica is reached.
pub(crate) fn own_node(config: &Config) -> Node {
    let cluster = config.cluster.as_ref();
    let listen = config.listen_client;
    let client_url = match &config.replica {
        _ if !listen.ip().is_unspecified() => Some(format!("https://{listen}")),
        // "Every address" is none that a client could use.
        Some(section) => section.client_url_at(listen.port()),
        None => None,
    };
    let mut node = Node {
        name: cluster
            .map_or("default", |cluster| &cluster.name)
            .to_owned(),
        client_urls: client_url.into_iter().collect(),
        ..Node::default()
    };
    if let Some(section) = &config.replica {
        node.name.clone_from(&section.name);
        node.replica_url = section.own_url();
    }
    let configured = config.own_client_urls();
    if !configured.is_empty() {
        node.client_urls = configured.to_vec();
    }
    node
}

/// Makes a group of one of this replica's data; see [`Replica::force_new_cluster`].
///
/// # Errors
/// When the data folder holds no replica or cannot be changed, or another replica of the group is up.
pub async fn force_new_cluster(config: &Config) -> anyhow::Result<()> {
    let cluster = config.cluster.as_ref();
    let name = cluster.map_or("", |cluster| cluster.name.as_str());
    let transport: Arc<dyn Transport> = match &config.replica {
        Some(section) => {
            let tls = ClientTls::load(section.tls_paths(&config.tls))?;
            Arc::new(GrpcTransport::new(tls))
        }
        None => Arc::new(NoTransport),
    };
    TokioReplica::force_new_cluster(&config.data_dir, name, own_node(config), transport)
        .await
        .with_context(|| format!("data_dir {}", config.data_dir.display()))
}

fn yield_now() -> BoxFuture<'static, ()> {
    Box::pin(tokio::task::yield_now())
}

/// Starts the replica, and before it the port that the others of its group reach.
async fn start_replica(
    config: &Config,
    history: Option<&History>,
    gossip: &Gossip,
    metrics: ReplicaPortMetrics,
    tasks: &mut TaskGroup,
) -> anyhow::Result<TokioReplica> {
    let cluster = config.cluster.as_ref().map(|cluster| cluster.name.clone());
    let name = cluster.as_deref().unwrap_or("");
    let mut replica = ReplicaConfig::new(Data::Folder(config.data_dir.clone()), name);
    replica.node = own_node(config);
    replica.on_apply = history.map(History::on_apply);
    replica.yield_now = Some(yield_now);
    replica.auto_compaction = config
        .compaction
        .policy()
        .map_err(|(key, reason)| anyhow!("{key}: {reason}"))?;
    replica.quota_bytes = config.quota_bytes;
    replica.snapshot_log_bytes = config.snapshot_log_bytes;
    let context = || format!("data_dir {}", config.data_dir.display());
    let Some(section) = &config.replica else {
        return Replica::start(replica).await.with_context(context);
    };
    replica.start = section.start();
    replica.heartbeat = section.heartbeat();
    replica.election_timeout = section.election_timeout();
    let paths = section.tls_paths(&config.tls);
    let handler = ReplicaHandler::default();
    let gossip = gossip.clone();
    handler.on_aside(move |from, message| gossip.take(from, message));
    let fits = certificates::replica_port(config);
    let server_tls = ServerTls::load_with(paths.clone(), fits.clone())?;
    let port = ReplicaPort::bind(
        section.listen_peer,
        server_tls,
        cluster,
        handler.clone(),
        metrics,
    )
    .await
    .map_err(|error| not_bound("replica.listen_peer", section.listen_peer, &error))?;
    info!(peers = %port.local_addr()?, name = section.name, "waiting for the group");
    tasks.spawn("replica-port", port.serve());
    let transport = Arc::new(GrpcTransport::new(ClientTls::load_with(paths, fits)?));
    let urls = transport.urls.clone();
    let replica = TokioReplica::start_with(replica, transport, &handler)
        .await
        .with_context(context)?;
    tasks.spawn(
        "replica-urls",
        urls.follow(replica.clone(), config.tls.cert.clone()),
    );
    Ok(replica)
}

/// A joining replica is ready only once it votes. Readiness lets a drain stop the next replica, and the quorum then needs this one.
fn await_vote(store: &Store, startup: &Startup, tasks: &mut TaskGroup) {
    const POLL: Duration = Duration::from_millis(50);
    if store.awaits_vote() {
        let (store, token) = (store.clone(), startup.token("vote"));
        tasks.spawn_finite("await-vote", async move {
            while store.awaits_vote() {
                tokio::time::sleep(POLL).await;
            }
            drop(token);
        });
    }
}
