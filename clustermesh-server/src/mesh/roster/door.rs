//! A founder's service for clients of the entry port that have no certificate. In all other clusters it is closed.
//!
//! Handshakes wait in the entry port's pools, and guessers are slowed down as at the enrolment of machines.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use clustermesh_decisions::roster::{Membership, RosterError};
use clustermesh_process::ServerTls;
use clustermesh_process::permits::Permits;
use clustermesh_raft::wall_clock;
use clustermesh_rpc::v1::admission_server::{Admission, AdmissionServer};
use clustermesh_rpc::v1::{RedeemRequest, RosterClaims, StandingRequest, StandingResponse};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::body::Body;
use tonic::{Request, Response, Status};
use tower::ServiceExt as _;
use tracing::{debug, info};

use super::card;
use super::shared::{REQUEST_BYTES_MAX, Shared, now_seconds, refusal, sha256};
use crate::connections::failures::Failures;
use crate::connections::pending::{Evicted, PendingConnection};
use crate::metrics::ReasonLabels;

/// A load balancer may give all newcomers one address.
const CONNECTIONS_OF_ONE_ADDRESS_MAX: usize = 128;
/// Time limit for the handshake, and for the connection after it.
const CONNECTION_LIFE_MAX: Duration = Duration::from_secs(30);
/// A newcomer makes one call after the other.
const STREAMS_MAX: u32 = 2;
const HEADERS_BYTES_MAX: u32 = 16 << 10;

/// Serves those clients.
#[derive(Debug)]
pub struct Door {
    shared: Arc<Shared>,
    /// Loaded for the first client.
    tls: OnceLock<ServerTls>,
    permits: Permits<IpAddr>,
    failures: Arc<Mutex<Failures>>,
}

/// The service for one connection.
struct Visit {
    shared: Arc<Shared>,
    failures: Arc<Mutex<Failures>>,
    from: IpAddr,
}

impl Door {
    /// Connections at once.
    pub const CONNECTIONS_MAX: usize = 512;

    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            tls: OnceLock::new(),
            permits: Permits::new(Self::CONNECTIONS_MAX, CONNECTIONS_OF_ONE_ADDRESS_MAX),
            failures: Arc::default(),
        }
    }

    /// Whether this cluster is a founder.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.shared.config().members.is_founder
    }

    /// Serves a connection from which nothing was read yet. A newcomer may displace it during the handshake, and
    /// afterwards it counts against the limit of `host`.
    pub async fn serve(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
        host: IpAddr,
        (pending, mut evicted): (PendingConnection, Evicted),
    ) {
        let shaken = tokio::select! {
            shaken = self.shake_hands(stream) => shaken,
            () = evicted.told() => return,
        };
        drop(pending);
        let shaken =
            shaken.inspect_err(|error| debug!(%remote, %error, "TLS handshake of a newcomer"));
        let (Ok(tls), Ok(_permit)) = (shaken, self.permits.take(Some(host))) else {
            self.shared.parts.metrics.connections_refused.inc();
            return;
        };
        let visit = Visit {
            shared: Arc::clone(&self.shared),
            failures: Arc::clone(&self.failures),
            from: remote.ip(),
        };
        let admission = AdmissionServer::new(visit).max_decoding_message_size(REQUEST_BYTES_MAX);
        let service = service_fn(move |request: http::Request<Incoming>| {
            let admission = admission.clone();
            async move {
                let answer: Result<http::Response<Body>, !> =
                    admission.oneshot(request.map(Body::new)).await;
                answer
            }
        });
        let connection = http2::Builder::new(TokioExecutor::new())
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEADERS_BYTES_MAX)
            .serve_connection(TokioIo::new(tls), service);
        if let Ok(Err(error)) = timeout(CONNECTION_LIFE_MAX, connection).await {
            debug!(%remote, %error, "connection of a newcomer ended");
        }
    }

    async fn shake_hands(&self, stream: TcpStream) -> anyhow::Result<TlsStream<TcpStream>> {
        let tls = match self.tls.get() {
            Some(tls) => tls,
            None => {
                let loaded =
                    ServerTls::load_for_strangers(self.shared.config().server_tls_paths())?;
                self.tls.get_or_init(|| loaded)
            }
        };
        let handshake = TlsAcceptor::from(tls.config()).accept(stream);
        Ok(timeout(CONNECTION_LIFE_MAX, handshake).await??)
    }
}

impl Visit {
    /// The holder of a real token never waits, because a load balancer may give it the address of a guesser.
    async fn check_secret(&self, name: &str, secret_sha256: &str) -> Result<(), Status> {
        let is_known = || -> Result<bool, Status> {
            let known = self.shared.known()?;
            Ok(known.membership.has_invitation(name, secret_sha256))
        };
        if is_known()? {
            return Ok(());
        }
        let from = self.from;
        let wait = self.failures.lock().wait_seconds(from, wall_clock());
        if let Some(seconds) = wait {
            return Err(Status::resource_exhausted(format!(
                "too many failed attempts from {from}; try again in {seconds} s"
            )));
        }
        // This replica may be behind.
        self.shared.parts.store.linearize().await?;
        if is_known()? {
            return Ok(());
        }
        self.failures.lock().add(from, wall_clock());
        Err(refusal(RosterError::Refused))
    }

    async fn admit(&self, request: RedeemRequest) -> Result<Bytes, Status> {
        let (shared, name, secret) = (&self.shared, request.name, sha256(&request.secret));
        self.check_secret(&name, &secret).await?;
        let (mesh, own) = (
            shared.max_connected_clusters(),
            request.max_connected_clusters,
        );
        if mesh != own {
            return Err(refusal(RosterError::OtherNumbering { mesh, own }));
        }
        let newcomer = card::newcomer(&name, card::received(request.card.unwrap_or_default()))?;
        let redeem = move |membership: &mut Membership, now: i64| -> Result<Bytes, RosterError> {
            membership.redeem(&newcomer, &secret, now)?;
            Ok(membership.offer()?.encode().into())
        };
        if request.dry_run {
            shared.parts.store.linearize().await?;
            let mut membership = shared.known()?.membership.clone();
            return redeem(&mut membership, now_seconds()).map_err(refusal);
        }
        let claims = shared
            .change_by(&format!("{name} at {}", self.from), redeem)
            .await?;
        // The token must stay used after a loss of all replicas. A pending copy is the operator's condition.
        shared.parts.copy.flush().await;
        shared.parts.metrics.admitted.inc();
        info!(cluster = name, from = %self.from, "a cluster has redeemed its invitation");
        Ok(claims)
    }
}

#[tonic::async_trait]
impl Admission for Visit {
    async fn redeem(
        &self,
        request: Request<RedeemRequest>,
    ) -> Result<Response<RosterClaims>, Status> {
        let admitted = self.admit(request.into_inner()).await;
        if let Err(refusal) = &admitted {
            let reason = format!("{:?}", refusal.code());
            let refused = &self.shared.parts.metrics.refused;
            refused.get_or_create(&ReasonLabels { reason }).inc();
        }
        Ok(Response::new(RosterClaims {
            claims: admitted?,
            receipts: Vec::new(),
        }))
    }

    async fn standing(
        &self,
        request: Request<StandingRequest>,
    ) -> Result<Response<StandingResponse>, Status> {
        let (asked, known) = (request.into_inner(), self.shared.known()?);
        let removed = known.roster.has_ended(&asked.name, asked.incarnation);
        Ok(Response::new(StandingResponse { removed }))
    }
}
