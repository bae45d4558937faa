//! Follows one kind of Kubernetes objects: a complete listing, then its changes. No object counts as deleted because
//! the API server does not answer, throttles, or no longer knows the changes. Then only a new complete listing shows
//! what is gone.

use clustermesh_kubernetes_secrets::reconciler::clearing_when_stable;
use clustermesh_process::step::{Purpose, Step};
use std::time::Duration;

use clustermesh_kubernetes_core::readable::Readable;
use clustermesh_kubernetes_core::seen::{Object, Seen};
use clustermesh_kubernetes_secrets::calls::{NOT_FOUND, UNREADABLE, describe};
use futures_util::StreamExt as _;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, Error};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// Time limit of one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The API server ends a watch after so long, and the next one goes on from there. The watcher gives up a dead connection
/// shortly after.
const WATCH_SECONDS: u32 = 60;
/// Pause after the first failure; it doubles with each further one.
const PAUSE_FIRST: Duration = Duration::from_millis(250);
/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// The API server no longer has the changes since then.
const GONE: u16 = 410;
/// The API server does not let this program read the kind.
const FORBIDDEN: u16 = 403;
/// Pause between looks for the definition of a kind that is not there.
const KIND_PAUSE: Duration = Duration::from_secs(30);
/// Looks in a row that find no such kind until its objects count as gone: a load-balancer before the API server gives the same
/// answer while it has no backend.
pub(crate) const KIND_LOOKS: u32 = 4;

/// A pause that doubles.
#[derive(Debug)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::up_to(PAUSE_MAX)
    }
}

impl Backoff {
    /// No pause is longer than `max`.
    #[must_use]
    pub const fn up_to(max: Duration) -> Self {
        Self {
            next: PAUSE_FIRST,
            max,
        }
    }

    /// The next pause.
    pub fn pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(self.max);
        pause
    }
}

/// Those whose kind is known from their type.
pub trait Followed: Object<DynamicType = ()> {}

impl<K: Object<DynamicType = ()>> Followed for K {}

/// Follows the kind of `api` in all namespaces, until nobody listens any more. `fields` may limit it by a field selector.
pub async fn follow<K: Followed>(api: Api<K>, fields: Option<String>, seen: mpsc::Sender<Seen<K>>) {
    follow_kind(api.into_client(), (), fields, false, seen).await;
}

/// As [`follow`]. If the API server does not show the kind, and it `may_lack`, nobody waits for its objects. There are none once
/// it has lacked the kind for some time.
pub async fn follow_kind<K: Object>(
    client: Client,
    resource: K::DynamicType,
    fields: Option<String>,
    may_lack: bool,
    seen: mpsc::Sender<Seen<K>>,
) {
    follow_versions(client, vec![resource], fields, may_lack, seen).await;
}

/// As [`follow_kind`], in the first of `versions` that the API server has. The kind is missing only if all of them are.
pub async fn follow_versions<K: Object>(
    client: Client,
    versions: Vec<K::DynamicType>,
    fields: Option<String>,
    may_lack: bool,
    seen: mpsc::Sender<Seen<K>>,
) {
    run::<K, Vec<K>>(client, versions, fields, may_lack, seen).await;
}

/// The pages of a listing so far, and the form in which objects are passed on.
pub(crate) trait Pages<K>: Default {
    type Update;

    fn update(seen: Seen<K>) -> Self::Update;
    fn add(&mut self, object: K) -> Option<Self::Update>;
    /// Also returns the number of objects.
    fn finish(self) -> (usize, Self::Update);
}

impl<K> Pages<K> for Vec<K> {
    type Update = Seen<K>;

    fn update(seen: Seen<K>) -> Seen<K> {
        seen
    }

    fn add(&mut self, object: K) -> Option<Seen<K>> {
        self.push(object);
        None
    }

    fn finish(self) -> (usize, Seen<K>) {
        (self.len(), Seen::All(self))
    }
}

pub(crate) async fn run<K: Object, P: Pages<K>>(
    client: Client,
    versions: Vec<K::DynamicType>,
    fields: Option<String>,
    may_lack: bool,
    seen: mpsc::Sender<P::Update>,
) {
    let Some(kind) = versions.first().map(|of| K::plural(of).into_owned()) else {
        return;
    };
    let api = |of| Api::<Readable<K>>::all_with(client.clone(), of);
    let apis = Vec::from_iter(versions.iter().map(api));
    let config = watcher::Config {
        field_selector: fields,
        ..watcher::Config::default().timeout(WATCH_SECONDS)
    };
    let start = |version: usize| watcher(apis[version].clone(), config.clone()).boxed();
    // The version in use, and how many in a row were missing.
    let (mut version, mut missing) = (0, 0);
    let mut events = start(version);
    // The pages so far, during a listing.
    let mut listing: Option<P> = None;
    let mut backoff = clustermesh_process::Backoff::new(PAUSE_FIRST, PAUSE_MAX);
    let mut resumed = Instant::now();
    let mut looks_without = 0;
    let step = Step::new(
        Purpose::Task,
        "cannot watch Kubernetes, so the known objects stay",
    );
    loop {
        let event = tokio::select! {
            Some(event) = clearing_when_stable(&step, events.next()) => event,
            // The watcher puts no time limit on a listing.
            () = sleep(PAGE_TIMEOUT), if listing.is_some() => {
                step.fail(format_args!("the API server does not answer a listing of {kind}"));
                events = start(version);
                continue;
            }
            () = seen.closed() => return,
        };
        if event
            .as_ref()
            .is_ok_and(|event| !matches!(event, Event::Init))
        {
            step.clear();
        }
        let mut pause = None;
        let update = match event {
            Ok(Event::Init) => {
                listing = Some(P::default());
                None
            }
            Ok(Event::InitApply(Readable(mut object))) => {
                // They are as large as the rest. The history needs only their times.
                for write in object.meta_mut().managed_fields.iter_mut().flatten() {
                    write.fields_v1 = None;
                }
                listing.get_or_insert_default().add(object)
            }
            Ok(Event::InitDone) => {
                (looks_without, missing) = (0, 0);
                let (objects, update) = listing.take().map(P::finish).unzip();
                info!(%kind, objects, "listed");
                update
            }
            Ok(Event::Apply(Readable(object))) => Some(P::update(Seen::Changed(object))),
            Ok(Event::Delete(Readable(object))) => Some(P::update(Seen::Gone(object))),
            Err(watcher::Error::InitialListFailed(Error::Api(status)))
                if may_lack && status.code == NOT_FOUND =>
            {
                (version, missing) = ((version + 1) % apis.len(), (missing + 1) % apis.len());
                events = start(version);
                if missing > 0 {
                    continue;
                }
                looks_without += 1;
                step.clear();
                pause = Some(KIND_PAUSE);
                Some(P::update(if looks_without < KIND_LOOKS {
                    Seen::Hidden
                } else {
                    Seen::All(Vec::new())
                }))
            }
            Err(failure) => {
                (looks_without, missing) = (0, 0);
                backoff.reset_if_stable(resumed.elapsed());
                pause = Some(backoff.pause());
                let (code, error) = describe(&failure);
                if code == Some(GONE) {
                    info!(%kind, "the API server has compacted the changes since the last one; listing again");
                } else if may_lack && code == Some(FORBIDDEN) {
                    // The chart grants only some of the kinds that may name a Gateway.
                    warn!(%kind, error, ?pause, "not allowed to list this kind; trying again");
                } else {
                    step.fail(format_args!("{kind}: {error}"));
                }
                // The watcher would skip an unreadable change, and would repeat a refused request for ever.
                if matches!(code, Some(GONE | NOT_FOUND | UNREADABLE)) {
                    events = start(version);
                }
                // The chart's RBAC may lack the kind.
                (may_lack && code == Some(FORBIDDEN)).then(|| P::update(Seen::Hidden))
            }
        };
        if let Some(update) = update
            && seen.send(update).await.is_err()
        {
            return;
        }
        if let Some(pause) = pause {
            sleep(pause).await;
            resumed = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::{Arc, Mutex};

    use http::{Request, Response};
    use k8s_openapi::api::core::v1::Pod;
    use kube::ResourceExt;
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    /// Expected requests, each with the status and body of its answer.
    type Script = VecDeque<(&'static str, u16, String)>;

    /// An API server that answers by the script, and then no more.
    fn client(script: Script) -> Client {
        let script = Arc::new(Mutex::new(script));
        let service = tower::service_fn(move |request: Request<Body>| {
            let next = script.lock().unwrap().pop_front();
            async move {
                let Some((asked, status, body)) = next else {
                    return std::future::pending().await;
                };
                let query = request.uri().to_string();
                assert!(query.contains(asked), "{asked} expected, {query} asked");
                let response = Response::builder().status(status);
                Ok::<_, !>(response.body(Body::from(body.into_bytes())).unwrap())
            }
        });
        Client::new(service, "default")
    }

    fn pod(name: &str, version: u32) -> Value {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "resourceVersion": version.to_string()}})
    }

    fn page(pods: &[Value], more: &str) -> String {
        json!({"apiVersion": "v1", "kind": "PodList",
            "metadata": {"resourceVersion": "5", "continue": more}, "items": pods})
        .to_string()
    }

    fn failure(code: u16) -> Value {
        json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "message": "", "reason": ""})
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_complete_listing_says_that_something_is_gone() {
        let added = json!({"type": "ADDED", "object": pod("c", 6)}).to_string() + "\n";
        let gone = json!({"type": "ERROR", "object": failure(410)}).to_string() + "\n";
        let client = client(VecDeque::from([
            ("limit=500", 429, failure(429).to_string()),
            ("limit=500", 200, page(&[pod("a", 1)], "next")),
            ("continue=next", 500, failure(500).to_string()),
            ("limit=500", 200, page(&[pod("a", 1)], "next")),
            ("continue=next", 200, page(&[pod("b", 2)], "")),
            ("resourceVersion=5", 200, added),
            ("resourceVersion=6", 429, failure(429).to_string()),
            ("resourceVersion=6", 200, gone),
            ("limit=500", 200, page(&[pod("b", 2)], "")),
        ]));
        let (seen, mut queue) = mpsc::channel(8);
        tokio::spawn(follow(Api::<Pod>::all(client), None, seen));
        let names = |pods: Vec<Pod>| pods.iter().map(ResourceExt::name_any).collect::<Vec<_>>();
        let mut found = Vec::new();
        for _ in 0..3 {
            found.push(match queue.recv().await.unwrap() {
                Seen::All(pods) => ("all", names(pods)),
                Seen::Changed(pod) => ("changed", names(vec![pod])),
                Seen::Gone(pod) => ("gone", names(vec![pod])),
                Seen::Hidden => ("hidden", Vec::new()),
            });
        }
        let expected = [
            ("all", &["a", "b"][..]),
            ("changed", &["c"]),
            ("all", &["b"]),
        ];
        assert_eq!(
            found,
            expected.map(|(kind, names)| (kind, names.iter().map(|n| (*n).to_owned()).collect()))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_that_cannot_be_read_stops_no_others() {
        let odd = json!({"type": "ADDED", "object": {"metadata": 7}}).to_string() + "\n";
        let client = client(VecDeque::from([
            ("limit=500", 200, page(&[pod("a", 1)], "")),
            ("resourceVersion=5", 200, odd),
            ("limit=500", 200, page(&[pod("a", 1), pod("b", 7)], "")),
        ]));
        let (seen, mut queue) = mpsc::channel(8);
        tokio::spawn(follow(Api::<Pod>::all(client), None, seen));
        for expected in [1, 2] {
            assert!(matches!(queue.recv().await, Some(Seen::All(pods)) if pods.len() == expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_cannot_resume_lists_again() {
        for code in [GONE, NOT_FOUND] {
            let client = client(VecDeque::from([
                ("limit=500", 200, page(&[pod("a", 1)], "")),
                ("resourceVersion=5", code, failure(code).to_string()),
                ("limit=500", 200, page(&[], "")),
            ]));
            let (seen, mut queue) = mpsc::channel(8);
            tokio::spawn(follow(Api::<Pod>::all(client), None, seen));
            for expected in [1, 0] {
                assert!(
                    matches!(queue.recv().await, Some(Seen::All(pods)) if pods.len() == expected)
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_listing_without_an_answer_begins_again() {
        let begun = Instant::now();
        let service = tower::service_fn(move |_: Request<Body>| async move {
            if begun.elapsed() < PAGE_TIMEOUT {
                std::future::pending::<()>().await;
            }
            Ok::<_, !>(Response::new(Body::from(
                page(&[pod("a", 1)], "").into_bytes(),
            )))
        });
        let (seen, mut queue) = mpsc::channel(8);
        tokio::spawn(follow(
            Api::<Pod>::all(Client::new(service, "default")),
            None,
            seen,
        ));
        let first = tokio::time::timeout(2 * PAGE_TIMEOUT, queue.recv()).await;
        assert!(matches!(first, Ok(Some(Seen::All(pods))) if pods.len() == 1));
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_gone_while_an_api_server_is_away_for_ten_minutes() {
        const AWAY: Duration = Duration::from_secs(600);
        let deleted = json!({"type": "DELETED", "object": pod("b", 6)}).to_string() + "\n";
        let begun = Instant::now();
        let service = tower::service_fn(move |request: Request<Body>| {
            let is_listing = request.uri().query().unwrap().contains("limit=500");
            let is_away = !is_listing && begun.elapsed() < AWAY;
            let answer = if is_listing {
                page(&[pod("a", 1), pod("b", 2)], "")
            } else {
                deleted.clone()
            };
            async move {
                if is_away {
                    return Err(std::io::Error::from(std::io::ErrorKind::ConnectionRefused));
                }
                Ok(Response::new(Body::from(answer.into_bytes())))
            }
        });
        let (seen, mut queue) = mpsc::channel(8);
        let api = Api::<Pod>::all(Client::new(service, "default"));
        tokio::spawn(follow(api, None, seen));
        assert!(matches!(queue.recv().await, Some(Seen::All(pods)) if pods.len() == 2));
        let Some(Seen::Gone(pod)) = queue.recv().await else {
            panic!("the changes did not go on from where they had stopped");
        };
        assert_eq!(pod.name_any(), "b");
        assert!(begun.elapsed() >= AWAY);
    }

    #[tokio::test(start_paused = true)]
    async fn a_kind_is_never_missing_while_an_upgrade_replaces_its_version() {
        use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
        let missing = |asked| (asked, NOT_FOUND, failure(NOT_FOUND).to_string());
        let client = client(Script::from([
            missing("/v1/"),
            ("/v1alpha3/", 200, page(&[pod("a", 1)], "")),
            missing("resourceVersion=5"),
            missing("/v1alpha3/"),
            ("/v1/", 200, page(&[pod("a", 1)], "")),
        ]));
        let versions = ["v1", "v1alpha3"]
            .map(|of| ApiResource::from_gvk(&GroupVersionKind::gvk("a.example", of, "Pod")));
        let (seen, mut queue) = mpsc::channel(8);
        tokio::spawn(follow_versions::<DynamicObject>(
            client,
            versions.into(),
            None,
            true,
            seen,
        ));
        for _ in 0..2 {
            assert!(matches!(queue.recv().await, Some(Seen::All(all)) if all.len() == 1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_kind_that_is_not_shown_has_no_objects_only_if_it_is_missing_for_long() {
        let mut script = Script::from([("limit=500", 403, failure(403).to_string())]);
        for _ in 0..KIND_LOOKS {
            script.push_back(("limit=500", 404, failure(404).to_string()));
        }
        script.push_back(("limit=500", 200, page(&[pod("a", 1)], "")));
        let (seen, mut queue) = mpsc::channel(8);
        tokio::spawn(follow_kind::<Pod>(client(script), (), None, true, seen));
        for _ in 0..KIND_LOOKS {
            assert!(matches!(queue.recv().await, Some(Seen::Hidden)));
        }
        for expected in [0, 1] {
            let Some(Seen::All(pods)) = queue.recv().await else {
                panic!("no listing");
            };
            assert_eq!(pods.len(), expected);
        }
    }
}
