//! Starts Hubble's tasks: the recorder, the exports, and the servers on the socket and the port.

use std::sync::Arc;

use anyhow::Context as _;
use clustermesh_api::HUBBLE_DESCRIPTOR_SET;
use clustermesh_api::hubble::observer::observer_server::ObserverServer;
use clustermesh_api::hubble::peer::peer_server::PeerServer;
use clustermesh_process::{Drain, Listener, ServerTls};
use tokio::net::UnixListener;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tracing::warn;

use super::disk::Disk;
use super::observer::Observer;
use super::otlp::Otlp;
use super::recorder::Recorder;
use super::service::Service;
use super::{Export, HISTORY_DIR, Outside, port};
use crate::base::config::Config;
use crate::base::root_socket::{listen_for_root, serve_grpc};
use crate::flows::FlowsFeature;
use crate::flows::config::Hubble;
use crate::runtime::RuntimeFeature;

/// Service name with which Hubble's clients ask for the observer's health. It differs from the protobuf name.
const HEALTH_NAME: &str = "hubble.server.Observer";

/// Reads the flows of earlier runs, makes the eBPF programs write records, and binds the socket, for root only.
pub fn start(feature: &FlowsFeature, outside: Outside, drain: &Drain) -> anyhow::Result<()> {
    let config = &feature.node.config;
    let settings = config.section::<Hubble>();
    let socket = std::path::absolute(settings.socket(&config.run_dir)).context("hubble.socket")?;
    let listener = listen_for_root("Hubble's socket", &socket)?;
    let tls = port_tls(config)?;
    let (disk, history) = Disk::open(config.state_dir.join(HISTORY_DIR), settings.flows_kept);
    let node = feature.node.clone();
    let observer = Observer::new(node, socket, tls.is_some(), history, drain.clone());
    let observer = Arc::new(observer);
    if !settings.otlp.is_empty() {
        let sent = feature.metrics.sent_flows.clone();
        let otlp = Otlp::new(&settings.otlp, "flows", sent).context("hubble.otlp")?;
        drain.spawn("hubble-otlp", otlp.export_flows(Arc::clone(&observer)));
    }
    if let Some(export) = Export::to(&settings.export_file, &settings) {
        drain.spawn("hubble-export", export.export_flows(Arc::clone(&observer)));
    }
    let is_exact = settings.repeat_seconds == 0;
    let every_packet = is_exact.then(|| feature.flows.every_packet()).transpose()?;
    let records = feature.flows.listen(drain)?;
    let recorder = Recorder::new(feature, Arc::clone(&observer), records, outside)?;
    let recorded = drain.spawn("hubble-recorder", async move {
        let _every_packet = every_packet;
        recorder.run().await;
    });
    drain.spawn("hubble-disk", disk.follow(Arc::clone(&observer), recorded));
    let runtime = Arc::clone(&feature.runtime);
    drain.spawn("hubble", serve(observer, runtime, listener, tls));
    Ok(())
}

/// Opens only the port, for process events.
pub fn start_without_flows(feature: &FlowsFeature, drain: &Drain) -> anyhow::Result<()> {
    let (config, runtime) = (
        Arc::clone(&feature.node.config),
        Arc::clone(&feature.runtime),
    );
    if let Some(tls) = port_tls(&config)? {
        let served = port::serve(config, tls, Routes::default(), runtime, drain.clone());
        drain.spawn("hubble-port", served);
    }
    Ok(())
}

/// Returns `None` if the port stays closed.
fn port_tls(config: &Config) -> anyhow::Result<Option<ServerTls>> {
    Ok(match config.tls_files() {
        _ if config.section::<Hubble>().port == 0 => None,
        Some(paths) => Some(ServerTls::load(paths)?),
        None => {
            warn!("without [server.tls] Hubble's clients reach this node by its socket only");
            None
        }
    })
}

async fn serve(
    observer: Arc<Observer>,
    runtime: Arc<RuntimeFeature>,
    listener: Listener<UnixListener>,
    tls: Option<ServerTls>,
) -> anyhow::Result<()> {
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
    if let Some(tls) = tls {
        let config = Arc::clone(&observer.node.config);
        drain.spawn(
            "hubble-port",
            port::serve(config, tls, routes.clone(), runtime, drain.clone()),
        );
    }
    serve_grpc(listener, routes, drain).await
}

/// Describes the API to clients such as `grpcurl`.
fn reflection<'a>() -> tonic_reflection::server::Builder<'a> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(HUBBLE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
