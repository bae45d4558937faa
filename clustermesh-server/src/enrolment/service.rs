//! `clustermesh.v1.Enrolment`: checks a proof, and signs.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clustermesh_api::names::check_dns_subdomain;
use clustermesh_ca::{Certificate, Profile, Request as SigningRequest, Subject};
use clustermesh_client::JoinToken;
use clustermesh_decisions::Reader;
use clustermesh_decisions::allocate::Plan;
use clustermesh_decisions::enrolment::{
    Asking, EnrolmentError, Grant, Redemption, SignedProof, is_waiting, network_of, plan_ask,
    plan_await_name, plan_join_signed, plan_redeem, plan_renew, plan_return,
};
use clustermesh_decisions::services::CONNECTOR_LABEL;
use clustermesh_process::clock::since_epoch;
use clustermesh_process::permits::Permits;
use clustermesh_process::step::{self, Purpose};
use clustermesh_rpc::v1::enrol_request::Proof;
use clustermesh_rpc::v1::enrolment_server::Enrolment;
use clustermesh_rpc::v1::{EnrolRequest, EnrolResponse, RenewRequest};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use super::kubernetes::{Granted, Refusal};
use super::{ByEntryPort, CameFrom, Shared};
use crate::auth::{Caller, Role};
use crate::connections::failures::Failures;
use crate::mesh::agents::membership::server_urls;
use crate::mesh::agents::vm_encryption;
use crate::mesh::planner::CommitError;
use crate::mesh::reader::StateReader;
use crate::metrics::ReasonLabels;

/// A machine that waits for the operator gets an answer after this time, so that it asks seldom.
const ANSWER_PAUSE: Duration = Duration::from_secs(5);
/// Pause between two looks whether the operator has decided.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// Calls that wait for the operator at once, and those of one network. Each machine has one, or two after a lost connection.
const WAITING_MAX: usize = 2_000;
const WAITING_OF_ONE_NETWORK_MAX: usize = 50;
/// Connectors of a cluster, with those whose pods were lost and that are not forgotten yet.
const CONNECTORS_MAX: usize = 64;
/// A connector without a session is revoked after this time. One that was only cut off joins again.
const CONNECTOR_FORGOTTEN_SECONDS: u32 = 120;
/// A refusal stays a condition for this long.
const REFUSAL_LASTS: Duration = Duration::from_secs(60);

/// The service; both ports have one.
#[derive(Debug)]
pub struct EnrolmentService {
    shared: Arc<Shared>,
    failures: FailuresByProof,
    waiting: Permits,
}

/// Failures of callers. Each kind of proof has its own, because many machines may stand behind one address: those that the
/// operator turns away must not delay others that have a token.
#[derive(Debug, Default)]
struct FailuresByProof {
    tokens_and_keys: Mutex<Failures>,
    approvals: Mutex<Failures>,
    signed_tokens: Mutex<Failures>,
}

impl FailuresByProof {
    fn of(&self, proof: Option<&Proof>) -> &Mutex<Failures> {
        match proof {
            Some(Proof::Approval(_)) => &self.approvals,
            Some(Proof::SignedToken(_)) => &self.signed_tokens,
            _ => &self.tokens_and_keys,
        }
    }
}

/// A caller whose proof was accepted.
struct Admitted {
    node: String,
    /// Namespace of the Workload that the machine itself is; empty for a node that only runs others'.
    namespace: String,
}

/// The kind of a certificate, and how long it is valid.
#[derive(Clone, Copy)]
struct Terms {
    holder: Profile,
    life: Duration,
}

impl EnrolmentService {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            failures: FailuresByProof::default(),
            waiting: Permits::new(WAITING_MAX, WAITING_OF_ONE_NETWORK_MAX),
        }
    }

    /// When a machine's certificate of now ends, ms since 1970.
    fn expiry(&self, now: SystemTime) -> i64 {
        unix_ms(now + self.shared.certificate_life)
    }

    fn away_ms_max(&self) -> i64 {
        let limit = self.shared.return_seconds;
        limit.map_or(i64::MAX, |seconds| i64::from(seconds) * 1_000)
    }

    fn of_machines(&self) -> Terms {
        Terms {
            holder: Profile::Machine,
            life: self.shared.certificate_life,
        }
    }

    /// Gives a pod its certificate. The store has no part in it, so nodes get theirs also while the replicas have no leader.
    ///
    /// Refusals delay nobody. Such a token cannot be guessed, and any pod could make the server turn its node's address away.
    async fn admit_pod(
        &self,
        token: &str,
        node: String,
        request: &SigningRequest,
    ) -> Result<Response<EnrolResponse>, Status> {
        let Some(kubernetes) = &self.shared.kubernetes else {
            return Err(Status::failed_precondition(
                "this server takes no tokens of pods; add [enrolment.kubernetes] to its configuration",
            ));
        };
        let granted = kubernetes.check(token, &node).await;
        let granted = granted.and_then(|granted| match granted {
            Granted::User(.., name) if self.shared.trust.refuses_user(&name) => {
                Err(Refusal::RevokedUser(name))
            }
            granted => Ok(granted),
        });
        let granted = granted.map_err(|refusal| {
            let status = match refusal {
                Refusal::NoAnswer(_) => Status::unavailable(refusal.to_string()),
                _ => Status::permission_denied(refusal.to_string()),
            };
            self.count(&status);
            // Strangers must not fill the log.
            if let Refusal::NoAnswer(error) = &refusal {
                crate::retried::failed("cannot check the token of a pod or user", error);
            } else if !matches!(refusal, Refusal::UnknownToken(_)) {
                warn!(node, %refusal, "refused a pod's request for a certificate");
            }
            if !matches!(
                refusal,
                Refusal::UnknownToken(_)
                    | Refusal::NoAnswer(_)
                    | Refusal::Stranger { .. }
                    | Refusal::RevokedUser(_)
            ) {
                report_refusal("refused a pod's certificate", &node, &refusal);
            }
            status
        })?;
        let (holder, life, node) = match granted {
            Granted::Certificate(holder, life) => (holder, life, node),
            Granted::User(holder, life, name) => (holder, life, name),
            Granted::Connector(namespace) => {
                return self.admit_connector(namespace, node, request).await;
            }
        };
        let namespace = String::new();
        let admitted = Admitted { node, namespace };
        self.certificate(
            request,
            admitted,
            Terms { holder, life },
            "by a service-account token",
        )
    }

    async fn admit_connector(
        &self,
        namespace: String,
        node: String,
        request: &SigningRequest,
    ) -> Result<Response<EnrolResponse>, Status> {
        let key_sha256 = key_sha256(request);
        let asked = SignedProof {
            // No configured issuer has a dot in its name.
            issuer: "kubernetes.connector".to_owned(),
            // The token is good for one name only, so the key is used up instead. A restarted container brings a new one.
            sha256: key_sha256.clone(),
            ends_unix_ms: clustermesh_raft::wall_clock(),
            node: node.clone(),
            key_sha256,
            grant: Grant {
                namespace,
                labels: [(CONNECTOR_LABEL.to_owned(), "true".to_owned())].into(),
                forget_after_seconds: CONNECTOR_FORGOTTEN_SECONDS,
            },
            machines_max: CONNECTORS_MAX,
            certificate_expires_unix_ms: self.expiry(SystemTime::now()),
        };
        let settings = Arc::clone(&self.shared.settings);
        let plan = move |reader: &dyn Reader, now| plan_join_signed(reader, &settings, &asked, now);
        let done = self.shared.planner.commit(plan).await;
        let namespace = done
            .map_err(|refusal| self.refuse(refusal, &node, None))?
            .result;
        let admitted = Admitted { node, namespace };
        self.certificate(request, admitted, self.of_machines(), "as a connector")
    }

    fn redemption(
        &self,
        token: &str,
        node: &str,
        request: &SigningRequest,
    ) -> Result<Redemption, EnrolmentError> {
        let token: JoinToken = token.parse().map_err(|_| EnrolmentError::UnknownToken)?;
        Ok(Redemption {
            secret_sha256: hex::encode(Sha256::digest(token.secret.as_bytes())),
            cluster: token.cluster,
            token: token.id,
            key_sha256: key_sha256(request),
            certificate_expires_unix_ms: self.expiry(SystemTime::now()),
            node: node.to_owned(),
        })
    }

    /// Whether this replica's own records know the token's secret or the key. Neither can be guessed.
    fn is_known(&self, proof: Option<&Proof>, node: &str, signing_request: &[u8]) -> bool {
        let Ok(request) = SigningRequest::from_der(signing_request) else {
            return false;
        };
        let (now, away_ms_max) = (clustermesh_raft::wall_clock(), self.away_ms_max());
        let planned = self.shared.store.read(|state| match proof {
            Some(Proof::Token(token)) => {
                let asked = self.redemption(token, node, &request)?;
                plan_redeem(&StateReader(state), &self.shared.settings, &asked, now)
            }
            Some(Proof::KnownKey(true)) => {
                let key = key_sha256(&request);
                plan_return(&StateReader(state), node, &key, now, away_ms_max, now)
            }
            _ => Err(EnrolmentError::UnknownToken),
        });
        !planned.is_err_and(|error| is_failure(&CommitError::Refused(error)))
    }

    async fn redeem(
        &self,
        token: &str,
        node: String,
        request: &SigningRequest,
    ) -> Result<Admitted, EnrolmentRefusal> {
        let asked = self.redemption(token, &node, request)?;
        let settings = Arc::clone(&self.shared.settings);
        let plan = move |reader: &dyn Reader, now| plan_redeem(reader, &settings, &asked, now);
        let done = self.shared.planner.commit(plan).await;
        if matches!(
            done,
            Err(CommitError::Refused(EnrolmentError::Predecessor(_)))
        ) {
            let holder = node.clone();
            let plan = move |reader: &dyn Reader, now| {
                Ok::<_, EnrolmentError>(plan_await_name(reader, &holder, now))
            };
            self.shared.planner.commit(plan).await?;
        }
        Ok(Admitted {
            node,
            namespace: done?.result,
        })
    }

    /// Admits a machine again by the key that it had. The request is signed with that key, so its sender has it.
    async fn let_back(
        &self,
        node: String,
        request: &SigningRequest,
    ) -> Result<Admitted, EnrolmentRefusal> {
        let (name, key) = (node.clone(), key_sha256(request));
        let (expires, return_ms) = (self.expiry(SystemTime::now()), self.away_ms_max());
        let plan = move |reader: &dyn Reader, now| {
            plan_return(reader, &name, &key, expires, return_ms, now)
        };
        let namespace = self.extend(plan).await?;
        Ok(Admitted { node, namespace })
    }

    /// Decides on a member's next certificate, and returns its namespace.
    ///
    /// A machine needs a certificate for the relay, which works without a quorum. So this replica's own records decide then.
    /// The plan would only note the new expiry, and every call checks the certificate against the machine's record again.
    async fn extend(
        &self,
        plan: impl Fn(&dyn Reader, i64) -> Result<Plan<String>, EnrolmentError> + Send + 'static,
    ) -> Result<String, EnrolmentRefusal> {
        let store = &self.shared.store;
        let Err(no_leader) = store.check_leader() else {
            return Ok(self.shared.planner.commit(plan).await?.result);
        };
        let planned = store.read(|state| plan(&StateReader(state), clustermesh_raft::wall_clock()));
        // These records may be behind, so a refusal is not final.
        Ok(planned.map_err(|_| CommitError::Store(no_leader))?.result)
    }

    /// Admits a machine that the operator has approved. `None` if it has to wait for that.
    async fn ask(
        &self,
        node: String,
        request: &SigningRequest,
        from: IpAddr,
    ) -> Result<Option<Admitted>, EnrolmentRefusal> {
        let shared = &self.shared;
        let network = network_of(from);
        let _permit = self.waiting.take(Some(network.to_string())).map_err(|_| {
            CommitError::Store(Status::resource_exhausted(format!(
                "too many machines of the network {network} wait for the operator; try again later"
            )))
        })?;
        let asked = Asking {
            node: node.clone(),
            key_sha256: key_sha256(request),
            from,
            certificate_expires_unix_ms: self.expiry(SystemTime::now()),
            requests_max: shared.requests_max,
            away_ms_max: self.away_ms_max(),
        };
        let waits = || {
            let now = clustermesh_raft::wall_clock();
            shared
                .store
                .read(|state| is_waiting(&StateReader(state), &node, &asked.key_sha256, now))
        };
        if !waits()
            && let Some(namespace) = self.decide(asked.clone()).await?
        {
            return Ok(Some(Admitted { node, namespace }));
        }
        let begun = Instant::now();
        while waits() {
            if begun.elapsed() >= ANSWER_PAUSE {
                return Ok(None);
            }
            sleep(LOOK_INTERVAL).await;
        }
        let decided = self.decide(asked.clone()).await?;
        Ok(decided.map(|namespace| Admitted { node, namespace }))
    }

    async fn decide(&self, asked: Asking) -> Result<Option<String>, EnrolmentRefusal> {
        let settings = Arc::clone(&self.shared.settings);
        let plan = move |reader: &dyn Reader, now| plan_ask(reader, &settings, &asked, now);
        Ok(self.shared.planner.commit(plan).await?.result)
    }

    /// Admits a machine that brings a signed token of another system.
    async fn trust(
        &self,
        token: &str,
        node: String,
        request: &SigningRequest,
    ) -> Result<Admitted, EnrolmentRefusal> {
        let now = clustermesh_raft::wall_clock();
        let accepted = self.shared.issuers.check(token, &node, now).await?;
        let machines_max = usize::try_from(accepted.issuer.machines_max);
        let asked = SignedProof {
            issuer: accepted.issuer.name.clone(),
            sha256: accepted.sha256,
            ends_unix_ms: accepted.ends_unix_ms,
            node: node.clone(),
            key_sha256: key_sha256(request),
            grant: accepted.issuer.grant(),
            machines_max: machines_max.unwrap_or(usize::MAX),
            certificate_expires_unix_ms: self.expiry(SystemTime::now()),
        };
        let settings = Arc::clone(&self.shared.settings);
        let plan = move |reader: &dyn Reader, now| plan_join_signed(reader, &settings, &asked, now);
        let done = self.shared.planner.commit(plan).await?;
        Ok(Admitted {
            node,
            namespace: done.result,
        })
    }

    fn certificate(
        &self,
        request: &SigningRequest,
        admitted: Admitted,
        Terms { holder, life }: Terms,
        how: &str,
    ) -> Result<Response<EnrolResponse>, Status> {
        let shared = &self.shared;
        let (node, cluster) = (admitted.node, &shared.settings.name);
        let networks = &shared.settings.machine_networks;
        let now = SystemTime::now();
        let certificate = shared
            .trust
            .signer()?
            .sign(request, Subject::new(holder, cluster, &node), now, life)
            .map_err(|error| Status::internal(error.to_string()))?;
        let ca = std::fs::read_to_string(&shared.tls.ca)
            .map_err(|error| Status::internal(format!("tls.ca: {error}")))?;
        // The holder's open connections will never show it.
        if let Ok(issued) = Certificate::from_pem(&certificate) {
            shared.trust.observe(&issued, false);
        }
        shared.metrics.issued.inc();
        info!(node, ?holder, how, "certificate issued");
        Ok(Response::new(EnrolResponse {
            certificate,
            ca,
            expires_unix_ms: unix_ms(now + life),
            cluster: cluster.clone(),
            servers: server_urls(&shared.store, shared.url.as_deref(), shared.client_port),
            workload: if admitted.namespace.is_empty() {
                String::new()
            } else {
                node.clone()
            },
            namespace: admitted.namespace,
            node,
            settings: vm_encryption::added_to(&shared.agent_settings, cluster),
            seen_address: String::new(),
            now_unix_ms: clustermesh_raft::wall_clock(),
            url: shared.url.clone().unwrap_or_default(),
            machine_networks: networks.iter().map(ToString::to_string).collect(),
            waits_for_approval: false,
            pod_ranges: Vec::from_iter(shared.settings.pod_cidrs.iter().map(ToString::to_string)),
            by_entry_point: false,
        }))
    }

    fn refuse(&self, refusal: EnrolmentRefusal, node: &str, from: Option<IpAddr>) -> Status {
        let error = match refusal {
            CommitError::Refused(error) => error,
            CommitError::Store(status) => return status,
        };
        let status = status_of(&error);
        // A waiting successor asks every few seconds, and nothing is wrong.
        if !matches!(error, EnrolmentError::Predecessor(_)) {
            self.count(&status);
            warn!(node, ?from, %error, "refused a request for a certificate");
            let is_revoked = matches!(
                error,
                EnrolmentError::Revoked(_) | EnrolmentError::KeyRevoked(_)
            );
            if !is_revoked && !is_of_stranger(&error) {
                report_refusal("refused a machine's certificate", node, &error);
            }
        }
        status
    }

    fn count(&self, refusal: &Status) {
        let reason = format!("{:?}", refusal.code());
        let refused = &self.shared.metrics.refused;
        refused.get_or_create(&ReasonLabels { reason }).inc();
    }
}

/// Nobody may be watching a machine that joins at its first boot.
fn report_refusal(failure: &'static str, node: &str, error: &impl Display) {
    let error = format_args!("{node}: {error}");
    step::fail_for(REFUSAL_LASTS, Purpose::Enrol, failure, error);
}

/// SHA-256 of the request's public key, in hex.
fn key_sha256(request: &SigningRequest) -> String {
    hex::encode(Sha256::digest(request.public_key()))
}

fn unix_ms(time: SystemTime) -> i64 {
    i64::try_from(since_epoch(time).as_millis()).unwrap_or(i64::MAX)
}

type EnrolmentRefusal = CommitError<EnrolmentError>;

/// Returns whether the caller must wait if it is refused so often. All other refusals are for those who have a token's
/// secret or an approved key.
fn is_failure(refusal: &EnrolmentRefusal) -> bool {
    matches!(refusal, CommitError::Refused(error) if is_of_stranger(error))
}

fn is_of_stranger(error: &EnrolmentError) -> bool {
    matches!(
        error,
        EnrolmentError::UnknownToken
            | EnrolmentError::OtherCluster { .. }
            | EnrolmentError::NoWayBack(_)
            | EnrolmentError::Denied(_)
            | EnrolmentError::Untrusted(_)
            | EnrolmentError::Limit(_)
    )
}

impl From<EnrolmentError> for EnrolmentRefusal {
    fn from(error: EnrolmentError) -> Self {
        Self::Refused(error)
    }
}

/// The code says whether trying again helps; the text says what does.
pub(super) fn status_of(error: &EnrolmentError) -> Status {
    let text = error.to_string();
    match error {
        EnrolmentError::UnknownToken
        | EnrolmentError::OtherCluster { .. }
        | EnrolmentError::Expired { .. }
        | EnrolmentError::UsedUp { .. }
        | EnrolmentError::UsedUpToday { .. }
        | EnrolmentError::NoWayBack(_)
        | EnrolmentError::Denied(_)
        | EnrolmentError::Untrusted(_)
        | EnrolmentError::Revoked(_) => Status::permission_denied(text),
        EnrolmentError::Predecessor(_) => Status::aborted(text),
        EnrolmentError::KeyRevoked(_) => Status::unauthenticated(text),
        EnrolmentError::Invalid(_) => Status::invalid_argument(text),
        EnrolmentError::NameTaken { .. } => Status::already_exists(text),
        EnrolmentError::UnknownMachine(_) | EnrolmentError::NoRequest(_) => Status::not_found(text),
        EnrolmentError::TooManyTokens
        | EnrolmentError::SeveralRequests { .. }
        | EnrolmentError::Limit(_) => Status::failed_precondition(text),
        EnrolmentError::Damaged { .. } => Status::internal(text),
    }
}

fn read(signing_request: &[u8]) -> Result<SigningRequest, Status> {
    SigningRequest::from_der(signing_request)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

#[tonic::async_trait]
impl Enrolment for EnrolmentService {
    async fn enrol(
        &self,
        request: Request<EnrolRequest>,
    ) -> Result<Response<EnrolResponse>, Status> {
        let Some(CameFrom(from)) = request.extensions().get::<CameFrom>().copied() else {
            return Err(Status::failed_precondition(
                "this port only renews certificates; request a new one on the port listen_enrolment",
            ));
        };
        let from = from.ip();
        let by_entry_point = request.extensions().get::<ByEntryPort>().is_some();
        let EnrolRequest {
            signing_request,
            node,
            proof,
        } = request.into_inner();
        // Before there is a proof, nothing that a stranger writes gets into the log.
        check_dns_subdomain(&node)
            .map_err(|error| Status::invalid_argument(format!("node name: {error}")))?;
        if let Some(Proof::ServiceAccountToken(token)) = &proof {
            if by_entry_point {
                return Err(Status::permission_denied(
                    "the entry point enrols only machines; pods ask on the port listen_enrolment",
                ));
            }
            return self.admit_pod(token, node, &read(&signing_request)?).await;
        }
        if !self.shared.admits_machines {
            return Err(Status::failed_precondition(
                "this server lets no machines join; set enrolment.machines in its configuration, or machines.enabled in the chart",
            ));
        }
        let failures = self.failures.of(proof.as_ref());
        let wait = failures
            .lock()
            .wait_seconds(from, clustermesh_raft::wall_clock());
        // A load balancer may give all machines the address of one that guesses.
        if let Some(seconds) = wait
            && !(by_entry_point && self.is_known(proof.as_ref(), &node, &signing_request))
        {
            return Err(Status::resource_exhausted(format!(
                "too many failed attempts from {from}; try again in {seconds} s"
            )));
        }
        let failed = || failures.lock().add(from, clustermesh_raft::wall_clock());
        let request = read(&signing_request).inspect_err(|_| failed())?;
        let (admitted, how) = match proof {
            Some(Proof::Token(token)) => (
                self.redeem(&token, node.clone(), &request).await,
                "by a token",
            ),
            Some(Proof::KnownKey(true)) => {
                let back = self.let_back(node.clone(), &request).await;
                (back, "by the key of its expired certificate")
            }
            Some(Proof::Approval(true)) => {
                let decided = self.ask(node.clone(), &request, from).await;
                let Some(decided) = decided.transpose() else {
                    return Ok(Response::new(EnrolResponse {
                        waits_for_approval: true,
                        ..EnrolResponse::default()
                    }));
                };
                (decided, "by the operator's approval")
            }
            Some(Proof::SignedToken(token)) => (
                self.trust(&token, node.clone(), &request).await,
                "by a signed token",
            ),
            Some(
                Proof::KnownKey(false) | Proof::Approval(false) | Proof::ServiceAccountToken(_),
            )
            | None => {
                return Err(Status::invalid_argument(
                    "a proof is needed, such as a token",
                ));
            }
        };
        match admitted {
            Ok(admitted) => {
                // The proof must stay used after a loss of all replicas. A pending copy is the operator's condition.
                self.shared.copy.flush().await;
                let mut response = self.certificate(&request, admitted, self.of_machines(), how)?;
                response.get_mut().seen_address = from.to_canonical().to_string();
                response.get_mut().by_entry_point = by_entry_point;
                Ok(response)
            }
            Err(refusal) => {
                if is_failure(&refusal) {
                    failed();
                }
                Err(self.refuse(refusal, &node, Some(from)))
            }
        }
    }

    async fn renew(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<EnrolResponse>, Status> {
        let caller = Caller::of(&request)?;
        let Role::Node { name: node } = caller.role().clone() else {
            return Err(Status::permission_denied(
                "only nodes renew their certificates here",
            ));
        };
        let request = read(&request.into_inner().signing_request)?;
        let (name, key) = (node.clone(), key_sha256(&request));
        let expires = self.expiry(SystemTime::now());
        let plan = move |reader: &dyn Reader, _| plan_renew(reader, &name, &key, expires);
        match self.extend(plan).await {
            Ok(namespace) => self.certificate(
                &request,
                Admitted { node, namespace },
                self.of_machines(),
                "by its previous certificate",
            ),
            Err(refusal) => Err(self.refuse(refusal, &node, None)),
        }
    }
}
