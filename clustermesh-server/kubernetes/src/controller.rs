//! The controller: follows what Kubernetes has. Of several, one does it.
//!
//! The main thread keeps the Lease. The leader has a thread for pods, Services and policies, one for MCS-API, and one for gateways.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clustermesh_api::manifest::ApiKind;
use clustermesh_ca::{Profile, Subject};
use clustermesh_client::TlsPaths;
use clustermesh_cloud::{Cloud, Environment};
use clustermesh_kubernetes_admin::certificates::{POD_RENEWED_AFTER, Pair, issue_for_pod};
use clustermesh_kubernetes_admin::cluster::{self, BACKOFF};
use clustermesh_kubernetes_admin::replace::replace;
use clustermesh_kubernetes_core::custom;
use clustermesh_kubernetes_core::fabric::FabricArgs;
use clustermesh_kubernetes_core::gateway::{Exposure, Update};
use clustermesh_kubernetes_core::objects::{Objects, Seen, Watched};
use clustermesh_kubernetes_core::seen::Object;
use clustermesh_kubernetes_core::translate::Served;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{
    AdminPages, AdminServer, Drain, DrainEnd, LastFault, ReadyToken, Startup, TaskGroup, Tasks,
    shutdown_signal,
};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::Client;
use prometheus_client::registry::Registry;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::warn;

use crate::cloud::CloudArgs;
use crate::cloud::plan::Ranges;
use crate::cloud::run::{CloudMetrics, Keeper as CloudKeeper};
use crate::connections;
use crate::events;
use crate::fronts::write_fronts;
use crate::gateway;
use crate::lease::Leadership;
use crate::statuses::write_statuses;
use crate::threads;
use crate::watch::{Followed, follow_kind};
use crate::writer::{Change, Metrics, Store, Writer, follow_many, routing};

/// Changes that wait; past it the watches wait.
const QUEUE: usize = 1024;
/// Pause between looks for something that another pod makes.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the CA's Secret is read. A rotation keeps the old CA for twice as long.
const CA_INTERVAL: Duration = Duration::from_secs(5);

/// Arguments of `controller`.
#[derive(Clone, Debug, clap::Args)]
pub struct ControllerArgs {
    /// Name of the cluster
    #[arg(long, value_name = "NAME")]
    pub cluster: String,
    /// Port of the cluster's server
    #[arg(long, value_name = "PORT", default_value_t = 12379)]
    pub port: u16,
    /// Services that the mesh serves
    #[arg(long, value_name = "WHICH", value_enum, default_value_t)]
    pub services: Served,
    /// Whether agents serve what kube-proxy would; then the mesh has every Service with an address
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, default_value_t = false)]
    pub replace_kube_proxy: bool,
    /// Serve Ingress and Gateway API, with addresses from this source. Only then does the controller read TLS Secrets
    #[arg(long, value_name = "SOURCE", value_enum)]
    pub gateways: Option<Exposure>,
    /// The nodes run the proxy. Without this, a policy with HTTP rules gets an event
    #[arg(long)]
    pub proxy: bool,
    /// Make CoreDNS forward clusterset.local to the agents
    #[arg(long)]
    pub configure_coredns: bool,
    /// Undo that instead
    #[arg(long)]
    pub restore_coredns: bool,
    /// Read TracingPolicies. Without this they are left to Tetragon
    #[arg(long)]
    pub tracing_policies: bool,
    /// The server has ranges of exportable hosts, so the mesh serves global Services whose endpoints are hosts
    #[arg(long)]
    pub export_hosts: bool,
    /// The nodes have no agents. Connectors carry the exported and imported Services
    #[arg(long)]
    pub connectors: bool,
    /// Services of type LoadBalancer
    #[command(flatten)]
    pub fabric: FabricArgs,
    /// Cloud addresses
    #[command(flatten)]
    pub clouds: CloudArgs,
    /// Namespace of the chart
    #[arg(long, value_name = "NAME", env = "NAMESPACE")]
    pub namespace: String,
    /// Name of this controller; no other one may have it
    #[arg(long, value_name = "NAME", env = "POD_NAME")]
    pub name: String,
    /// Directory for the controller's certificate
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/run/clustermesh-controller"
    )]
    pub out: PathBuf,
    /// Metrics and health in clear; loopback only
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:9966")]
    pub admin: SocketAddr,
    /// Answer `clustermesh-kubernetes check-ready` on this Unix socket
    #[arg(long, value_name = "PATH")]
    pub ready_socket: Option<PathBuf>,
}

/// Runs until SIGTERM; the pages of `drain` end with it.
///
/// # Errors
/// The CA or the controller's own certificate cannot be used, or a task has failed.
pub async fn run(client: Client, args: ControllerArgs, drain: &Drain) -> Result<()> {
    let mut registry = Registry::default();
    let metrics = Metrics::register(&mut registry);
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let cloud = args
        .clouds
        .open(&args.cluster, Environment(variables.collect()))?;
    let cloud = cloud.map(|(cloud, ranges)| {
        (
            Arc::new(cloud),
            ranges,
            CloudMetrics::register(&mut registry),
        )
    });
    let startup = Startup::new();
    let mut found = Some(startup.token("the Lease of the controllers"));
    let pages = AdminPages::new(Arc::new(registry), startup.clone(), Arc::new(|| Ok(())));
    let probes = clustermesh_process::readiness::serve(args.ready_socket.clone(), startup.clone());
    drain.spawn("ready", probes);
    drain.spawn("admin", serve_pages(args.admin, pages, DrainEnd::of(drain)));

    let mut leadership = Leadership::new(&client, &args.namespace, args.name.clone());
    let work = async {
        loop {
            leadership.acquire(|| drop(found.take())).await;
            let (args, metrics, cloud) = (args.clone(), metrics.clone(), cloud.clone());
            let process = Tasks::clone(drain);
            let ready = startup.token("the first complete comparison");
            let lead = threads::run("pods", move || async move {
                let client = Client::try_default().await?;
                lead(&client, &args, metrics, cloud, ready, &process).await
            });
            tokio::select! {
                ended = lead => return ended,
                // Everything is read again when this controller leads again.
                () = leadership.keep() => {}
            }
        }
    };
    let ended = tokio::select! {
        ended = work => return ended,
        failure = drain.failed() => Err(failure.into()),
        signal = shutdown_signal() => signal.map_err(anyhow::Error::from),
    };
    leadership.release().await;
    ended
}

/// Serves the pages as soon as the port is free. Of two controllers on one machine, only one has it.
async fn serve_pages(address: SocketAddr, pages: AdminPages, end: DrainEnd) {
    let mut last = LastFault::default();
    loop {
        match AdminServer::bind(address, pages.clone()).await {
            Ok(server) => return server.serve(end).await,
            Err(error) => {
                if last.raise(&error) {
                    warn!(%address, %error, "no metrics and health until this address is free");
                }
                sleep(LOOK_INTERVAL).await;
            }
        }
    }
}

/// Everything that only one controller does; it ends when it is dropped.
async fn lead(
    client: &Client,
    args: &ControllerArgs,
    metrics: Metrics,
    cloud: Option<(Arc<Cloud>, Ranges, CloudMetrics)>,
    ready: ReadyToken,
    process: &Tasks,
) -> Result<()> {
    let mut tasks = process.group();
    let pair = authority(client, &args.namespace).await;
    let tls = TlsPaths {
        ca: args.out.join("ca.crt"),
        cert: args.out.join("controller.crt"),
        key: args.out.join("controller.key"),
    };
    issue_own(&pair, args, &tls)?;
    let (changed_ca, ca) = tokio::sync::watch::channel(pair);
    tasks.spawn(
        "certificate",
        keep_own_renewed(client.clone(), changed_ca, args.clone(), tls.clone()),
    );
    let store = Store::find(client.clone(), args.cluster.clone(), args.port, tls).await?;
    tasks.spawn("faults", crate::faults::of_controller(store.clone()));
    let (changes, queue) = mpsc::channel(QUEUE);
    let (cluster, objects) = (args.cluster.clone(), changes.clone());
    let supervisor = process.clone();
    let exports = on_own_thread("exports", store.clone(), move |client, store| {
        crate::multicluster::run(client, store, cluster, objects, supervisor)
    });
    tasks.spawn("exports", exports);
    let dns = crate::multicluster::dns::Keeper {
        client: client.clone(),
        store: store.clone(),
        cluster: args.cluster.clone(),
        namespace: args.namespace.clone(),
        configures_coredns: args.configure_coredns,
        restores_coredns: args.restore_coredns,
        notes: Default::default(),
    };
    tasks.spawn(
        "dns-events",
        events::tell(client.clone(), dns.notes.subscribe()),
    );
    tasks.spawn("dns", dns.run());
    let connections = connections::Keeper {
        client: client.clone(),
        store: store.clone(),
        cluster: args.cluster.clone(),
        namespace: args.namespace.clone(),
        ca,
        notes: Default::default(),
    };
    let refusals = events::tell(client.clone(), connections.notes.subscribe());
    tasks.spawn("connection-events", refusals);
    tasks.spawn("connections", connections.run());
    if let Some((cloud, ranges, metrics)) = cloud {
        let keeper = CloudKeeper {
            store: store.clone(),
            cloud,
            ranges,
            metrics,
            notes: Default::default(),
        };
        let (seen, nodes) = mpsc::channel(QUEUE);
        tasks.spawn(
            "cloud-nodes",
            follow_kind::<Node>(client.clone(), (), None, false, seen),
        );
        tasks.spawn(
            "cloud-events",
            events::tell(client.clone(), keeper.notes.subscribe()),
        );
        tasks.spawn("cloud", keeper.run(nodes));
    }
    if let Some(exposure) = args.gateways {
        let (namespace, metrics) = (args.namespace.clone(), metrics.clone());
        let supervisor = process.clone();
        let gateways = on_own_thread("gateways", store.clone(), move |client, store| {
            gateway::run(client, store, namespace, exposure, metrics, supervisor)
        });
        tasks.spawn("gateways", gateways);
    } else {
        // This deletes what an earlier setting has left, private keys included.
        let updates = routing::start(store.clone(), metrics.clone(), &mut tasks);
        let _ = updates.try_send(Update::default());
        // The writer goes on comparing, because a restored snapshot may bring them back.
        tasks.spawn_finite("routing-off", async move { updates.closed().await });
    }
    let (has_runtime, exports_no_hosts) = (args.tracing_policies, !args.export_hosts);
    let (lacks_proxy, own) = (!args.proxy, args.cluster.clone());
    let _ = changes.try_send(Box::new(move |objects| {
        objects.lacks_proxy = lacks_proxy;
        objects.has_runtime = has_runtime;
        objects.exports_no_hosts = exports_no_hosts;
        objects.cluster = own;
    }));
    if args.connectors {
        let namespace = args.namespace.clone();
        let _ = changes.try_send(Box::new(move |objects| objects.use_connectors(namespace)));
    }
    let served = if args.replace_kube_proxy {
        Served::Every
    } else {
        args.services
    };
    let mut writer = Writer::new(store.clone(), args.cluster.clone(), served, metrics);
    let written = writer.is_installing();
    crate::installation::follow(client, &args.namespace, &changes, written, &mut tasks).await?;
    let settings = args.fabric.clone();
    let _ = changes.try_send(Box::new(move |objects| objects.set_fabric(settings)));
    let is_read = |kind: &ApiKind| args.tracing_policies || !custom::is_tracing_policy(kind);
    for kind in custom::kinds().filter(|kind| !is_read(kind)) {
        // An empty list deletes what an earlier setting has left. The watches have not filled the queue yet.
        let _ = changes.try_send(Box::new(move |objects| {
            objects.see_custom(kind, Seen::All(Vec::new()));
        }));
    }
    tasks.spawn(
        "watch",
        follow_many::<Node>(client.clone(), changes.clone()),
    );
    tasks.spawn("watch", follow_many::<Pod>(client.clone(), changes.clone()));
    watch::<Namespace>(&mut tasks, client, &changes);
    watch::<Service>(&mut tasks, client, &changes);
    watch::<EndpointSlice>(&mut tasks, client, &changes);
    watch::<NetworkPolicy>(&mut tasks, client, &changes);
    for kind in custom::kinds().filter(|kind| is_read(kind)) {
        let see = move |objects: &mut Objects, seen| objects.see_custom(kind, seen);
        watch_kind(
            &mut tasks,
            client,
            &changes,
            custom::resource(kind),
            true,
            see,
        );
    }
    for kind in args.fabric.kinds() {
        let see = move |objects: &mut Objects, seen| objects.see_fabric(kind, seen);
        watch_kind(&mut tasks, client, &changes, kind.resource(), true, see);
    }
    tasks.spawn(
        "group",
        crate::group::follow(store.clone(), changes.clone()),
    );
    tasks.spawn(
        "service-events",
        crate::service_events::follow(store, changes.clone()),
    );
    tasks.spawn("events", events::tell(client.clone(), writer.notes()));
    if args.connectors {
        tasks.spawn("fronts", write_fronts(client.clone(), writer.fronts()));
    }
    let statuses = write_statuses(client.clone(), writer.statuses());
    tasks.spawn("load-balancers", statuses);
    tasks.spawn(
        "policy-statuses",
        write_statuses(client.clone(), writer.validities()),
    );
    let set = |all| -> Change { Box::new(move |objects| objects.set_passwords(all)) };
    let passwords =
        crate::passwords::follow(client.clone(), writer.secrets(), changes.clone(), set);
    tasks.spawn("bgp-passwords", passwords);
    writer.run(queue, ready).await;
    Ok(())
}

/// Runs a translator with its own thread, and its own connections to the API server and the store.
async fn on_own_thread<F: Future<Output = ()>>(
    name: &'static str,
    store: Store,
    work: impl FnOnce(Client, Store) -> F + Send + 'static,
) -> Result<()> {
    let connected = move || async move {
        let client = Client::try_default().await?;
        let store = store.reconnect(client.clone())?;
        work(client, store).await;
        anyhow::Ok(())
    };
    threads::run(name, connected).await
}

/// The cluster's CA, which the server's pod makes.
async fn authority(client: &Client, namespace: &str) -> Pair {
    let mut backoff = BACKOFF;
    loop {
        match cluster::authority(client, namespace).await {
            Ok(Some(pair)) => return pair,
            Ok(None) => sleep(LOOK_INTERVAL).await,
            Err(error) => {
                let error = format!("{error:#}");
                warn!(error, "cannot read the cluster's CA; trying again");
                sleep(backoff.pause()).await;
            }
        }
    }
}

fn issue_own(authority: &Pair, args: &ControllerArgs, tls: &TlsPaths) -> Result<()> {
    let own = issue_for_pod(
        authority,
        None,
        Subject::new(Profile::Operator, &args.cluster, &args.name),
    )?;
    replace(&tls.ca, authority.certificate.as_bytes(), 0o600)?;
    replace(&tls.cert, own.certificate.as_bytes(), 0o600)?;
    replace(&tls.key, own.key.as_bytes(), 0o600)
}

async fn keep_own_renewed(
    client: Client,
    held: tokio::sync::watch::Sender<Pair>,
    args: ControllerArgs,
    tls: TlsPaths,
) {
    let mut issued = tokio::time::Instant::now();
    let step = Step::new(Purpose::Task, "cannot renew the controller's certificate");
    loop {
        sleep(CA_INTERVAL).await;
        // The server's pods report a Secret that cannot be read. Renewal goes on with the last CA.
        let read =
            tokio::time::timeout(CA_INTERVAL, cluster::authority(&client, &args.namespace)).await;
        let authority = match read {
            Ok(Ok(Some(stored))) => stored,
            _ => held.borrow().clone(),
        };
        if authority == *held.borrow() && issued.elapsed() < POD_RENEWED_AFTER {
            continue;
        }
        // The client reads changed files by itself.
        let renewed = issue_own(&authority, &args, &tls);
        step.note(&renewed);
        if renewed.is_ok() {
            issued = tokio::time::Instant::now();
            held.send_replace(authority);
        }
    }
}

fn watch<K: Watched + Followed>(
    tasks: &mut TaskGroup,
    client: &Client,
    changes: &mpsc::Sender<Change>,
) {
    watch_kind::<K>(tasks, client, changes, (), false, Objects::see);
}

fn watch_kind<K: Object>(
    tasks: &mut TaskGroup,
    client: &Client,
    changes: &mpsc::Sender<Change>,
    resource: K::DynamicType,
    may_lack: bool,
    see: impl Fn(&mut Objects, Seen<K>) + Copy + Send + 'static,
) {
    let (seen, mut seen_queue) = mpsc::channel(QUEUE);
    tasks.spawn(
        "watch",
        follow_kind(client.clone(), resource, None, may_lack, seen),
    );
    let changes = changes.clone();
    tasks.spawn("watch-queue", async move {
        while let Some(seen) = seen_queue.recv().await {
            let change: Change = Box::new(move |objects| see(objects, seen));
            if changes.send(change).await.is_err() {
                return;
            }
        }
    });
}
