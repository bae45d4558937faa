//! Watches Ingress and Gateway API, and carries out the plan. It has a thread, watches and a writer of its own, so that no pod waits for it.

mod applied;
mod lookups;
mod policies;

use std::collections::BTreeSet;
use std::time::Duration;

use clustermesh_kubernetes_admin::certificates::check_pair;
use clustermesh_kubernetes_admin::cluster::{CONFLICT, reason};
use clustermesh_kubernetes_core::gateway::{
    Action, Change, Exposure, Planner, State, Verb, inputs,
};
use clustermesh_kubernetes_core::multicluster::api::MANAGER;
use clustermesh_kubernetes_core::objects::Seen;
use clustermesh_kubernetes_core::seen::Object;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{TaskGroup, Tasks};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, Client, Error};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::watch::follow_versions;
use crate::{events, writer};
use applied::Applied;

/// Changes within this time are planned together.
const GROUP_PAUSE: Duration = Duration::from_millis(50);
/// Limit of writes between two plans, so that a new route does not wait for thousands of status updates.
const ACTIONS_AT_ONCE_MAX: usize = 64;
const RETRY_EVERY: Duration = Duration::from_secs(10);
/// Limit of changes that wait. Beyond it the watches wait.
const QUEUE: usize = 1024;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const NOT_FOUND: u16 = 404;

struct Watches {
    client: Client,
    tasks: TaskGroup,
    changes: mpsc::Sender<Change>,
}

impl inputs::Watches for Watches {
    fn add<K: Object<DynamicType: Send + Sync>>(
        &mut self,
        watch: inputs::Watch<K>,
        learn: impl Fn(&mut State, Seen<K>) + Copy + Send + 'static,
    ) {
        let (seen, mut queue) = mpsc::channel(QUEUE);
        let (client, changes) = (self.client.clone(), self.changes.clone());
        let following =
            follow_versions::<K>(client, watch.versions, watch.fields, watch.may_lack, seen);
        self.tasks.spawn_finite("gateways-watch", following);
        self.tasks.spawn_finite("gateways-queue", async move {
            while let Some(seen) = queue.recv().await {
                let change: Change = Box::new(move |state| learn(state, seen));
                if changes.send(change).await.is_err() {
                    return;
                }
            }
        });
    }
}

/// Serves Ingress, and Gateway API once its CRDs are installed. `namespace` is the chart's.
pub async fn run(
    client: Client,
    store: writer::Store,
    namespace: String,
    exposure: Exposure,
    metrics: writer::Metrics,
    process: Tasks,
) {
    let (changes, mut queue) = mpsc::channel(QUEUE);
    let mut watches = Watches {
        client: client.clone(),
        tasks: process.group(),
        changes,
    };
    inputs::add_main_kinds(&mut watches, &namespace, check_pair);
    let mut has_gateway_api = false;
    let (notes, for_events) = watch::channel(BTreeSet::new());
    watches
        .tasks
        .spawn_finite("gateways-events", events::tell(client.clone(), for_events));
    let updates = writer::routing::start(store.clone(), metrics.clone(), &mut watches.tasks);
    let (names, for_lookups) = watch::channel(BTreeSet::new());
    let lookups = lookups::follow(for_lookups, watches.changes.clone());
    watches.tasks.spawn_finite("gateways-lookups", lookups);
    let mut applied = Applied::start(store, &mut watches.tasks);
    let (mut state, mut planner) = (State::new(namespace, exposure), Planner::default());
    // Objects whose last write has failed. They wait for the next tick, so that they cannot starve the others.
    let mut failed = BTreeSet::<String>::new();
    let mut retry = interval(RETRY_EVERY);
    retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut has_more = false;
    let step = Step::new(Purpose::Task, "cannot write an object of a gateway");
    loop {
        if state.has_gateway_api() && !has_gateway_api {
            has_gateway_api = true;
            inputs::add_optional_kinds(&mut watches);
            let policies =
                policies::follow(client.clone(), watches.changes.clone(), process.group());
            watches.tasks.spawn_finite("gateways-kinds", policies);
        }
        tokio::select! {
            Some(change) = queue.recv() => {
                change(&mut state);
                if !planner.is_due(&state) {
                    continue;
                }
            }
            _ = retry.tick(), if !failed.is_empty() => failed.clear(),
            () = applied.changed() => {}
            () = async {}, if has_more => {}
        }
        sleep(GROUP_PAUSE).await;
        while let Ok(change) = queue.try_recv() {
            change(&mut state);
        }
        if state.is_ready() {
            lookups::request(&mut state, &names).await;
        }
        if let Some(round) = planner.update(&mut state, &format!("{:.0}", Timestamp::now())) {
            // If the Lease was lost meanwhile, the thread ends here and writes nothing.
            tokio::task::yield_now().await;
            metrics
                .gateway_translations
                .inc_by(round.translated.len() as u64);
            if updates.send(round.update).await.is_err() {
                return;
            }
            if round.has_new_notes {
                notes.send_replace(planner.notes.clone());
            }
        }
        let of_gateways = applied.hold_back(&state, &planner);
        let planned = || of_gateways.iter().chain(planner.actions());
        state.retain_refusals(planned());
        let due = planned().filter(|action| !failed.contains(&action.object()));
        let actions = Vec::from_iter(due.take(ACTIONS_AT_ONCE_MAX).cloned());
        has_more = actions.len() == ACTIONS_AT_ONCE_MAX;
        for action in actions {
            let object = action.object();
            let is_update = matches!(action.verb, Verb::Status(_));
            let done = timeout(CALL_TIMEOUT, perform(&client, action)).await;
            match done.unwrap_or_else(|_| Err(Error::Service("no answer".into()))) {
                Ok(()) => state.set_refusal(&object, None),
                // The watch brings the newer version.
                Err(Error::Api(status)) if is_update && status.code == CONFLICT => {}
                // The object is gone, or its CRD is not installed.
                Err(Error::Api(status)) if [NOT_FOUND, CONFLICT].contains(&status.code) => {
                    failed.insert(object);
                }
                Err(error) => {
                    state.set_refusal(&object, Some(reason(&error)));
                    failed.insert(object);
                    // Without an API server the other actions would only wait, too.
                    if !matches!(error, Error::Api(_)) {
                        break;
                    }
                }
            }
        }
        step.set(state.first_refusal());
        has_more |= planner.is_due(&state);
    }
}

async fn perform(client: &Client, action: Action) -> Result<(), Error> {
    let (namespace, name) = &action.name;
    let api: Api<DynamicObject> = match namespace.as_str() {
        "" => Api::all_with(client.clone(), &action.resource),
        _ => Api::namespaced_with(client.clone(), namespace, &action.resource),
    };
    match action.verb {
        Verb::Create(object) => {
            let object = serde_json::from_value(object).map_err(Error::SerdeError)?;
            api.create(&PostParams::default(), &object).await.map(drop)
        }
        Verb::Apply(object) => {
            let params = PatchParams::apply(MANAGER).force();
            api.patch(name, &params, &Patch::Apply(object))
                .await
                .map(drop)
        }
        Verb::Status(patch) => api
            .patch_status(name, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .map(drop),
        Verb::Delete => api.delete(name, &DeleteParams::default()).await.map(drop),
    }
}
