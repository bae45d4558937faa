//! The Workload API's socket. Pods mount its directory, which stays when the agent restarts.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_api::spiffe::sds::secret_discovery_service_server::SecretDiscoveryServiceServer;
use clustermesh_api::spiffe::spiffe_workload_api_server::SpiffeWorkloadApiServer;
use clustermesh_conditions::catalogue::features::WORKLOAD_API_DOWN;
use clustermesh_node_core::spiffe::Cache;
use clustermesh_node_core::spiffe::authority::AuthorityFix;
use clustermesh_process::Listener;
use clustermesh_process::permits::Permits;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::unix::OwnedReadHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tonic::service::Routes;
use tracing::{debug, info};

use super::api::Api;
use super::attest::Attestor;
use super::jwt::Jwts;
use super::metrics::SpiffeMetrics;
use crate::base::config::Config;
use crate::base::metrics::label;
use crate::contract::findings::Findings;
use crate::contract::node::Node;

/// Limit of connections, and of streams, on this node.
const OPEN_MAX: usize = 8_192;
/// The same for one workload. Each worker process of a pod may have its own.
const OPEN_OF_ONE_MAX: usize = 128;
const STREAMS_PER_CONNECTION_MAX: u32 = 16;
/// Requests are empty, except those about JWTs.
const REQUEST_BYTES_MAX: u32 = 65_535;
/// Envoy lists all its extensions in a request.
const SDS_REQUEST_BYTES_MAX: usize = 128 << 10;
/// A connection is attested once. A refused one is closed after this time, so that a retrying client is attested again.
const REFUSED_LIFE: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Returns the directory of the socket. It contains nothing else.
#[must_use]
pub fn directory(config: &Config) -> PathBuf {
    config.run_dir.join("spiffe")
}

pub(super) fn path(config: &Config) -> PathBuf {
    directory(config).join("workload.sock")
}

/// Serves the API whenever the cluster issues SVIDs.
pub(super) async fn run(
    node: Node,
    findings: Findings,
    cache: watch::Receiver<Cache>,
    jwts: Jwts,
    metrics: SpiffeMetrics,
) {
    let (path, mut changes) = (path(&node.config), cache.clone());
    loop {
        if !changes.borrow().is_on() {
            findings.set(&WORKLOAD_API_DOWN, None);
            let _ = fs::remove_file(&path);
            drop(changes.wait_for(Cache::is_on).await);
        }
        let (socket, attestor) = match listen(&node, &path) {
            Ok(listening) => listening,
            Err(error) => {
                let cause = format!(
                    "cannot serve the Workload API at {}: {error:#}",
                    path.display()
                );
                findings.set(&WORKLOAD_API_DOWN, Some(cause));
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
        };
        findings.set(&WORKLOAD_API_DOWN, None);
        info!(socket = %path.display(), "serving the SPIFFE Workload API");
        let server = Arc::new(Server {
            attestor,
            cache: cache.clone(),
            jwts: jwts.clone(),
            connections: Permits::new(OPEN_MAX, OPEN_OF_ONE_MAX),
            streams: Permits::new(OPEN_MAX, OPEN_OF_ONE_MAX),
            metrics: metrics.clone(),
        });
        let listener = Listener::queueing("the Workload API's socket", socket, OPEN_MAX);
        let is_off = async { drop(changes.wait_for(|cache| !cache.is_on()).await) };
        tokio::select! {
            () = listener.serve_until_dropped(move |stream, _| Arc::clone(&server).serve(stream)) => {}
            () = is_off => info!("the cluster no longer issues SVIDs; the Workload API is closed"),
        }
    }
}

fn listen(node: &Node, path: &Path) -> anyhow::Result<(UnixListener, Attestor)> {
    if let Err(error) = clustermesh_process::raise_file_limit() {
        debug!(%error, "cannot raise the limit of open files");
    }
    let directory = directory(&node.config);
    fs::create_dir_all(&directory)?;
    fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
    // If a socket of an earlier run cannot be removed, `bind` reports it.
    let _ = fs::remove_file(path);
    let socket = UnixListener::bind(path)?;
    // Workloads run as any user. Attestation decides what a caller gets.
    fs::set_permissions(path, Permissions::from_mode(0o666))?;
    let attestor = Attestor::new(node, &socket).context("read a socket's network namespace")?;
    Ok((socket, attestor))
}

struct Server {
    attestor: Attestor,
    cache: watch::Receiver<Cache>,
    jwts: Jwts,
    connections: Permits,
    streams: Permits,
    metrics: SpiffeMetrics,
}

impl Server {
    async fn serve(self: Arc<Self>, stream: UnixStream) {
        let count = |reason| {
            self.metrics
                .refused
                .get_or_create(&label("reason", reason))
                .inc()
        };
        let caller = match self.attestor.attest(&stream).await {
            Ok(caller) => caller,
            Err(error) => {
                count("attestation-failed");
                debug!(
                    error = format!("{error:#}"),
                    "cannot identify a caller of the Workload API"
                );
                return;
            }
        };
        // Callers that are no workload share one quota, because anybody can create namespaces.
        let quota = caller.as_ref().map(|holder| holder.ifindex.to_string());
        let Ok(_permit) = self.connections.take(Some(quota.unwrap_or_default())) else {
            count("connections");
            return;
        };
        let is_refused = caller.is_err();
        let api = Arc::new(Api {
            caller,
            cache: self.cache.clone(),
            jwts: self.jwts.clone(),
            streams: self.streams.clone(),
            metrics: self.metrics.clone(),
        });
        let sds = SecretDiscoveryServiceServer::from_arc(Arc::clone(&api))
            .max_decoding_message_size(SDS_REQUEST_BYTES_MAX);
        let api = SpiffeWorkloadApiServer::from_arc(api)
            .max_decoding_message_size(REQUEST_BYTES_MAX as usize);
        let api = TowerToHyperService::new(Routes::new(api).add_service(sds));
        let (reader, writer) = stream.into_split();
        let io = tokio::io::join(FixedReader(reader, AuthorityFix::default()), writer);
        let mut builder = auto::Builder::new(TokioExecutor::new()).http2_only();
        builder
            .http2()
            .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
            .initial_connection_window_size(REQUEST_BYTES_MAX);
        tokio::select! {
            ended = builder.serve_connection(TokioIo::new(io), api) => if let Err(error) = ended {
                debug!(%error, "a connection to the Workload API has failed");
            },
            () = tokio::time::sleep(REFUSED_LIFE), if is_refused => {}
        }
    }
}

struct FixedReader(OwnedReadHalf, AuthorityFix);

impl AsyncRead for FixedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(context, buffer))?;
        self.1
            .apply(buffer.filled_mut().get_mut(before..).unwrap_or_default());
        Poll::Ready(Ok(()))
    }
}
