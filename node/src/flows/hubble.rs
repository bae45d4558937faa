//! Hubble's API: the latest flows of this node with their names, and new ones as they come. Local clients use a Unix
//! socket. `hubble-relay` and other clients with a certificate use a TCP port.
//!
//! While it is enabled, the kernel programs write records all the time, so that clients can also read past flows.

mod disk;
mod export;
mod metrics;
mod observer;
mod otlp;
mod port;
mod recorder;
mod remote_pods;
mod service;
mod summary;

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use clustermesh_api::HUBBLE_DESCRIPTOR_SET;
use clustermesh_api::hubble::observer::observer_server::ObserverServer;
use clustermesh_api::hubble::peer::peer_server::PeerServer;
use clustermesh_client::Client;
use clustermesh_ebpf::abi::IDENTITY_WORLD;
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_observer::{OutsideNames, Seen, dns_words};
use clustermesh_process::{Drain, ServerTls};
use prometheus_client::metrics::counter::Counter;
use tokio::net::UnixListener;
use tokio::sync::{Semaphore, watch};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tracing::{error, warn};

use crate::base::metrics::{Counters, metrics};
use crate::base::root_socket::listen_for_root;
use crate::contract::node::Node;
use crate::contract::reconciler::Reconciler;
use crate::flows::config::Hubble;
use crate::flows::{EveryPacket, Flows};
use crate::policy::PolicyFeature;

use disk::Disk;
pub(crate) use export::{Export, Lines};
pub use metrics::HubbleMetrics;
use observer::Observer;
use otlp::Otlp;
use recorder::{Names, Recorder};
use remote_pods::RemotePods;
use service::Service;
pub use summary::Summary;

/// Service name with which Hubble's clients ask for the observer's health. It differs from the protobuf name.
const HEALTH_NAME: &str = "hubble.server.Observer";
/// Limit of clients that read flows at once.
const CLIENTS_MAX: usize = 16;
/// Limit of clients that watch nodes at once.
const RELAYS_MAX: usize = 16;

/// Directory of the history, in the state directory.
pub(super) const HISTORY_DIR: &str = "flows";

metrics! {
    /// Metrics of the delivery of flows.
    pub struct ExportMetrics in "clustermesh_node" {
        /// Flow records that the agent was too slow to keep for Hubble's clients
        lost_flows: Counter,
        /// Flows sent to the collector in `hubble.otlp`, by whether it has taken them
        sent_flows: Counters,
    }
}

/// Everything that recording and serving flows needs.
pub struct Handles {
    /// This node. Its records have the names of remote pods, labels of identities, and other nodes.
    pub node: Node,
    /// Flow records.
    pub flows: Flows,
    /// The server, which knows the pods that the records leave out.
    pub client: Client,
    /// Marks the flows that audit mode would drop.
    pub policy: Arc<PolicyFeature>,
    /// Counts flows that are lost or exported.
    pub metrics: ExportMetrics,
    /// Names of outside addresses, as the resolver learns them.
    pub outside: Outside,
    /// Sums of the flows, for the session.
    pub summary: Summary,
    /// Ends streams.
    pub drain: Drain,
}

/// Information from the node's resolver: names of addresses outside the mesh for flows, and counters. Clones share it.
#[derive(Clone)]
pub struct Outside {
    names: Arc<Mutex<OutsideNames>>,
    metrics: HubbleMetrics,
}

impl Outside {
    /// Creates it without any names.
    #[must_use]
    pub fn new(metrics: HubbleMetrics) -> Self {
        Self {
            names: Arc::default(),
            metrics,
        }
    }

    /// Learns names from an upstream resolver's answer.
    pub fn learn(&self, answer: &[u8]) {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.learn(answer);
    }

    /// Counts an answer to that client.
    pub fn count(&self, reconciler: &Reconciler, client: IpAddr, answer: &[u8]) {
        if let Some(words) = dns_words(answer) {
            let model = reconciler.model();
            let pod = model.as_ref().and_then(|model| model.pod_at(client));
            self.metrics.count_dns(pod.map(Arc::as_ref), &words);
        }
    }

    fn name(&self, flows: &mut [Seen]) {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        for seen in flows {
            let record = &seen.record;
            if record.source_identity == IDENTITY_WORLD {
                seen.source.outside = names.of(ip(&record.source));
            }
            if record.destination_identity == IDENTITY_WORLD {
                seen.destination.outside = names.of(ip(&record.destination));
            }
        }
    }
}

/// The bound socket, and the recorder, which already receives records.
pub struct Server {
    listener: UnixListener,
    tls: Option<ServerTls>,
    recorder: Recorder,
    _every_packet: Option<EveryPacket>,
    disk: Disk,
    otlp: Option<Otlp>,
    observer: Arc<Observer>,
}

impl Server {
    /// Reads the flows of earlier runs, makes the kernel programs write records, and binds the socket, for root only.
    ///
    /// # Errors
    /// The ring cannot be mapped, the socket cannot be made, or the certificate cannot be read.
    pub fn open(handles: Handles) -> anyhow::Result<Self> {
        let Node {
            config,
            signals,
            reconciler,
            inputs,
            pods,
            ..
        } = handles.node;
        let socket = std::path::absolute(config.section::<Hubble>().socket(&config.run_dir))
            .context("hubble.socket")?;
        let listener = listen_for_root(&socket)?;
        let tls = match config.client().tls {
            Some(paths) if config.section::<Hubble>().port != 0 => Some(ServerTls::load(paths)?),
            None if config.section::<Hubble>().port != 0 => {
                warn!("without [server.tls] Hubble's clients reach this node by its socket only");
                None
            }
            _ => None,
        };
        let (disk, history) = Disk::open(
            config.state_dir.join(HISTORY_DIR),
            config.section::<Hubble>().flows_kept,
        );
        let observer = Arc::new(Observer {
            node_name: format!("{}/{}", config.cluster, config.node),
            socket,
            has_port: tls.is_some(),
            reconciler,
            signals,
            inputs,
            policy: handles.policy,
            history: Mutex::new(history),
            news: watch::Sender::new(()),
            clients: Arc::new(Semaphore::new(CLIENTS_MAX)),
            relays: Arc::new(Semaphore::new(RELAYS_MAX)),
            started: Instant::now(),
            drain: handles.drain,
            config,
        });
        let otlp = match observer.config.section::<Hubble>().otlp.as_str() {
            "" => None,
            url => {
                let sent = handles.metrics.sent_flows.clone();
                let otlp = Otlp::new(url, &observer.node_name, sent);
                Some(otlp.context("hubble.otlp")?)
            }
        };
        let is_exact = observer.config.section::<Hubble>().repeat_seconds == 0;
        let every_packet = is_exact.then(|| handles.flows.every_packet()).transpose()?;
        let records = handles.flows.listen()?;
        let recorder = Recorder::new(
            Arc::clone(&observer),
            records,
            pods,
            Names {
                outside: handles.outside,
                remote_pods: RemotePods::new(handles.client),
            },
            handles.summary,
            handles.metrics.lost_flows,
        );
        Ok(Self {
            listener,
            tls,
            recorder,
            _every_packet: every_packet,
            disk,
            otlp,
            observer,
        })
    }

    /// Records flows and serves clients until the drain.
    pub async fn serve(self) {
        let observer = self.observer;
        let recorded = tokio::spawn(self.recorder.run());
        tokio::spawn(self.disk.follow(Arc::clone(&observer), recorded));
        if let Some(export) = Export::of(&observer.config.section::<Hubble>()) {
            tokio::spawn(export.run(Arc::clone(&observer)));
        }
        if let Some(otlp) = self.otlp {
            tokio::spawn(otlp.run(Arc::clone(&observer)));
        }
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter
            .set_service_status(HEALTH_NAME, ServingStatus::Serving)
            .await;
        let service = Service::new(Arc::clone(&observer));
        let mut routes = Routes::new(health)
            .add_service(ObserverServer::new(service.clone()))
            .add_service(PeerServer::new(service));
        match (reflection().build_v1(), reflection().build_v1alpha()) {
            (Ok(v1), Ok(v1alpha)) => routes = routes.add_service(v1).add_service(v1alpha),
            (Err(error), _) | (_, Err(error)) => {
                warn!(%error, "Hubble's clients cannot ask for the description of the API");
            }
        }
        let drain = observer.drain.clone();
        if let Some(tls) = self.tls {
            let (observer, routes, drain) = (Arc::clone(&observer), routes.clone(), drain.clone());
            tokio::spawn(async move {
                port::serve(&observer.config, tls, routes, drain).await;
            });
        }
        let served = tonic::transport::Server::builder()
            .add_routes(routes)
            .serve_with_incoming_shutdown(UnixListenerStream::new(self.listener), async move {
                drain.draining().await;
            })
            .await;
        if let Err(error) = served {
            error!(%error, "Hubble's socket is not served any more");
        }
    }
}

/// Describes the API to clients such as `grpcurl`.
fn reflection<'a>() -> tonic_reflection::server::Builder<'a> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(HUBBLE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

fn now_unix_ns() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| u64::try_from(now.as_nanos()).unwrap_or(u64::MAX))
}
