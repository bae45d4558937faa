//! Watches the objects of both APIs and carries out the plan. It has a thread, watches and a writer of its own, so that no pod waits for it.

use std::collections::BTreeSet;
use std::convert::identity;
use std::time::Duration;

use clustermesh_process::{TaskGroup, Tasks};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, Client, Error};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::warn;

use super::addresses::{Exposure, proxy};
use super::api::{Custom, GROUP, RouteKind, versions};
use super::applied::Applied;
use super::authorities::bundle;
use super::listed::Listed;
use super::names::name_of;
use super::plan::{Action, Verb};
use super::planner::Planner;
use super::secrets::SecretParts;
use super::settings::Settings;
use super::slices::headless_slice;
use super::state::{Change, State};
use super::{CALL_TIMEOUT, QUEUE, external, foreign};
use crate::cluster::{CONFLICT, reason};
use crate::multicluster::api::MANAGER;
use crate::objects::Seen;
use crate::watch::{Object, follow_versions};
use crate::{events, multicluster, writer};

/// Changes within this time are planned together.
const GROUP_PAUSE: Duration = Duration::from_millis(50);
/// Limit of writes between two plans, so that a new route does not wait for thousands of status updates.
const ACTIONS_AT_ONCE_MAX: usize = 64;
const RETRY_EVERY: Duration = Duration::from_secs(10);
const NOT_FOUND: u16 = 404;

struct Watches {
    client: Client,
    tasks: TaskGroup,
    changes: mpsc::Sender<Change>,
    /// The API server has shown Gateway API. From then on, a kind that it lacks has no objects.
    has_gateway_api: bool,
}

impl Watches {
    /// Keeps one list of the state current, with the part of each object that `read` returns. `kind` lists the versions to try.
    fn add<K: Object, T: PartialEq + 'static>(
        &mut self,
        kind: impl Into<Vec<K::DynamicType>>,
        fields: Option<String>,
        read: fn(K) -> T,
        place: fn(&mut State) -> &mut Listed<T>,
    ) where
        K::DynamicType: Send + Sync,
    {
        self.add_some(kind, fields, move |object| Some(read(object)), place);
    }

    /// The same for the objects of which `read` returns something.
    fn add_some<K: Object, T: PartialEq + 'static>(
        &mut self,
        kind: impl Into<Vec<K::DynamicType>>,
        fields: Option<String>,
        read: impl Fn(K) -> Option<T> + Copy + Send + 'static,
        place: impl Fn(&mut State) -> &mut Listed<T> + Copy + Send + 'static,
    ) where
        K::DynamicType: Send + Sync,
    {
        let (seen, mut queue) = mpsc::channel(QUEUE);
        let kind: Vec<K::DynamicType> = kind.into();
        let may_lack = kind
            .iter()
            .any(|of| [GROUP, multicluster::api::GROUP].contains(&&*K::group(of)));
        let following = follow_versions::<K>(self.client.clone(), kind, fields, may_lack, seen);
        self.tasks.spawn_finite("gateways-watch", following);
        let (changes, is_optional) = (self.changes.clone(), self.has_gateway_api);
        self.tasks.spawn_finite("gateways-queue", async move {
            while let Some(seen) = queue.recv().await {
                let change: Change =
                    Box::new(move |state| learn(place(state), seen, read, is_optional));
                if changes.send(change).await.is_err() {
                    return;
                }
            }
        });
    }

    /// Adds the kinds that older releases of Gateway API lack, and those that only they need.
    ///
    /// They wait for the main kinds, because a load balancer without an API server behind it also says that a kind is missing.
    fn add_optional_kinds(&mut self) {
        self.has_gateway_api = true;
        for kind in RouteKind::ALL
            .into_iter()
            .filter(|kind| *kind != RouteKind::Http)
        {
            let read = |object| Some(Custom::read(object));
            self.add_some(versions(kind.name()), None, read, move |state| {
                &mut state.routes[kind as usize]
            });
        }
        self.add(versions("ListenerSet"), None, Custom::read, |state| {
            &mut state.listener_sets
        });
        self.add(versions("BackendTLSPolicy"), None, Custom::read, |state| {
            &mut state.tls_policies
        });
        self.add([()], None, identity, |state| &mut state.imports);
        self.add_some([()], None, bundle, |state| &mut state.bundles);
    }
}

fn learn<K: Object, T: PartialEq>(
    listed: &mut Listed<T>,
    seen: Seen<K>,
    read: impl Fn(K) -> Option<T>,
    is_optional: bool,
) {
    let entry = |mut object: K| {
        object.meta_mut().managed_fields = None;
        Some((name_of(object.meta()), read(object)?))
    };
    match seen {
        Seen::All(objects) => listed.replace(objects.into_iter().filter_map(entry).collect()),
        Seen::Changed(object) => listed.set(name_of(object.meta()), entry(object).map(|of| of.1)),
        Seen::Gone(object) => listed.set(name_of(object.meta()), None),
        Seen::Hidden => listed.is_listed |= is_optional,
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
        has_gateway_api: false,
    };
    let labels = |namespace: Namespace| namespace.metadata.labels.unwrap_or_default();
    let (of_tls, of_chart) = (
        "type=kubernetes.io/tls".to_owned(),
        format!("metadata.namespace={namespace}"),
    );
    watches.add([()], None, labels, |state| &mut state.namespaces);
    watches.add([()], None, identity, |state| &mut state.services);
    watches.add_some([()], None, headless_slice, |state| &mut state.slices);
    watches.add([()], Some(of_chart.clone()), Settings::read, |state| {
        &mut state.configs
    });
    watches.add_some([()], Some(of_tls), SecretParts::read, |state| {
        &mut state.secrets
    });
    let opaque = Some("type=Opaque".to_owned());
    watches.add_some([()], opaque, SecretParts::read, |state| {
        &mut state.opaque_secrets
    });
    watches.add([()], Some(of_chart), proxy, |state| &mut state.proxies);
    watches.add([()], None, identity, |state| &mut state.ingress_classes);
    watches.add([()], None, identity, |state| &mut state.ingresses);
    watches.add(versions("GatewayClass"), None, Custom::read, |state| {
        &mut state.classes
    });
    watches.add(versions("Gateway"), None, Custom::read, |state| {
        &mut state.gateways
    });
    watches.add(versions("HTTPRoute"), None, Custom::read, |state| {
        &mut state.routes[RouteKind::Http as usize]
    });
    watches.add(versions("ReferenceGrant"), None, Custom::read, |state| {
        &mut state.grants
    });
    let (notes, for_events) = watch::channel(BTreeSet::new());
    watches
        .tasks
        .spawn_finite("gateways-events", events::tell(client.clone(), for_events));
    let updates = writer::routing::start(store.clone(), metrics.clone(), &mut watches.tasks);
    let (names, for_lookups) = watch::channel(BTreeSet::new());
    let lookups = external::follow(for_lookups, watches.changes.clone());
    watches.tasks.spawn_finite("gateways-lookups", lookups);
    let mut applied = Applied::start(store, &mut watches.tasks);
    let (mut state, mut planner) = (State::new(namespace, exposure), Planner::default());
    // Objects whose last write has failed. They wait for the next tick, so that they cannot starve the others.
    let mut failed = BTreeSet::<String>::new();
    let mut retry = interval(RETRY_EVERY);
    retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut has_more = false;
    loop {
        if state.classes.is_listed && !watches.has_gateway_api {
            watches.add_optional_kinds();
            let policies =
                foreign::kinds::follow(client.clone(), watches.changes.clone(), process.group());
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
            state.request_names(&names).await;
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
        let of_gateways = applied.hold_back(&state, planner.gateways());
        let planned = || of_gateways.iter().chain(planner.actions());
        if !state.refusals.all().is_empty() {
            let objects = BTreeSet::from_iter(planned().map(Action::object));
            let mut refusals = state.refusals.all().clone();
            refusals.retain(|(_, object), _| objects.contains(object));
            state.refusals.replace(refusals);
        }
        let due = planned().filter(|action| !failed.contains(&action.object()));
        let actions = Vec::from_iter(due.take(ACTIONS_AT_ONCE_MAX).cloned());
        has_more = actions.len() == ACTIONS_AT_ONCE_MAX;
        for action in actions {
            let object = action.object();
            let is_update = matches!(action.verb, Verb::Status(_));
            let done = timeout(CALL_TIMEOUT, perform(&client, action)).await;
            match done.unwrap_or_else(|_| Err(Error::Service("no answer".into()))) {
                Ok(()) => state.refusals.set((String::new(), object), None),
                // The watch brings the newer version.
                Err(Error::Api(status)) if is_update && status.code == CONFLICT => {}
                // The object is gone, or its CRD is not installed.
                Err(Error::Api(status)) if [NOT_FOUND, CONFLICT].contains(&status.code) => {
                    failed.insert(object);
                }
                Err(error) => {
                    let text = reason(&error);
                    if state.refusals.get("", &object) != Some(&text) {
                        warn!(error = text, "cannot write {object}; trying again");
                    }
                    state
                        .refusals
                        .set((String::new(), object.clone()), Some(text));
                    failed.insert(object);
                    // Without an API server the other actions would only wait, too.
                    if !matches!(error, Error::Api(_)) {
                        break;
                    }
                }
            }
        }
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
