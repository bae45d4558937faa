//! `clustermesh.v1.Svids`: signs the SPIFFE certificates and tokens of workloads. The private keys are read from files and
//! never enter the store, so no client, peer or snapshot has them.

mod files;
mod issuer;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clustermesh_api::limits::MAX_SVIDS_PER_MINUTE;
use clustermesh_api::records::{SpiffeTrust, check_audiences};
use clustermesh_ca::{CaError, Request as SigningRequest};
use clustermesh_decisions::spiffe::rotation::{self, NoSigner};
use clustermesh_decisions::spiffe::{Asked, SigningRate, SvidRefused, dns_name, identify};
use clustermesh_process::Stopwatch;
use clustermesh_rpc::v1::svids_server::{Svids, SvidsServer};
use clustermesh_rpc::v1::{SignJwtRequest, SignJwtResponse, SignSvidRequest, SignSvidResponse};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tonic::{Request, Response, Status};

use crate::auth::{Caller, PERMISSION_DENIED};
use crate::mesh::reader::StateReader;
use crate::metrics::{ReasonLabels, SpiffeMetrics};
use crate::store::Store;
pub use issuer::Issuer;

/// Enough for two names, and a signing request with any key or all audiences.
const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// The metric's label, and the answer.
type Refusal = (&'static str, Status);

fn no_signer(error: NoSigner) -> Refusal {
    (
        error.reason(),
        Status::failed_precondition(error.to_string()),
    )
}

fn malformed(error: impl ToString) -> Refusal {
    ("malformed", Status::invalid_argument(error.to_string()))
}

fn internal(error: CaError) -> Refusal {
    ("internal", Status::internal(error.to_string()))
}

/// Returns the configured life, cut to whole seconds that the key allows.
fn life(seconds: u32, max_ms: i64) -> (u32, Duration) {
    let seconds = seconds.min(u32::try_from(max_ms / 1_000).unwrap_or(u32::MAX));
    (seconds, Duration::from_secs(seconds.into()))
}

/// The service.
#[derive(Debug)]
pub struct SvidService {
    issuer: Arc<Issuer>,
    store: Store,
    x509_rate: Mutex<SigningRate>,
    /// Workloads cause these requests, and must not hold up the others.
    jwt_rate: Mutex<SigningRate>,
    clock: Stopwatch,
    metrics: SpiffeMetrics,
}

impl SvidService {
    /// Signs with `issuer` for the Workloads in `store`.
    #[must_use]
    pub fn server(issuer: Arc<Issuer>, store: Store, metrics: SpiffeMetrics) -> SvidsServer<Self> {
        let service = Self {
            issuer,
            store,
            x509_rate: Mutex::default(),
            jwt_rate: Mutex::default(),
            clock: Stopwatch::start(),
            metrics,
        };
        SvidsServer::new(service).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    /// Returns the SPIFFE ID that the caller may have signed, and the current bundle.
    async fn authorize(
        &self,
        caller: &Caller,
        rate: &Mutex<SigningRate>,
        asked: Asked<'_>,
    ) -> Result<(String, SpiffeTrust), Refusal> {
        let node = caller.node().ok_or_else(|| {
            let text = format!("{PERMISSION_DENIED}: only a node's certificate may request SVIDs");
            ("no-node", Status::permission_denied(text))
        })?;
        if !rate.lock().admit(node, self.clock.now_ms()) {
            let text = format!(
                "node {node} has requested more than {MAX_SVIDS_PER_MINUTE} SVIDs in this minute"
            );
            return Err(("rate", Status::resource_exhausted(text)));
        }
        // A replica that is behind may still have the Workload on its former node.
        let current = self.store.linearize().await;
        current.map_err(|status| ("unavailable", status))?;
        let cluster = &self.issuer.cluster;
        let (id, trust) = self.store.read(|state| {
            let reader = StateReader(state);
            // Nodes follow the stored domain, also while the replicas' settings differ.
            let trust = rotation::trust(&reader, cluster);
            (
                identify(&reader, trust.domains.of(cluster), node, asked),
                trust,
            )
        });
        let id = id.map_err(|refused| {
            let text = format!("Workload {}/{} {refused}", asked.namespace, asked.name);
            let status = match refused {
                SvidRefused::Unknown | SvidRefused::OtherPod => Status::not_found(text),
                _ => Status::permission_denied(text),
            };
            (refused.reason(), status)
        })?;
        Ok((id, trust))
    }

    async fn x509(
        &self,
        caller: &Caller,
        request: &SignSvidRequest,
    ) -> Result<SignSvidResponse, Refusal> {
        let asked = Asked {
            namespace: &request.namespace,
            name: &request.name,
            pod_uid: &request.pod_uid,
        };
        let (id, trust) = self.authorize(caller, &self.x509_rate, asked).await?;
        let key = SigningRequest::from_der(&request.signing_request).map_err(malformed)?;
        let now = SystemTime::now();
        let (ca, max_ms) = self.issuer.ca(&trust, now).map_err(no_signer)?;
        let (life_seconds, life) = life(self.issuer.section.svid_life_seconds, max_ms);
        let templates = self.issuer.section.dns_names.iter();
        let hosts = Vec::from_iter(templates.filter_map(|template| dns_name(template, &id)));
        let chain = ca
            .secret
            .sign(&key, &id, &hosts, now, life)
            .map_err(internal)?;
        Ok(SignSvidResponse {
            spiffe_id: id,
            certificate: chain.into(),
            life_seconds,
        })
    }

    async fn jwt(
        &self,
        caller: &Caller,
        request: &SignJwtRequest,
    ) -> Result<SignJwtResponse, Refusal> {
        let asked = Asked {
            namespace: &request.namespace,
            name: &request.name,
            pod_uid: &request.pod_uid,
        };
        let (id, trust) = self.authorize(caller, &self.jwt_rate, asked).await?;
        check_audiences(&request.audiences).map_err(malformed)?;
        let section = &self.issuer.section;
        if section.jwt_key.is_none() {
            let text = "the cluster issues no JWT SVIDs; set spiffe.jwt_key on its servers";
            return Err(("no-jwts", Status::failed_precondition(text)));
        }
        let now = SystemTime::now();
        let (key, max_ms) = self.issuer.jwt_key(&trust, now).map_err(no_signer)?;
        let (life_seconds, life) = life(section.jwt_life_seconds, max_ms);
        let issuer = section.jwt_issuer.as_deref();
        let token = key.secret.sign(&id, &request.audiences, issuer, now, life);
        Ok(SignJwtResponse {
            spiffe_id: id,
            token: token.map_err(internal)?,
            life_seconds,
        })
    }

    fn count<T>(
        &self,
        signed: &Counter,
        answer: Result<T, Refusal>,
    ) -> Result<Response<T>, Status> {
        match answer {
            Ok(svid) => {
                signed.inc();
                Ok(Response::new(svid))
            }
            Err((reason, status)) => {
                let reason = reason.to_owned();
                self.metrics
                    .refused
                    .get_or_create(&ReasonLabels { reason })
                    .inc();
                Err(status)
            }
        }
    }
}

#[tonic::async_trait]
impl Svids for SvidService {
    async fn sign(
        &self,
        request: Request<SignSvidRequest>,
    ) -> Result<Response<SignSvidResponse>, Status> {
        let caller = Caller::of(&request)?;
        let answer = self.x509(&caller, request.get_ref()).await;
        self.count(&self.metrics.signed, answer)
    }

    async fn sign_jwt(
        &self,
        request: Request<SignJwtRequest>,
    ) -> Result<Response<SignJwtResponse>, Status> {
        let caller = Caller::of(&request)?;
        let answer = self.jwt(&caller, request.get_ref()).await;
        self.count(&self.metrics.jwts_signed, answer)
    }
}
