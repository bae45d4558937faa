//! Answers `clustermesh troubleshoot FROM TO` and `service status`.
//!
//! The agent opens no port for this. On its server's request it dials the server, which joins that stream to the client's.
//! TLS runs inside, so the agent checks the client's certificate itself.

mod dial;
mod drops;
mod pod_files;
mod request;
mod resolve;
mod service;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clustermesh_client::Client;
use clustermesh_process::identity::{is_responder, user_id};
use clustermesh_process::{Drain, ServerTls};
use clustermesh_rpc::v1::Hello;
use clustermesh_rpc::v1::diagnosis_server::DiagnosisServer;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::service::Routes;
use tracing::debug;

use crate::base::metrics::{Counters, label, metrics};
use crate::contract::feature::Feature;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;
use crate::dns::DnsFeature;
use crate::flows::FlowsFeature;

/// Limits of clients at once, and of calls on one connection.
const CONNECTIONS_MAX: usize = 64;
const STREAMS_MAX: u32 = 2;
/// A connection ends after this time, whatever its client does.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
const QUESTION_BYTES_MAX: usize = 16 << 10;
/// Limit of lookups at once, and of dials. Each takes a thread.
const SENDERS_MAX: usize = 4;

metrics! {
    /// Metrics of the `Diagnosis` service.
    pub struct DiagnosisMetrics in "clustermesh_node" {
        /// Questions of `troubleshoot FROM TO` and `service status`, by `result`: `read`, `sent` (a pod sent packets), `denied` or `busy`
        diagnoses: Counters,
    }
}

/// Calls the server back, and serves the client that waits there.
pub struct DiagnosisFeature {
    node: Node,
    client: Client,
    dns: Arc<DnsFeature>,
    flows: Arc<FlowsFeature>,
    /// A lookup can hang on a pod's file system, which must not stop dials.
    lookups: Arc<Semaphore>,
    dials: Arc<Semaphore>,
    metrics: DiagnosisMetrics,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for DiagnosisFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        Ok(Self {
            node: setup.node.clone(),
            client: setup.client.clone(),
            dns: setup.node.features.get()?,
            flows: setup.node.features.get()?,
            lookups: Arc::new(Semaphore::new(SENDERS_MAX)),
            dials: Arc::new(Semaphore::new(SENDERS_MAX)),
            metrics: DiagnosisMetrics::register(setup.registry),
        })
    }
}

impl Feature for DiagnosisFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        drain.spawn("diagnosis", self.run(drain.clone()));
        Ok(())
    }

    fn hello(&self, hello: &mut Hello) {
        hello.calls_back = true;
    }
}

impl DiagnosisFeature {
    fn count(&self, result: &str) {
        self.metrics
            .diagnoses
            .get_or_create(&label("result", result))
            .inc();
    }

    async fn run(self: Arc<Self>, drain: Drain) {
        let mut requested = self.node.signals.call_backs.subscribe();
        let (mut handled, mut connections) = (0, JoinSet::new());
        loop {
            let total = *requested.borrow_and_update();
            for _ in std::mem::replace(&mut handled, total)..total {
                if connections.len() < CONNECTIONS_MAX {
                    let served = Arc::clone(&self).call_back(drain.clone());
                    connections.spawn(timeout(CONNECTION_LIFETIME, served));
                } else {
                    self.count("busy");
                }
            }
            tokio::select! {
                Ok(()) = requested.changed() => {}
                Some(ended) = connections.join_next() => debug!(?ended, "a call back has ended"),
                () = drain.draining() => return,
            }
        }
    }

    async fn call_back(self: Arc<Self>, drain: Drain) -> anyhow::Result<()> {
        let paths = self
            .node
            .config
            .client()
            .tls
            .context("[server.tls] is missing")?;
        let tls = ServerTls::load(paths)?;
        let stream = self.client.answer_call_back().await?;
        let stream = tls.accept(stream).await?;
        let service = DiagnosisServer::new(service::Service {
            caller: stream.peer_subject().map_err(|reason| anyhow!(reason))?,
            user_id: stream.peer_certificate().and_then(user_id),
            is_responder: stream.peer_certificate().is_some_and(is_responder),
            feature: self,
            drain,
        });
        let routes = Routes::new(service.max_decoding_message_size(QUESTION_BYTES_MAX)).prepare();
        let mut builder = auto::Builder::new(TokioExecutor::new()).http2_only();
        builder.http2().max_concurrent_streams(STREAMS_MAX);
        let connection =
            builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(routes));
        connection.await.map_err(|error| anyhow!("{error}"))
    }
}
