//! `clustermesh.v1.Machines`: tokens and machines, for the operator.

use std::env::consts::ARCH;
use std::sync::Arc;

use clustermesh_api::keys::{RecordKey, Tree};
use clustermesh_api::manifest::{DEFAULT_NAMESPACE, ManifestKind, StoredWorkload};
use clustermesh_api::names::check_dns_label;
use clustermesh_api::records::{AddressType, Node, Session, SessionState};
use clustermesh_client::JoinToken;
use clustermesh_core::auth::Access;
use clustermesh_decisions::Reader;
use clustermesh_decisions::enrolment::{
    Approving, EnrolmentError, GROUP_EXPIRES_UNIX_MS, GROUP_FORGET_AFTER_SECONDS, Grant, Group,
    MACHINES_PREFIX, MAX_TOKEN_TTL_SECONDS, MAX_TOKEN_USES, MachineRecord, REQUEST_KEPT_MS,
    TokenRecord, approvals, machine_name, plan_approve, plan_create_group, plan_create_token,
    plan_deny, plan_expel_machine, plan_leave, plan_revoke_token, requests, tokens,
};
use clustermesh_decisions::rollout::{self, Batch, Offer, RolloutError};
use clustermesh_process::tls::strangers::{certificate_sha256, issuing_authority, key_sha256};
use clustermesh_rpc::v1::machine::State;
use clustermesh_rpc::v1::machines_server::Machines;
use clustermesh_rpc::v1::{
    ApproveMachineRequest, ApproveMachineResponse, CreateTokenRequest, CreateTokenResponse,
    DenyMachineRequest, DenyMachineResponse, JoinRequest, ListMachinesRequest,
    ListMachinesResponse, ListRequestsRequest, ListRequestsResponse, ListTokensRequest,
    ListTokensResponse, Machine, RevokeMachineRequest, RevokeMachineResponse, RevokeTokenRequest,
    RevokeTokenResponse, Token, UpgradeMachinesRequest, UpgradeMachinesResponse, join_request,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sha2::{Digest, Sha256};
use tonic::{Request, Response, Status};
use tracing::info;

use super::service::status_of;
use super::{Shared, line};
use crate::auth::{Caller, new_token};
use crate::mesh::planner::{CommitError, Planner};
use crate::mesh::reader::{LiveReader, StateReader};

/// Life of a token when none is asked for.
const TOKEN_TTL_DEFAULT_SECONDS: u32 = 3_600;
/// An approved machine must join within this time when none is asked for.
const APPROVAL_TTL_DEFAULT_SECONDS: u32 = 24 * 3_600;
/// Letters of a token's id, which is no secret.
const ID_LETTERS: usize = 8;

/// The service.
#[derive(Debug)]
pub struct MachinesService {
    shared: Arc<Shared>,
}

impl MachinesService {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    fn planner_for<T>(&self, request: &Request<T>) -> Result<Planner, Status> {
        Ok(self
            .shared
            .planner
            .by(self.shared.store.asked_by(request)?.author()))
    }

    /// Requires this access of the certificate and, where the store checks users, to all mesh records.
    async fn permit<T>(&self, request: &Request<T>, access: Access) -> Result<(), Status> {
        Caller::of(request)?.check_access(access)?;
        let asker = self.shared.store.asked_by(request)?;
        asker.linearize().await?;
        asker.permit_records(access)
    }

    /// With thousands of machines, neither a worker nor the state's lock can be spared for so long.
    async fn read_many<T: Send + 'static>(
        &self,
        read: impl FnOnce(LiveReader<'_>) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let store = self.shared.store.clone();
        let read = tokio::task::spawn_blocking(move || read(LiveReader(&store)));
        read.await
            .map_err(|error| Status::internal(format!("cannot read the machines: {error}")))
    }
}

fn refused(error: CommitError<EnrolmentError>) -> Status {
    match error {
        CommitError::Refused(error) => status_of(&error),
        CommitError::Store(status) => status,
    }
}

/// Stores a group's token, and returns the hash of the key that its line pins.
async fn create_group(
    planner: &Planner,
    id: String,
    record: TokenRecord,
) -> Result<[u8; 32], Status> {
    let fresh = line::fresh_key()?;
    let plan = move |reader: &dyn Reader, now| plan_create_group(reader, &id, &record, &fresh, now);
    let key = planner.commit(plan).await.map_err(refused)?.result;
    let certificate = CertificateDer::from_pem_slice(key.certificate.as_bytes()).ok();
    certificate.as_ref().and_then(key_sha256).ok_or_else(|| {
        Status::internal("the key of the groups' lines is damaged; revoke the tokens of all groups, and create them again")
    })
}

/// The record of a new token.
fn token_record(
    asked: CreateTokenRequest,
    cluster: &str,
    secret: &str,
) -> Result<TokenRecord, Status> {
    let now_unix_ms = clustermesh_raft::wall_clock();
    let ttl = within(
        "ttl_seconds",
        asked.ttl_seconds,
        TOKEN_TTL_DEFAULT_SECONDS,
        MAX_TOKEN_TTL_SECONDS,
    )?;
    let default_uses = if asked.group.is_empty() {
        1
    } else {
        MAX_TOKEN_USES
    };
    let uses = within("uses", asked.uses, default_uses, MAX_TOKEN_USES)?;
    let mut record = TokenRecord {
        secret_sha256: hex::encode(Sha256::digest(secret.as_bytes())),
        cluster: cluster.to_owned(),
        namespace: namespace_or_default(asked.namespace),
        labels: asked.labels,
        expires_unix_ms: now_unix_ms + i64::from(ttl) * 1_000,
        service_account: Some(asked.service_account).filter(|name| !name.is_empty()),
        uses,
        uses_left: uses,
        forget_after_seconds: asked.forget_after_seconds,
        group: None,
        made_by: String::new(),
    };
    if !asked.group.is_empty() {
        check_dns_label(&asked.group)
            .map_err(|error| Status::invalid_argument(format!("group: {error}")))?;
        if asked.ttl_seconds != 0 {
            return Err(Status::invalid_argument(
                "a group's token does not expire; leave ttl_seconds out",
            ));
        }
        record.expires_unix_ms = GROUP_EXPIRES_UNIX_MS;
        if record.forget_after_seconds == 0 {
            record.forget_after_seconds = GROUP_FORGET_AFTER_SECONDS;
        }
        record.group = Some(Group {
            name: asked.group,
            counted_since_unix_ms: now_unix_ms,
        });
    }
    Ok(record)
}

fn shown(id: String, mut record: TokenRecord) -> Token {
    record.refill(clustermesh_raft::wall_clock());
    Token {
        group: record.group.map(|group| group.name).unwrap_or_default(),
        id,
        namespace: record.namespace,
        labels: record.labels,
        expires_unix_ms: record.expires_unix_ms,
        service_account: record.service_account.unwrap_or_default(),
        uses: record.uses,
        uses_left: record.uses_left,
        forget_after_seconds: record.forget_after_seconds,
    }
}

/// Describes a machine from the store's records.
fn describe(reader: &dyn Reader, cluster: &str, name: String, record: &MachineRecord) -> Machine {
    // Records under the name of a revoked machine are those of a node or a pod.
    let get = |key: RecordKey| {
        let kv = reader.get(&key.to_bytes());
        kv.filter(|_| !record.revoked).map(|kv| kv.value)
    };
    let session = get(RecordKey::Session { node: name.clone() })
        .and_then(|value| Session::decode(&value).ok());
    let node = get(RecordKey::Node {
        tree: Tree::State,
        cluster: cluster.to_owned(),
        name: name.clone(),
    })
    .and_then(|value| Node::decode(&value).ok());
    let workload = get(ManifestKind::Workload.key(&record.namespace, &name))
        .and_then(|value| StoredWorkload::decode(&value).ok());
    let state = match session.map(|session| session.state) {
        _ if record.revoked => State::Revoked,
        Some(SessionState::Connected) => State::Connected,
        Some(SessionState::Stale) => State::Stale,
        None if record.is_removed() => State::Removed,
        None => State::Joining,
    };
    let addresses = node.iter().flat_map(|node| {
        node.addresses_of(&AddressType::CiliumInternalIP)
            .map(|address| address.to_string())
    });
    let extension = node.as_ref().and_then(|node| node.extension.as_ref());
    Machine {
        behind_nat: extension.is_some_and(|own| own.behind_nat),
        reduced: extension.is_some_and(|own| own.reduced),
        addresses: addresses.collect(),
        state: state.into(),
        identity: workload.as_ref().map_or(0, |known| known.status.identity),
        labels: workload.map_or_else(Default::default, |known| known.object.metadata.labels),
        namespace: record.namespace.clone(),
        joined_unix_ms: record.joined_unix_ms,
        certificate_expires_unix_ms: record.certificate_expires_unix_ms,
        forget_after_seconds: record.forget_after_seconds,
        group: record.group().unwrap_or_default().to_owned(),
        name,
        ..Machine::default()
    }
}

fn page(
    reader: LiveReader<'_>,
    cluster: &str,
    offer: &Offer,
    asked: &ListMachinesRequest,
) -> ListMachinesResponse {
    let (records, has_more) = reader.page(MACHINES_PREFIX, &asked.page_token, asked.page_size);
    let batch = Batch::in_force(&reader, clustermesh_raft::wall_clock());
    let machines = records.iter().filter_map(|kv| {
        let record: MachineRecord = serde_json::from_slice(&kv.value).ok()?;
        let mut machine = describe(&reader, cluster, machine_name(&kv.key)?.to_owned(), &record);
        if !record.revoked {
            rollout::describe(&reader, &batch, offer, &mut machine);
        }
        Some(machine)
    });
    let last = records.iter().rev().find_map(|kv| machine_name(&kv.key));
    ListMachinesResponse {
        machines: machines.collect(),
        next_page_token: last.filter(|_| has_more).unwrap_or_default().to_owned(),
    }
}

/// A value that the caller may leave out, which is 0 then.
fn within(what: &str, value: u32, default: u32, most: u32) -> Result<u32, Status> {
    match value {
        0 => Ok(default),
        value if value <= most => Ok(value),
        value => Err(Status::invalid_argument(format!(
            "{what} {value} is more than {most}"
        ))),
    }
}

fn namespace_or_default(namespace: String) -> String {
    if namespace.is_empty() {
        DEFAULT_NAMESPACE.to_owned()
    } else {
        namespace
    }
}

/// Machines that ask to join, and approved ones that have not joined yet. Expired entries are left out.
fn join_requests(reader: &dyn Reader, now_unix_ms: i64) -> Vec<JoinRequest> {
    let asking = requests(reader).into_iter().map(|known| JoinRequest {
        name: known.node,
        key_sha256: known.key_sha256,
        state: if known.denied {
            join_request::State::Denied.into()
        } else {
            join_request::State::Waiting.into()
        },
        from: known.from.to_string(),
        since_unix_ms: known.asked_unix_ms,
        expires_unix_ms: known.asked_unix_ms.saturating_add(REQUEST_KEPT_MS),
        ..JoinRequest::default()
    });
    let approved = approvals(reader)
        .into_iter()
        .map(|(name, known)| JoinRequest {
            name,
            key_sha256: known.key_sha256,
            state: join_request::State::Approved.into(),
            expires_unix_ms: known.expires_unix_ms,
            namespace: known.grant.namespace,
            labels: known.grant.labels,
            ..JoinRequest::default()
        });
    asking
        .chain(approved)
        .filter(|known| known.expires_unix_ms > now_unix_ms)
        .collect()
}

#[tonic::async_trait]
impl Machines for MachinesService {
    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<CreateTokenResponse>, Status> {
        let planner = self.planner_for(&request)?;
        self.permit(&request, Access::Write).await?;
        let made_by = Caller::of(&request)?.user_name().unwrap_or_default();
        let asked = request.into_inner();
        let (shared, secret, with_program) = (&self.shared, new_token(), asked.with_program);
        let record = TokenRecord {
            made_by,
            ..token_record(asked, &shared.settings.name, &secret)?
        };
        let url = shared.join_url()?.ok_or_else(|| {
            Status::failed_precondition(
                "the server does not know how machines reach it: set enrolment.url in its configuration",
            )
        })?;
        let programs = shared.programs.offer().await;
        let programs = programs.map_err(Status::failed_precondition)?;
        if with_program && programs.is_empty() {
            return Err(Status::failed_precondition(
                "the server has no program for machines to fetch, and made no token: set enrolment.program in its \
                 configuration, or ask for a token alone with -o json",
            ));
        }
        let mut id: String = new_token()
            .to_lowercase()
            .chars()
            .take(ID_LETTERS)
            .collect();
        let authority_sha256 = if record.group.is_some() {
            id.insert_str(0, JoinToken::GROUP_PREFIX);
            create_group(&planner, id.clone(), record.clone()).await?
        } else {
            let authority = issuing_authority(&shared.tls)
                .map_err(|error| Status::failed_precondition(error.to_string()))?;
            let (id, planned) = (id.clone(), record.clone());
            planner
                .commit(move |reader: &dyn Reader, now| {
                    plan_create_token(reader, &id, &planned, now)
                })
                .await
                .map_err(refused)?;
            certificate_sha256(&authority)
        };
        let token = JoinToken {
            cluster: record.cluster.clone(),
            id,
            secret,
            authority_sha256,
        };
        info!(
            token = token.id,
            uses = record.uses,
            "token for machines made"
        );
        Ok(Response::new(CreateTokenResponse {
            token: token.to_string(),
            info: Some(shown(token.id, record)),
            url,
            program_sha256: programs.get(ARCH).cloned().unwrap_or_default(),
            programs,
        }))
    }

    async fn list_tokens(
        &self,
        request: Request<ListTokensRequest>,
    ) -> Result<Response<ListTokensResponse>, Status> {
        self.permit(&request, Access::Read).await?;
        let found = self.shared.store.read(|state| tokens(&StateReader(state)));
        let tokens = found.into_iter().map(|(id, token)| shown(id, token));
        Ok(Response::new(ListTokensResponse {
            tokens: tokens.collect(),
        }))
    }

    async fn revoke_token(
        &self,
        request: Request<RevokeTokenRequest>,
    ) -> Result<Response<RevokeTokenResponse>, Status> {
        let planner = self.planner_for(&request)?;
        self.permit(&request, Access::Write).await?;
        let id = request.into_inner().id;
        let wanted = id.clone();
        let done = planner.commit(move |reader: &dyn Reader, _| plan_revoke_token(reader, &wanted));
        done.await.map_err(|error| match error {
            CommitError::Refused(EnrolmentError::UnknownToken) => Status::not_found(format!(
                "no token has the id {id:?}: `clustermesh vm token list` shows the tokens"
            )),
            other => refused(other),
        })?;
        Ok(Response::new(RevokeTokenResponse {}))
    }

    async fn list_machines(
        &self,
        request: Request<ListMachinesRequest>,
    ) -> Result<Response<ListMachinesResponse>, Status> {
        self.permit(&request, Access::Read).await?;
        // The list is of use without them, too.
        let offer = self.shared.programs.offer().await.unwrap_or_default();
        let (cluster, asked) = (self.shared.settings.name.clone(), request.into_inner());
        let listed = self.read_many(move |reader| page(reader, &cluster, &offer, &asked));
        listed.await.map(Response::new)
    }

    async fn upgrade_machines(
        &self,
        request: Request<UpgradeMachinesRequest>,
    ) -> Result<Response<UpgradeMachinesResponse>, Status> {
        let planner = self.planner_for(&request)?;
        self.permit(&request, Access::Write).await?;
        let offer = self.shared.programs.offer().await;
        let offer = offer.map_err(Status::failed_precondition)?;
        if offer.is_empty() {
            return Err(Status::failed_precondition(
                "the server has no program for machines to fetch: set enrolment.program in its configuration",
            ));
        }
        let asked = request.into_inner();
        let members = self.read_many(|reader| rollout::members(&reader)).await?;
        let plan = move |reader: &dyn Reader, now| {
            rollout::plan_step(reader, &members, &asked, &offer, now)
        };
        match planner.commit(plan).await {
            Ok(done) => Ok(Response::new(done.result)),
            Err(CommitError::Store(status)) => Err(status),
            Err(CommitError::Refused(error)) => Err(match error {
                RolloutError::Request => Status::invalid_argument(error.to_string()),
                RolloutError::UnknownMachine(_) => Status::not_found(error.to_string()),
                RolloutError::OfferChanged => Status::failed_precondition(error.to_string()),
            }),
        }
    }

    async fn revoke_machine(
        &self,
        request: Request<RevokeMachineRequest>,
    ) -> Result<Response<RevokeMachineResponse>, Status> {
        let planner = self.planner_for(&request)?;
        let caller = Caller::of(&request)?;
        if caller.node() != Some(&request.get_ref().name) {
            self.permit(&request, Access::Write).await?;
        }
        let RevokeMachineRequest {
            name,
            unless_connected,
            instance_id,
        } = request.into_inner();
        let others = || {
            Status::failed_precondition(format!(
                "another machine is connected as {name}; its records stay"
            ))
        };
        let (settings, node) = (Arc::clone(&self.shared.settings), name.clone());
        if instance_id.is_empty() {
            if unless_connected && self.shared.sessions.is_open(&name) {
                return Err(others());
            }
            let plan = move |reader: &dyn Reader, _| plan_expel_machine(reader, &settings, &node);
            planner.commit(plan).await.map_err(refused)?;
        } else {
            let plan =
                move |reader: &dyn Reader, _| plan_leave(reader, &settings, &node, &instance_id);
            let done = planner.commit(plan).await.map_err(refused)?;
            if !done.result {
                return Err(others());
            }
        }
        info!(node = name, "machine revoked");
        Ok(Response::new(RevokeMachineResponse {}))
    }

    async fn list_requests(
        &self,
        request: Request<ListRequestsRequest>,
    ) -> Result<Response<ListRequestsResponse>, Status> {
        self.permit(&request, Access::Read).await?;
        let shared = &self.shared;
        let now = clustermesh_raft::wall_clock();
        let requests = shared
            .store
            .read(|state| join_requests(&StateReader(state), now));
        // The list is of use without them, too.
        let programs = shared.programs.offer().await.unwrap_or_default();
        let authority = issuing_authority(&shared.tls).ok();
        Ok(Response::new(ListRequestsResponse {
            requests,
            url: shared.join_url().ok().flatten().unwrap_or_default(),
            authority_sha256: authority
                .map(|authority| hex::encode(certificate_sha256(&authority)))
                .unwrap_or_default(),
            program_sha256: programs.get(ARCH).cloned().unwrap_or_default(),
            programs,
        }))
    }

    async fn approve_machine(
        &self,
        request: Request<ApproveMachineRequest>,
    ) -> Result<Response<ApproveMachineResponse>, Status> {
        let planner = self.planner_for(&request)?;
        self.permit(&request, Access::Write).await?;
        let asked = request.into_inner();
        let ttl = within(
            "ttl_seconds",
            asked.ttl_seconds,
            APPROVAL_TTL_DEFAULT_SECONDS,
            MAX_TOKEN_TTL_SECONDS,
        )?;
        let approving = Approving {
            node: asked.name,
            key: asked.key_sha256,
            grant: Grant {
                namespace: namespace_or_default(asked.namespace),
                labels: asked.labels,
                forget_after_seconds: asked.forget_after_seconds,
            },
            expires_unix_ms: clustermesh_raft::wall_clock() + i64::from(ttl) * 1_000,
        };
        let node = approving.node.clone();
        let settings = Arc::clone(&self.shared.settings);
        let plan = move |reader: &dyn Reader, now| plan_approve(reader, &settings, &approving, now);
        let done = planner.commit(plan).await.map_err(refused)?;
        info!(node, key_sha256 = done.result, "machine approved");
        Ok(Response::new(ApproveMachineResponse {
            key_sha256: done.result,
        }))
    }

    async fn deny_machine(
        &self,
        request: Request<DenyMachineRequest>,
    ) -> Result<Response<DenyMachineResponse>, Status> {
        let planner = self.planner_for(&request)?;
        self.permit(&request, Access::Write).await?;
        let DenyMachineRequest { name, key_sha256 } = request.into_inner();
        let node = name.clone();
        let plan = move |reader: &dyn Reader, now| plan_deny(reader, &node, &key_sha256, now);
        planner.commit(plan).await.map_err(refused)?;
        info!(node = name, "machine refused");
        Ok(Response::new(DenyMachineResponse {}))
    }
}
