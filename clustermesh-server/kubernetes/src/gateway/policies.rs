//! Finds the kinds of policies among the cluster's CRDs, and watches their objects.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_kubernetes_admin::cluster::{BACKOFF, reason};
use clustermesh_kubernetes_core::gateway::kinds::{
    ENVOY_FILTERS, GROUPS, crds, is_policy, is_settled, served,
};
use clustermesh_kubernetes_core::gateway::{Change, Reading, State};
use clustermesh_kubernetes_core::objects::{Seen, name_of};
use clustermesh_process::TaskGroup;
use clustermesh_process::step::{Purpose, Step};
use kube::api::DynamicObject;
use kube::core::PartialObjectMeta;
use kube::{Api, Client};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::{CALL_TIMEOUT, QUEUE};
use crate::watch::follow_kind;

/// Limit of the kinds that are watched. Further ones count as unreadable.
const KINDS_MAX: usize = 128;
/// An API server that is starting hides kinds, too. One that the chart grants counts as unreadable only after this time.
const HIDDEN_GRANTED: Duration = Duration::from_secs(90);
/// The same for other kinds. They are usually forbidden, so each start of the controller waits this long.
const HIDDEN_OTHER: Duration = Duration::from_secs(10);
const STALLED_AFTER: Duration = Duration::from_secs(120);

async fn send(changes: &mpsc::Sender<Change>, change: impl FnOnce(&mut State) + Send + 'static) {
    let change: Change = Box::new(change);
    // It fails only when the controller ends.
    let _ = changes.send(change).await;
}

/// Keeps the policies in the state current. It watches only the metadata of CRDs, because their schemas are large.
pub async fn follow(client: Client, changes: mpsc::Sender<Change>, mut tasks: TaskGroup) {
    let (seen, mut queue) = mpsc::channel(QUEUE);
    let following =
        follow_kind::<PartialObjectMeta<DynamicObject>>(client.clone(), crds(), None, true, seen);
    tasks.spawn_finite("gateways-crds", following);
    // Each CRD has its generation, because a new one may have other versions.
    let mut wanted: BTreeMap<String, Option<i64>> = BTreeMap::new();
    let mut watched: BTreeMap<String, (Option<i64>, Option<AbortHandle>)> = BTreeMap::new();
    let begun = Instant::now();
    while let Some(seen) = queue.recv().await {
        let of_crds = matches!(seen, Seen::Hidden).then_some(Reading::Unreadable);
        match seen {
            Seen::All(all) => wanted = all.into_iter().filter_map(entry).collect(),
            Seen::Changed(crd) => {
                wanted.remove(&name_of(&crd.metadata).1);
                wanted.extend(entry(crd));
            }
            Seen::Gone(crd) => {
                wanted.remove(&name_of(&crd.metadata).1);
            }
            Seen::Hidden if begun.elapsed() < HIDDEN_GRANTED => continue,
            Seen::Hidden => {}
        }
        for (crd, (generation, task)) in std::mem::take(&mut watched) {
            if wanted.get(&crd) == Some(&generation) {
                watched.insert(crd, (generation, task));
                continue;
            }
            if let Some(task) = task {
                task.abort();
            }
            if !wanted.contains_key(&crd) {
                send(&changes, move |state| state.forget_kind(&crd)).await;
            }
        }
        for (crd, generation) in &wanted {
            if watched.contains_key(crd) {
                continue;
            }
            let (name, has_room) = (crd.clone(), watched.len() < KINDS_MAX);
            let reading = if has_room {
                Reading::Pending
            } else {
                Reading::Unreadable
            };
            send(&changes, move |state| {
                state.set_reading(&name, Some(reading))
            })
            .await;
            let following = follow_policies(client.clone(), crd.clone(), changes.clone());
            let task = has_room.then(|| tasks.spawn_finite("gateways-policies", following));
            watched.insert(crd.clone(), (*generation, task));
        }
        send(&changes, move |state| state.finish_kinds(of_crds)).await;
    }
}

fn entry(crd: PartialObjectMeta<DynamicObject>) -> Option<(String, Option<i64>)> {
    is_policy(&crd.metadata).then(|| (name_of(&crd.metadata).1, crd.metadata.generation))
}

async fn follow_policies(client: Client, crd: String, changes: mpsc::Sender<Change>) {
    let watching = watch_policies(client, crd.clone(), changes.clone());
    let waiting = async move {
        sleep(STALLED_AFTER).await;
        send(&changes, move |state| state.stall_kind(&crd)).await;
    };
    tokio::join!(watching, waiting);
}

async fn watch_policies(client: Client, crd: String, changes: mpsc::Sender<Change>) {
    let api = Api::<DynamicObject>::all_with(client.clone(), &crds());
    let mut backoff = BACKOFF;
    let step = Step::new(Purpose::Task, "Gateways and routes stay as they are");
    let resource = loop {
        let error = match timeout(CALL_TIMEOUT, api.get(&crd)).await {
            Ok(Ok(found)) if is_settled(&found) => break served(&found),
            Ok(Ok(_)) => "it is not established yet".to_owned(),
            Ok(Err(error)) => reason(&error),
            Err(_) => "no answer".to_owned(),
        };
        step.fail(format_args!("cannot read CRD {crd}: {error}"));
        sleep(backoff.pause()).await;
    };
    drop(step);
    let Some(resource) = resource else {
        send(&changes, move |state| {
            state.set_reading(&crd, Some(Reading::Unreadable))
        })
        .await;
        return;
    };
    let (seen, mut queue) = mpsc::channel(QUEUE);
    let following = follow_kind::<DynamicObject>(client, resource.clone(), None, true, seen);
    let is_granted = GROUPS.contains(&resource.group.as_str()) || crd == ENVOY_FILTERS;
    let doubted_until = Instant::now()
        + if is_granted {
            HIDDEN_GRANTED
        } else {
            HIDDEN_OTHER
        };
    let passing = async move {
        while let Some(seen) = queue.recv().await {
            if matches!(seen, Seen::Hidden) && Instant::now() < doubted_until {
                continue;
            }
            let resource = resource.clone();
            send(&changes, move |state| state.see_policies(&resource, seen)).await;
        }
    };
    tokio::join!(following, passing);
}

#[cfg(test)]
mod tests;
