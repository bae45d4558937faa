//! `clustermesh.v1.Trust`.

use std::sync::Arc;
use std::time::SystemTime;

use clustermesh_ca::{Authority, Bundle, public_key_of};
use clustermesh_client::trust::read;
use clustermesh_core::auth::Access;
use clustermesh_decisions::Reader;
use clustermesh_decisions::enrolment::machine;
use clustermesh_decisions::removals::{plan_disconnect, plan_readmission, plan_refusal};
use clustermesh_decisions::trust::{
    Holder, Kind, Skip, Stage, holders, keys_of, keys_of_user, orders, plan_revocation,
    revocation_key,
};
use clustermesh_decisions::user_grants::plan_end_grants;
use clustermesh_process::tls::Expiry;
use clustermesh_process::tls::strangers::issuing_authority;
use clustermesh_rpc::v1::{
    CaStatus, ChangeKeyRequest, ChangeKeyResponse, DescribeCaRequest, RefreshRequest,
    RefreshResponse, RevokeHolderRequest, RevokeHolderResponse, RotateCaRequest, TrustVersion,
    TrustVersionRequest, ca_status, trust_server,
};
use tonic::{Request, Response, Status};
use tracing::info;

use super::records::{begin, commit, rotation};
use super::{Trust, now_seconds, replica_name};
use crate::auth::Caller;
use crate::config::Origin;
use crate::mesh::planner::Planner;
use crate::mesh::reader::LiveReader;

/// Letters of a CA's hash that people see.
const ID_LETTERS: usize = 12;
/// Each change of a peer's key adds a revocation list, which every member must store.
const REVOKED_MAX: usize = 1_000;

pub(super) struct TrustService {
    pub trust: Arc<Trust>,
    pub planner: Planner,
}

fn failed(error: impl std::fmt::Display) -> Status {
    Status::failed_precondition(format!("{error:#}"))
}

fn short(key_id: &str) -> String {
    key_id.chars().take(ID_LETTERS).collect()
}

impl Trust {
    /// Returns a list, PEM, for each of the serial numbers that is not yet revoked.
    pub(super) fn revocation_lists(&self, serials: &[String]) -> Result<String, Status> {
        let (signer, revoked) = (self.signer()?, self.roster().revoked);
        let list = |serial| {
            let serial = hex::decode(serial).map_err(failed)?;
            signer.revoke(&serial, SystemTime::now()).map_err(failed)
        };
        let open = serials.iter().filter(|serial| !revoked.contains(*serial));
        open.map(list).collect()
    }

    pub(super) fn status(&self) -> CaStatus {
        let (view, orders) = (self.files.view(), self.read(orders));
        let (replicas, now_ms) = (self.store.members(), clustermesh_raft::wall_clock());
        let signer = view
            .signer
            .as_ref()
            .map(|signer| &signer.certificate().key_id);
        let describe = |holder: &Holder| {
            let shown = holder
                .in_use()
                .min_by_key(|seen| Some(&seen.issuer) != signer);
            let mut replicas = replicas.iter().filter(|_| holder.kind == Kind::Server);
            let replica = replicas.find(|member| replica_name(member.id) == holder.name);
            ca_status::Holder {
                kind: holder.kind.as_str().to_owned(),
                name: replica.map_or(&holder.name, |member| &member.name).clone(),
                issuer: shown.map(|seen| short(&seen.issuer)).unwrap_or_default(),
                expires_unix_seconds: shown.map_or(0, |seen| seen.not_after),
                serials: holder.keys.iter().map(|seen| seen.serial.clone()).collect(),
                renews: holder.renews() && !holder.in_use().all(|seen| view.locks_out(seen)),
                blocks: orders.waits_for(holder, now_ms),
            }
        };
        let authorities = view
            .bundle
            .authorities
            .iter()
            .map(|ca| ca_status::Authority {
                id: short(&ca.key_id),
                subject: ca.subject.clone(),
                expires_unix_seconds: ca.not_after,
                signs: Some(&ca.key_id) == signer,
            });
        let mut status = CaStatus {
            authorities: authorities.collect(),
            revoked_users: orders.refused_users.iter().cloned().collect(),
            ..CaStatus::default()
        };
        if signer.is_some() {
            let all = holders(&LiveReader(&self.store), &self.roster(), now_ms);
            status.holders = all.iter().map(describe).collect();
        }
        if let Some(rotation) = &orders.rotation {
            (status.old_ca, status.new_ca) = (short(&rotation.old), short(&rotation.new));
            status.set_stage(match rotation.stage {
                Stage::Members => ca_status::Stage::Members,
                Stage::Servers => ca_status::Stage::Servers,
                Stage::Retiring => ca_status::Stage::Retiring,
            });
        }
        status
    }
}

impl TrustService {
    /// Requires this access of the certificate and, where the store checks users, to all mesh records. Returns the caller's name.
    async fn permit<T>(&self, request: &Request<T>, access: Access) -> Result<String, Status> {
        let caller = Caller::of(request)?;
        caller.check_access(access)?;
        let asker = self.trust.store.asked_by(request)?;
        asker.linearize().await?;
        asker.permit_records(access)?;
        Ok(asker.author())
    }
}

#[tonic::async_trait]
impl trust_server::Trust for TrustService {
    async fn version(
        &self,
        request: Request<TrustVersionRequest>,
    ) -> Result<Response<TrustVersion>, Status> {
        let caller = Caller::of(&request)?;
        caller.check_known()?;
        if let Some(held) = caller.certificate() {
            self.trust.observe_key(held);
        }
        let own_cluster_answers = match caller
            .peer()
            .filter(|_| request.get_ref().probe_own_cluster)
        {
            Some(peer) => self
                .trust
                .peers
                .present_revision(&self.trust.store, peer)
                .await
                .is_ok(),
            None => false,
        };
        let mut answer = TrustVersion {
            caller_is_unlisted: caller
                .peer()
                .is_some_and(|peer| !self.trust.peers.is_listed(peer)),
            own_cluster_answers,
            version: self.trust.version(),
            ..TrustVersion::default()
        };
        if request.get_ref().with_dates {
            let files = self.trust.config().server_tls_paths();
            let near = Expiry::of(&files, std::time::SystemTime::now())
                .ok()
                .filter(|expiry| expiry.is_near);
            answer.expires_unix_seconds = near.map_or(0, |expiry| expiry.unix_seconds);
            answer.now_unix_ms = clustermesh_raft::wall_clock();
        }
        Ok(Response::new(answer))
    }

    async fn refresh(
        &self,
        request: Request<RefreshRequest>,
    ) -> Result<Response<RefreshResponse>, Status> {
        let (caller, trust) = (Caller::of(&request)?, &self.trust);
        caller.check_known()?;
        let held = caller.certificate();
        let held = held.ok_or_else(|| {
            Status::permission_denied("this call needs a certificate of the cluster's own CA")
        })?;
        trust
            .check_not_revoked(held)
            .map_err(Status::permission_denied)?;
        if !caller.is_lapsed() {
            trust.observe(held, true);
        }
        let (version, paths) = (trust.version(), trust.config().server_tls_paths());
        let certificate = trust.successor(held, caller.is_lapsed())?;
        // The file is read now, because an older text would undo the edit of a caller that shares it. A bundle without the CA of
        // this server's own certificate is only for verifying clients.
        let bundle = match issuing_authority(&paths) {
            Ok(_) => Bundle::parse(&read(&paths.ca).map_err(failed)?)
                .map_err(failed)?
                .pem(),
            Err(_) if !certificate.is_empty() => {
                return Err(Status::unavailable(
                    "no CA in tls.ca has issued the server's own certificate",
                ));
            }
            Err(_) => String::new(),
        };
        Ok(Response::new(RefreshResponse {
            bundle,
            certificate,
            version,
        }))
    }

    async fn change_key(
        &self,
        request: Request<ChangeKeyRequest>,
    ) -> Result<Response<ChangeKeyResponse>, Status> {
        let (caller, trust) = (Caller::of(&request)?, &self.trust);
        caller.check_known()?;
        let held = caller.certificate();
        let peer = held.and_then(|held| trust.renewing_peer(held));
        let (held, name) = held.zip(peer).ok_or_else(|| {
            Status::permission_denied(
                "only a listed peer with a certificate of this cluster's CA can change its key",
            )
        })?;
        trust
            .check_not_revoked(held)
            .map_err(Status::permission_denied)?;
        if trust.roster().revoked.len() >= REVOKED_MAX {
            trust.controllers.count_failure("ca-records");
            return Err(Status::resource_exhausted(format!(
                "this cluster's CA has revoked {REVOKED_MAX} certificates, so no peer can change its key; run `clustermesh ca rotate` there"
            )));
        }
        let wanted = clustermesh_ca::Request::from_der(&request.get_ref().signing_request)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if public_key_of(&held.der).as_deref() != Some(wanted.public_key()) {
            let certificate = trust.certify_peer(&name, &wanted)?;
            return Ok(Response::new(ChangeKeyResponse { certificate }));
        }
        trust.observe(held, true);
        trust.flush(&self.planner).await?;
        // The newest key is listed first. A replica that still has an earlier key must not revoke its successor.
        let keys = trust.read(|reader| keys_of(reader, Kind::Peer, &name));
        let earlier = keys
            .into_iter()
            .skip_while(|seen| seen.key_id != held.key_id);
        let serials = Vec::from_iter(earlier.skip(1).map(|seen| seen.serial));
        let crls = trust.revocation_lists(&serials)?;
        if !crls.is_empty() {
            info!(
                peer = name,
                ?serials,
                "revoking the certificates of a peer's earlier keys"
            );
            commit(
                &self.planner.by(format!("peer {name}")),
                move |reader, _| plan_revocation(reader, &serials, |orders| orders.crls += &crls),
            )
            .await?;
        }
        Ok(Response::new(ChangeKeyResponse::default()))
    }

    async fn describe(
        &self,
        request: Request<DescribeCaRequest>,
    ) -> Result<Response<CaStatus>, Status> {
        self.permit(&request, Access::Read).await?;
        Ok(Response::new(self.trust.status()))
    }

    async fn rotate(
        &self,
        request: Request<RotateCaRequest>,
    ) -> Result<Response<CaStatus>, Status> {
        let by = self.permit(&request, Access::Write).await?;
        let (trust, signer) = (&self.trust, self.trust.signer()?);
        let skip = match request.get_ref() {
            RotateCaRequest { force: true, .. } => Skip::Everybody,
            RotateCaRequest {
                skip_absent: true, ..
            } => Skip::Absent,
            _ => Skip::Nobody,
        };
        let wanted = match trust.read(orders).rotation {
            Some(running) => clustermesh_decisions::trust::Rotation { skip, ..running },
            None if trust.provided_ca().map_err(failed)?.is_some() && skip != Skip::Everybody => {
                return Err(failed(
                    "another tool provides this cluster's CA, in enrolment.next_ca_cert or the Secret clustermesh-next-ca; renew it there",
                ));
            }
            // The provided CA stays, and its predecessors' holders lose their way back.
            None if trust.provided_ca().map_err(failed)?.is_some() => {
                rotation(&signer, &signer, skip).map_err(failed)?
            }
            None => {
                trust.until_replicas_can_rotate().await.map_err(failed)?;
                trust.check_ca_is_not_a_peers(&signer).map_err(failed)?;
                let config = trust.config();
                let cluster = config.cluster.as_ref().map_or("", |cluster| &cluster.name);
                let name = format!("clustermesh CA {} of {cluster}", now_seconds());
                let next = Authority::create(&name, SystemTime::now())
                    .and_then(|pair| Authority::load(&pair));
                next.and_then(|next| rotation(&signer, &next, skip))
                    .map_err(failed)?
            }
        };
        begin(&self.planner.by(by.clone()), wanted).await?;
        info!(by, ?skip, "rotating the CA");
        Ok(Response::new(trust.status()))
    }

    async fn revoke(
        &self,
        request: Request<RevokeHolderRequest>,
    ) -> Result<Response<RevokeHolderResponse>, Status> {
        let by = self.permit(&request, Access::Write).await?;
        let trust = &self.trust;
        let own_name = Caller::of(&request)?.user_name();
        let RevokeHolderRequest {
            kind,
            name,
            serial,
            undo,
            disconnects,
        } = request.into_inner();
        if name.trim().is_empty() {
            return Err(Status::invalid_argument("the name is empty"));
        }
        let kind = [Kind::Peer, Kind::User, Kind::Node]
            .into_iter()
            .find(|known| known.as_str() == kind);
        let kind = kind.ok_or_else(|| {
            Status::invalid_argument("only peers, users and nodes can be revoked here")
        })?;
        let is_peer = kind == Kind::Peer;
        if kind == Kind::Node {
            if trust.read(|reader| machine(reader, &name)).is_some() {
                return Err(failed(format!(
                    "{name} is a VM; run `clustermesh vm revoke {name}`"
                )));
            }
            if trust.is_on_kubernetes() {
                return Err(failed(format!(
                    "a node gets its certificates from Kubernetes; run `kubectl delete node {name}`"
                )));
            }
        }
        // The servers record no certificates of Kubernetes' users, so any name may be one of them.
        let is_whole_user = kind == Kind::User && serial.is_empty();
        let refuses_user = is_whole_user && trust.is_on_kubernetes();
        if undo {
            if !refuses_user || !trust.refuses_user(&name) {
                return Err(failed(format!(
                    "{name} is no revoked user of Kubernetes; any other holder returns with a new certificate"
                )));
            }
            commit(&self.planner.by(by), move |reader, _| {
                plan_readmission(reader, &name)
            })
            .await?;
            return Ok(Response::new(RevokeHolderResponse::default()));
        }
        if is_whole_user && own_name.as_ref() == Some(&name) {
            return Err(failed(format!(
                "your own certificate is of user {name}, so this would lock you out; use another operator's certificate, or --serial"
            )));
        }
        trust.flush(&self.planner).await?;
        let (keys, roster) = (
            trust.read(|reader| match kind {
                Kind::User => keys_of_user(reader, &name),
                _ => keys_of(reader, kind, &name),
            }),
            trust.roster(),
        );
        let mut serials = Vec::from_iter(keys.into_iter().map(|seen| seen.serial));
        serials.retain(|known| serial.is_empty() || known.eq_ignore_ascii_case(&serial));
        if trust
            .config()
            .peers
            .iter()
            .any(|peer| is_peer && peer.name == name && peer.shared_ca)
        {
            return Err(failed(format!(
                "peer {name} has its certificate from the shared CA; add that CA's revocation list to its ca.crt"
            )));
        }
        let is_known = refuses_user
            || (is_peer && serial.is_empty() && roster.peers.contains(&name))
            || (is_whole_user
                && !trust
                    .read(|reader| plan_end_grants(reader, &name).result)
                    .is_empty());
        if serials.is_empty() && !is_known {
            return Err(Status::not_found(format!(
                "no such certificate of {} {name} is known; `clustermesh ca status -o json` lists them",
                kind.as_str()
            )));
        }
        let crls = trust.revocation_lists(&serials)?;
        info!(
            by,
            kind = kind.as_str(),
            name,
            ?serials,
            "revoking certificates"
        );
        let (revoked, user, planner) = (serials.clone(), name.clone(), self.planner.by(by));
        let config = trust.config();
        let peer = config
            .peers
            .iter()
            .find(|peer| is_peer && disconnects && peer.name == name);
        let (holder, origin) = (name.clone(), peer.map(|peer| peer.origin.clone()));
        if let Some(Origin::Secret(connection)) = origin {
            commit(&planner, move |reader, _| {
                plan_disconnect(reader, &holder, &connection)
            })
            .await?;
        } else if refuses_user {
            commit(&planner, move |reader, _| plan_refusal(reader, &holder)).await?;
        }
        commit(&planner, move |reader, now_ms| {
            plan_revocation(reader, &revoked, |orders| {
                orders.crls += &crls;
                if refuses_user {
                    orders.refused_users.insert(name.clone());
                }
                if serial.is_empty() {
                    orders
                        .revoked_before
                        .insert(revocation_key(kind, &name), now_ms / 1_000);
                }
            })
        })
        .await?;
        let mut ended = Vec::new();
        if is_whole_user {
            let plan = move |reader: &dyn Reader, _| Ok::<_, !>(plan_end_grants(reader, &user));
            ended = planner.commit(plan).await?.result;
        }
        Ok(Response::new(RevokeHolderResponse { serials, ended }))
    }
}
