//! `clustermesh.v1.Mesh`: the operator's API.

mod denials;
mod pairs;
mod report;
mod traffic;
mod wait;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clustermesh_api::limits::MAX_MANIFESTS_PER_APPLY;
use clustermesh_api::manifest::Manifest;
use clustermesh_core::auth::Access;
use clustermesh_decisions::agent_versions::{REQUIREMENTS, check_agents};
use clustermesh_decisions::allocate::Plan;
use clustermesh_decisions::manifests::{ApplyError, plan_apply_parsed, plan_delete_step};
use clustermesh_decisions::{ClusterSettings, Reader, Txn};
use clustermesh_process::tick::tick;
use clustermesh_process::{Drain, release};
use clustermesh_rpc::v1::mesh_server::Mesh;
use clustermesh_rpc::v1::{
    ApplyRequest, ApplyResponse, DeleteRequest, DeleteResponse, DenialsRequest, DenialsResponse,
    MeshStatusRequest, MeshStatusResponse, ObjectOutcome, PairsRequest, PairsResponse,
    TrafficRequest, TrafficResponse, WaitProgress, WaitRequest,
};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::auth::Caller;
use crate::config::Config;
use crate::mesh::agents::registry::Registry;
use crate::mesh::conditions::{Monitor, PAUSE_FACTOR, PAUSE_MAX};
use crate::mesh::gossip::Gossip;
use crate::mesh::peering::PeerStatuses;
use crate::mesh::planner::{CommitError, Done, Planner};
use crate::store::Store;

/// A status that may be stale waits so long for a quorum.
const QUORUM_PATIENCE: Duration = Duration::from_secs(2);

/// Kubernetes' limit for the name of a field manager.
const MANAGER_CHARACTERS_MAX: usize = 128;

/// Progress messages queued for one waiter.
const WAIT_QUEUE_MESSAGES: usize = 4;

/// Shortest pause between two passes over the conditions that no request asks for.
const CONDITIONS_INTERVAL: Duration = Duration::from_secs(2);
/// An election is no loss of the quorum.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);

/// The service.
#[derive(Clone, Debug)]
pub struct MeshService {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    store: Store,
    settings: Arc<ClusterSettings>,
    planner: Planner,
    registry: Registry,
    peers: PeerStatuses,
    monitor: Monitor,
    denials: denials::Cache,
    pairs: pairs::Judged,
    peers_see_all_flows: bool,
    current: watch::Receiver<Arc<Config>>,
    drain: Drain,
}

impl MeshService {
    /// The operator's API of `settings`' cluster.
    #[must_use]
    pub fn new(
        store: Store,
        settings: Arc<ClusterSettings>,
        planner: Planner,
        gossip: Gossip,
        monitor: Monitor,
        current: watch::Receiver<Arc<Config>>,
        drain: Drain,
    ) -> Self {
        let peers_see_all_flows = current.borrow().peers_see_all_flows;
        Self {
            shared: Arc::new(Shared {
                store,
                settings,
                planner,
                registry: gossip.sessions,
                peers: gossip.peers,
                monitor,
                denials: denials::Cache::default(),
                pairs: pairs::Judged::default(),
                peers_see_all_flows,
                current,
                drain,
            }),
        }
    }

    /// Keeps log, metrics and history up to date while nobody asks for the status. Never returns.
    pub async fn watch_conditions(self) {
        let (mut pause, mut led) = (CONDITIONS_INTERVAL, Instant::now());
        loop {
            tokio::select! {
                () = tick(pause) => {}
                // This task holds the drain, which would otherwise last until its deadline.
                () = self.shared.drain.draining() => return,
            }
            let begun = Instant::now();
            if self.shared.store.check_leader().is_ok() {
                led = begun;
            }
            // A panic is logged where it happens, and the next pass tries again.
            let _ = self.judged_status(begun - led > LEADERLESS_MAX).await;
            pause = CONDITIONS_INTERVAL
                .max(begun.elapsed() * PAUSE_FACTOR)
                .min(PAUSE_MAX);
        }
    }

    /// Keeps asking the peers which of this cluster's calls they deny, until the drain.
    pub async fn watch_denials(self) {
        tokio::select! {
            () = denials::follow_peers(&self.shared) => {}
            () = self.shared.drain.draining() => {}
        }
    }

    async fn judged_status(&self, stale: bool) -> Result<MeshStatusResponse, Status> {
        let shared = Arc::clone(&self.shared);
        let pass = tokio::task::spawn_blocking(move || {
            let mut status = MeshStatusResponse {
                stale,
                ..report::status(&shared)
            };
            status.conditions = Some(shared.monitor.update(&shared.store, &status));
            shared.pairs.update(&status);
            // The merged list has them. With thousands of nodes they would be most of the answer.
            for node in &mut status.nodes {
                node.conditions = None;
                if let Some(policies) = &mut node.policies {
                    policies.denials = Vec::new();
                }
            }
            status
        });
        pass.await
            .map_err(|error| Status::internal(format!("cannot make the status: {error}")))
    }
}

impl Shared {
    /// Requires this access of the certificate and, where the store checks users, to all mesh records. Reads the
    /// newest state first, so that a revoked right counts at once.
    async fn permit<T>(&self, request: &Request<T>, access: Access) -> Result<Store, Status> {
        Caller::of(request)?.check_access(access)?;
        let asker = self.store.asked_by(request)?;
        asker.linearize().await?;
        asker.permit_records(access)?;
        Ok(asker)
    }
}

#[tonic::async_trait]
impl Mesh for MeshService {
    async fn apply(
        &self,
        request: Request<ApplyRequest>,
    ) -> Result<Response<ApplyResponse>, Status> {
        let caller = Caller::of(&request)?;
        let author = self
            .shared
            .permit(&request, caller.access_for_manifests())
            .await?
            .author();
        let ApplyRequest {
            manifests_json,
            dry_run,
            manager,
        } = request.into_inner();
        let author = match manager.as_str() {
            "" => author,
            manager => format!("{author} for {manager:.MANAGER_CHARACTERS_MAX$}"),
        };
        let manifests: Vec<Bytes> = manifests_json;
        if manifests.len() > MAX_MANIFESTS_PER_APPLY {
            return Err(Status::invalid_argument(
                ApplyError::TooMany(manifests.len()).to_string(),
            ));
        }
        // Validation compiles regular expressions. In the planner's task, the claims of new pods would wait for that.
        let validation = tokio::task::spawn_blocking(move || {
            let valid = manifests.iter().map(|json| Manifest::from_json(json).ok());
            (Vec::from_iter(valid), manifests)
        });
        let (valid, manifests) = validation
            .await
            .map_err(|error| Status::internal(format!("cannot validate the manifests: {error}")))?;
        // An invalid manifest fails the whole request.
        caller.check_kinds(valid.iter().flatten().map(Manifest::kind))?;
        let settings = Arc::clone(&self.shared.settings);
        let done = self
            .shared
            .planner
            .by(author)
            .commit(move |reader: &dyn Reader, now| {
                let objects = valid.iter().flatten();
                check_agents(reader, &settings, REQUIREMENTS, objects, release::numbers)?;
                // A plan may be repeated, and errors cannot be cloned.
                let parsed = valid.iter().zip(&manifests).map(|(valid, json)| {
                    valid.clone().map_or_else(|| Manifest::from_json(json), Ok)
                });
                plan_apply_parsed(reader, &settings, parsed, now)
                    .map(|plan| if dry_run { without_writes(plan) } else { plan })
            })
            .await
            .map_err(refused)?;
        let Done { result, revision } = done;
        Ok(Response::new(ApplyResponse {
            objects: result,
            revision,
        }))
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<DeleteResponse>, Status> {
        let caller = Caller::of(&request)?;
        let author = self
            .shared
            .permit(&request, caller.access_for_manifests())
            .await?
            .author();
        let objects = request.into_inner().objects;
        caller.check_kinds(objects.iter().map(|of| of.kind.as_str()))?;
        let settings = Arc::clone(&self.shared.settings);
        let Done { result, revision } = self
            .shared
            .planner
            .by(author)
            .submit_steps(move |reader: &dyn Reader, now, (): &()| {
                plan_delete_step(reader, &settings, &objects, now)
            })
            .await?
            .await
            .map_err(refused)?;
        Ok(Response::new(DeleteResponse {
            objects: result,
            revision,
        }))
    }

    async fn status(
        &self,
        request: Request<MeshStatusRequest>,
    ) -> Result<Response<MeshStatusResponse>, Status> {
        Caller::of(&request)?.check_access(Access::Read)?;
        let store = self.shared.store.asked_by(&request)?;
        let stale = if request.get_ref().accept_stale {
            !store.linearize_within(QUORUM_PATIENCE).await?
        } else {
            store.linearize().await?;
            false
        };
        store.permit_records(Access::Read)?;
        if request.get_ref().conditions_only {
            return Ok(Response::new(MeshStatusResponse {
                stale,
                conditions: Some(Arc::unwrap_or_clone(self.shared.monitor.latest())),
                ..MeshStatusResponse::default()
            }));
        }
        Ok(Response::new(self.judged_status(stale).await?))
    }

    type WaitStream = ReceiverStream<Result<WaitProgress, Status>>;

    async fn wait(
        &self,
        request: Request<WaitRequest>,
    ) -> Result<Response<Self::WaitStream>, Status> {
        let asker = self.shared.permit(&request, Access::Read).await?;
        let (progress, stream) = mpsc::channel(WAIT_QUEUE_MESSAGES);
        let (shared, asker) = (Arc::clone(&self.shared), asker.for_user_now());
        tokio::spawn(wait::run(shared, asker, request.into_inner(), progress));
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn denials(
        &self,
        request: Request<DenialsRequest>,
    ) -> Result<Response<DenialsResponse>, Status> {
        let answer = denials::answer(&self.shared, &request).await?;
        Ok(Response::new(answer))
    }

    async fn pairs(
        &self,
        request: Request<PairsRequest>,
    ) -> Result<Response<PairsResponse>, Status> {
        Ok(Response::new(pairs::answer(&self.shared, request).await?))
    }

    async fn traffic(
        &self,
        request: Request<TrafficRequest>,
    ) -> Result<Response<TrafficResponse>, Status> {
        let answer = traffic::answer(&self.shared, &request).await?;
        Ok(Response::new(answer))
    }
}

/// Makes a dry run of a plan: the result stays, the writes are left out.
fn without_writes(plan: Plan<Vec<ObjectOutcome>>) -> Plan<Vec<ObjectOutcome>> {
    Plan {
        txn: Txn::new(),
        result: plan.result,
    }
}

fn refused(error: CommitError<Vec<ApplyError>>) -> Status {
    match error {
        CommitError::Refused(errors) => {
            let lines: Vec<String> = errors.iter().map(ToString::to_string).collect();
            Status::invalid_argument(lines.join("\n"))
        }
        CommitError::Store(status) => status,
    }
}
