//! `clustermesh.v1.Svids`: signs the SPIFFE certificates of workloads. The CA's key is read from a file and never
//! enters the store, so no client, peer or snapshot has it.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clustermesh_api::limits::MAX_SVIDS_PER_MINUTE;
use clustermesh_api::v1::svids_server::{Svids, SvidsServer};
use clustermesh_api::v1::{SignSvidRequest, SignSvidResponse};
use clustermesh_ca::{Authority, Certificate, Profile, Request as SigningRequest, Subject};
use clustermesh_mesh::spiffe::{SigningRate, SvidRefused, check_bundle, identify, is_published};
use clustermesh_process::Stopwatch;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tonic::{Request, Response, Status};

use crate::auth::{Caller, PERMISSION_DENIED};
use crate::config::Config;
use crate::enrolment::read_authority;
use crate::mesh::reader::StateReader;
use crate::metrics::{ReasonLabels, SpiffeMetrics};
use crate::store::Store;

/// Enough for two names and a signing request with any key.
const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// The CA of the cluster's trust domain.
#[derive(Debug)]
pub struct Issuer {
    cluster: String,
    authority: Authority,
    /// The bundle, DER. The first root signs.
    pub roots: Vec<Vec<u8>>,
    expires: SystemTime,
    life: Duration,
}

impl Issuer {
    /// Reads the files of `[spiffe]`; `None` without that table.
    ///
    /// # Errors
    /// The file at fault, and why.
    pub fn load(config: &Config) -> Result<Option<Self>, String> {
        let (Some(section), Some(cluster)) = (&config.spiffe, &config.cluster) else {
            return Ok(None);
        };
        let at = |reason: String| format!("{}: {reason}", section.ca_cert.display());
        let authority = read_authority(&section.ca_cert, &section.ca_key)?;
        let roots = certificates(&section.ca_cert)?;
        check_bundle(&cluster.name, &roots).map_err(|error| at(error.to_string()))?;
        let read = |all: &[Vec<u8>]| -> Vec<Certificate> {
            all.iter()
                .filter_map(|der| Certificate::read(der))
                .collect()
        };
        let own = read(&roots);
        let signing = own.first().filter(|root| authority.has_key_of(root));
        let signing = signing.ok_or_else(|| {
            at(
                "the first certificate is not that of ca_key; put the signing root first"
                    .to_owned(),
            )
        })?;
        for paths in crate::certificates::all(config) {
            let trusted = read(&certificates(&paths.ca)?);
            let is_trusted = |root: &Certificate| trusted.iter().any(|ca| ca.key == root.key);
            if own.iter().any(is_trusted) {
                return Err(at(format!(
                    "this CA is also in {}, which authenticates nodes and servers; give workloads a CA of their own",
                    paths.ca.display()
                )));
            }
        }
        Ok(Some(Self {
            cluster: cluster.name.clone(),
            expires: signing.expires,
            life: Duration::from_secs(section.svid_life_seconds.into()),
            authority,
            roots,
        }))
    }

    fn sign(
        &self,
        id: String,
        request: &[u8],
        now: SystemTime,
    ) -> Result<SignSvidResponse, Refusal> {
        let request = SigningRequest::from_der(request)
            .map_err(|error| ("malformed", Status::invalid_argument(error.to_string())))?;
        let life = self.expires.duration_since(now).map_err(|_| {
            let text = "the root in spiffe.ca_cert has expired; replace it";
            ("expired-root", Status::failed_precondition(text))
        })?;
        let life = life.min(self.life);
        let failed = |text: String| ("internal", Status::internal(text));
        let subject = Subject::new(Profile::Workload, &self.cluster, &id);
        let pem = self.authority.sign(&request, subject, now, life);
        let pem = pem.map_err(|error| failed(error.to_string()))?;
        let der = CertificateDer::from_pem_slice(pem.as_bytes());
        Ok(SignSvidResponse {
            certificate: der
                .map_err(|error| failed(error.to_string()))?
                .to_vec()
                .into(),
            life_seconds: u32::try_from(life.as_secs()).unwrap_or(u32::MAX),
            spiffe_id: id,
        })
    }
}

fn certificates(path: &Path) -> Result<Vec<Vec<u8>>, String> {
    CertificateDer::pem_file_iter(path)
        .and_then(|all| all.map(|der| Ok(der?.to_vec())).collect())
        .map_err(|error| format!("{}: {error}", path.display()))
}

/// The metric's label, and the answer.
type Refusal = (&'static str, Status);

/// The service.
#[derive(Debug)]
pub struct SvidService {
    issuer: Arc<Issuer>,
    store: Store,
    rate: Mutex<SigningRate>,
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
            rate: Mutex::default(),
            clock: Stopwatch::start(),
            metrics,
        };
        SvidsServer::new(service).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    async fn answer(
        &self,
        caller: &Caller,
        asked: &SignSvidRequest,
    ) -> Result<SignSvidResponse, Refusal> {
        let node = caller.node().ok_or_else(|| {
            let text = format!("{PERMISSION_DENIED}: only a node's certificate may request SVIDs");
            ("no-node", Status::permission_denied(text))
        })?;
        if !self.rate.lock().admit(node, self.clock.now_ms()) {
            let text = format!(
                "node {node} has requested more than {MAX_SVIDS_PER_MINUTE} SVIDs in this minute"
            );
            return Err(("rate", Status::resource_exhausted(text)));
        }
        // A replica that is behind may still have the Workload on its former node.
        let current = self.store.linearize().await;
        current.map_err(|status| ("unavailable", status))?;
        let Issuer { cluster, roots, .. } = &*self.issuer;
        let (id, is_verifiable) = self.store.read(|state| {
            let reader = StateReader(state);
            let published = roots
                .first()
                .is_some_and(|root| is_published(&reader, cluster, root));
            (identify(&reader, cluster, node, asked), published)
        });
        let id = id.map_err(|refused| {
            let text = format!("Workload {}/{} {refused}", asked.namespace, asked.name);
            let status = match refused {
                SvidRefused::Unknown | SvidRefused::OtherPod => Status::not_found(text),
                _ => Status::permission_denied(text),
            };
            (refused.reason(), status)
        })?;
        if !is_verifiable {
            let text = "the cluster's bundle lacks this replica's root; give all replicas the same spiffe.ca_cert";
            return Err(("unpublished-root", Status::failed_precondition(text)));
        }
        self.issuer
            .sign(id, &asked.signing_request, SystemTime::now())
    }
}

#[tonic::async_trait]
impl Svids for SvidService {
    async fn sign(
        &self,
        request: Request<SignSvidRequest>,
    ) -> Result<Response<SignSvidResponse>, Status> {
        let caller = Caller::of(&request)?;
        match self.answer(&caller, request.get_ref()).await {
            Ok(signed) => {
                self.metrics.signed.inc();
                Ok(Response::new(signed))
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
