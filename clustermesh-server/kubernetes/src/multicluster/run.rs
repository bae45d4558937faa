//! Follows the API's objects and does what the plan says. It has a thread and watches of its own, so that no pod waits for it.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_kubernetes_admin::cluster::{CONFLICT, reason};
use clustermesh_kubernetes_core::multicluster::api::{
    API_VERSION, MANAGER, ServiceExport, ServiceImport,
};
use clustermesh_kubernetes_core::multicluster::plan::{Action, Listed, State, learn};
use clustermesh_kubernetes_core::multicluster::slices::SLICE_MANAGER_LABEL;
use clustermesh_kubernetes_core::objects::{self, Seen, Watched};
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{TaskGroup, Tasks};
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, Error};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tracing::info;

use super::records;
use crate::store::Store;
use crate::watch::{Followed, KIND_LOOKS, follow};

/// Changes that wait; past it the watches wait.
const QUEUE: usize = 1024;
/// Interval at which the controller checks whether the API is installed, and at which it repeats failed actions.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);
/// Changes that come within this time are looked at together.
const GROUP_PAUSE: Duration = Duration::from_millis(200);
/// The controller's own slices are listed again this often. Others have no reason to change them.
const SLICES_INTERVAL: Duration = Duration::from_secs(600);
/// Time limit of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The API server has no such object, or no such API.
const NOT_FOUND: u16 = 404;
/// Said once by the controller of a cluster without the API.
const MISSING: &str = "ServiceExport and ServiceImport are not installed; only annotations share Services with other clusters";
/// Said once where the CRDs lack fields.
const OLD_CRDS: &str =
    "imports do without fields that the CRD of ServiceImport lacks; apply the CRDs of this release";

/// One change on its way to the state.
pub type Change = Box<dyn FnOnce(&mut State) + Send>;
/// Returns the state's field for the objects of one kind.
type Place<K> = fn(&mut State) -> &mut Listed<K>;

/// Serves the API in `cluster` as long as it is installed. `objects` is told of exports and imports, which become
/// services of the mesh there.
pub async fn run(
    client: Client,
    store: Store,
    cluster: String,
    objects: mpsc::Sender<objects::Change>,
    process: Tasks,
) {
    while !objects.is_closed() {
        wait_for_api(&client, &objects).await;
        info!("serving ServiceExports and ServiceImports");
        serve(&client, &store, &cluster, &objects, process.group()).await;
    }
}

/// Returns once the API is installed. Logs once that it is missing. Its objects count as gone only after [`KIND_LOOKS`]
/// looks without it.
async fn wait_for_api(client: &Client, objects: &mpsc::Sender<objects::Change>) {
    let step = Step::new(
        Purpose::Task,
        "cannot read ServiceExports, so exported Services stay so",
    );
    let mut looks_without = 0;
    loop {
        match is_installed(client).await {
            Ok(true) => return,
            Ok(false) => {
                step.clear();
                if looks_without == 0 {
                    info!("{MISSING}");
                }
                looks_without += 1;
                if looks_without == KIND_LOOKS {
                    tell_of_none::<ServiceExport>(objects).await;
                    tell_of_none::<ServiceImport>(objects).await;
                }
            }
            Err(error) => {
                looks_without = 0;
                step.fail(reason(&error));
            }
        }
        sleep(LOOK_INTERVAL).await;
    }
}

async fn tell_of_none<K: Watched + Send + 'static>(objects: &mpsc::Sender<objects::Change>) {
    let none: objects::Change = Box::new(|objects| objects.see(Seen::<K>::All(Vec::new())));
    // It fails only when the controller ends.
    let _ = objects.send(none).await;
}

/// Until the API is no longer installed. Its tasks may end, because they do so when the writer is gone.
async fn serve(
    client: &Client,
    store: &Store,
    cluster: &str,
    objects: &mpsc::Sender<objects::Change>,
    mut tasks: TaskGroup,
) {
    let (changes, mut queue) = mpsc::channel(QUEUE);
    watch::<Namespace>(&mut tasks, client, &changes, |state| &mut state.namespaces);
    let (seen, mut services) = mpsc::channel(QUEUE);
    tasks.spawn_finite(
        "exports-watch",
        follow(Api::<Service>::all(client.clone()), None, seen),
    );
    watch_for_both::<ServiceExport>(&mut tasks, client, (&changes, objects), |state| {
        &mut state.exports
    });
    watch_for_both::<ServiceImport>(&mut tasks, client, (&changes, objects), |state| {
        &mut state.imports
    });
    let following = records::follow(store.clone(), cluster.to_owned(), changes);
    tasks.spawn_finite("exports-records", following);
    let mut state = State::new(cluster.to_owned());
    let mut look = interval(LOOK_INTERVAL);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let writes = Step::new(Purpose::Task, "cannot write an object of the MCS-API");
    let old_crds = Step::new(Purpose::Task, OLD_CRDS);
    let mut undone = BTreeMap::new();
    let mut slices_known: Option<Instant> = None;
    loop {
        tokio::select! {
            change = queue.recv() => match change {
                Some(change) => change(&mut state),
                None => return,
            },
            Some(seen) = services.recv() => if !state.see_service(seen) {
                continue;
            },
            _ = look.tick() => {
                if matches!(is_installed(client).await, Ok(false)) {
                    return;
                }
                // Somebody may have upgraded the CRDs.
                if !state.undeclared.is_empty() || state.has_unwanted() {
                    state.undeclared.clear();
                    state.touch_all();
                }
                for action in std::mem::take(&mut undone).into_values() {
                    state.retry(action);
                }
            }
        }
        sleep(GROUP_PAUSE).await;
        while let Ok(change) = queue.try_recv() {
            change(&mut state);
        }
        while let Ok(seen) = services.try_recv() {
            state.see_service(seen);
        }
        if slices_known.is_none_or(|since| since.elapsed() >= SLICES_INTERVAL)
            && let Ok(slices) = list_slices(client).await
        {
            learn(&mut state.slices, Seen::All(slices));
            state.touch_all();
            slices_known = Some(Instant::now());
        }
        let mut undeclared = None;
        while undeclared.replace(state.undeclared.len()) != Some(state.undeclared.len()) {
            if let Some(failure) = act(client, &mut state, &mut undone).await {
                writes.fail(failure);
            }
        }
        if undone.is_empty() {
            writes.clear();
        }
        old_crds.set((!state.undeclared.is_empty()).then(|| format!("{:?}", state.undeclared)));
    }
}

async fn list_slices(client: &Client) -> Result<Vec<EndpointSlice>, Error> {
    let params = ListParams::default().labels(&format!("{SLICE_MANAGER_LABEL}={MANAGER}"));
    let api = Api::<EndpointSlice>::all(client.clone());
    Ok(in_time(api.list(&params)).await?.items)
}

/// Performs the planned actions. Returns the last failure.
///
/// `undone` gets the actions that have failed or were left out, by their objects.
async fn act(
    client: &Client,
    state: &mut State,
    undone: &mut BTreeMap<String, Action>,
) -> Option<String> {
    let mut failed = None;
    let mut actions = state.plan_changed(&Time(Timestamp::now())).into_iter();
    for action in actions.by_ref() {
        let object = action.to_string();
        let done = in_time(perform(client, action.clone())).await;
        undone.extend(done.is_err().then(|| (object.clone(), action)));
        match done {
            Ok(change) => change(state),
            // Somebody else was faster. The watch says what there is now.
            Err(Error::Api(status)) if [NOT_FOUND, CONFLICT].contains(&status.code) => {}
            Err(Error::Api(status)) if state.leave_out(&status.message) => break,
            Err(error) => {
                failed = Some(format!("{object}: {}", reason(&error)));
                // The API server does not answer, so the other actions would only wait, too.
                if !matches!(error, Error::Api(_)) {
                    break;
                }
            }
        }
    }
    undone.extend(actions.map(|action| (action.to_string(), action)));
    failed
}

/// Performs an action. Returns the change that its answer tells of. The server applies the patches, so the controller
/// owns only the fields in them.
async fn perform(client: &Client, action: Action) -> Result<Change, Error> {
    let params = PatchParams::apply(MANAGER).force();
    let imports = |namespace: &str| Api::<ServiceImport>::namespaced(client.clone(), namespace);
    let change: Change = match action {
        Action::Import((namespace, name), import) => {
            let patch = Patch::Apply(json!({
                "apiVersion": API_VERSION, "kind": "ServiceImport",
                "metadata": import.metadata, "spec": import.spec,
            }));
            let import = imports(&namespace).patch(&name, &params, &patch).await?;
            changed(import, |state| &mut state.imports)
        }
        Action::Status((namespace, name), wanted) => {
            let patch = status("ServiceImport", &name, json!(wanted));
            let api = imports(&namespace);
            let import = api.patch_status(&name, &params, &patch).await?;
            changed(import, |state| &mut state.imports)
        }
        Action::Conditions((namespace, name), conditions) => {
            let patch = status("ServiceExport", &name, json!({"conditions": conditions}));
            let api = Api::<ServiceExport>::namespaced(client.clone(), &namespace);
            let export = api.patch_status(&name, &params, &patch).await?;
            changed(export, |state| &mut state.exports)
        }
        Action::Address(service) => {
            let namespace = service.metadata.namespace.clone().unwrap_or_default();
            let api = Api::<Service>::namespaced(client.clone(), &namespace);
            let service = api.create(&PostParams::default(), &service).await?;
            changed(service, |state| &mut state.services)
        }
        Action::Remove(name) => {
            let api = imports(&name.0);
            gone(api.delete(&name.1, &DeleteParams::default()).await)?;
            Box::new(move |state: &mut State| {
                if let Some(imports) = &mut state.imports {
                    imports.remove(&name);
                }
            })
        }
        Action::Slice(slice) => {
            let namespace = slice.metadata.namespace.clone().unwrap_or_default();
            let name = slice.metadata.name.clone().unwrap_or_default();
            let api = Api::<EndpointSlice>::namespaced(client.clone(), &namespace);
            let patch = Patch::Apply(&*slice);
            let slice = api.patch(&name, &params, &patch).await?;
            changed(slice, |state| &mut state.slices)
        }
        Action::RemoveSlice(name) => {
            let api = Api::<EndpointSlice>::namespaced(client.clone(), &name.0);
            gone(api.delete(&name.1, &DeleteParams::default()).await)?;
            Box::new(move |state: &mut State| {
                if let Some(slices) = &mut state.slices {
                    slices.remove(&name);
                }
            })
        }
    };
    Ok(change)
}

/// Somebody else may have deleted it.
fn gone<T>(deleted: Result<T, Error>) -> Result<(), Error> {
    match deleted {
        Err(Error::Api(status)) if status.code == NOT_FOUND => Ok(()),
        deleted => deleted.map(drop),
    }
}

fn status(kind: &str, name: &str, status: Value) -> Patch<Value> {
    Patch::Apply(json!({
        "apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "status": status,
    }))
}

fn changed<K: Followed>(object: K, place: Place<K>) -> Change {
    Box::new(move |state| learn(place(state), Seen::Changed(object)))
}

fn watch<K: Followed>(
    tasks: &mut TaskGroup,
    client: &Client,
    changes: &mpsc::Sender<Change>,
    place: Place<K>,
) {
    let (seen, mut seen_queue) = mpsc::channel(QUEUE);
    tasks.spawn_finite(
        "exports-watch",
        follow(Api::<K>::all(client.clone()), None, seen),
    );
    let changes = changes.clone();
    tasks.spawn_finite("exports-queue", async move {
        while let Some(seen) = seen_queue.recv().await {
            let change: Change = Box::new(move |state| {
                state.touch(&seen);
                learn(place(state), seen);
            });
            if changes.send(change).await.is_err() {
                return;
            }
        }
    });
}

/// Passes on what a watch has seen: to the plan, and to the services of the mesh.
fn watch_for_both<K: Followed + Watched>(
    tasks: &mut TaskGroup,
    client: &Client,
    (changes, objects): (&mpsc::Sender<Change>, &mpsc::Sender<objects::Change>),
    place: Place<K>,
) {
    let (seen, mut seen_queue) = mpsc::channel::<Seen<K>>(QUEUE);
    tasks.spawn_finite(
        "exports-watch",
        follow(Api::<K>::all(client.clone()), None, seen),
    );
    let (changes, objects) = (changes.clone(), objects.clone());
    tasks.spawn_finite("exports-queue", async move {
        while let Some(seen) = seen_queue.recv().await {
            let copy = seen.clone();
            let of_mesh: objects::Change = Box::new(move |objects| objects.see(copy));
            let change: Change = Box::new(move |state| {
                state.touch(&seen);
                learn(place(state), seen);
            });
            if objects.send(of_mesh).await.is_err() || changes.send(change).await.is_err() {
                return;
            }
        }
    });
}

/// Whether the API server knows both kinds.
async fn is_installed(client: &Client) -> Result<bool, Error> {
    Ok(has::<ServiceExport>(client).await? && has::<ServiceImport>(client).await?)
}

async fn has<K: Followed>(client: &Client) -> Result<bool, Error> {
    let params = ListParams::default().limit(1);
    let api = Api::<K>::all(client.clone());
    match in_time(api.list(&params)).await {
        Ok(_) => Ok(true),
        Err(Error::Api(status)) if status.code == NOT_FOUND => Ok(false),
        Err(error) => Err(error),
    }
}

async fn in_time<T>(call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let answer = timeout(CALL_TIMEOUT, call).await;
    answer.unwrap_or_else(|_| Err(Error::Service("no answer".into())))
}

#[cfg(test)]
mod tests {

    use http::{Request, Response};
    use kube::client::Body;

    use super::*;

    /// An API server that lists nothing of each kind for which `status` gives 200.
    fn client(mut status: impl FnMut(&str) -> u16 + Send + 'static) -> Client {
        let service = tower::service_fn(move |request: Request<Body>| {
            let path = request.uri().path();
            let status = status(path.rsplit('/').next().unwrap_or_default());
            async move {
                let body = if status == 200 {
                    let list = json!({"apiVersion": API_VERSION, "kind": "List", "metadata": {}, "items": []});
                    list.to_string()
                } else {
                    "no such page".to_owned()
                };
                let response = Response::builder().status(status);
                Ok::<_, !>(response.body(Body::from(body.into_bytes())).unwrap())
            }
        });
        Client::new(service, "default")
    }

    #[tokio::test]
    async fn the_api_is_missing_only_if_the_api_server_says_so() {
        for (exports, imports, expected) in [
            (200, 200, Some(true)),
            (200, 404, Some(false)),
            (404, 404, Some(false)),
            (403, 403, None),
            (200, 503, None),
        ] {
            let client = client(move |kind| match kind {
                "serviceexports" => exports,
                _ => imports,
            });
            let found = is_installed(&client).await;
            assert_eq!(found.ok(), expected, "{exports} {imports}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_api_that_is_missing_for_long_is_told_of_once_and_found_later() {
        for (looks, expected) in [(KIND_LOOKS - 1, 0), (KIND_LOOKS + 1, 2)] {
            let mut calls = 0;
            let client = client(move |_| {
                calls += 1;
                if calls <= looks { 404 } else { 200 }
            });
            let (objects, mut queue) = mpsc::channel(8);
            let begun = Instant::now();
            wait_for_api(&client, &objects).await;
            assert!(begun.elapsed() >= LOOK_INTERVAL * looks);
            drop(objects);
            let mut told = 0;
            while queue.recv().await.is_some() {
                told += 1;
            }
            assert_eq!(told, expected, "no exports, no imports");
        }
    }
}
