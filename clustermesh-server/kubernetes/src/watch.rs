//! Follows one kind of Kubernetes objects: a complete listing, then its changes. No object counts as deleted because
//! the API server does not answer, throttles, or no longer knows the changes. Then only a new complete listing shows
//! what is gone.

mod readable;

use std::fmt::Debug;
use std::time::Duration;

use futures_util::{StreamExt as _, pin_mut};
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::{Api, Client, Error, Resource};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::cluster::reason;
use crate::objects::Seen;
use readable::Readable;

/// Objects of one page of a listing.
const PAGE_OBJECTS: u32 = 500;
/// Time limit of one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The API server ends a watch after so long, and the next one goes on from there. A dead connection is given up
/// [`WATCH_PATIENCE`] later.
const WATCH_SECONDS: u32 = 60;
const WATCH_PATIENCE: Duration = Duration::from_secs(15);
/// Pause after the first failure; it doubles with each further one.
const PAUSE_FIRST: Duration = Duration::from_millis(250);
/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// The API server no longer has the changes since then.
const GONE: u16 = 410;
/// The API server has no such kind.
const NOT_FOUND: u16 = 404;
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

/// Objects that can be watched.
pub trait Object: Resource + Clone + DeserializeOwned + Debug + Send + 'static {}

impl<K: Resource + Clone + DeserializeOwned + Debug + Send + 'static> Object for K {}

/// Those whose kind is known from their type.
pub trait Followed: Object<DynamicType = ()> {}

impl<K: Object<DynamicType = ()>> Followed for K {}

/// Why a listing or a watch ended.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{}", reason(.0))]
    Call(#[from] Error),
    #[error("the API server says nothing any more")]
    Silence,
}

impl Failure {
    fn is_compacted(&self) -> bool {
        matches!(self, Self::Call(Error::Api(status)) if status.code == GONE)
    }

    /// The API server has sent an object that cannot be read. The client takes it for an empty `Status`.
    fn is_unreadable(&self) -> bool {
        matches!(self, Self::Call(Error::Api(status)) if status.code == 0)
            || matches!(self, Self::Call(Error::SerdeError(_)))
    }

    fn is_unknown_kind(&self) -> bool {
        matches!(self, Self::Call(Error::Api(status)) if status.code == NOT_FOUND)
    }

    fn is_forbidden(&self) -> bool {
        matches!(self, Self::Call(Error::Api(status)) if status.code == FORBIDDEN)
    }
}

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
    let kind = K::plural(&resource);
    let api: Api<Readable<K>> = Api::all_with(client, &resource);
    let mut backoff = Backoff::default();
    let mut looks_without = 0;
    while !seen.is_closed() {
        let version = match list(&api, fields.as_deref()).await {
            Ok((objects, version)) => {
                looks_without = 0;
                info!(%kind, objects = objects.len(), "listed");
                if seen.send(Seen::All(objects)).await.is_err() {
                    return;
                }
                version
            }
            Err(error) if may_lack && error.is_unknown_kind() => {
                looks_without += 1;
                let found = if looks_without < KIND_LOOKS {
                    Seen::Hidden
                } else {
                    Seen::All(Vec::new())
                };
                if seen.send(found).await.is_err() {
                    return;
                }
                sleep(KIND_PAUSE).await;
                continue;
            }
            Err(error) => {
                looks_without = 0;
                let pause = backoff.pause();
                warn!(%kind, %error, ?pause, "cannot list; what is known stays; trying again");
                // The rights of an older chart lack it.
                if may_lack && error.is_forbidden() && seen.send(Seen::Hidden).await.is_err() {
                    return;
                }
                sleep(pause).await;
                continue;
            }
        };
        let begun = Instant::now();
        changes(&api, &kind, fields.as_deref(), version, &seen).await;
        // If the API server soon forgets the changes again, the next complete listing waits for a longer pause.
        if begun.elapsed() > PAUSE_MAX {
            backoff = Backoff::default();
        }
        sleep(backoff.pause()).await;
    }
}

/// All objects, and the version they are of.
async fn list<K: Object>(
    api: &Api<Readable<K>>,
    fields: Option<&str>,
) -> Result<(Vec<K>, String), Failure> {
    let mut params = ListParams::default().limit(PAGE_OBJECTS);
    params.field_selector = fields.map(str::to_owned);
    let mut objects = Vec::new();
    loop {
        let page = timeout(PAGE_TIMEOUT, api.list(&params)).await;
        let page = page.map_err(|_| Failure::Silence)??;
        objects.extend(page.items.into_iter().map(|Readable(object)| object));
        match page.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => params.continue_token = Some(token),
            None => return Ok((objects, page.metadata.resource_version.unwrap_or_default())),
        }
    }
}

/// Passes changes on until the API server no longer knows those after `version`, or nobody listens.
async fn changes<K: Object>(
    api: &Api<Readable<K>>,
    kind: &str,
    fields: Option<&str>,
    mut version: String,
    seen: &mpsc::Sender<Seen<K>>,
) {
    let mut backoff = Backoff::default();
    while !seen.is_closed() {
        let begun = Instant::now();
        let ended = one_watch(api, fields, &mut version, seen).await;
        let was_long = begun.elapsed() > PAUSE_MAX;
        if was_long {
            backoff = Backoff::default();
        }
        let pause = backoff.pause();
        match ended {
            Ok(()) if was_long => continue,
            Ok(()) => {}
            Err(error) if error.is_compacted() => {
                info!(%kind, "the API server has compacted the changes since the last one; listing again");
                return;
            }
            // The next listing says so, too.
            Err(error) if error.is_unknown_kind() => return,
            // Going on from there would find it again and again. It may be deleted by now.
            Err(error) if error.is_unreadable() => {
                warn!(%kind, "cannot read a changed object; listing all again");
                return;
            }
            Err(error) => {
                warn!(%kind, %error, ?pause, "the watch broke; what is known stays; going on from there");
            }
        }
        sleep(pause).await;
    }
}

/// One watch, until the API server ends it in order.
async fn one_watch<K: Object>(
    api: &Api<Readable<K>>,
    fields: Option<&str>,
    version: &mut String,
    seen: &mpsc::Sender<Seen<K>>,
) -> Result<(), Failure> {
    let params = WatchParams {
        field_selector: fields.map(str::to_owned),
        ..WatchParams::default().timeout(WATCH_SECONDS)
    };
    let patience = Duration::from_secs(WATCH_SECONDS.into()) + WATCH_PATIENCE;
    let events = timeout(patience, api.watch(&params, version)).await;
    let events = events.map_err(|_| Failure::Silence)??;
    pin_mut!(events);
    loop {
        let next = tokio::select! {
            next = timeout(patience, events.next()) => next.map_err(|_| Failure::Silence)?,
            () = seen.closed() => return Ok(()),
        };
        let Some(event) = next.transpose()? else {
            return Ok(());
        };
        let change = match event {
            WatchEvent::Error(status) => return Err(Error::Api(status).into()),
            WatchEvent::Bookmark(bookmark) => {
                *version = bookmark.metadata.resource_version;
                continue;
            }
            WatchEvent::Added(Readable(object)) | WatchEvent::Modified(Readable(object)) => {
                Seen::Changed(object)
            }
            WatchEvent::Deleted(Readable(object)) => Seen::Gone(object),
        };
        let latest = match &change {
            Seen::Changed(object) | Seen::Gone(object) => object.meta().resource_version.clone(),
            Seen::All(_) | Seen::Hidden => None,
        };
        if seen.send(change).await.is_err() {
            return Ok(());
        }
        if let Some(latest) = latest {
            *version = latest;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::convert::Infallible;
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
                let query = request.uri().query().unwrap_or_default();
                assert!(query.contains(asked), "{asked} expected, {query} asked");
                let response = Response::builder().status(status);
                Ok::<_, Infallible>(response.body(Body::from(body.into_bytes())).unwrap())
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
