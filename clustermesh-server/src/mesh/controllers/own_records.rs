//! This cluster's own description, in the order in which readers rely on it: configuration, canaries, heartbeat.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::keys::GROUP_KEY;
use clustermesh_api::keys::{Kind, RecordKey, Tree};
use clustermesh_api::limits::HEARTBEAT_INTERVAL_SECONDS;
use clustermesh_api::records::{
    ClusterConfig, ClusterConfigCapabilities, EndpointSlicesExportMode, Timestamp,
};
use clustermesh_decisions::ClusterSettings;
use clustermesh_decisions::allocate::Plan;
use clustermesh_decisions::enrolment::plan_revoke_lapsed;
use clustermesh_decisions::peering::aliases;
use clustermesh_decisions::spiffe::rotation;
use clustermesh_decisions::store_copy::Recovery;
use clustermesh_decisions::{Draft, Reader};
use clustermesh_decisions::{contradictions, downtime, evacuation, exported_hosts, removals};
use clustermesh_process::Drain;
use tokio::time::Instant;
use tonic::Status;
use tracing::info;

use crate::mesh::planner::Planner;
use crate::mesh::reader::LiveReader;
use crate::metrics::ControllerMetrics;
use crate::retried;
use crate::spiffe::Issuer;
use crate::store::Store;

/// Pause before canaries that could not be written are tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Peers wait no longer for a controller that does not return.
const CONTROLLER_WAIT_MAX: Duration = Duration::from_mins(10);

/// Writes the configuration where it is missing or differs, then the first heartbeat.
///
/// # Errors
/// When the store refuses.
pub async fn write(
    planner: &Planner,
    settings: &ClusterSettings,
    spiffe: Option<&Issuer>,
) -> Result<(), Status> {
    let mut config = ClusterConfig {
        id: settings.id,
        capabilities: ClusterConfigCapabilities {
            synced_canaries: true,
            cached: false,
            max_connected_clusters: settings.split.max_cluster_id(),
            // Any value promises a canary for records that this cluster does not have: Cilium would wait for it.
            service_exports_enabled: None,
            endpoint_slices_export_mode: EndpointSlicesExportMode::ServicesAndEndpointSlices,
        },
        extension: None,
    };
    config.set_all_changes();
    config.set_overlaps(settings.overlapping_peers.clone());
    config.set_policy_default_local_cluster(settings.policy_default_local_cluster);
    let spiffe = spiffe.map(|issuer| (issuer.holdings(), issuer.jwt_issuer(), issuer.domains()));
    let key = RecordKey::ClusterConfig {
        cluster: settings.name.clone(),
    };
    let (settings, random) = (settings.clone(), rand::random());
    put(planner, move |draft, now| {
        removals::ensure_secret(draft, random);
        let mut config = config.clone();
        draft.guard(key.to_bytes());
        config.set_addressing(aliases::published(draft, &settings));
        if let Some((held, jwt_issuer, domains)) = &spiffe {
            let mut trust = rotation::advanced(draft, &settings.name, held, now);
            trust.jwt_issuer.clone_from(jwt_issuer);
            trust.domains.clone_from(domains);
            config.set_spiffe(trust);
        }
        contradictions::accept(draft, &settings);
        exported_hosts::review(draft, &settings);
        evacuation::announce(draft, &settings, &mut config);
        draft.put(key.to_bytes(), config.encode());
        let group = Vec::from_iter(settings.group()).join(" ");
        draft.put(GROUP_KEY, group);
    })
    .await?;
    heartbeat(planner).await
}

/// Runs [`plan_revoke_lapsed`] until no machine is left.
///
/// # Errors
/// When the store refuses.
pub async fn revoke_lapsed(
    planner: &Planner,
    settings: &Arc<ClusterSettings>,
) -> Result<(), Status> {
    loop {
        let settings = Arc::clone(settings);
        let plan = move |reader: &dyn Reader, now| plan_revoke_lapsed(reader, &settings, now);
        let Some(machine) = planner.commit(plan).await?.result else {
            return Ok(());
        };
        info!(
            machine,
            "revoked a VM whose right to return had ended before the upgrade; it needs a new token"
        );
    }
}

/// Whether an earlier start has written the configuration.
pub fn are_there(store: &Store, settings: &ClusterSettings) -> bool {
    let key = RecordKey::ClusterConfig {
        cluster: settings.name.clone(),
    };
    store.read(|state| state.get(&key.to_bytes()).is_some())
}

/// Tells peers, once, that this store's records are complete: after that, what it does not name is gone for them.
///
/// A store outlives its server, so one that has its canaries needs nothing more. A store made anew does not know what
/// its predecessor held: its agents come back within their sessions' time to live and tell. Until `settle` has passed
/// since the server's start, peers keep what they copied from the predecessor.
///
/// On Kubernetes, agents can claim their pods only after the controller has applied them. So `settle` begins then, and ends early once
/// all are back.
pub async fn announce(
    store: Store,
    planner: Planner,
    settings: Arc<ClusterSettings>,
    settle: Duration,
    metrics: ControllerMetrics,
    drain: Drain,
) {
    let keys: Vec<Vec<u8>> = Kind::ALL
        .into_iter()
        .map(|kind| canary(&settings.name, kind).to_bytes())
        .collect();
    let started = Instant::now();
    let (mut pause, mut due) = (settle.min(RETRY_PAUSE), started + settle);
    loop {
        let complete = store.read(|state| keys.iter().all(|key| state.get(key).is_some()));
        if complete {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = drain.draining() => return,
        }
        pause = RETRY_PAUSE;
        let now = Instant::now();
        match Recovery::read(&LiveReader(&store), store.cluster_id()) {
            Recovery::AwaitsController if started.elapsed() < CONTROLLER_WAIT_MAX => {
                due = now + settle
            }
            Recovery::Complete => due = now,
            _ => {}
        }
        if now < due || !store.is_leader() {
            continue;
        }
        let missing = keys.clone();
        let written = put(&planner, move |draft, now| {
            for key in &missing {
                if draft.get(key).is_none() {
                    draft.put(key.clone(), Timestamp::from_unix_ms(now).encode());
                }
            }
        })
        .await;
        if let Err(status) = written {
            metrics.count_failure("canaries");
            retried::failed(
                "cannot report to other clusters that this one's records are complete",
                status.message(),
            );
        }
    }
}

fn canary(cluster: &str, kind: Kind) -> RecordKey {
    RecordKey::Synced {
        cluster: cluster.to_owned(),
        tree: Tree::State,
        kind,
    }
}

async fn heartbeat(planner: &Planner) -> Result<(), Status> {
    put(planner, downtime::beat).await
}

async fn put(
    planner: &Planner,
    decide: impl Fn(&mut Draft<'_>, i64) + Send + 'static,
) -> Result<(), Status> {
    planner
        .commit(move |reader: &dyn Reader, now| {
            let mut draft = Draft::new(reader);
            decide(&mut draft, now);
            Ok::<_, !>(Plan {
                txn: draft.into_txn(),
                result: (),
            })
        })
        .await?;
    Ok(())
}

/// Beats until the drain begins, on the leader.
pub async fn beat(store: Store, planner: Planner, metrics: ControllerMetrics, drain: Drain) {
    let mut tick = tokio::time::interval(Duration::from_secs(HEARTBEAT_INTERVAL_SECONDS));
    // After a pause of the process, the missed ones would all be written at once.
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // The first one was written at start.
    tick.reset();
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = drain.draining() => return,
        }
        if !store.is_leader() {
            continue;
        }
        if let Err(status) = heartbeat(&planner).await {
            metrics.count_failure("heartbeat");
            retried::failed("cannot write the cluster's heartbeat", status.message());
        }
    }
}
