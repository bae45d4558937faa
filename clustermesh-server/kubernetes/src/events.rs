//! Events on objects of Kubernetes that the mesh does not have, or of which it ignores something. `kubectl describe`
//! shows them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clustermesh_kubernetes_admin::cluster::reason;
use clustermesh_kubernetes_core::names::MANAGER;
use clustermesh_kubernetes_core::note::Note;
use clustermesh_process::step::{Purpose, Step};
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client, Error};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

/// Kubernetes forgets an event after an hour.
const REPEAT_EVERY: Duration = Duration::from_secs(50 * 60);
/// Interval at which due events are sent.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);
/// Time limit of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Events sent per interval. For a thousand faulty objects, that takes some minutes.
const EVENTS_PER_LOOK_MAX: usize = 200;
/// From this status on the API server may take the same event later.
const TOO_MANY_REQUESTS: u16 = 429;
/// Namespace for events of objects that have none.
const DEFAULT_NAMESPACE: &str = "default";

/// Tells of all that `notes` has, again and again, until nobody writes there any more.
pub async fn tell(client: Client, mut notes: watch::Receiver<BTreeSet<Note>>) {
    let mut told: BTreeMap<Note, Instant> = BTreeMap::new();
    let step = Step::new(Purpose::Task, "cannot write events");
    loop {
        let wanted = notes.borrow_and_update().clone();
        told.retain(|note, at| wanted.contains(note) && at.elapsed() < REPEAT_EVERY);
        let due = wanted.iter().filter(|note| !told.contains_key(*note));
        let due: Vec<Note> = due.take(EVENTS_PER_LOOK_MAX).cloned().collect();
        let mut fault = None;
        for note in due {
            if let Err(error) = create(&client, &note).await {
                // A namespace that ends takes no events. It does not keep those of others back.
                let is_refused =
                    matches!(&error, Error::Api(status) if status.code < TOO_MANY_REQUESTS);
                if !is_refused {
                    fault = Some(reason(&error));
                    break;
                }
                warn!(error = reason(&error), "Kubernetes refuses an event");
            }
            told.insert(note, Instant::now());
        }
        step.set(fault);
        tokio::select! {
            changed = notes.changed() => if changed.is_err() {
                return;
            },
            () = sleep(LOOK_INTERVAL) => {}
        }
    }
}

async fn create(client: &Client, note: &Note) -> Result<(), Error> {
    let event = event(note, Time(Timestamp::now()));
    let namespace = event.metadata.namespace.clone().unwrap_or_default();
    let events = Api::<Event>::namespaced(client.clone(), &namespace);
    match timeout(CALL_TIMEOUT, events.create(&PostParams::default(), &event)).await {
        Ok(created) => created.map(drop),
        Err(_) => Err(Error::Service("no answer".into())),
    }
}

fn event(note: &Note, now: Time) -> Event {
    let namespace = Some(note.namespace.clone()).filter(|namespace| !namespace.is_empty());
    let own = namespace
        .clone()
        .unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
    Event {
        metadata: ObjectMeta {
            generate_name: Some(format!("{}.", note.name)),
            namespace: Some(own),
            ..ObjectMeta::default()
        },
        involved_object: ObjectReference {
            api_version: Some(note.api_version.to_owned()),
            kind: Some(note.kind.to_owned()),
            namespace,
            name: Some(note.name.clone()),
            uid: note.uid.clone(),
            ..ObjectReference::default()
        },
        type_: Some("Warning".to_owned()),
        reason: Some(note.reason.to_owned()),
        message: Some(note.message.clone()),
        source: Some(EventSource {
            component: Some(MANAGER.to_owned()),
            ..EventSource::default()
        }),
        count: Some(1),
        first_timestamp: Some(now.clone()),
        last_timestamp: Some(now),
        ..Event::default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::Value;

    use super::*;

    fn note(namespace: &str, name: &str) -> Note {
        Note {
            api_version: "v1",
            kind: "Service",
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: Some("u".to_owned()),
            reason: "Ignored",
            message: "it is".to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_note_is_told_once_in_an_hour() {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let service = tower::service_fn({
            let seen = Arc::clone(&seen);
            move |request: Request<Body>| {
                let path = request.uri().path().to_owned();
                let seen = Arc::clone(&seen);
                async move {
                    let body = request.into_body().collect_bytes().await.unwrap();
                    let event: Value = serde_json::from_slice(&body).unwrap();
                    let name = event["involvedObject"]["name"].as_str().unwrap();
                    seen.lock().unwrap().push(format!("{path} {name}"));
                    Ok::<_, !>(Response::new(Body::from(body.to_vec())))
                }
            }
        });
        let (notes, receiver) = watch::channel([note("shop", "cart")].into());
        let told = tokio::spawn(tell(Client::new(service, "default"), receiver));
        sleep(LOOK_INTERVAL * 3).await;
        notes.send_modify(|notes| notes.extend([note("", "all")]));
        sleep(LOOK_INTERVAL).await;
        let cart = "/api/v1/namespaces/shop/events cart";
        let all = "/api/v1/namespaces/default/events all";
        assert_eq!(*seen.lock().unwrap(), [cart, all]);
        sleep(REPEAT_EVERY).await;
        assert_eq!(seen.lock().unwrap().len(), 4);
        drop(notes);
        told.await.unwrap();
    }
}
