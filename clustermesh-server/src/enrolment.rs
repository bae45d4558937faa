//! Enrolment: a proof is exchanged for a short-lived certificate.
//!
//! `port` takes callers without a certificate, `service` answers them and those who renew, `machines` is the operator's
//! side, and `program` hands out the agent for machines. `line` serves the saved lines of groups. `issuers` checks
//! signed tokens of other systems, with `jwt` for the tokens and `jwks` for the keys. `kubernetes` checks those of
//! pods. Both ask by `https`.

mod https;
mod issuers;
mod jwks;
mod jwt;
mod kubernetes;
mod line;
mod machines;
mod port;
mod program;
mod service;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clustermesh_decisions::ClusterSettings;
use clustermesh_process::{ServerTls, TlsPaths};
use clustermesh_rpc::v1::enrolment_server::EnrolmentServer;
use clustermesh_rpc::v1::machines_server::MachinesServer;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::Status;
use tonic::service::{Routes, RoutesBuilder};

use crate::config::Config;
use crate::connections::ports::not_bound;
use crate::mesh::agents::registry::Registry;
use crate::mesh::planner::Planner;
use crate::mesh::store_copy::StoreCopy;
use crate::metrics::EnrolmentMetrics;
use crate::store::Store;
use crate::trust::Trust;

pub use port::{EnrolmentPort, EntryEnrolment};

use issuers::Issuers;
use kubernetes::Kubernetes;
use program::Programs;
use service::EnrolmentService;

/// Largest request of enrolment.
const MAX_REQUEST_BYTES: usize = 64 << 10;

/// Shared by the services of both ports.
#[derive(Debug)]
struct Shared {
    store: Store,
    settings: Arc<ClusterSettings>,
    planner: Planner,
    trust: Arc<Trust>,
    copy: StoreCopy,
    certificate_life: Duration,
    /// How long a machine may be away after its certificate has ended.
    return_seconds: Option<u32>,
    /// Most machines that may wait for the operator.
    requests_max: usize,
    issuers: Issuers,
    /// Checks the tokens of pods.
    kubernetes: Option<Kubernetes>,
    /// Without this, only pods get certificates.
    admits_machines: bool,
    /// The connected nodes.
    sessions: Registry,
    programs: Programs,
    /// Settings that machines add to their configuration.
    agent_settings: String,
    /// How machines reach the port.
    url: Option<String>,
    /// The configuration with the present `[advertise]`.
    current: watch::Receiver<Arc<Config>>,
    tls: TlsPaths,
    client_port: u16,
    metrics: EnrolmentMetrics,
}

impl Shared {
    /// The URL in join commands; `None` if the server knows none.
    fn join_url(&self) -> Result<Option<String>, Status> {
        let urls = self.current.borrow().machines_entry_points();
        let Some(urls) = urls else {
            return Ok(self.url.clone());
        };
        let first = urls.into_iter().next().map(Some);
        first.ok_or_else(|| {
            Status::failed_precondition(
                "machines join by the entry point, which has no address yet: wait for its load balancer, or set \
                 entryPoint.address in the chart, or advertise.endpoints in the server's configuration",
            )
        })
    }
}

/// Adds the calls of certificate holders to the client port and binds the port of those who have none yet. `None` where
/// the configuration has no enrolment. With `enrolment.entry_point`, the entry port gets the same service.
///
/// # Errors
/// The authority or the certificate cannot be used, or the address is taken.
pub async fn start(
    current: watch::Receiver<Arc<Config>>,
    (store, planner, settings, sessions): (&Store, &Planner, &Arc<ClusterSettings>, &Registry),
    trust: &Arc<Trust>,
    copy: &StoreCopy,
    client_port: &mut RoutesBuilder,
    metrics: &EnrolmentMetrics,
) -> anyhow::Result<Option<(EnrolmentPort, Option<EntryEnrolment>)>> {
    let config = Arc::clone(&current.borrow());
    let (Some(section), Some(listen)) = (&config.enrolment, config.listen_enrolment) else {
        return Ok(None);
    };
    let tls = config.server_tls_paths();
    let listener = TcpListener::bind(listen)
        .await
        .map_err(|error| not_bound("listen_enrolment", listen, &error))?;
    let kubernetes = section.kubernetes.clone().map(Kubernetes::new).transpose();
    let shared = Arc::new(Shared {
        store: store.clone(),
        settings: Arc::clone(settings),
        planner: planner.clone(),
        trust: Arc::clone(trust),
        copy: copy.clone(),
        certificate_life: Duration::from_secs(section.certificate_life_seconds.into()),
        return_seconds: section.return_seconds,
        requests_max: usize::try_from(section.requests_max).unwrap_or(usize::MAX),
        issuers: Issuers::new(&config.issuers, config.proxy().as_ref())
            .map_err(anyhow::Error::msg)?,
        kubernetes: kubernetes.context("enrolment.kubernetes.url")?,
        admits_machines: section.machines,
        sessions: sessions.clone(),
        programs: Programs::new(section.program.as_deref()),
        agent_settings: agent_settings(section.agent_settings.as_deref())?,
        url: section.own_url(listener.local_addr()?),
        current,
        tls: tls.clone(),
        client_port: config.listen_client.port(),
        metrics: metrics.clone(),
    });
    let enrolment = || {
        EnrolmentServer::new(EnrolmentService::new(Arc::clone(&shared)))
            .max_decoding_message_size(MAX_REQUEST_BYTES)
    };
    // Connectors renew their certificates and leave as machines do.
    let pods = section.kubernetes.as_ref();
    if section.machines || pods.is_some_and(|of| of.connector_account.is_some()) {
        client_port
            .add_service(enrolment())
            .add_service(MachinesServer::new(machines::MachinesService::new(
                Arc::clone(&shared),
            )));
    }
    let tls = ServerTls::load_for_strangers(tls).context("enrolment")?;
    let routes = Routes::new(enrolment());
    let at_entry = config
        .has_entry_for_machines()
        .then(|| EntryEnrolment::new(tls.clone(), Routes::new(enrolment()), Arc::clone(&shared)));
    let port = EnrolmentPort::new(listener, tls, routes, shared);
    Ok(Some((port, at_entry)))
}

/// The file's text, which must be TOML: otherwise no machine could join.
fn agent_settings(path: Option<&Path>) -> anyhow::Result<String> {
    let Some(path) = path else {
        return Ok(String::new());
    };
    let at = || format!("enrolment.agent_settings {}", path.display());
    let text = std::fs::read_to_string(path).with_context(at)?;
    text.parse::<toml::Table>().with_context(at)?;
    Ok(text)
}

/// Address of a caller without a certificate.
#[derive(Debug, Clone, Copy)]
struct CameFrom(SocketAddr);

/// Marks a request that came by the entry port.
#[derive(Debug, Clone, Copy)]
struct ByEntryPort;
